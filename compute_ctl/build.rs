//! Compiles the module that `src/replication/decoding.rs` gives to Postgres: a shared library of a
//! few kilobytes that needs no other.

use std::env;
use std::path::PathBuf;
use std::process::Command;

const SOURCE: &str = "module/decoding.rs";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rerun-if-env-changed=RUSTC_LINKER");

    let variable = |name: &str| env::var(name).unwrap_or_else(|_| panic!("cargo sets {name}"));
    let module = PathBuf::from(variable("OUT_DIR")).join("decoding.so");
    let mut command = Command::new(variable("RUSTC"));
    command
        .args([
            "--edition",
            "2024",
            "--crate-type",
            "cdylib",
            "--target",
            &variable("TARGET"),
            SOURCE,
            "-o",
        ])
        .arg(&module);

    // Without the C library the same file suits every Postgres, whatever this program itself is
    // linked with.
    for option in [
        "panic=abort",
        "opt-level=s",
        "strip=symbols",
        "target-feature=-crt-static",
        "link-arg=-nostdlib",
        "link-arg=-nostartfiles",
    ] {
        command.args(["-C", option]);
    }
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        command.args(["-C", &format!("linker={linker}")]);
    }

    let status = command.status();
    assert!(
        status.as_ref().is_ok_and(|status| status.success()),
        "compiling {SOURCE} failed: {status:?}"
    );
}
