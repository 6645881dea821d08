//! What a primary does about scratch objects at its start and its stop (hazards H-S35, H-S36).
//! `files::fuse::spiller` has the rest.

use std::future::pending;
use std::time::Duration;

use tokio::time::timeout;
use wire::scratch::{ScratchRequest, first_id};

use super::compute::Compute;
use crate::files::seal::Sealed;
use crate::page_client::PageSource;

/// Neither a start nor a stop waits longer for the object store.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Gives up the sealed unlogged tables if a scratch object of theirs is missing. During an outage
/// they are kept: a read that meets a missing object ends the compute.
pub async fn check_sealed(pages: &dyn PageSource, sealed: &mut Sealed) {
    let needed = sealed.scratch_objects();
    if needed.is_empty() {
        return;
    }
    let asking = pages.ask_scratch(ScratchRequest::Sweep { before: 0, needed });
    if matches!(timeout(TIMEOUT, asking).await, Ok(Ok(missing)) if !missing.is_empty()) {
        sealed.unlogged = Err("the object store lacks scratch objects with their pages".into());
    }
}

/// Deletes the objects that are not needed any more, until the future is dropped.
pub async fn collect(compute: &Compute, pages: &dyn PageSource) {
    if let Some(mount) = &compute.mount {
        mount.collect_scratch().await;
    } else {
        let before = first_id(pages.term());
        let sweep = ScratchRequest::Sweep { before, needed: Default::default() };
        if let Err(error) = pages.ask_scratch(sweep).await {
            tracing::info!(%error, "scratch objects of earlier computes may stay");
        }
    }
    pending().await
}

/// Deletes the objects that the seal does not name. If that fails, the next start does it.
pub async fn delete_unsealed(compute: &Compute) {
    let Some(mount) = &compute.mount else { return };
    if !matches!(timeout(TIMEOUT, mount.delete_unsealed_scratch()).await, Ok(Ok(()))) {
        tracing::info!("scratch objects stay until the next start");
    }
}
