//! The listener for WAL, in Postgres's replication protocol: proposers write here; pageservers,
//! stock standbys and `pg_receivewal` read.
//!
//! This module accepts connections and answers short commands. `proposer_session` handles writing,
//! and `wal_sender` streaming.

use std::sync::Arc;

use consensus::TermStart;
use futures::future::OptionFuture;
use pgformat::segment;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use types::{Lsn, PgTimelineId};
use wire::auth::Verifier;
use wire::frame::WireError;
use wire::http::ErrorCode;
use wire::listener::{Accepted, Listener};
use wire::server::{ClientMessage, ColumnType, Server, Startup};

use crate::listeners::replication_command::Command;
use crate::listeners::slots::ActiveSlot;
use crate::listeners::wal_sender::WalSender;
use crate::listeners::{proposer_session, slots, stock_readers};
use crate::timeline::{Published, Timeline};
use crate::timelines::Timelines;

/// Serves connections until `shutdown`. When it returns, none of them touches a file any more.
pub async fn run(
    mut listener: Listener,
    timelines: Arc<Timelines>,
    verifier: Verifier,
    shutdown: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let proposers = TaskTracker::new();

    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                let timelines = timelines.clone();
                let verifier = verifier.clone();
                let proposers = proposers.clone();
                let peer = accepted.peer.clone();
                connections.spawn(async move {
                    if let Err(error) = serve(&timelines, verifier, accepted, &proposers).await {
                        tracing::info!(%peer, "connection ended: {error}");
                    }
                });
            }
        }
    }

    connections.shutdown().await;
    proposers.close();
    proposers.wait().await;
}

/// Serves one connection to its end. `proposers` tracks the connections that write.
async fn serve(
    timelines: &Timelines,
    verifier: Verifier,
    accepted: Accepted,
    proposers: &TaskTracker,
) -> Result<(), WireError> {
    let Some((mut server, startup)) = Server::log_in(accepted, &verifier).await? else {
        return Ok(());
    };
    let timeline = match find_timeline(timelines, &startup) {
        Ok(timeline) => timeline,
        Err((code, message)) => return refuse_all(server, code, &message).await,
    };

    // Set once the client has asked for the terms: then it wants to know when they change.
    let mut term_start_told = None;
    let is_stock = stock_readers::is_stock(&startup.claims);
    loop {
        let query = match server.next().await? {
            None | Some(ClientMessage::Terminate) => return Ok(()),
            Some(ClientMessage::Query(query)) => query,
            Some(_) => return Err(WireError::Protocol("copy data outside of a copy".into())),
        };

        match parse(&query, &timeline, is_stock).await {
            Err((code, message)) => server.error(code, &message).await?,
            Ok(Command::StartProposer) => {
                if !startup.claims.can_write() {
                    server
                        .error("42501", "this token is for reading WAL, not for writing it")
                        .await?;
                    continue;
                }

                let name = startup.parameter("application_name").unwrap_or("?");
                tracing::info!(timeline = %timeline.id, name, "a proposer connected");
                let outcome =
                    proposer_session::serve(timeline.clone(), server, proposers, &startup).await;
                tracing::info!(timeline = %timeline.id, name, "the proposer left");
                return outcome;
            }
            Ok(Command::StartReplication { slot, lsn, pg_timeline_id }) => {
                if let Some(message) = why_not_streamed(&timeline, lsn, pg_timeline_id) {
                    server.error("58P01", &message).await?;
                    continue;
                }

                let slot = slot.map(|name| ActiveSlot::begin(&timeline, name, lsn));
                let slot = match OptionFuture::from(slot).await.transpose() {
                    Ok(slot) => slot,
                    Err(error) => {
                        server.error(error.code, &error.message).await?;
                        continue;
                    }
                };

                let (reader, writer) = server.copy_both().await?;
                let sender =
                    WalSender::new(&timeline, reader_name(&startup), lsn, term_start_told, slot);
                let Some(same_server) = sender.run(reader, writer, is_stock).await? else {
                    return Ok(());
                };
                server = same_server;
                server.complete("COPY 0").await?;
            }
            Ok(command) => {
                let published = timeline.published();
                if command == Command::TimelineStatus {
                    term_start_told = Some(published.history.newest());
                }
                answer(&mut server, &timeline, &published, command).await?;
            }
        }
    }
}

/// The command in `query`, if this client may give it; an error is an SQLSTATE and a message.
async fn parse(
    query: &str,
    timeline: &Timeline,
    is_stock: bool,
) -> Result<Command, (&'static str, String)> {
    let command = Command::parse(query).map_err(|message| ("42601", message))?;
    if !is_stock || command == Command::StartProposer {
        return Ok(command);
    }

    // Only these commands wait for the object store anyway. A stream checks while it runs.
    if matches!(command, Command::Slot(_)) {
        stock_readers::check_archive(timeline).await;
    }
    match stock_readers::refusal(timeline) {
        Some(message) => Err((stock_readers::SQLSTATE, message)),
        None => Ok(command),
    }
}

/// The name that distinguishes a reader from others, whichever safekeeper it connects to.
fn reader_name(startup: &Startup) -> String {
    let part =
        |name| startup.parameter(name).unwrap_or_default().chars().take(30).collect::<String>();
    format!("{}/{}", part("user"), part("application_name"))
}

/// The timeline that a client asks for; an error is an SQLSTATE and a message.
fn find_timeline(
    timelines: &Timelines,
    startup: &Startup,
) -> Result<Arc<Timeline>, (&'static str, String)> {
    let id = startup.timeline_id().map_err(|error| ("28000", error.to_string()))?;
    timelines.get(id).map_err(|error| {
        (
            if error.code == ErrorCode::TimelineQuarantined { "XX001" } else { "42704" },
            error.message,
        )
    })
}

/// Gives the same error to every command, so that clients report it as the answer and not as a
/// broken connection.
async fn refuse_all<S: AsyncRead + AsyncWrite + Unpin>(
    mut server: Server<S>,
    code: &str,
    message: &str,
) -> Result<(), WireError> {
    while let Some(ClientMessage::Query(_)) = server.next().await? {
        server.error(code, message).await?;
    }
    Ok(())
}

/// Why WAL from `lsn` on cannot be streamed, if it cannot.
fn why_not_streamed(
    timeline: &Timeline,
    lsn: Lsn,
    pg_timeline_id: Option<PgTimelineId>,
) -> Option<String> {
    let identity = &timeline.identity;
    // Receivers begin with a whole segment. The first one here begins with made-up page headers,
    // which they skip.
    if lsn < identity.segment_start(identity.segment_number(identity.start_lsn)) {
        return Some(format!(
            "requested WAL at {lsn} is older than this timeline, which begins at {}",
            identity.start_lsn
        ));
    }

    let other = pg_timeline_id.filter(|id| *id != identity.pg_timeline_id)?;
    Some(format!(
        "requested timeline {other} is not served here: this is timeline {}",
        identity.pg_timeline_id
    ))
}

async fn answer<S>(
    server: &mut Server<S>,
    timeline: &Timeline,
    published: &Published,
    command: Command,
) -> Result<(), WireError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    use ColumnType::{Bytea, Int8, Text};
    let identity = &timeline.identity;
    let state = published.peer_state;
    let text = |value: &dyn ToString| Some(value.to_string());

    match command {
        Command::IdentifySystem => {
            let columns =
                [("systemid", Text), ("timeline", Int8), ("xlogpos", Text), ("dbname", Text)];
            let row = vec![
                text(&identity.system_id),
                text(&identity.pg_timeline_id),
                text(&state.commit_lsn),
                None,
            ];
            server.rows(&columns, &[row], "IDENTIFY_SYSTEM").await
        }
        Command::TimelineStatus => {
            let columns = [
                ("commit_lsn", Text),
                ("flush_lsn", Text),
                ("start_lsn", Text),
                ("pg_timeline_id", Text),
                ("term_history", Text),
            ];
            let to_json = |term_start: &TermStart| {
                json!({
                    "term": term_start.term,
                    "lsn": term_start.start_lsn,
                })
            };
            let history = serde_json::Value::Array(
                published.history.term_starts().iter().map(to_json).collect(),
            );

            let row = vec![
                text(&state.commit_lsn),
                text(&state.flush_lsn),
                text(&identity.start_lsn),
                text(&identity.pg_timeline_id),
                text(&history),
            ];
            server.rows(&columns, &[row], "TIMELINE_STATUS").await
        }
        Command::TimelineHistory(id) if id == identity.pg_timeline_id => {
            let ancestors: Vec<_> = identity
                .ancestors
                .iter()
                .map(|ancestor| (ancestor.pg_timeline_id, ancestor.lsn))
                .collect();
            let row = vec![
                Some(segment::history_file_name(id)),
                Some(segment::history(&ancestors, "branch")),
            ];
            server.rows(&[("filename", Text), ("content", Bytea)], &[row], "TIMELINE_HISTORY").await
        }
        Command::TimelineHistory(id) => {
            server.error("58P01", &format!("there is no history of timeline {id} here")).await
        }
        Command::Show(name) => match name.as_str() {
            "wal_segment_size" => {
                let row = vec![Some(format!("{}MB", identity.wal_segment_size >> 20))];
                server.rows(&[("wal_segment_size", Text)], &[row], "SHOW").await
            }
            "data_directory_mode" => {
                server
                    .rows(&[("data_directory_mode", Text)], &[vec![Some("0700".into())]], "SHOW")
                    .await
            }
            _ => {
                server
                    .error("42704", &format!("unrecognized configuration parameter \"{name}\""))
                    .await
            }
        },
        Command::Slot(command) => slots::answer(server, timeline, command).await,
        Command::StartProposer | Command::StartReplication { .. } => {
            unreachable!("handled by the caller")
        }
    }
}
