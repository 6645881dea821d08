//! `varve key new-password-key`
//!
//! # Crash story
//! The key is on this node's disk before the roster names it. Until then all nodes ignore it, and
//! the command can be repeated. Afterwards this node passes it on to the others.

use std::fs::File;
use std::thread::sleep;

use anyhow::{Context as _, ensure};
use catalog::DEFAULT_PROJECT;
use control::status::ClusterStatus;
use node::directory::password::PasswordKey;
use node::peers::signing_keys::PASSWORD_KEY_INTERVAL;

use crate::cli::node::{Store, tell_own_node};
use crate::cli::{Options, Session, confirm, path_in, print, print_json};

const LOSS: &str = "After this, the old key is of no use, even if you find it again. Varve can \
    then never print the passwords that it has generated so far.";

/// Gives the cluster a new key, unless a node may have the old one.
pub fn replace_lost(options: &Options) -> anyhow::Result<()> {
    let session = Session::connect(options)?;
    let dir = &session.cluster()?.dir;
    // A second command would overwrite the key that the first has just made.
    let lock = File::open(dir)?;
    lock.try_lock().context("another command is making a new key")?;

    let status: ClusterStatus =
        session.wait(session.api.get(&path_in(DEFAULT_PROJECT, "status")?, &[]))?;
    for other in status.nodes.iter().filter(|other| other.node.version.is_some()) {
        ensure!(
            other.running,
            "the node '{}' is down, and may have the key: start it, or remove it",
            other.node.name
        );
    }

    // If one of them has the key, this node writes it to its disk meanwhile.
    sleep(2 * PASSWORD_KEY_INTERVAL);
    let store = session.block_on(Store { object_store: None }.open(options))?;
    let seen = store.get();
    let is_lost = || !PasswordKey::read(dir).is_some_and(|key| key.fits(&seen));
    ensure!(is_lost(), "the key is not lost: it is in {}", dir.display());
    confirm::ask(options, || Ok(Some(LOSS.into())))?;
    ensure!(is_lost(), "the key is back, and nothing was changed");

    let key = PasswordKey::generate();
    key.write(dir)?;
    session.block_on(store.update(|roster| {
        ensure!(
            roster.encrypted_password == seen.encrypted_password,
            "another command has just made a new key"
        );
        key.replace_lost(roster)
    }))?;
    tell_own_node(options);
    sleep(PASSWORD_KEY_INTERVAL);

    if options.json {
        return print_json(&serde_json::json!({ "replaced": true }));
    }
    print(
        "The cluster has a new key. All passwords go on working, and 'varve role reset-password' \
         makes one that Varve can print. For each project that follows a source, repeat 'varve \
         import' with the source's address.",
    )
}
