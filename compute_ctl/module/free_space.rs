//! A module for stock Postgres 15 to 19 that writes pages of free space maps to the WAL.
//!
//! It does that once, when a session loads it. The setting `varve.free_space` says which pages: for
//! each range a relation's oid, its first block, and the block after its last, all separated by
//! spaces. The lock on a relation keeps its pages from being logged after its truncation or drop.
//!
//! An error of Postgres jumps over the functions here, so none of them may own anything.
#![no_std]

mod common;

use core::ffi::{c_int, c_void};

/// `FSM_FORKNUM` (common/relpath.h).
const FORK: c_int = 1;
/// `AccessShareLock` (storage/lockdefs.h).
const LOCK: c_int = 1;

unsafe extern "C" {
    fn try_relation_open(oid: u32, lock: c_int) -> *mut c_void;
    fn relation_close(relation: *mut c_void, lock: c_int);
    fn RelationGetNumberOfBlocksInFork(relation: *mut c_void, fork: c_int) -> u32;
    fn log_newpage_range(relation: *mut c_void, fork: c_int, start: u32, end: u32, has_hole: bool);
}

/// # Safety
/// For a session to call within a transaction, when it has loaded this module.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn _PG_init() {
    // SAFETY: the setting's text ends with a zero, and nothing here changes it. A relation is used
    // only while it is open.
    unsafe {
        let mut text = common::GetConfigOption(c"varve.free_space".as_ptr(), false, false).cast();
        while let (oid @ 1.., start, end) = (take(&mut text), take(&mut text), take(&mut text)) {
            let relation = try_relation_open(oid, LOCK);
            if !relation.is_null() {
                let end = end.min(RelationGetNumberOfBlocksInFork(relation, FORK));
                log_newpage_range(relation, FORK, start, end, false);
                relation_close(relation, LOCK);
            }
        }
    }
}

/// The number at the start of `text`, or 0 at its end.
unsafe fn take(text: &mut *const u8) -> u32 {
    let mut number = 0;
    // SAFETY: this does not pass the zero at the end.
    unsafe {
        while (**text).is_ascii_digit() {
            number = 10 * number + u32::from(**text - b'0');
            *text = text.add(1);
        }
        *text = text.add(usize::from(**text == b' '));
    }
    number
}
