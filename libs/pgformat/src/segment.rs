//! Names of WAL segment and history files, and which segment holds a position.

use types::{Lsn, PgTimelineId};

/// Whether Postgres allows WAL segments of this size: a power of two from 1 MiB to 1 GiB
/// (`IsValidWalSegSize`).
pub const fn is_valid_size(segment_size: u32) -> bool {
    segment_size.is_power_of_two() && segment_size >= 1 << 20 && segment_size <= 1 << 30
}

/// File name of segment `number`: `TTTTTTTTXXXXXXXXYYYYYYYY`, the timeline and the segment's number
/// in two parts (`XLogFileName`).
pub fn file_name(timeline: PgTimelineId, number: u64, segment_size: u32) -> String {
    let per_id = (1 << 32) / u64::from(segment_size);
    format!("{:08X}{:08X}{:08X}", timeline.0, number / per_id, number % per_id)
}

/// Timeline and number of the segment that `name` names, or `None` if it is no segment's name.
pub fn parse_file_name(name: &str, segment_size: u32) -> Option<(PgTimelineId, u64)> {
    if name.len() != 24 || !name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F')) {
        return None;
    }
    let part = |at: usize| u32::from_str_radix(&name[at..at + 8], 16).ok();
    let per_id = (1 << 32) / u64::from(segment_size);
    let high = u64::from(part(8)?);
    let low = u64::from(part(16)?);
    (low < per_id).then_some((PgTimelineId(part(0)?), high * per_id + low))
}

/// First byte of segment `number`; `Lsn::MAX` if there is no such position.
pub const fn start(number: u64, segment_size: u32) -> Lsn {
    Lsn(number.saturating_mul(segment_size as u64))
}

/// The next segment boundary at or after `lsn`.
pub const fn round_up(lsn: Lsn, segment_size: u32) -> Lsn {
    let mask = segment_size as u64 - 1;
    Lsn(lsn.0.saturating_add(mask) & !mask)
}

/// File name of the history of `timeline` (`TLHistoryFileName`).
pub fn history_file_name(timeline: PgTimelineId) -> String {
    format!("{:08X}.history", timeline.0)
}

/// Content of a history file: for each ancestor, oldest first, where the next one left it. Postgres
/// ignores `reason`.
pub fn history(ancestors: &[(PgTimelineId, Lsn)], reason: &str) -> String {
    ancestors
        .iter()
        .map(|(timeline, switch)| {
            format!("{}\t{switch}\t{}\n", timeline.0, reason.replace(['\n', '\r'], " "))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_postgres_own() {
        let name = file_name(PgTimelineId(1), 0x1_0000_00AB_CDEF_u64 >> 12, 16 << 20);
        assert_eq!(
            parse_file_name(&name, 16 << 20),
            Some((PgTimelineId(1), 0x1_0000_00AB_CDEF >> 12))
        );
        assert_eq!(
            file_name(PgTimelineId(7), Lsn(0x16_B374_8800).segment_number(16 << 20), 16 << 20),
            "0000000700000016000000B3"
        );
        assert_eq!(
            file_name(PgTimelineId(1), Lsn(0x1_0010_0000).segment_number(1 << 20), 1 << 20),
            "000000010000000100000001"
        );

        for name in [
            "",
            "000000010000000100000100",
            "00000001000000010000000g",
            "00000001000000010000000a",
            "00000001.history",
        ] {
            assert_eq!(parse_file_name(name, 16 << 20), None, "{name}");
        }

        assert_eq!(
            history(&[(PgTimelineId(1), Lsn(0x16B_3748))], "branch\n2"),
            "1\t0/16B3748\tbranch 2\n"
        );
    }
}
