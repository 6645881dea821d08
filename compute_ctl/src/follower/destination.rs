//! What an importer asks of the control plane, the pageserver and the safekeepers over HTTP.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::{Bytes, BytesMut};
use import::Fatal;
use jiff::Timestamp;
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode};
use tokio::sync::mpsc;
use tokio::time::sleep;
use types::Lsn;
use wire::auth::read_token;
use wire::http::{ErrorBody, ErrorCode};
use wire::import::{Finding, NewBackup, Progress, StoredBackup};
use wire::nodes::Nodes;
use wire::pageserver::{Applied, History};
use wire::safekeeper::Boundary;
use wire::sockets::{Sockets, request};

use super::bodies::{self, Item};
use crate::Config;

/// Longest that a short call may take.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The timeline into which something is imported.
pub struct Destination<'a> {
    config: &'a Config,
    /// Where the control plane listens.
    api: &'a str,
    sockets: Sockets,
}

/// What a safekeeper says of WAL that it will never give.
#[derive(Debug, thiserror::Error)]
enum Missing {
    /// No safekeeper keeps it any more.
    #[error("expired")]
    Expired,
    /// This one has lost it.
    #[error("lost")]
    Lost,
}

impl<'a> Destination<'a> {
    /// The timeline of `config`.
    pub fn new(config: &'a Config, api: &'a str) -> Destination<'a> {
        Destination { config, api, sockets: config.sockets().keeping_connections() }
    }

    async fn call(
        &self,
        (method, address, path): (Method, &str, &str),
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        let path = format!("/v1/timelines/{}/{path}", self.config.timeline_id);
        let call =
            request(method, address, &path).bearer_auth(read_token(&self.config.token_file)?);
        let response = self
            .sockets
            .send(address, complete(call))
            .await
            .map_err(|error| error.without_url())?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let body = response.json().await.ok();
        let (code, message) = body.map_or_else(
            || (String::new(), status.to_string()),
            |ErrorBody { code, message, .. }| (code, message),
        );
        Err(match status {
            StatusCode::BAD_REQUEST => Fatal(message).into(),
            StatusCode::GONE => anyhow!(Missing::Expired).context(message),
            _ if code == ErrorCode::Unreadable.as_str() => anyhow!(Missing::Lost).context(message),
            _ => anyhow!(status).context(message),
        })
    }

    /// Has the catalog record something, and returns where the timeline begins.
    pub async fn tell(&self, finding: Finding) -> anyhow::Result<Boundary> {
        let route = (Method::POST, self.api, "findings");
        let told = self.call(route, |call| call.json(&finding).timeout(TIMEOUT)).await;
        Ok(told.context("the control plane")?.json().await?)
    }

    /// Lets `varve status` show how far the follower is.
    pub async fn report(&self, progress: &Progress) -> anyhow::Result<()> {
        let route = (Method::PUT, self.api, "follower");
        self.call(route, |call| call.json(progress).timeout(TIMEOUT)).await.map(drop)
    }

    async fn pageserver(
        &self,
        method: Method,
        path: &str,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        let route = (method, self.config.pageserver.listen_http.as_str(), path);
        self.call(route, complete).await.context("the pageserver")
    }

    /// How far the pageserver has applied the WAL. It goes on with that as long as somebody asks.
    pub async fn applied_lsn(&self) -> anyhow::Result<Lsn> {
        let asked = self.pageserver(Method::GET, "position", |call| call.timeout(TIMEOUT / 6));
        Ok(asked.await?.json::<Applied>().await?.lsn)
    }

    /// The time of the last commit that the pageserver has applied, or else of its first data.
    pub async fn applied_time(&self) -> Option<Timestamp> {
        let asked = self.pageserver(Method::GET, "history", |call| call.timeout(TIMEOUT / 30));
        let history: History = asked.await.ok()?.json().await.ok()?;
        history.last_commit_time.or(history.oldest_time)?.parse().ok()
    }

    /// Waits until the pageserver has applied the WAL up to `lsn`, and has the catalog record that
    /// the import is consistent from there on.
    pub async fn finish(&self, lsn: Lsn) -> anyhow::Result<()> {
        while self.applied_lsn().await? < lsn {
            sleep(POLL_INTERVAL).await;
        }
        self.tell(Finding::Consistent { lsn }).await.map(drop)
    }

    /// What the pageserver has of the backup.
    pub async fn begin(&self, backup: &NewBackup) -> anyhow::Result<StoredBackup> {
        Ok(self.pageserver(Method::PUT, "backup", |call| call.json(backup)).await?.json().await?)
    }

    /// Stores those of the `items` that are not `stored` yet, and returns the position in the last.
    pub async fn store(
        &self,
        stored: StoredBackup,
        items: mpsc::Receiver<Item>,
    ) -> anyhow::Result<Lsn> {
        let post = async |bodies: u64, body: bodies::Body| {
            let path = format!("backup/files?bodies={bodies}");
            let attempt = || {
                self.pageserver(Method::POST, &path, |call| {
                    call.body(Body::wrap_stream(body.stream()))
                })
            };
            match attempt().await {
                // A pageserver that has stalled closes its idle connections, which should not cost
                // another base backup. It refuses a body that it has already.
                Err(error) if error.is::<reqwest::Error>() => {
                    attempt().await.map(drop).or(Err(error))
                }
                outcome => outcome.map(drop),
            }
        };
        let end = bodies::send(stored, items, post).await?;
        self.pageserver(Method::POST, "backup/end", |call| call.json(&end)).await?;
        Ok(end.consistent_lsn)
    }

    /// The last record boundary at or below `lsn`; `None` if that WAL has expired or is lost.
    pub async fn boundary(&self, lsn: Lsn) -> anyhow::Result<Option<Boundary>> {
        let answer = self.safekeepers("boundary", &[("lsn", lsn.to_string())]).await?;
        Ok(answer.map(|json| serde_json::from_slice(&json)).transpose()?)
    }

    /// The committed WAL from `from` up to `to`, without a beginning that has expired or is lost.
    pub async fn wal(&self, mut from: Lsn, to: Lsn, segment_size: u32) -> anyhow::Result<Bytes> {
        let mut wal = BytesMut::new();
        while from < to {
            let end = to.min(pgformat::segment::round_up(Lsn(from.0 + 1), segment_size));
            let range = [("from", from.to_string()), ("to", end.to_string())];
            match self.safekeepers("wal", &range).await? {
                Some(part) => wal.extend_from_slice(&part),
                None => wal.clear(),
            }
            from = end;
        }
        Ok(wal.freeze())
    }

    /// The answer of the first safekeeper that has one. `None` if the WAL that it needs has
    /// expired, or a majority has lost it.
    async fn safekeepers(
        &self,
        path: &str,
        query: &[(&str, String)],
    ) -> anyhow::Result<Option<Bytes>> {
        let nodes = Nodes::open(&self.config.safekeepers_file)?.all();
        let mut lost = 0;
        let mut reason = String::new();
        for node in &nodes {
            let route = (Method::GET, node.listen_http.as_str(), path);
            match self.call(route, |call| call.query(query).timeout(TIMEOUT / 6)).await {
                Ok(response) => return Ok(Some(response.bytes().await?)),
                Err(error) => match error.downcast_ref() {
                    Some(Missing::Expired) => return Ok(None),
                    Some(Missing::Lost) => lost += 1,
                    None => reason = format!("{error:#}"),
                },
            }
        }
        if 2 * lost > nodes.len() {
            return Ok(None);
        }
        bail!("no safekeeper gives the WAL that is to be compared with the source's: {reason}")
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_lost_reply_is_not_taken_for_another_import() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = crate::testing::config(dir.path());
        config.pageserver.listen_http = listener.local_addr().unwrap().to_string();
        std::fs::write(&config.token_file, "token").unwrap();

        let (tell_repeated, mut is_repeated) = mpsc::channel(1);
        let refuse = move |_: Bytes| async move {
            tell_repeated.try_send(()).unwrap();
            StatusCode::CONFLICT
        };
        tokio::spawn(async move {
            drop(listener.accept().await);
            axum::serve(listener, axum::Router::new().fallback(refuse)).await
        });

        let (sender, items) = mpsc::channel(1);
        sender.try_send(Item::End(Lsn(1))).unwrap();
        let destination = Destination::new(&config, "");
        let error = destination.store(StoredBackup::default(), items).await.unwrap_err();
        assert!(error.is::<reqwest::Error>() && is_repeated.try_recv().is_ok(), "{error:#}");
    }
}
