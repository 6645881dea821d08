//! What the catalog knows of backups. No IO.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The format of a catalog that has had backups or snapshots, or comes from a backup. Earlier
/// versions would make no backups, and would run what is on hold.
pub const FORMAT_WITH_BACKUPS: u64 = 9;
/// A backup is overdue this long after it was due, or after two more intervals if that is longer.
const GRACE_MIN: Duration = Duration::from_secs(600);

/// Where and how often a cluster is backed up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// The second store.
    pub url: String,
    /// Its credentials and the key of the backups, encrypted with a key that only nodes have.
    pub encrypted_secrets: Option<String>,
    /// Whether those include a key.
    pub is_encrypted: bool,
    /// The time from the beginning of one backup to the next.
    pub every_seconds: u64,
    /// For how long they are kept; for ever if absent.
    pub keep_seconds: Option<u64>,
    /// Random. A backup takes over nothing from one with another number.
    pub series: u64,
    /// When this store was named, or the backups were turned on again.
    pub since: Timestamp,
    /// The cluster comes from one of these backups, and the original may still make and prune them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_hold: bool,
    /// The requests for a backup that have been made.
    #[serde(default)]
    pub requests: u64,
    /// The newest backup.
    pub last: Option<LastBackup>,
    /// What `varve backup verify` has found missing or damaged among the objects of this series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// A backup that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// When it began.
    pub began_at: Timestamp,
    /// The newest backup that has all projects has all commits up to this moment.
    pub good_until: Option<Timestamp>,
    /// [`Backups::requests`] when it began.
    pub requests: u64,
    /// What it could not copy, and why. The list is cut short.
    pub failures: Vec<String>,
}

impl Backups {
    /// Lets the next backup copy everything again. `series` must be random.
    pub fn begin_series(&mut self, series: u64, now: Timestamp) {
        (self.series, self.since, self.damage) = (series, now, None);
    }

    /// Whether the next one is to begin. A clock that was set back delays none.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let is_due_after = |last: &LastBackup| {
            let age = u64::try_from(now.duration_since(last.began_at).as_secs());
            last.requests < self.requests || !age.is_ok_and(|age| age < self.every_seconds)
        };
        !self.is_on_hold && self.last.as_ref().is_none_or(is_due_after)
    }

    /// The moment up to which all commits are in a backup.
    pub fn good_until(&self) -> Option<Timestamp> {
        self.last.as_ref()?.good_until
    }

    /// For how long commits have been in no backup. Before the first, that counts from `since`.
    pub fn age(&self, now: Timestamp) -> Duration {
        let age = now.duration_since(self.good_until().unwrap_or(self.since));
        age.try_into().unwrap_or_default()
    }

    /// The [age](Backups::age) above which something is wrong.
    pub fn age_max(&self) -> Duration {
        let every = Duration::from_secs(self.every_seconds);
        every + GRACE_MIN.max(2 * every).min(Duration::from_secs(6 * 3600))
    }
}
