//! What a compute leaves for the endpoint's next one: small files in a directory of the endpoint,
//! since the compute's own is emptied at every start.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::Config;

/// Holds a number: how many computes in a row ended by an early crash, that is, one soon after
/// Postgres was ready.
const EARLY_CRASHES: &str = "early-crashes";
/// Exists from before a start disables the subscriptions that came with the branch, until that is
/// committed.
const INHERITED_SUBSCRIPTIONS: &str = "inherited-subscriptions";
/// Exists while there are unlogged tables that no seal has. Once the compute has ended they are
/// lost, and it says why.
const UNLOGGED_LOSS: &str = "unlogged-loss";
/// Its time of modification says when a compute last ended at its limit on memory.
const OUT_OF_MEMORY: &str = "out-of-memory";

/// The notes of one endpoint, stored in this directory. Without a directory there are no notes.
pub struct Notes(Option<PathBuf>);

impl Notes {
    /// The notes of the endpoint that `config` names.
    pub fn of(config: &Config) -> Notes {
        Notes(config.endpoint_dir.clone())
    }

    /// The notes in an endpoint's directory, for the control plane.
    pub fn in_dir(endpoint_dir: PathBuf) -> Notes {
        Notes(Some(endpoint_dir))
    }

    /// Whether notes can be written. A compute that was configured by hand may have no directory
    /// for them.
    pub fn has_directory(&self) -> bool {
        self.0.is_some()
    }

    /// How many computes in a row ended by an early crash.
    pub fn early_crashes(&self) -> u32 {
        self.read(EARLY_CRASHES).and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    }

    /// Records that this compute ends by an early crash.
    pub fn add_early_crash(&self) {
        if let Err(error) =
            self.write(EARLY_CRASHES, &self.early_crashes().saturating_add(1).to_string())
        {
            tracing::warn!("cannot record this crash for the next start: {error}");
        }
    }

    /// Resets the count of early crashes, because Postgres works.
    pub fn forget_early_crashes(&self) {
        self.remove(EARLY_CRASHES);
    }

    /// Whether the branch may still have enabled subscriptions that it inherited from its parent.
    pub fn has_inherited_subscriptions(&self) -> bool {
        self.0.as_ref().is_some_and(|directory| directory.join(INHERITED_SUBSCRIPTIONS).exists())
    }

    /// Durably records that the branch has inherited subscriptions. Postgres is about to write a
    /// checkpoint after which the next start could not tell.
    pub fn keep_inherited_subscriptions(&self) -> io::Result<()> {
        self.write(INHERITED_SUBSCRIPTIONS, "")
    }

    /// Records that the branch has no enabled inherited subscriptions any more.
    pub fn forget_inherited_subscriptions(&self) {
        self.remove(INHERITED_SUBSCRIPTIONS);
    }

    /// The warning to print if the last compute, which must have ended, has lost unlogged tables.
    pub fn unlogged_loss(&self) -> Option<String> {
        let why = self.unlogged_loss_reason()?;
        Some(format!(
            "its stop was not clean, so its next start empties all unlogged tables: {why}"
        ))
    }

    /// The reason in that warning.
    pub fn unlogged_loss_reason(&self) -> Option<String> {
        self.read(UNLOGGED_LOSS)
    }

    /// Records why the unlogged tables are lost if this compute ends now.
    pub fn keep_unlogged_loss(&self, why: &str) {
        if let Err(error) = self.write(UNLOGGED_LOSS, why) {
            tracing::warn!("cannot record that the unlogged tables are lost: {error}");
        }
    }

    /// Forgets that: they are sealed or dropped.
    pub fn forget_unlogged_loss(&self) {
        self.remove(UNLOGGED_LOSS);
    }

    /// Records that this compute ends at its limit on memory.
    pub fn keep_out_of_memory(&self) {
        if let Err(error) = self.write(OUT_OF_MEMORY, "") {
            tracing::warn!("cannot record the lack of memory for the next start: {error}");
        }
    }

    /// How long ago a compute last ended at its limit on memory.
    pub fn time_since_out_of_memory(&self) -> Option<Duration> {
        self.0.as_ref()?.join(OUT_OF_MEMORY).metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.0.as_ref()?.join(name)).ok()
    }

    fn write(&self, name: &str, content: &str) -> io::Result<()> {
        let directory = self
            .0
            .as_ref()
            .ok_or_else(|| io::Error::other("the configuration has no endpoint_dir"))?;
        wire::durable_file::replace(directory, name, content.as_bytes())
    }

    fn remove(&self, name: &str) {
        let Some(directory) = &self.0 else { return };
        if let Err(error) = fs::remove_file(directory.join(name))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!("cannot delete the note '{name}': {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_stay_until_they_are_taken_back() {
        let dir = tempfile::tempdir().unwrap();
        let notes = || Notes(Some(dir.path().to_owned()));
        notes().forget_early_crashes();
        assert_eq!((notes().early_crashes(), notes().has_inherited_subscriptions()), (0, false));

        notes().add_early_crash();
        notes().add_early_crash();
        notes().keep_inherited_subscriptions().unwrap();
        assert_eq!((notes().early_crashes(), notes().has_inherited_subscriptions()), (2, true));

        notes().forget_early_crashes();
        notes().forget_inherited_subscriptions();
        assert_eq!((notes().early_crashes(), notes().has_inherited_subscriptions()), (0, false));

        assert!(
            Notes(None).keep_inherited_subscriptions().is_err(),
            "nobody may rely on a note that is not there"
        );
    }
}
