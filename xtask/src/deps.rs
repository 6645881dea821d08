//! Checks the direction of dependencies, so that "core crates do no IO" stays true by construction.

use std::path::Path;
use std::process::Command;

use anyhow::bail;
use serde_json::Value;

/// Crates without IO, clock or randomness. They may use each other and the libraries below, nothing
/// else.
const CORE: &[&str] =
    &["types", "pgformat", "redo", "consensus", "pagefs", "keyspace", "planner", "mask"];
/// Libraries that only compute.
const PURE_LIBRARIES: &[&str] =
    &["bytes", "crc32c", "lz4_flex", "serde", "siphasher", "smallvec", "thiserror", "toml", "zstd"];
/// What the planner may use besides. The catalog's crate also has its stores, but they are async,
/// and the planner has no runtime. It takes dates from jiff, and `core-clippy.toml` forbids reading
/// the clock.
const FOR_PLANNER: &[&str] = &["catalog", "jiff"];
/// Processes of their own: they meet in `wire`, not in each other.
const DRIVERS: &[&str] = &["compute_ctl", "safekeeper", "pageserver", "proxy"];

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
            let is_pure = CORE.contains(&dependency) || PURE_LIBRARIES.contains(&dependency);
            let is_allowed = is_pure || (name == "planner" && FOR_PLANNER.contains(&dependency));
            if CORE.contains(&name) && !is_allowed {
                broken.push(format!("{name} is a core crate and must not depend on {dependency}"));
            }
            if DRIVERS.contains(&name) && DRIVERS.contains(&dependency) {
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
