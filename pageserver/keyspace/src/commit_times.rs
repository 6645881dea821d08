//! Maps a time to a position in the WAL: the end of the last commit before the first commit that is
//! later than this time.
//!
//! A reader there sees the rows that `recovery_target_time` gives, which stops before the first
//! later commit (hazards H-P24, H-D23). But what that later transaction did without waiting for its
//! commit stays out: `DROP DATABASE` removes the files first.
//!
//! Times do not rise along the WAL: clocks step back, and a transaction reads the clock before it
//! gets its position in the WAL. But the first commit later than T is also the first one at which
//! the *highest time so far* is later than T. So one key for each commit that raises the highest
//! time is enough. The first key after T has the answer as its value: the end of the commit before
//! that one. If there is no such key, the last commit of all is the answer
//! ([`crate::LAST_COMMIT`]). After a large step back of the clock the highest time starts again:
//! see `clock_steps`.

use bytes::Bytes;
use types::{Key, KeyKind, Lsn};

/// Microseconds from 1970 to 2000, where Postgres's timestamps start.
const POSTGRES_EPOCH: i64 = 946_684_800_000_000;

/// The highest commit time is stored when its second changes.
pub const SECOND: i64 = 1_000_000;

/// Microseconds since 2000, from microseconds since 1970.
pub const fn postgres_time(unix_micros: i64) -> i64 {
    unix_micros.saturating_sub(POSTGRES_EPOCH)
}

/// The inverse of [`postgres_time`].
pub const fn unix_time(time: i64) -> i64 {
    time.saturating_add(POSTGRES_EPOCH)
}

/// The key of a commit with this time (Postgres's, microseconds since 2000).
pub const fn key(time: i64) -> Key {
    let ordered = time as u64 ^ 1 << 63;
    Key {
        kind: KeyKind::Time,
        spc: (ordered >> 32) as u32,
        db: ordered as u32,
        rel: 0,
        fork: 0,
        block: 0,
    }
}

/// The commit time in a key: the inverse of [`key`].
pub const fn time_of(key: &Key) -> i64 {
    ((key.spc as u64) << 32 | key.db as u64) as i64 ^ i64::MIN
}

/// The range of keys of commits up to a time, in microseconds since 1970. If it is empty, the time
/// is before all known commits.
pub const fn commits_until(unix_micros: i64) -> (Key, Key) {
    (key(i64::MIN), key(postgres_time(unix_micros).saturating_add(1)))
}

/// When a commit was, given its key: microseconds since 1970.
pub const fn commit_time(key: &Key) -> i64 {
    unix_time(time_of(key))
}

/// The end of the last commit before the one that a key stands for, given that key's value.
pub fn boundary_before(value: &[u8]) -> Option<Lsn> {
    value.try_into().ok().map(|bytes| Lsn(u64::from_le_bytes(bytes)))
}

/// The value of a commit's key. `boundary` is the end of the commit before it.
pub fn value(boundary: Lsn) -> Bytes {
    Bytes::copy_from_slice(&boundary.0.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_rise_with_time() {
        for times in [i64::MIN, -1, 0, 1, 820_000_000_000_000, i64::MAX].windows(2) {
            assert!(key(times[0]) < key(times[1]));
            assert_eq!(time_of(&key(times[0])), times[0]);
        }
        assert_eq!(commits_until(POSTGRES_EPOCH + 5), (key(i64::MIN), key(6)));
        assert_eq!(commit_time(&key(5)), POSTGRES_EPOCH + 5);
    }
}
