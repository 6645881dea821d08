//! What every module needs: the magic block that Postgres asks for, and a panic handler.

use core::ffi::{c_char, c_int};

unsafe extern "C" {
    pub fn GetConfigOption(
        name: *const c_char,
        missing_ok: bool,
        restrict_privileged: bool,
    ) -> *const c_char;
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

/// The majors whose structures are laid out as the modules expect.
static MAGIC: [Magic; 5] = [magic(15), magic(16), magic(17), magic(18), magic(19)];

#[unsafe(no_mangle)]
pub extern "C" fn Pg_magic_func() -> *const Magic {
    // SAFETY: every Postgres has this setting, and its text has five digits or more.
    let major = unsafe {
        GetConfigOption(c"server_version_num".as_ptr(), false, false).cast::<[u8; 2]>().read()
    };
    // Any other major gets the magic block of 15, and refuses it.
    match major {
        [b'1', digit @ b'5'..=b'9'] => MAGIC.as_ptr().wrapping_add(usize::from(digit - b'5')),
        _ => MAGIC.as_ptr(),
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Nothing in a module can panic.
    loop {}
}
