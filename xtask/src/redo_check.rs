//! `cargo xtask redo-check DIR`: compares our redo with Postgres's own page images, for all WAL
//! segments in a directory.
//!
//! The WAL must be written with `wal_consistency_checking=all` and `full_page_writes=off`;
//! docs/internals/redo-coverage.md shows how to get some.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use redo::verify::{Verifier, segment_start};

/// What to verify.
#[derive(clap::Args)]
pub struct Args {
    /// Directory with WAL segments, for example `pg_wal` of a stopped server.
    #[arg(required_unless_present = "postgres", conflicts_with = "postgres")]
    pub dir: Option<PathBuf>,
    /// Has this Postgres write the WAL first, by our workload and its own test suites: a major, or
    /// the directory of an installation.
    #[arg(long, value_name = "N|DIR")]
    pub postgres: Option<String>,
}

/// Fails if any page differs.
pub fn run(dir: &Path) -> anyhow::Result<()> {
    let verifier = verify(dir)?;
    print!("{verifier}");
    match verifier.wrong() {
        0 => Ok(()),
        wrong => bail!("{wrong} pages differ from Postgres's"),
    }
}

fn verify(dir: &Path) -> anyhow::Result<Verifier> {
    let mut names: Vec<String> = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        names.extend(entry?.file_name().into_string());
    }
    names.sort();

    let mut verifier = None;
    for name in names {
        let path = dir.join(&name);
        if name.len() != 24 || !path.is_file() {
            continue;
        }

        let content =
            std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let Some((start, size)) = segment_start(&name, &content) else { break };
        let more = verifier.get_or_insert_with(|| Verifier::new(start, size)).read(start, &content);
        if !more.with_context(|| format!("in {}", path.display()))? {
            break;
        }
    }

    verifier.with_context(|| format!("no WAL segments in {}", dir.display()))
}
