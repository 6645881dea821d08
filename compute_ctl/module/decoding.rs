//! A module for stock Postgres 15 to 19 that holds logical decoding back: a decoder reads only WAL
//! that the proposer has confirmed on its replication slot, and so only what the quorum has.
//!
//! Postgres has a table of the functions that decode each kind of record, and each decoder has a
//! function that reads WAL for it. This module puts itself in front of the former in order to find
//! the decoder, and then in front of the latter. So records that nothing decodes are held back too,
//! and with them the position that a walsender reports.
//!
//! An error of Postgres jumps over the functions here, so none of them may own anything.
#![no_std]

mod common;

use core::ffi::{c_char, c_int, c_long, c_void};
use core::ptr::null_mut;

type Decode = unsafe extern "C" fn(*mut c_void, *mut RecordBuffer);
type ReadPage = unsafe extern "C" fn(*mut Reader, u64, c_int, u64, *mut u8) -> c_int;

/// `RmgrData` (access/xlog_internal.h).
#[repr(C)]
struct ResourceManager {
    others: [usize; 7],
    decode: Option<Decode>,
}

/// `XLogRecordBuffer` (replication/decode.h).
#[repr(C)]
struct RecordBuffer {
    start_lsn: u64,
    end_lsn: u64,
    reader: *mut Reader,
}

/// The first field of `XLogReaderState` (access/xlogreader.h).
#[repr(C)]
struct Reader {
    read_page: ReadPage,
}

unsafe extern "C" {
    static mut RmgrTable: [ResourceManager; 256];
    static InterruptPending: c_int;

    fn GetFlushRecPtr(timeline: *mut u32) -> u64;
    fn ProcessInterrupts();
    fn SearchNamedReplicationSlot(name: *const c_char, need_lock: bool) -> *mut u8;
    fn WaitLatch(latch: *mut c_void, events: c_int, millis: c_long, wait_event: u32) -> c_int;
}

/// The proposer's slot.
const SLOT: [u8; 6] = *b"varve\0";
/// Where a `ReplicationSlot` has its name, after a lock, flags, a process id and two transaction
/// ids. From there on it is laid out as its file is (`libs/pgformat/src/slot.rs`).
const NAME_AT: usize = 24;
const RESTART_LSN_AT: usize = NAME_AT + 80;
/// Postgres takes a page with no more than its header for damaged.
const PAGE_BYTES_MIN: u64 = 25;
/// `WL_TIMEOUT | WL_EXIT_ON_PM_DEATH`
const TIMEOUT_OR_DEATH: c_int = 1 << 3 | 1 << 5;
/// `PG_WAIT_EXTENSION`, which `pg_stat_activity` shows.
const WAITS_IN_EXTENSION: u32 = 0x0700_0000;

/// Postgres's own functions, by resource manager.
static mut DECODERS: [Option<Decode>; 22] = [None; 22];
/// Postgres's own function for the decoder that this process runs. It has one at a time.
static mut READ_PAGE: Option<ReadPage> = None;

/// # Safety
/// For the postmaster to call, when it has loaded this module.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn _PG_init() {
    // SAFETY: the postmaster has one thread. Decoding begins with a checkpoint or a list of running
    // transactions, so it passes one of these before it sends anything.
    unsafe {
        intercept::<0>(); // XLOG
        intercept::<1>(); // Transaction
        intercept::<8>(); // Standby
        intercept::<9>(); // Heap2
        intercept::<10>(); // Heap
        intercept::<21>(); // LogicalMessage
    }
}

unsafe fn intercept<const ID: usize>() {
    // SAFETY: as for `_PG_init`.
    unsafe {
        DECODERS[ID] = RmgrTable[ID].decode;
        RmgrTable[ID].decode = Some(decode::<ID>);
    }
}

unsafe extern "C" fn decode<const ID: usize>(context: *mut c_void, record: *mut RecordBuffer) {
    // SAFETY: Postgres passes a record with its reader, and its processes have one thread.
    unsafe {
        let reader = (*record).reader;
        if !core::ptr::fn_addr_eq((*reader).read_page, read_page as ReadPage) {
            READ_PAGE = Some((*reader).read_page);
            (*reader).read_page = read_page;
            // The reader has a page already.
            await_quorum(GetFlushRecPtr(null_mut()));
        }
        if let Some(decode) = DECODERS[ID] {
            decode(context, record);
        }
    }
}

/// Reads at least `wanted` bytes of the page at `page_lsn`, and says how many of them count.
unsafe extern "C" fn read_page(
    reader: *mut Reader,
    page_lsn: u64,
    wanted: c_int,
    record_lsn: u64,
    buffer: *mut u8,
) -> c_int {
    // SAFETY: the arguments are Postgres's own for this function.
    unsafe {
        let Some(read) = READ_PAGE else { return -1 };
        let count = read(reader, page_lsn, wanted, record_lsn, buffer);
        if count < wanted {
            return count;
        }
        let commit_lsn = await_quorum(page_lsn + (wanted as u64).max(PAGE_BYTES_MIN));
        (commit_lsn - page_lsn).min(count as u64) as c_int
    }
}

/// Waits until the quorum has the WAL up to `lsn`, and returns how far it has it.
unsafe fn await_quorum(lsn: u64) -> u64 {
    // SAFETY: Postgres finds the slot itself. Slots stay in shared memory, are longer than 200
    // bytes, and have their positions aligned, so each is read whole.
    unsafe {
        loop {
            let slot = SearchNamedReplicationSlot(SLOT.as_ptr().cast(), true);
            if !slot.is_null() && slot.add(NAME_AT).cast::<[u8; 6]>().read_volatile() == SLOT {
                let commit_lsn = slot.add(RESTART_LSN_AT).cast::<u64>().read_volatile();
                if commit_lsn >= lsn {
                    return commit_lsn;
                }
            }

            WaitLatch(null_mut(), TIMEOUT_OR_DEATH, 1, WAITS_IN_EXTENSION);
            if (&raw const InterruptPending).read_volatile() != 0 {
                ProcessInterrupts();
            }
        }
    }
}
