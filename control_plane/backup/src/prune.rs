//! Deletes the backups that have expired.
//!
//! # Crash story
//! Records go first, and objects only once all expired records are gone. Objects that a crash
//! leaves are deleted when the next backup expires.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};

use crate::error::BackupError;
use crate::record::{DATA, Index, Object, RecordName, Stored};
use crate::repository::Repository;
use crate::transfer::OBJECTS_MAX;

/// A gap between two backups counts as two intervals at most, or as this if that is longer.
const GAP_MIN: Duration = Duration::from_secs(3600);
/// Backups expire in batches of this part of the time for which they are kept, since each pruning
/// reads an index of every project.
const BATCH_DIVISOR: u32 = 32;

/// How many of these backups stay, which are listed from the newest on. A clock that jumps and a
/// cluster that was off make none expire (hazard H-S18).
fn count_kept(names: &[RecordName], keep: Duration, every: Duration) -> usize {
    let gap = |pair: &[RecordName]| {
        Duration::from_micros(pair[0].number - pair[1].number).min(GAP_MIN.max(2 * every))
    };
    let ages = Vec::from_iter(names.windows(2).scan(Duration::ZERO, |age, pair| {
        *age += gap(pair);
        Some(*age)
    }));
    if ages.last().is_none_or(|oldest| *oldest < keep + keep / BATCH_DIVISOR) {
        return names.len();
    }

    let young = 1 + ages.partition_point(|age| *age <= keep);
    let whole = names.iter().position(|name| name.missing == 0);
    young.max(whole.map_or(names.len(), |index| index + 1))
}

/// Deletes the backups that are older than `keep`, and the objects that only they need. They are
/// made `every` so often. Returns how many have gone.
pub async fn prune(
    repository: &Repository,
    keep: Duration,
    every: Duration,
) -> Result<usize, BackupError> {
    let names = repository.records(usize::MAX).await?;
    let (kept, expired) = names.split_at(count_kept(&names, keep, every));
    let (Some(oldest), [_, ..]) = (kept.last(), expired) else { return Ok(0) };

    // Any other backup has its old objects from one of these. If one cannot be read, all stays.
    let numbers = BTreeSet::from_iter(kept.iter().map(|name| name.number));
    let mut needed = BTreeSet::new();
    for root in kept.iter().filter(|name| !numbers.contains(&name.base)) {
        add_named(repository, root, &mut needed).await?;
    }

    repository.delete(&Vec::from_iter(expired.iter().map(RecordName::key))).await?;
    let first_kept = Stored::folder_key(oldest.number);
    let mut garbage = repository.list(DATA, usize::MAX).await?;
    garbage.retain(|key| *key < first_kept && !needed.contains(key));
    repository.delete(&garbage).await?;
    for folder in
        BTreeSet::from_iter(garbage.iter().filter_map(|key| Some(&key[..=key.rfind('/')?])))
    {
        repository.remove_empty_folder(folder).await?;
    }
    Ok(expired.len())
}

/// Adds the keys of all that a backup needs.
async fn add_named(
    repository: &Repository,
    name: &RecordName,
    keys: &mut BTreeSet<String>,
) -> Result<(), BackupError> {
    let record = repository.read_record(name).await?;
    let others: Vec<Object> = repository.read(&record.others).await?;
    keys.extend(
        others
            .iter()
            .filter_map(|own| own.stored.as_ref())
            .chain([&record.others])
            .map(Stored::key),
    );

    let stored = Vec::from_iter(
        record.projects.iter().filter_map(|entry| Some(&entry.copy.as_ref()?.index)),
    );
    keys.extend(stored.iter().map(|index| index.key()));
    let reading = Vec::from_iter(stored.into_iter().map(|index| repository.read::<Index>(index)));
    let mut indexes = stream::iter(reading).buffer_unordered(OBJECTS_MAX);
    while let Some(index) = indexes.next().await {
        keys.extend(index?.objects().filter_map(|own| own.stored.as_ref()).map(Stored::key));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Hazard H-S18.
    #[test]
    fn only_the_time_in_which_backups_were_made_counts() {
        let kept = |hours: &[u64], missing: &[u64]| {
            let name = |hour: &u64| RecordName {
                number: hour * 3_600_000_000,
                base: 0,
                ended_at: Timestamp::UNIX_EPOCH,
                moment: Timestamp::UNIX_EPOCH,
                copied_bytes: 0,
                outdated: 0,
                missing: missing.contains(hour).into(),
            };
            count_kept(&Vec::from_iter(hours.iter().map(name)), 3 * HOUR, HOUR)
        };
        assert_eq!(kept(&[], &[]), 0);
        assert_eq!(kept(&[9, 8, 7, 6], &[]), 4);
        assert_eq!(kept(&[9, 8, 7, 6, 5, 4], &[]), 4);
        assert_eq!(kept(&[9000, 9, 8, 7, 6], &[]), 3, "the clock has jumped");
        assert_eq!(kept(&[9, 8, 7, 6, 5, 4, 3], &[9, 8, 7, 6, 5]), 6, "4 is the last with all");
    }
}
