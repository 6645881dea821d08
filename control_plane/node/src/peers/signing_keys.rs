//! Exchanges the key with which this node signs tokens, when the roster asks for a new generation.
//!
//! Each node has keys of its own, and the roster has their public halves. So no secret travels, and
//! removing a node invalidates its keys (hazard H-N14).
//!
//! # Crash story
//! 1. The new key is written to `auth.next`.
//! 2. Its public half goes into the roster. Both keys are valid from here on.
//! 3. Once all reachable nodes accept it, it becomes `auth.key`, and all tokens are signed again.
//! 4. The roster is told, so that a waiting command can retire the old generation.
//!
//! Each attempt starts from what the files and the roster say. A disk that went back in time makes
//! a new key, as does a new disk.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use wire::auth::Issuer;
use wire::problems::ProblemCode;

use crate::directory::cluster::{Cluster, KEY_FILE};
use crate::directory::password::{self, PasswordKey};
use crate::directory::private_files::{sync_dir, write_private};
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::tokens;

const NEXT_KEY_FILE: &str = "auth.next";
/// Longest wait for the other nodes to accept a new key. A slower node refuses this node's tokens
/// until it has read the roster.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the file with the key of generated passwords is compared with the key in memory.
pub const PASSWORD_KEY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs [`exchange`] after each change of the roster, and retries after errors.
pub async fn run(state: Arc<SharedState>) {
    let mut job = state
        .jobs
        .add("rotate this node's signing key", Duration::MAX)
        .failing_as(ProblemCode::KeyNotExchanged);
    let mut rosters = state.node.roster.subscribe();
    loop {
        rosters.mark_unchanged();
        job.round_until(exchange(&state.cluster, &state.node), rosters.changed()).await;
    }
}

/// Exchanges this node's key. Does nothing if this node signs with a key of the wanted generation.
pub async fn exchange(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    let roster = node.roster.get();
    let generation = roster.key_generation;
    let Some(entry) = roster.node(node.id()) else { return Ok(()) };

    let public_key = |file: &str| {
        Some(
            Issuer::from_hex(&std::fs::read_to_string(cluster.dir.join(file)).ok()?)
                .ok()?
                .public_key(),
        )
    };
    let is_published =
        |file| public_key(file).is_some_and(|key| entry.token_keys.get(&generation) == Some(&key));

    if !is_published(KEY_FILE) {
        if !is_published(NEXT_KEY_FILE) {
            let next = Issuer::generate();
            write_private(&cluster.dir.join(NEXT_KEY_FILE), &next.to_hex())?;
            let publish = node.roster.update(|roster| {
                let oldest = roster.key_generation_min;
                let keys = &mut node.own_entry(roster)?.token_keys;
                keys.retain(|generation, _| *generation >= oldest);
                keys.insert(generation, next.public_key());
                Ok(())
            });
            publish.await?;
        }

        let roster = node.roster.get();
        tokens::accept_keys(cluster, &roster.token_keys())?;
        let is_accepted = node.until(|view| {
            view.reports
                .iter()
                .all(|(id, report)| *id == node.id() || report.roster_version >= roster.version)
                .then_some(())
        });
        let _ = timeout(SPREAD_TIMEOUT, is_accepted).await;

        std::fs::rename(cluster.dir.join(NEXT_KEY_FILE), cluster.dir.join(KEY_FILE))?;
        sync_dir(&cluster.dir)?;
    }

    if entry.signs_with != generation {
        tokens::renew(cluster)?;
        node.roster
            .update(|roster| node.own_entry(roster).map(|entry| entry.signs_with = generation))
            .await?;
    }
    Ok(())
}

/// Keeps the key of generated passwords both in memory and on disk. Another node passes it into
/// memory, and a user or `varve key new-password-key` puts it on the disk.
pub async fn keep_password_key(state: Arc<SharedState>) {
    let mut job = state.jobs.add("store the key of generated passwords", PASSWORD_KEY_INTERVAL);
    let mut rosters = state.node.roster.subscribe();
    loop {
        rosters.mark_unchanged();
        job.round_until(
            async { store_password_key(&state.node, &state.cluster.dir) },
            rosters.changed(),
        )
        .await;
    }
}

fn store_password_key(node: &Node, dir: &std::path::Path) -> anyhow::Result<()> {
    let held = *node.password_key.lock();
    let stored = PasswordKey::read(dir);
    let roster = node.roster.get();
    let Some(key) = held.into_iter().chain(stored).find(|key| key.fits(&roster)) else {
        return Ok(());
    };
    *node.password_key.lock() = Some(key);
    // A user's copy may be readable by others.
    let file = std::fs::metadata(dir.join(password::KEY_FILE));
    let is_private = file.is_ok_and(|file| file.mode() & 0o077 == 0);
    if stored == Some(key) && is_private { Ok(()) } else { key.write(dir) }
}
