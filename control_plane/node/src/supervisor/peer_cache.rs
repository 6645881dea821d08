//! Runs this node's part of the cache that all hosts share, and tells its pageservers which nodes
//! have the other parts. Nothing here is durable or required.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::addresses::{PEER_CACHE, route_to_peer_cache};
use catalog::roster::NodeRole;
use futures::future::join_all;
use pageserver::peer_cache::{self, PeerCache, PeerCacheStats};
use planner::host::budget;
use planner::observed::view::View;
use tokio::time::Instant;
use types::{NodeId, TimelineId};
use wire::cache::{AgedBytes, CacheStatus, Peer, PeerList};
use wire::direct::Side;
use wire::listener::Listener;

use crate::processes::api_client::ApiClient;
use crate::shared::blocking;
use crate::shared::state::SharedState;
use crate::supervisor::successor::AllCopies;

/// The interval between rounds, and the time that a pageserver has for its answer.
const INTERVAL: Duration = Duration::from_secs(1);
/// A silent node keeps its stripes for this long, so that its restart moves none.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Keeps its entry in `copies` up to date for as long as the node runs.
pub async fn run(state: &Arc<SharedState>, copies: &AllCopies) {
    let node = &state.node;
    let dir = state.cluster.dir.join(PEER_CACHE);
    let has_room =
        [NodeRole::Pageserver, NodeRole::Compute].iter().any(|role| node.entry.is(*role));
    let is_wanted = state.cluster.settings.peer_cache != Some(false);
    if node.is_standalone() || state.bucket.is_local() || !has_room || !is_wanted {
        let _ = tokio::fs::remove_dir_all(dir).await;
        return;
    }

    let tenant_id = state.cluster.settings.tenant_id;
    let cache = Arc::new(PeerCache::open(state.bucket.clone(), tenant_id, node.id(), dir).await);
    tokio::join!(
        serve(state, &cache),
        keep_copying(state, &cache, copies),
        tell(state, &cache, copies)
    );
}

async fn serve(state: &SharedState, cache: &Arc<PeerCache>) {
    let mut job = state.jobs.add("serve parts of layers to other hosts", INTERVAL);
    let mut serving = None;
    while serving.is_none() {
        let binding = async {
            let sockets = state.cluster.sockets();
            let listener = Listener::bind_with(PEER_CACHE, &sockets, Some(Side::Handover)).await?;
            serving = Some(peer_cache::serve(cache.clone(), listener, state.cluster.verifier()?));
            anyhow::Ok(())
        };
        job.round(binding).await;
    }
    drop(job);
    futures::future::OptionFuture::from(serving).await;
}

async fn keep_copying(state: &SharedState, cache: &PeerCache, copies: &AllCopies) {
    // Its failures are listed, but are no problem: nothing requires the copies.
    let mut job =
        state.jobs.add("copy its parts of large layers", INTERVAL).tolerating(Duration::MAX);
    loop {
        let share = copies.lock().get(PEER_CACHE).and_then(|copies| copies.share);
        let catalog = state.node.view().catalog.clone();
        // Without a catalog, nothing says that a timeline is gone.
        let exists =
            |id: TimelineId| catalog.as_ref().is_none_or(|own| own.branches.get(id).is_some());
        // A cache gets no share while it is empty and wants nothing, or before it is counted.
        let outcome = cache.update(share.unwrap_or_else(|| cache.stats().bytes), &exists).await;
        job.period = if matches!(outcome, Ok(true)) { Duration::ZERO } else { INTERVAL };
        job.round(std::future::ready(outcome.map(drop))).await;
    }
}

/// Tells the budget what the stripes need, the other nodes how large that budget is, and the
/// pageservers here which nodes hold stripes.
async fn tell(state: &Arc<SharedState>, cache: &PeerCache, copies: &AllCopies) {
    let mut job = state.jobs.add("tell its pageservers about other hosts' disks", INTERVAL);
    let mut heard = BTreeMap::new();
    loop {
        let telling = async {
            let own = state.clone();
            let budget_bytes = blocking::run(move || Ok(own.cluster.budget()?.0)).await?;
            state.node.report(|report| report.peer_cache_bytes = Some(budget_bytes));
            let stats = cache.stats();
            {
                let mut copies = copies.lock();
                let own = copies.entry(PEER_CACHE.into()).or_default();
                own.is_wanted = stats.wanted_bytes > 0;
                own.status = status_of(&stats, budget_bytes);
            }

            let view = state.node.view();
            let list = PeerList { budget_bytes, peers: holders(&view, &mut heard) };
            let tell = async |id| {
                let address = state.own_pageserver(id).listen_http;
                // A pageserver that is starting has no answer.
                let api = ApiClient::new(&address, &state.cluster, INTERVAL);
                let _ = api.put::<PeerList>("/v1/peers", &list).await;
            };
            join_all(view.roster.pageservers_on(view.own_id).map(tell)).await;
            anyhow::Ok(())
        };
        job.round(telling).await;
    }
}

fn status_of(stats: &PeerCacheStats, budget: u64) -> CacheStatus {
    let PeerCacheStats { bytes, wanted_bytes, age, hits, misses, evicted_bytes } = *stats;
    let age = age.map(|age| age.as_millis() as u64);
    let by_age = budget::of_stripes(budget, bytes, wanted_bytes, age);
    let by_age = by_age.map(|(age_millis, bytes)| AgedBytes { age_millis, bytes }).into();
    CacheStatus { bytes, hits, misses, evicted_bytes, by_age, ..CacheStatus::default() }
}

/// The nodes that hold stripes. `heard` remembers when each was last heard, and its budget.
fn holders(view: &View, heard: &mut BTreeMap<NodeId, (Instant, u64)>) -> Vec<Peer> {
    for (id, report) in view.reports.iter().filter(|(id, _)| view.can_call(**id)) {
        heard.extend(report.peer_cache_bytes.map(|bytes| (*id, (Instant::now(), bytes))));
    }
    heard.retain(|id, (at, _)| at.elapsed() < SILENCE_MAX && view.roster.node(*id).is_some());
    let peer = |(id, (_, budget_bytes)): (&NodeId, &(Instant, u64))| Peer {
        node_id: *id,
        address: route_to_peer_cache(*id),
        budget_bytes: *budget_bytes,
    };
    heard.iter().map(peer).collect()
}
