//! Checks the direction of dependencies, so that "core crates do no IO" stays true by construction.

use std::path::Path;
use std::process::Command;

use anyhow::bail;
use serde_json::Value;

/// Crates without IO, clock or randomness. They may use each other and the libraries below, nothing
/// else, so that none of them reaches a runtime or a client through another.
const CORE: &str = "types values pgformat redo consensus pagefs keyspace catalog planner mask";
/// Libraries that are used only to compute. `core-clippy.toml` forbids reading jiff's clock.
const PURE_LIBRARIES: &str = "anyhow bytes clap crc32c hex imbl ipnet jiff lz4_flex \
    percent-encoding ring serde serde_json siphasher smallvec thiserror toml utoipa zstd";
/// Processes of their own: they meet in `wire`, not in each other.
const DRIVERS: &str = "compute_ctl safekeeper pageserver proxy";

fn lists(names: &str, name: &str) -> bool {
    names.split(' ').any(|listed| listed == name)
}

/// Fails with every dependency that breaks a rule.
pub fn check(root: &Path) -> anyhow::Result<()> {
    let output = Command::new("cargo")
        .args(["metadata", "--format-version", "1", "--no-deps"])
        .current_dir(root)
        .output()?;
    let metadata: Value = serde_json::from_slice(&output.stdout)?;

    let mut broken = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let name = package["name"].as_str().unwrap_or_default();
        let dependencies = package["dependencies"].as_array().into_iter().flatten();
        // Tests may use whatever they need.
        let normal = dependencies
            .filter(|dependency| dependency["kind"].is_null())
            .filter_map(|dependency| dependency["name"].as_str());
        for dependency in normal {
            let is_pure = lists(CORE, dependency) || lists(PURE_LIBRARIES, dependency);
            if lists(CORE, name) && !is_pure {
                broken.push(format!("{name} is a core crate and must not depend on {dependency}"));
            }
            if lists(DRIVERS, name) && lists(DRIVERS, dependency) {
                broken.push(format!(
                    "{name} must not depend on {dependency}: drivers meet in libs/wire"
                ));
            }
        }
    }

    if !broken.is_empty() {
        bail!("dependencies in the wrong direction:\n{}", broken.join("\n"));
    }
    println!("deps: every dependency points the right way");
    Ok(())
}
