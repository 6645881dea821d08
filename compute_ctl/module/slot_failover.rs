//! A module for stock Postgres 17 to 19: `LOAD` sets `failover` for the replication slot that the
//! setting `varve.slot` names, also while it is in use.
//!
//! Postgres's own command, `ALTER_REPLICATION_SLOT`, can do that only while the slot is not in use,
//! and takes it away from its owner meanwhile. `src/slot_guard.rs` says why and when this is
//! loaded. `build.rs` compiles this file, without any library, and `compute_ctl` contains the
//! result.
//!
//! Nothing here depends on a minor version: Postgres finds the slot itself, and from its name on
//! the layout is that of the state file (`ReplicationSlotPersistentData`, see
//! `libs/pgformat/src/slot.rs`).
#![no_std]

use core::ffi::{c_char, c_int};

unsafe extern "C" {
    // utils/guc.h
    fn GetConfigOption(
        name: *const c_char,
        missing_ok: bool,
        restrict_privileged: bool,
    ) -> *const c_char;
    // replication/slot.h
    fn SearchNamedReplicationSlot(name: *const c_char, need_lock: bool) -> *mut u8;
}

/// `Pg_magic_struct` (fmgr.h): the build of Postgres that this module was made for. Postgres
/// refuses a module that does not fit.
#[repr(C)]
pub struct Magic {
    len: c_int,
    version: c_int,
    arguments_max: c_int,
    index_keys_max: c_int,
    name_len: c_int,
    float8_by_value: c_int,
    abi: [u8; 32],
    /// From 18: pointers to the name and the version of the module, which may be null.
    names: [usize; 2],
}

const fn magic(major: c_int) -> Magic {
    Magic {
        len: (if major < 18 { core::mem::offset_of!(Magic, names) } else { size_of::<Magic>() })
            as c_int,
        version: major * 100,
        arguments_max: 100,
        index_keys_max: 32,
        name_len: 64,
        float8_by_value: 1,
        abi: *b"PostgreSQL\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        names: [0; 2],
    }
}

/// The majors whose slots are laid out as this module expects.
static MAGIC: [Magic; 3] = [magic(17), magic(18), magic(19)];

/// From a slot's name to its `failover`, in memory as on disk: bytes 16 and 194 of the file.
const NAME_TO_FAILOVER: usize = 178;
/// Where the name is in `ReplicationSlot`, after a lock, flags, a process id and two transaction
/// ids. A lock takes one byte or four, which alignment makes the same. If the name is not there,
/// nothing is changed. It is not searched for: the bytes of a process id could look like a short
/// name.
const NAME_AT: usize = 24;

#[unsafe(no_mangle)]
pub extern "C" fn Pg_magic_func() -> *const Magic {
    // SAFETY: every Postgres has this setting, and its text has five digits or more.
    let major = unsafe {
        GetConfigOption(c"server_version_num".as_ptr(), false, false).cast::<[u8; 2]>().read()
    };
    // Any other major gets the magic block of 17, and refuses it.
    match major {
        [b'1', b'9'] => &MAGIC[2],
        [b'1', b'8'] => &MAGIC[1],
        _ => &MAGIC[0],
    }
}

/// # Safety
/// For Postgres to call, when it has loaded this module.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn _PG_init() {
    // SAFETY: both functions are Postgres's own and answer with null, or with memory that outlives
    // this call: a setting's text, and a slot in shared memory. The slot cannot be dropped
    // meanwhile, since its owner waits for us. All offsets lie within `ReplicationSlot`, which is
    // longer than 300 bytes. One byte changes, which its readers read whole.
    unsafe {
        let name = GetConfigOption(c"varve.slot".as_ptr(), true, false);
        if name.is_null() {
            return;
        }
        let slot = SearchNamedReplicationSlot(name, true);
        if slot.is_null() {
            return;
        }
        if is_name(slot.add(NAME_AT), name.cast()) {
            slot.add(NAME_AT + NAME_TO_FAILOVER).write_volatile(1);
        }
    }
}

/// Whether `name`, with the zero at its end, lies at `place`.
///
/// # Safety
/// Both must be readable up to there.
unsafe fn is_name(place: *const u8, name: *const u8) -> bool {
    let mut at = 0;
    loop {
        // SAFETY: the caller's promise; nothing after the first difference, or the end of the
        // name, is read.
        let (found, wanted) = unsafe { (*place.add(at), *name.add(at)) };
        if found != wanted || wanted == 0 {
            return found == wanted;
        }
        at += 1;
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Nothing above can panic.
    loop {}
}
