//! The WAL of one timeline on a disk: written, cut off and found again.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use pgformat::encode::{NewRecord, WalWriter};
use types::{Lsn, PgTimelineId, TimelineId};
use wire::safekeeper::Boundary;

use super::control_file::Identity;
use super::record_boundary;
use super::wal_appender::WalAppender;
use super::wal_reader::WalReader;
use super::wal_segments::WalSegments;

const SEGMENT_SIZE: u32 = 1 << 20;
const START: Lsn = Lsn(0x50_1238);
const PREV: Lsn = Lsn(0x50_1200);

fn identity() -> Identity {
    Identity {
        start_lsn: START,
        prev_record_lsn: PREV,
        system_id: 7,
        pg_timeline_id: PgTimelineId(3),
        wal_segment_size: SEGMENT_SIZE,
        postgres_version: types::Major::V17,
        ancestors: vec![],
    }
}

/// Records from `START` on with texts of these lengths, and where each one starts and ends.
fn records(text: &str, lengths: &[usize]) -> (Vec<u8>, Vec<Boundary>) {
    let mut writer = WalWriter::new(identity().wal(), START, PREV);
    let mut boundaries = vec![Boundary { lsn: START, prev_record_lsn: PREV }];
    for length in lengths {
        let content = text.bytes().cycle().take(*length).collect::<Vec<u8>>();
        let prev_record_lsn = writer.append(&NewRecord::message("test", &content)).unwrap();
        boundaries.push(Boundary { lsn: writer.end(), prev_record_lsn });
    }
    (writer.into_bytes(), boundaries)
}

/// An empty log, with the directory that holds it.
struct Log {
    _dir: tempfile::TempDir,
    segments: WalSegments,
    appender: WalAppender,
}

impl Log {
    fn new() -> Log {
        let dir = tempfile::tempdir().unwrap();
        let segments = WalSegments::new(dir.path(), &identity());
        segments.create_first().unwrap();
        Log { _dir: dir, appender: WalAppender::new(segments.clone()), segments }
    }

    /// Where the next start finds the end.
    fn recovered_end(&self, known_end: Lsn) -> Lsn {
        self.segments.recover(known_end).unwrap()
    }
}

/// H-D4: both leaders write a record of the same size after the same record, so the loser's second
/// record fits the winner's first.
#[test]
fn wal_of_a_loser_does_not_come_back() {
    let mut log = Log::new();
    let (loser, _) = records("loser", &[50, 60, 70]);
    let (winner, boundaries) = records("winner", &[50]);

    log.appender.write(START, &loser).unwrap();
    log.appender.truncate(START).unwrap();
    log.appender.write(START, &winner).unwrap();

    assert_eq!(log.recovered_end(START), boundaries[1].lsn);
}

/// H-D80
#[test]
fn wal_that_a_killed_process_had_not_synced_is_synced_by_the_next() {
    let mut log = Log::new();
    let (wal, boundaries) = records("x", &[100, SEGMENT_SIZE as usize]);
    log.appender.write(START, &wal).unwrap();
    let end = boundaries[2].lsn;

    let synced_after = |known_end| {
        let mut synced = Vec::new();
        let note = |path: &std::path::Path| {
            synced.push(path.to_owned());
            Ok(())
        };
        assert_eq!(log.segments.recover_with(known_end, note).unwrap(), end);
        synced
    };
    assert_eq!(synced_after(START), [5, 6].map(|number| log.segments.path(number)));
    assert!(synced_after(end).is_empty(), "a start syncs nothing for an idle timeline");
}

#[test]
fn a_torn_record_is_wiped_out_at_the_next_start() {
    let mut log = Log::new();
    let (wal, boundaries) = records("x", &[100, 30_000, 100]);

    log.appender.write(START, &wal[..wal.len() - 9]).unwrap();
    log.appender.sync().unwrap();
    let end = boundaries[2].lsn;

    assert_eq!(log.recovered_end(START), end);
    let behind = log.segments.read(end, 1 << 20).unwrap();
    assert!(behind.iter().all(|byte| *byte == 0));
    assert_eq!(log.recovered_end(end), end);
}

#[test]
fn a_log_at_rest_takes_no_more_space_than_its_wal() {
    let mut log = Log::new();
    let (wal, boundaries) = records("x", &[10_000, 300_000, 100]);
    let middle = boundaries[1].lsn;
    let (first, second) = wal.split_at(middle.bytes_since(START) as usize);
    let path = log.segments.path(5);
    let allocated_bytes = || fs::metadata(&path).unwrap().blocks() * 512;

    log.appender.write(START, first).unwrap();
    log.appender.sync().unwrap();
    assert!(allocated_bytes() > 500_000, "filled ahead");

    log.appender.go_idle(middle).unwrap();
    assert!(allocated_bytes() < 40_000, "{}", allocated_bytes());
    assert_eq!(log.recovered_end(START), middle);

    log.appender.write(middle, second).unwrap();
    log.appender.go_idle(boundaries[3].lsn).unwrap();
    assert_eq!(log.recovered_end(START), boundaries[3].lsn);
}

#[test]
fn logs_span_segments_and_lose_the_later_ones_when_cut() {
    let mut log = Log::new();
    let (wal, boundaries) = records("x", &[900_000, 900_000, 900_000]);

    // Pieces as they come from the network: of any size.
    let mut at = START;
    for piece in wal.chunks(77_777) {
        log.appender.write(at, piece).unwrap();
        at.0 += piece.len() as u64;
    }
    log.appender.sync().unwrap();
    assert_eq!(log.segments.numbers().unwrap(), vec![5, 6, 7]);
    assert_eq!(log.recovered_end(START), boundaries[3].lsn);

    log.appender.truncate(boundaries[1].lsn).unwrap();
    assert_eq!(log.segments.numbers().unwrap(), vec![5]);
    assert_eq!(log.recovered_end(START), boundaries[1].lsn);
}

#[test]
fn boundaries_are_found_from_any_position() {
    let mut log = Log::new();
    let (wal, boundaries) = records("x", &[10, 20, 8_100, 8_000, 300_000, 3, 900_000, 5, 5]);
    log.appender.write(START, &wal).unwrap();

    let reader = WalReader::new(TimelineId([1; 16]), log.segments.clone(), None);
    let find = |lsn: Lsn| record_boundary::find(&reader, &identity(), lsn).unwrap();

    for pair in boundaries.windows(2) {
        for lsn in [pair[0].lsn, Lsn(pair[0].lsn.0 + 1), Lsn(pair[1].lsn.0 - 1)] {
            assert_eq!(find(lsn), pair[0], "at {lsn}");
        }
    }

    let last = boundaries[boundaries.len() - 1];
    assert_eq!(find(last.lsn), last);
}

#[test]
fn a_boundary_is_found_behind_a_segment_switch() {
    use pgformat::records::{rmgr, xlog};

    let mut log = Log::new();
    let mut writer = WalWriter::new(identity().wal(), START, PREV);
    writer
        .append(&NewRecord {
            xid: 0,
            rmid: rmgr::XLOG,
            info: xlog::SWITCH,
            main: vec![],
            images: vec![],
        })
        .unwrap();
    log.appender.write(START, &writer.into_bytes()).unwrap();

    let reader = WalReader::new(TimelineId([1; 16]), log.segments.clone(), None);
    let find = |lsn| record_boundary::find(&reader, &identity(), Lsn(lsn)).unwrap();

    assert_eq!(find(0x60_0000), Boundary { lsn: Lsn(0x60_0000), prev_record_lsn: START });
    assert_eq!(find(0x58_0100).lsn, START);
}

/// From now on, `lseek` with `SEEK_DATA` or `SEEK_HOLE` fails in this thread.
fn forbid_seeking_holes() {
    // Offsets in the kernel's `seccomp_data`: the number of the system call, and the low half of
    // its third argument.
    const NUMBER: u32 = 0;
    const WHENCE: u32 = if cfg!(target_endian = "little") { 32 } else { 36 };

    let instruction = |code: u32, k, skip_if_false| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skip_if_false,
        k,
    };
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, NUMBER, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, libc::SYS_lseek as u32, 3),
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, WHENCE, 0),
        instruction(libc::BPF_JMP | libc::BPF_JGE, libc::SEEK_DATA as u32, 1),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };

    // SAFETY: both calls change only this thread, and the kernel copies the filter.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize), 0);
        assert_eq!(
            libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER as usize,
                &raw const program
            ),
            0
        );
    }
}

/// To say where a changed file has holes, ZFS first writes out its whole pool.
#[test]
fn no_step_asks_the_file_system_for_holes() {
    let steps = || {
        forbid_seeking_holes();
        let mut log = Log::new();
        let (wal, boundaries) = records("x", &[100, SEGMENT_SIZE as usize, 100]);

        log.appender.write(START, &wal).expect("a commit");
        log.appender.go_idle(boundaries[3].lsn).expect("going idle");
        log.segments.recover(START).expect("a start");
        log.appender.truncate(boundaries[2].lsn).expect("a truncation");
        log.segments.give_up_before(boundaries[2].lsn).expect("giving up old WAL");
    };
    std::thread::spawn(steps).join().unwrap();
}
