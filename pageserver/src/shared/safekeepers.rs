//! Asks safekeepers about a timeline's WAL: how far it is committed, which terms wrote it, and
//! where its records end.
//!
//! Each question opens a connection to each safekeeper. The receiver then streams WAL over the
//! one that it chooses.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use types::{Lsn, NodeId, Term, TimelineId};
use wire::answers::until_enough;
use wire::client::{Client, Row};
use wire::frame::WireError;
use wire::nodes::{Node, Nodes};
use wire::safekeeper::Boundary;
use wire::sockets::{Sockets, request};

/// Questions and answers are a few bytes: a safekeeper that has not answered by then counts as
/// down.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// A safekeeper that has not answered in time is waited for only this long after a majority has
/// answered, so that one which hangs does not delay all questions.
const SHORT_TIMEOUT: Duration = Duration::from_millis(250);
/// After this time it gets the whole timeout again.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// SQLSTATE `undefined_object`: the safekeeper does not have the timeline.
const UNDEFINED_OBJECT: &str = "42704";

/// Why a safekeeper gave no answer that can be used.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// It does not have this timeline, or not yet.
    #[error("it has no such timeline")]
    NoTimeline,
    /// It did not answer in time.
    #[error("no answer in time")]
    Timeout,
    /// The connection failed, or the safekeeper refused it.
    #[error(transparent)]
    Wire(Box<WireError>),
    /// A call of its management API failed.
    #[error("{0}")]
    Http(String),
}

impl From<WireError> for AskError {
    fn from(error: WireError) -> AskError {
        AskError::Wire(Box::new(error))
    }
}

/// The part of a timeline's WAL that one term wrote: from `start_lsn` to the start of the next
/// term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct TermStart {
    /// The term.
    pub term: Term,
    /// Its first byte of WAL.
    #[serde(rename = "lsn")]
    pub start_lsn: Lsn,
}

/// The term in which the last byte before `lsn` was written; zero if that was before the timeline
/// began.
pub fn term_before(history: &[TermStart], lsn: Lsn) -> Term {
    history
        .iter()
        .rev()
        .find(|term_start| term_start.start_lsn < lsn)
        .map_or(Term(0), |term_start| term_start.term)
}

/// What one safekeeper knows of a timeline's WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalStatus {
    /// End of the WAL that is known to be durable on a majority.
    pub commit_lsn: Lsn,
    /// Which term wrote which part of its WAL, oldest first.
    pub history: Vec<TermStart>,
}

impl WalStatus {
    /// The term of the newest compute that has written here, or is about to.
    pub fn newest_term(&self) -> Term {
        self.history.last().map_or(Term(0), |term_start| term_start.term)
    }

    /// From the answer to `TIMELINE_STATUS`: one row with `commit_lsn`, `flush_lsn`, `start_lsn`,
    /// `pg_timeline_id`, `term_history`.
    fn decode(rows: &[Row]) -> Result<WalStatus, WireError> {
        let malformed = |what: &str| WireError::Protocol(format!("TIMELINE_STATUS without {what}"));
        let column = |index: usize| {
            rows.first().and_then(|row| row.get(index)).and_then(|value| value.as_deref())
        };

        let commit_lsn =
            column(0).and_then(|text| text.parse().ok()).ok_or_else(|| malformed("commit_lsn"))?;
        let history = column(4)
            .and_then(|text| serde_json::from_str(text).ok())
            .ok_or_else(|| malformed("term_history"))?;
        Ok(WalStatus { commit_lsn, history })
    }
}

/// The safekeepers of this cluster.
pub struct Safekeepers {
    nodes: Nodes,
    token_file: PathBuf,
    sockets: Sockets,
    /// When each safekeeper let the whole timeout pass, unless it has answered since.
    silences: Mutex<BTreeMap<NodeId, Instant>>,
}

/// A safekeeper that has answered.
pub struct Candidate {
    /// Its number and addresses.
    pub node: Node,
    /// Its answer.
    pub status: WalStatus,
    /// The connection that it answered on. `START_REPLICATION` can follow.
    pub client: Client,
}

impl Safekeepers {
    /// Opens no connection yet.
    pub fn new(nodes: Nodes, token_file: PathBuf, sockets: Sockets) -> Safekeepers {
        Safekeepers { nodes, token_file, sockets, silences: Mutex::default() }
    }

    /// Asks all safekeepers at once what they know of a timeline's WAL. One result for each.
    pub async fn ask_all(&self, id: TimelineId) -> Vec<Result<Candidate, (Node, AskError)>> {
        let nodes = self.nodes.all();
        let calls = nodes.iter().enumerate().map(|(index, node)| {
            let call = async move {
                let answer = timeout(ANSWER_TIMEOUT, self.ask(node, id)).await;
                match answer {
                    Ok(_) => self.silences.lock().remove(&node.node_id),
                    Err(_) => self.silences.lock().insert(node.node_id, Instant::now()),
                };
                (index, answer.unwrap_or(Err(AskError::Timeout)))
            };
            let wait = if self.is_silent(node) { SHORT_TIMEOUT } else { 2 * ANSWER_TIMEOUT };
            (call, async move { sleep(wait).await })
        });
        let is_majority = |answers: &[(usize, Result<Candidate, AskError>)]| {
            2 * answers.iter().filter(|(_, answer)| answer.is_ok()).count() > nodes.len()
        };

        let mut answers =
            BTreeMap::from_iter(until_enough(Vec::from_iter(calls), is_majority).await);
        let results = nodes.iter().enumerate().map(|(index, node)| {
            let answer = answers.remove(&index).unwrap_or(Err(AskError::Timeout));
            answer.map_err(|error| (node.clone(), error))
        });
        results.collect()
    }

    fn is_silent(&self, node: &Node) -> bool {
        self.silences.lock().get(&node.node_id).is_some_and(|at| at.elapsed() < SILENT_FOR)
    }

    /// Whether a safekeeper runs on this host.
    pub fn is_local(&self, node: &Node) -> bool {
        !self.sockets.leads_to_node(&node.listen_pg)
    }

    /// Asks a safekeeper on this host; `None` if there is none, or it gives no answer.
    pub async fn ask_local(&self, id: TimelineId) -> Option<Candidate> {
        let node = self.nodes.all().into_iter().find(|node| self.is_local(node))?;
        timeout(ANSWER_TIMEOUT, self.ask(&node, id)).await.ok()?.ok()
    }

    /// The highest commit LSN that safekeepers know, zero if none has the timeline; `None` unless
    /// a majority of them answers.
    pub async fn commit_lsn_of_most(&self, id: TimelineId) -> Option<Lsn> {
        let answers = self.ask_all(id).await;
        let known = answers.iter().filter_map(|answer| match answer {
            Ok(candidate) => Some(candidate.status.commit_lsn),
            Err((_, AskError::NoTimeline)) => Some(Lsn::INVALID),
            Err(_) => None,
        });
        if known.clone().count() > answers.len() / 2 { known.max() } else { None }
    }

    async fn ask(&self, node: &Node, id: TimelineId) -> Result<Candidate, AskError> {
        let token = wire::auth::read_token(&self.token_file).map_err(WireError::from)?;
        let options = format!("timeline_id={id}");
        let parameters = [
            ("user", "varve"),
            ("application_name", "pageserver"),
            ("replication", "true"),
            ("options", options.as_str()),
        ];

        let mut client =
            Client::connect(&self.sockets.role_address(&node.listen_pg), &parameters, &token)
                .await?;
        match client.query("TIMELINE_STATUS").await {
            Ok(rows) => {
                Ok(Candidate { node: node.clone(), status: WalStatus::decode(&rows)?, client })
            }
            Err(WireError::Server { code, .. }) if code == UNDEFINED_OBJECT => {
                Err(AskError::NoTimeline)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The last end of a WAL record at or below `lsn`, from the first safekeeper that can tell.
    pub async fn record_boundary(&self, id: TimelineId, lsn: Lsn) -> Result<Boundary, AskError> {
        let mut last_error = AskError::Http("no safekeepers are configured".into());
        let mut nodes = self.nodes.all();
        nodes.sort_by_key(|node| self.is_silent(node));
        for node in nodes {
            match self.record_boundary_from(&node, id, lsn).await {
                Ok(boundary) => return Ok(boundary),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn record_boundary_from(
        &self,
        node: &Node,
        id: TimelineId,
        lsn: Lsn,
    ) -> Result<Boundary, AskError> {
        let http = |error: reqwest::Error| AskError::Http(error.to_string());
        let token = wire::auth::read_token(&self.token_file).map_err(WireError::from)?;
        let request = request(
            reqwest::Method::GET,
            &node.listen_http,
            &format!("/v1/timelines/{id}/boundary"),
        );
        let request =
            request.query(&[("lsn", lsn.to_string())]).bearer_auth(token).timeout(ANSWER_TIMEOUT);

        let response = self.sockets.send(&node.listen_http, request).await.map_err(http)?;
        if !response.status().is_success() {
            return Err(AskError::Http(response.text().await.map_err(http)?));
        }
        response.json().await.map_err(http)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_row_is_read() {
        let text = |text: &str| Some(text.to_owned());
        let history = text(r#"[{"term":1,"lsn":"0/100"},{"term":4,"lsn":"0/200"}]"#);
        let row = vec![text("0/300"), text("0/308"), text("0/100"), text("1"), history];
        let status = WalStatus::decode(std::slice::from_ref(&row)).unwrap();

        assert_eq!((status.commit_lsn, status.newest_term()), (Lsn(0x300), Term(4)));
        assert_eq!(
            [0x100, 0x101, 0x200, 0x201].map(|lsn| term_before(&status.history, Lsn(lsn)).0),
            [0, 1, 1, 4]
        );

        assert!(WalStatus::decode(&[]).is_err());
        assert!(WalStatus::decode(&[row[..4].to_vec()]).is_err());
    }
}
