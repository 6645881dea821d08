//! Makes sure that no compute of a branch gets another commit acknowledged, wherever it runs
//! (hazard H-S45).
//!
//! To the safekeepers this is a start of the endpoint that wins its election and dies: they have
//! promised a higher term than any earlier start can have. The next start has a higher one again,
//! so a fence needs no undoing, whether it finished or was interrupted.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::BytesMut;
use catalog::branch::Branch;
use catalog::roles::CONTROL_PLANE;
use consensus::{Configuration, Member, Reply, Request};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use persistence::catalog_store::CatalogStore;
use types::{Generation, Term, TimelineId};
use wire::client::{Address, Client};
use wire::http::{ApiError, ErrorCode};
use wire::proposer::{FromSafekeeper, STANDING_PARAMETER, ToSafekeeper};

use crate::safekeepers::copies;

/// Longest that a safekeeper may take to vote.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What a fence needs of the safekeepers.
trait Safekeepers {
    /// Has a majority promise the branch's generation.
    async fn promise(&self, branch: &Branch) -> Result<(), ApiError>;
    /// The newest generation that they know of a timeline, or zero.
    async fn newest_generation(&self, id: TimelineId) -> Generation;
}

impl Safekeepers for SharedState {
    async fn promise(&self, branch: &Branch) -> Result<(), ApiError> {
        fence(self, branch).await
    }

    async fn newest_generation(&self, id: TimelineId) -> Generation {
        self.storage.newest_generation(id).await.unwrap_or(Generation(0))
    }
}

/// Deposes every compute of a branch that was started so far. Returns the branch with the
/// generation that this took.
pub async fn depose_computes(state: &SharedState, branch: &Branch) -> Result<Branch, ApiError> {
    depose(&state.catalog, state, branch).await
}

async fn depose(
    catalog: &CatalogStore,
    safekeepers: &impl Safekeepers,
    branch: &Branch,
) -> Result<Branch, ApiError> {
    let branch = take_generation(catalog, branch, Generation(0)).await?;
    let Err(error) = safekeepers.promise(&branch).await else { return Ok(branch) };

    // If the object store was restored from a copy, the safekeepers know generations that the
    // catalog has lost. One that it has is that of a later start, which must not be deposed.
    let newest = safekeepers.newest_generation(branch.timeline_id).await;
    catalog.refresh().await?;
    if newest <= catalog.get().await?.same_branch(&branch)?.generation {
        return Err(error);
    }

    let branch = take_generation(catalog, &branch, newest).await?;
    safekeepers.promise(&branch).await.map(|()| branch)
}

/// Takes a generation after the catalog's and after `seen`.
async fn take_generation(
    catalog: &CatalogStore,
    branch: &Branch,
    seen: Generation,
) -> Result<Branch, ApiError> {
    let next_start = |branch: &mut Branch| _ = branch.take_generation(seen);
    catalog.update(|catalog| Ok(catalog.change_branch(branch, next_start)?)).await
}

/// Has a majority of the catalog's quorum promise the branch's generation, also while that quorum
/// changes.
async fn fence(state: &SharedState, branch: &Branch) -> Result<(), ApiError> {
    let mut quorum = state.catalog.get().await?.quorum.clone();
    let mut term = Term::before(branch.generation);
    loop {
        // Safekeepers vote only in the quorum that they know, and only once in each term.
        if quorum.generation.0 > 1 {
            copies::announce(state, &quorum, branch, None).await;
        }
        term = Term(term.0 + 1);
        let Err(error) = collect_votes(state, branch, &quorum, term).await else { return Ok(()) };

        state.catalog.refresh().await?;
        let newest = state.catalog.get().await?.quorum.clone();
        if std::mem::replace(&mut quorum, newest) == quorum {
            return Err(error);
        }
    }
}

/// Asks all safekeepers for their votes, until a majority has given them.
async fn collect_votes(
    state: &SharedState,
    branch: &Branch,
    quorum: &Configuration,
    term: Term,
) -> Result<(), ApiError> {
    let token = state.cluster.admin_token().map_err(internal)?;

    let mut votes = FuturesUnordered::new();
    for node in state.cluster.safekeepers.all() {
        let request = Request::Vote { generation: quorum.generation, term };
        votes.push(tokio::time::timeout(
            TIMEOUT,
            ask_for_vote(
                state.cluster.sockets().address(&node.listen_pg),
                &token,
                branch.timeline_id,
                request,
            ),
        ));
    }

    let mut voters = Vec::new();
    let mut reason = String::from("they do not answer");
    while let Some(vote) = votes.next().await {
        match vote {
            Ok(Ok(member)) => voters.push(member),
            Ok(Err(error)) => reason = format!("{error:#}"),
            Err(_) => {}
        }
        if quorum.has_majority(|member| voters.contains(&member)) {
            return Ok(());
        }
    }

    let advice = state.cluster.deployment().start_storage();
    let message =
        format!("too few safekeepers stop taking commits of '{}': {reason}. {advice}", branch.name);
    Err(ApiError::unavailable(ErrorCode::NoQuorum, message))
}

/// Returns the member that has voted.
async fn ask_for_vote(
    address: Address,
    token: &str,
    id: TimelineId,
    request: Request,
) -> anyhow::Result<Member> {
    let options = format!("timeline_id={id}");
    let parameters = [
        ("user", CONTROL_PLANE),
        ("replication", "true"),
        ("options", options.as_str()),
        (STANDING_PARAMETER, "on"),
    ];
    let client = Client::connect(&address, &parameters, token).await?;
    let (mut reader, mut writer) = client.copy_both("START_PROPOSER").await?;

    let mut message = BytesMut::new();
    ToSafekeeper::Request { request, wal: bytes::Bytes::new() }.encode(&mut message);
    writer.copy_data(&message);
    writer.flush().await?;

    let mut speaker = None;
    loop {
        match FromSafekeeper::decode(
            reader.next().await?.context("a safekeeper has closed the connection")?,
        )? {
            FromSafekeeper::Hello { member, .. } => speaker = Some(member),
            FromSafekeeper::Reply(Reply::Vote { .. }) => {
                return speaker.context("a safekeeper has not identified itself");
            }
            FromSafekeeper::Reply(Reply::Refused(refusal)) => bail!(refusal),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use bucket::Folder;
    use catalog::MAIN;

    use super::*;

    /// Safekeepers, and another node that may start the endpoint just before they are asked.
    struct Model {
        promised: Cell<Generation>,
        rival: Cell<Option<CatalogStore>>,
    }

    impl Safekeepers for Model {
        async fn promise(&self, branch: &Branch) -> Result<(), ApiError> {
            if let Some(catalog) = self.rival.take() {
                catalog.refresh().await?;
                self.promised
                    .set(take_generation(&catalog, branch, Generation(0)).await?.generation);
            }
            if branch.generation <= self.promised.get() {
                return Err(ApiError::unavailable(ErrorCode::NoQuorum, "refused"));
            }

            self.promised.set(branch.generation);
            Ok(())
        }

        async fn newest_generation(&self, _: TimelineId) -> Generation {
            self.promised.get()
        }
    }

    /// Fences `main`. Returns whether that has succeeded, and by how many generations the promise
    /// of the safekeepers is then ahead of the catalog as it was before.
    async fn fence_main(lost_generations: u32, has_rival: bool) -> (bool, u32) {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Arc::new(Folder::open(dir.path()).await.unwrap());
        let first = catalog::testing::catalog();
        let open = || CatalogStore::unread(bucket.clone(), first.tenant_id, None);
        let catalog = open();
        let main = first.branch(MAIN).unwrap();
        catalog.create(first.clone()).await.unwrap();

        let promised = Cell::new(Generation(main.generation.0 + lost_generations));
        let model = Model { promised, rival: Cell::new(has_rival.then(open)) };
        let is_done = depose(&catalog, &model, main).await.is_ok();
        (is_done, model.promised.get().0 - main.generation.0)
    }

    #[tokio::test]
    async fn a_fence_passes_the_generations_that_a_restored_store_has_lost() {
        assert_eq!(fence_main(0, false).await, (true, 1));
        assert_eq!(fence_main(10, false).await, (true, 11));
    }

    #[tokio::test]
    async fn a_fence_does_not_depose_a_later_start() {
        assert_eq!(fence_main(0, true).await, (false, 2));
    }
}
