//! What others know to be committed: the pageserver by the WAL that it has applied, safekeepers by
//! what they find in the WAL archive.
//!
//! A safekeeper whose disk went back in time by less than a minute cannot notice that itself. So a
//! log that is elected with the votes of such safekeepers must contain what these witnesses have
//! seen (hazard H-N3).

use std::time::Duration;

use consensus::Committed;
use futures::future::join_all;
use reqwest::{Error, Method};
use types::TimelineId;
use wire::nodes::Nodes;
use wire::sockets::{Sockets, request};

/// Longest that all answers together may take.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Longest to wait for the archive's part of them.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying the pageserver, which may just be starting.
const DELAY: Duration = Duration::from_millis(50);

/// Whom to ask about which timeline.
#[derive(Clone, Debug)]
pub struct Witnesses {
    /// How all of them are reached.
    pub sockets: Sockets,
    /// `host:port` of the pageserver's management API; `None` if it cannot have applied any WAL.
    pub pageserver: Option<String>,
    /// Safekeepers, which can read the archive.
    pub safekeepers: Nodes,
    /// The timeline in question.
    pub timeline_id: TimelineId,
    /// File with the token that gives the right to ask about it.
    pub token_file: std::path::PathBuf,
}

impl Witnesses {
    /// Every position that a witness knows to be committed; `None` if the pageserver does not
    /// answer.
    pub async fn ask(self) -> Option<Vec<Committed>> {
        let applied = async {
            let pageserver = self.pageserver.as_deref()?;
            loop {
                match self.get(pageserver, "position").await {
                    Ok(applied) => return Some(applied),
                    Err(error) => {
                        tracing::debug!(
                            "the pageserver does not report what it has applied: {error}"
                        )
                    }
                }
                tokio::time::sleep(DELAY).await;
            }
        };

        let safekeepers = self.safekeepers.all();
        let archived =
            join_all(safekeepers.iter().map(|node| self.get(&node.listen_http, "archived")));
        // The archive is nearly always behind the pageserver: its answer is not worth a longer
        // wait.
        let archived =
            async { tokio::time::timeout(ARCHIVE_TIMEOUT, archived).await.unwrap_or_default() };

        let (applied, archived) =
            tokio::time::timeout(TIMEOUT, async { tokio::join!(applied, archived) }).await.ok()?;
        Some(applied.into_iter().chain(archived.into_iter().flatten()).collect())
    }

    async fn get(&self, address: &str, what: &str) -> Result<Committed, Error> {
        let request =
            request(Method::GET, address, &format!("/v1/timelines/{}/{what}", self.timeline_id));
        // Without a token the answer is a refusal.
        let token = wire::auth::read_token(&self.token_file).unwrap_or_default();
        self.sockets
            .send(address, request.bearer_auth(token))
            .await?
            .error_for_status()?
            .json()
            .await
    }
}
