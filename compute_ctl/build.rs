//! Compiles the modules that `src/postgres/modules.rs` gives to Postgres: shared libraries of a few
//! kilobytes that need no other.

use std::env;
use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=module");
    println!("cargo::rerun-if-env-changed=RUSTC_LINKER");
    compile("decoding");
    compile("free_space");
    compile("no_cron_jobs");
}

fn compile(name: &str) {
    let source = format!("module/{name}.rs");
    let variable = |name: &str| env::var(name).unwrap_or_else(|_| panic!("cargo sets {name}"));
    let module = PathBuf::from(variable("OUT_DIR")).join(format!("{name}.so"));
    let mut command = Command::new(variable("RUSTC"));
    command
        .args([
            "--edition",
            "2024",
            "--crate-type",
            "cdylib",
            "--target",
            &variable("TARGET"),
            &source,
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
        "compiling {source} failed: {status:?}"
    );
}
