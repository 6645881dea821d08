//! The listener for computes and for `psql`: every page read begins here.
//!
//! It speaks the Postgres protocol. A connection shows its token as the password and sends
//! commands; after `pagestream TIMELINE_ID` it belongs to [`page_stream`]. The other commands are
//! for people. One connection's trouble ends that connection and nothing else.

use std::sync::Arc;

use layers::Version;
use tokio_util::task::AbortOnDropHandle;
use types::{BlockNumber, FileTag, Lsn, TimelineId};
use wire::auth::Claims;
use wire::frame::WireError;
use wire::listener::{Accepted, Listener};
use wire::server::{ClientMessage, ColumnType, Server};
use wire::socket::{Socket, Transport};

use crate::error::ReadError;
use crate::listeners::page_stream::{self, EarlySlots};
use crate::timelines::Timelines;

const HELP: &str = "commands here: 'show timelines', 'show versions TIMELINE_ID SPC/DB/REL BLOCK \
                    [LSN]', 'pagestream TIMELINE_ID'. For SQL, connect to an endpoint";
/// SQLSTATE `syntax_error`.
const SYNTAX_ERROR: &str = "42601";
/// SQLSTATE `insufficient_privilege`.
const NOT_ALLOWED: &str = "42501";
/// SQLSTATE `object_not_in_prerequisite_state`.
const FAILED: &str = "55000";

/// Room for the answer to one read of a table scan, so that the next is built while it is received.
const SEND_BUFFER_BYTES: i32 = 1 << 20;

/// Accepts connections until the process stops.
pub async fn serve(timelines: Arc<Timelines>, mut listener: Listener) {
    let context = timelines.context.clone();
    while let Some(accepted) = context.stopping.run_until_cancelled(listener.accept()).await {
        let timelines = timelines.clone();
        let stopping = context.stopping.clone();
        let peer = accepted.peer.clone();
        context.tasks.spawn(async move {
            if let Some(Err(error)) =
                stopping.run_until_cancelled(serve_connection(&timelines, accepted)).await
            {
                tracing::info!(%peer, %error, "page service connection ended");
            }
        });
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Command {
    PageStream(TimelineId),
    ShowTimelines,
    ShowVersions { timeline: TimelineId, file: FileTag, block: BlockNumber, lsn: Option<Lsn> },
}

fn parse(query: &str) -> Option<Command> {
    let words: Vec<&str> = query.trim_end_matches([';', ' ', '\n']).split_whitespace().collect();
    let keywords: Vec<String> =
        words.iter().take(2).map(|word| word.to_ascii_lowercase()).collect();
    let keywords: Vec<&str> = keywords.iter().map(String::as_str).collect();
    match (keywords.as_slice(), words.as_slice()) {
        (["pagestream", _], [_, id]) => Some(Command::PageStream(id.parse().ok()?)),
        (["show", "timelines"], [_, _]) => Some(Command::ShowTimelines),
        (["show", "versions"], [_, _, timeline, file, block, lsn @ ..]) if lsn.len() <= 1 => {
            Some(Command::ShowVersions {
                timeline: timeline.parse().ok()?,
                file: file.parse().ok()?,
                block: block.parse().ok()?,
                lsn: lsn.first().map(|lsn| lsn.parse()).transpose().ok()?,
            })
        }
        _ => None,
    }
}

async fn serve_connection(timelines: &Timelines, accepted: Accepted) -> Result<(), WireError> {
    if let Transport::Unix(unix) = &accepted.socket.transport {
        wire::tcp::set_send_buffer(unix, SEND_BUFFER_BYTES);
    }
    let Some((mut server, startup)) = Server::log_in(accepted, &timelines.context.verifier).await?
    else {
        return Ok(());
    };

    while let Some(message) = server.next().await? {
        let query = match message {
            ClientMessage::Query(query) => query,
            ClientMessage::Terminate => return Ok(()),
            _ => return Err(WireError::Protocol("a copy message outside of a copy".into())),
        };

        match parse(&query) {
            None => server.error(SYNTAX_ERROR, HELP).await?,
            Some(Command::PageStream(id)) => match startup.claims.require_timeline(id) {
                Err(error) => server.error(NOT_ALLOWED, &error.to_string()).await?,
                Ok(()) => {
                    let early_slots = read_slots_early(timelines, &startup.claims, id);
                    match timelines.follow(id).await {
                        Err(error) => server.error(FAILED, &error.message).await?,
                        Ok(timeline) => {
                            let (reader, writer) = server.copy_both().await?;
                            return page_stream::serve(
                                timelines.context.clone(),
                                Arc::clone(&timeline),
                                &startup,
                                early_slots,
                                reader,
                                writer,
                            )
                            .await;
                        }
                    }
                }
            },
            Some(command) => show(&mut server, timelines, &startup.claims, command).await?,
        }
    }
    Ok(())
}

/// Begins to read the replication slots of a timeline that has to be woken first, so that a
/// starting primary waits for both at the same time. A primary connects only after its election, so
/// the slots are as new as those that its request would find.
fn read_slots_early(timelines: &Timelines, claims: &Claims, id: TimelineId) -> EarlySlots {
    let context = timelines.context.clone();
    let reading = async move { context.replication_slots.for_start(id).await };
    (claims.can_write() && !timelines.is_open(id))
        .then(|| AbortOnDropHandle::new(wire::task::spawn(reading)))
}

/// Answers the commands for people.
async fn show(
    server: &mut Server<Socket>,
    timelines: &Timelines,
    claims: &Claims,
    command: Command,
) -> Result<(), WireError> {
    let allowed = match command {
        Command::ShowVersions { timeline, .. } => claims.require_timeline(timeline),
        Command::ShowTimelines | Command::PageStream(_) => claims.require_admin(),
    };
    if let Err(error) = allowed {
        return server.error(NOT_ALLOWED, &error.to_string()).await;
    }

    let table = match command {
        Command::ShowVersions { timeline, file, block, lsn } => {
            show_versions(timelines, timeline, file, block, lsn).await
        }
        Command::ShowTimelines | Command::PageStream(_) => Ok(show_timelines(timelines)),
    };

    match table {
        Err(error) => server.error(FAILED, &error.message).await,
        Ok(Table { columns, rows }) => {
            let columns: Vec<(&str, ColumnType)> =
                columns.iter().map(|name| (*name, ColumnType::Text)).collect();
            server.rows(&columns, &rows, &format!("SELECT {}", rows.len())).await
        }
    }
}

struct Table {
    columns: &'static [&'static str],
    rows: Vec<Vec<Option<String>>>,
}

fn show_timelines(timelines: &Timelines) -> Table {
    let rows = timelines.status().timelines.into_iter().map(|status| {
        vec![
            Some(status.timeline_id.to_string()),
            Some(status.state.to_string()),
            status.positions.map(|positions| positions.ingest_lsn.to_string()),
            status.positions.map(|positions| positions.disk_consistent_lsn.to_string()),
            status.positions.map(|positions| positions.remote_consistent_lsn.to_string()),
            status.safekeeper.map(|node| node.to_string()),
            status.trouble,
        ]
    });
    let columns = &[
        "timeline_id",
        "state",
        "ingest_lsn",
        "disk_consistent_lsn",
        "remote_consistent_lsn",
        "safekeeper",
        "trouble",
    ];
    Table { columns, rows: rows.collect() }
}

async fn show_versions(
    timelines: &Timelines,
    id: TimelineId,
    file: FileTag,
    block: BlockNumber,
    lsn: Option<Lsn>,
) -> Result<Table, ReadError> {
    let timeline = timelines.follow(id).await?;
    let at = lsn.unwrap_or(Lsn::MAX).min(timeline.ingest_lsn());
    let rows =
        timeline.page_versions(file, block, at).await?.into_iter().map(|Version { lsn, value }| {
            let content = if value.is_whole() { "whole page" } else { "change" };
            vec![
                Some(lsn.to_string()),
                Some(value.bytes().len().to_string()),
                Some(content.to_owned()),
            ]
        });
    Ok(Table { columns: &["lsn", "bytes", "content"], rows: rows.collect() })
}

#[cfg(test)]
mod tests {
    use types::Fork;

    use super::*;

    #[test]
    fn commands_are_read_as_psql_sends_them() {
        let id = TimelineId([0xab; 16]);
        assert_eq!(parse(&format!("pagestream {id}")), Some(Command::PageStream(id)));
        assert_eq!(parse("SHOW  timelines;\n"), Some(Command::ShowTimelines));

        let file = FileTag::new(1663, 5, 1259, Fork::Vm);
        assert_eq!(
            parse(&format!("show versions {id} 1663/5/1259/vm 3 0/10;")),
            Some(Command::ShowVersions { timeline: id, file, block: 3, lsn: Some(Lsn(16)) })
        );

        for query in [
            "",
            "select 1",
            "pagestream",
            "pagestream x",
            "show versions",
            &format!("show versions {id} 1663/5/1259 3 0/10 5"),
        ] {
            assert_eq!(parse(query), None, "{query}");
        }
    }
}
