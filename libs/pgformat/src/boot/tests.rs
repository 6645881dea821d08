use types::PgTimelineId;

use super::*;
use crate::encode::WalIdentity;

const SEGMENT: u32 = 16 << 20;
const IDENTITY: WalIdentity = WalIdentity {
    major: types::Major::V17,
    system_id: 0x1122_3344_5566_7788,
    timeline: PgTimelineId(1),
    segment_size: SEGMENT,
};

fn counters() -> CheckPoint {
    CheckPoint {
        prev_timeline: PgTimelineId(1),
        full_page_writes: false,
        wal_level: 1,
        next_xid: 1752,
        next_oid: 16417,
        next_multi: 1,
        oldest_xid: 730,
        oldest_xid_db: 1,
        oldest_multi: 1,
        oldest_multi_db: 1,
        time: 1_700_000_000,
        ..CheckPoint::default()
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Stock Postgres 17.11 started from exactly these bytes.
#[test]
fn golden_checkpoint_that_postgres_started_from() {
    let boot =
        shutdown_checkpoint(IDENTITY, Lsn(0x634_5678), Lsn(0x30F_0F68), &counters()).unwrap();

    assert_eq!((boot.lsn, boot.end), (Lsn(0x634_5678), Lsn(0x634_56F0)));
    let expected = "7200000000000000680f0f030000000000000000a47199b0ff58\
        785634060000000001000000010000000000000001000000d806000000000000214000000100000000000000\
        da0200000100000001000000010000000000000000f153650000000000000000000000000000000000000000\
        000000000000";
    assert_eq!(hex(&boot.bytes), expected);

    let pieces = segment_pieces(IDENTITY, Lsn(0x634_5678), &boot.bytes);
    let found: Vec<_> =
        pieces.iter().map(|piece| (piece.segment, piece.offset, hex(&piece.bytes))).collect();
    let long = "16d1020001000000000000060000000000000000000000008877665544332211000000010020 0000"
        .replace(' ', "");
    let short = "16d1010001000000004034060000000060160000 00000000".replace(' ', "");
    assert_eq!(found, [(6, 0, long), (6, 0x34_4000, short), (6, 0x34_5678, expected.into())]);
}

#[test]
fn at_a_page_or_segment_start_its_header_is_part_of_the_stream() {
    for (at, header) in [(Lsn(0x634_6000), 24), (Lsn(0x700_0000), 40)] {
        let boot = shutdown_checkpoint(IDENTITY, at, Lsn(0x30F_0F68), &counters()).unwrap();
        assert_eq!(boot.lsn, Lsn(at.0 + header));
        assert_eq!(boot.check_point.redo, boot.lsn);
        assert_eq!(boot.end.0 - at.0, header + 120);

        let pieces = segment_pieces(IDENTITY, at, &boot.bytes);
        assert_eq!(
            pieces.len(),
            if header == 24 { 2 } else { 1 },
            "only the segment's first header is made up"
        );
    }
}

#[test]
fn a_record_over_a_segment_boundary_goes_to_two_files() {
    let boot =
        shutdown_checkpoint(IDENTITY, Lsn(0x700_0000 - 64), Lsn(0x30F_0F68), &counters()).unwrap();
    assert_eq!(boot.end, Lsn(0x700_0000 + 40 + 56));

    let pieces = segment_pieces(IDENTITY, Lsn(0x700_0000 - 64), &boot.bytes);
    let extents: Vec<_> =
        pieces.iter().map(|piece| (piece.segment, piece.offset, piece.bytes.len())).collect();
    assert_eq!(extents, [(6, 0, 40), (6, SEGMENT - 8192, 24), (6, SEGMENT - 64, 64), (7, 0, 96)]);
}
