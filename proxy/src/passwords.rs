//! Checks passwords that clients send as they are, over HTTP and WebSocket.
//!
//! A role's owner chooses how often its password is hashed. So that happens on other threads, for
//! one project after the other, and only once for a password that is right (hazard H-V11).

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;
use wire::proxy::Refusal;

use crate::parsers::scram::{Keys, Verifier};

/// These take about a third of a second.
const ITERATIONS_MAX: u32 = 1_000_000;
/// Right passwords that are remembered.
const KNOWN_MAX: NonZeroUsize = NonZeroUsize::new(10_000).expect("not zero");

/// The checks of one proxy.
pub struct Passwords {
    /// By a hash of the verifier and the password.
    known: Mutex<LruCache<Vec<u8>, Keys>>,
    projects: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    threads: Arc<Semaphore>,
}

/// The error for a wrong password, in Postgres's words.
pub fn wrong(role: &[u8]) -> Refusal {
    let role = String::from_utf8_lossy(role);
    Refusal::new("28P01", format!("password authentication failed for user \"{role}\""))
}

impl Default for Passwords {
    fn default() -> Passwords {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Passwords {
            known: Mutex::new(LruCache::new(KNOWN_MAX)),
            projects: Mutex::default(),
            threads: Arc::new(Semaphore::new(cores.div_ceil(2))),
        }
    }
}

impl Passwords {
    /// The keys that follow from `password`; `None` if it is wrong.
    pub async fn check(
        &self,
        project: &str,
        verifier: &Verifier,
        password: &[u8],
    ) -> Result<Option<Keys>, Refusal> {
        if verifier.iterations > ITERATIONS_MAX {
            let message = "this role's password takes too long to check over HTTP and WebSocket";
            let hint = format!("Set it again, with scram_iterations up to {ITERATIONS_MAX}");
            return Err(Refusal::new("28000", message).with_hint(hint));
        }
        let both = [verifier.to_string().as_bytes(), &[0], password].concat();
        let id = digest(&SHA256, &both).as_ref().to_vec();
        let known = || self.known.lock().get(&id).cloned();
        if let Some(keys) = known() {
            return Ok(Some(keys));
        }

        let of_project = {
            let mut projects = self.projects.lock();
            projects.retain(|_, lock| Arc::strong_count(lock) > 1);
            projects.entry(project.into()).or_default().clone()
        };
        let turn = of_project.lock_owned().await;
        if let Some(keys) = known() {
            return Ok(Some(keys));
        }

        // The turns last as long as the work, also if the client leaves.
        let turns = (turn, self.threads.clone().acquire_owned().await);
        let verifier = verifier.clone();
        let password = password.to_vec();
        let hashing = wire::task::spawn_blocking(move || (verifier.keys_for(&password), turns));
        let (keys, _turns) =
            hashing.await.map_err(|error| Refusal::new("XX000", error.to_string()))?;
        if let Some(keys) = &keys {
            self.known.lock().put(id, keys.clone());
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_password_counts_as_it_does_in_postgres_and_a_costly_one_is_refused() {
        let passwords = Passwords::default();
        // Normalization drops the soft hyphen.
        let text = postgres_protocol::password::scram_sha_256("pa\u{ad}ss".as_bytes());
        let mut verifier = Verifier::parse(&text).unwrap();
        assert_eq!(Verifier::new(b"pass", &verifier.salt()).to_string(), text);
        for (password, is_right) in [("pass", true), ("Pass", false), ("pa\u{ad}ss", true)] {
            let keys = passwords.check("shop", &verifier, password.as_bytes()).await.unwrap();
            assert_eq!(keys.is_some(), is_right, "{password}");
        }

        verifier.iterations = i32::MAX as u32;
        assert!(passwords.check("shop", &verifier, b"pass").await.is_err());
    }
}
