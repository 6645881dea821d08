//! Keeps the tokens of this machine's processes valid. Each is signed again at half its lifetime,
//! and when the signing key has changed.
//!
//! - `DIR/auth.key` signs tokens.
//! - `DIR/auth.keys` lists the public keys whose tokens are accepted, one per line.
//! - `DIR/ID/token` is read by the process ID for each connection that it makes.
//!
//! # Crash story
//! Each file is replaced whole. A new key is accepted before it signs, and the old one until it is
//! retired. The node rebuilds `auth.keys` from the roster and the tokens from `auth.key`, at its
//! start and every few seconds.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use wire::auth::read_token;
use wire::problems::ProblemCode;

use crate::directory::cluster::{Cluster, role_token_ttl_secs};
use crate::directory::private_files::write_private;
use crate::processes::Processes;
use crate::shared::blocking;
use crate::shared::state::SharedState;

/// The previous signing key, as earlier versions of `varve up` kept it below DIR.
pub const OLD_KEY_FILE: &str = "auth.old";
/// The token of a process, in its directory.
pub const TOKEN_FILE: &str = "token";
/// How often tokens are checked. A machine that has slept for longer than a token's lifetime can
/// connect again after this time.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check whether `auth.keys` was deleted. Without that file no token is accepted.
const KEYS_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps other threads and processes from changing keys and tokens, until it is dropped.
pub fn lock(cluster: &Cluster) -> anyhow::Result<File> {
    let file = File::open(&cluster.dir)?;
    file.lock()?;
    Ok(file)
}

/// Accepts the tokens of these public keys, and no others.
pub fn accept_keys(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    let _changing = lock(cluster)?;
    write_keys(cluster, keys)
}

fn write_keys(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    let file = cluster.public_keys_file();
    let text = keys.join("\n");
    if std::fs::read_to_string(&file).is_ok_and(|old| old == text) {
        Ok(())
    } else {
        write_private(&file, &text)
    }
}

/// Brings the tokens of running processes up to date.
pub fn renew(cluster: &Cluster) -> anyhow::Result<()> {
    let _changing = lock(cluster)?;
    let issuer = cluster.issuer()?;

    for process in Processes::new(&cluster.dir).list().iter().filter(|process| process.running) {
        let file = cluster.process_dir(&process.record.id).join(TOKEN_FILE);
        if let Some(token) =
            read_token(&file).ok().and_then(|token| issuer.renew(&token, role_token_ttl_secs))
        {
            write_private(&file, &token)?;
        }
    }
    Ok(())
}

/// Writes `auth.keys` again if it was deleted.
fn restore_node_keys(state: &SharedState) -> anyhow::Result<()> {
    let _changing = lock(&state.cluster)?;
    if state.cluster.public_keys_file().exists() {
        return Ok(());
    }

    write_keys(&state.cluster, &state.node.roster.get().token_keys())
}

/// Renews tokens until the control plane ends.
pub async fn keep_renewing(state: Arc<SharedState>) {
    let mut job = state
        .jobs
        .add("renew the tokens, which expire within days", POLL_INTERVAL)
        .failing_as(ProblemCode::TokensNotRenewed);
    let loss_of_keys = || async {
        sleep(KEYS_INTERVAL).await;
        while tokio::fs::try_exists(state.cluster.public_keys_file()).await.unwrap_or(true) {
            sleep(KEYS_INTERVAL).await;
        }
    };
    // The node's start has just renewed them.
    let _ = tokio::time::timeout(POLL_INTERVAL, loss_of_keys()).await;
    loop {
        let shared = state.clone();
        let renewing =
            blocking::run(move || restore_node_keys(&shared).and_then(|()| renew(&shared.cluster)));
        job.round_until(renewing, loss_of_keys()).await;
    }
}
