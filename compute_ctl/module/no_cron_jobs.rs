//! A module for stock Postgres 15 to 19 that keeps `pg_cron` from running jobs.
//!
//! The extension's launcher is a background worker. It needs a transaction to connect, and another
//! to read the jobs. This module ends it with the exit code 0 before its first commit, and Postgres
//! never restarts such a worker. Sessions use the extension as usual.
#![no_std]

mod common;

use core::ffi::{c_int, c_void};
use core::ptr::null_mut;

/// `XACT_EVENT_PRE_COMMIT` (access/xact.h).
const BEFORE_COMMIT: c_int = 5;
/// How the names of the extension's workers begin.
const NAME: [u8; 7] = *b"pg_cron";

unsafe extern "C" {
    /// Null in all processes but background workers. A `BackgroundWorker` (postmaster/bgworker.h)
    /// begins with its name, for which it has 96 bytes.
    static mut MyBgworkerEntry: *const [u8; NAME.len()];

    fn RegisterXactCallback(callback: unsafe extern "C" fn(c_int, *mut c_void), data: *mut c_void);
    fn proc_exit(code: c_int) -> !;
}

/// # Safety
/// For the postmaster to call, when it has loaded this module. Its children inherit the callback.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn _PG_init() {
    // SAFETY: the callback has the signature of an `XactCallback`.
    unsafe { RegisterXactCallback(end_launcher, null_mut()) }
}

unsafe extern "C" fn end_launcher(event: c_int, _: *mut c_void) {
    // SAFETY: a worker's entry lasts as long as its process. Before a commit a process may still
    // exit, which rolls its transaction back.
    unsafe {
        if event == BEFORE_COMMIT && !MyBgworkerEntry.is_null() && *MyBgworkerEntry == NAME {
            proc_exit(0);
        }
    }
}
