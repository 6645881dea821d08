//! `varve archive`. It reads catalog and WAL in the object store itself, so the cluster need not
//! run.

use std::io::{IsTerminal as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use archive::{Lineage, Stretch};
use bucket::Bucket;
use catalog::{Catalog, CatalogError};
use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use node::directory::settings::StoreLocation;
use persistence::catalog_store::CatalogStore;
use pgformat::segment;
use serde::Serialize;
use types::{Lsn, TenantId};
use wire::http::ErrorCode;

use crate::cli::{Options, block_on, exit_with, print, print_json, print_table, warn};

/// The file is not archived. For Postgres that is the end of the WAL.
const EXIT_NOT_ARCHIVED: u8 = 3;
/// There is no such branch. `verify` keeps its released code for that, which is 1.
const EXIT_NO_BRANCH: u8 = 3;
/// Any other failure of `fetch`. Only a code above 125 keeps Postgres from mistaking the failure
/// for the end of the WAL and opening for writes.
const EXIT_STOP_RECOVERY: u8 = 200;

/// Subcommands of `varve archive`.
#[derive(Subcommand)]
pub enum Archive {
    /// Read a branch's whole WAL archive back, and check every record.
    Verify {
        /// The branch.
        #[arg(default_value = "main")]
        branch: String,
    },
    /// List the physical replication slots that the safekeepers have for a branch, and the oldest
    /// WAL that each keeps.
    Slots {
        /// The branch.
        #[arg(default_value = "main")]
        branch: String,
    },
    /// Write one file of a branch's WAL archive as stock Postgres reads it: restore_command =
    /// 'varve archive fetch main %f %p'.
    ///
    /// The exit code is 3 if the file is not archived, and 200 after any other failure, which stops
    /// a recovery.
    Fetch {
        /// The branch.
        branch: String,
        /// Postgres's name of a WAL segment or a timeline history file, of the branch or of an
        /// ancestor.
        file: String,
        /// Where to write it [default: FILE].
        path: Option<PathBuf>,
    },
}

/// What `varve archive verify --json` prints.
#[derive(Serialize)]
struct Verified {
    branch: String,
    start_lsn: Lsn,
    end_lsn: Lsn,
    segments: usize,
    records: u64,
}

/// What `varve archive slots --json` prints for each slot.
#[derive(Serialize)]
struct Slot {
    name: String,
    /// The oldest WAL that it needs; `None` until a reader has streamed with it.
    restart_lsn: Option<Lsn>,
}

/// What `varve archive fetch --json` prints.
#[derive(Serialize)]
struct Fetched<'a> {
    file: &'a str,
    path: &'a Path,
    /// Where the WAL in it ends; `None` for a history file.
    end_lsn: Option<Lsn>,
    /// Whether nothing more will be archived for this file.
    whole: bool,
}

impl Archive {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> ExitCode {
        match self {
            Archive::Verify { branch } => {
                exit_with(block_on(verify(options, branch)).map(|()| ExitCode::SUCCESS))
            }
            Archive::Slots { branch } => match block_on(list_slots(options, &branch)) {
                Err(error)
                    if matches!(
                        error.downcast_ref(),
                        Some(CatalogError::NoBranch(_) | CatalogError::ProjectAsBranch(_))
                    ) =>
                {
                    warn(error);
                    ExitCode::from(EXIT_NO_BRANCH)
                }
                outcome => exit_with(outcome.map(|()| ExitCode::SUCCESS)),
            },
            Archive::Fetch { branch, file, path } => {
                block_on(fetch(options, &branch, &file, path.as_deref().unwrap_or(file.as_ref())))
                    .unwrap_or_else(|error| {
                        warn(format_args!("{error:#}"));
                        ExitCode::from(EXIT_STOP_RECOVERY)
                    })
            }
        }
    }
}

/// The newest catalog in `bucket`, if it has one. Writes nothing there, and remembers no version.
pub async fn read_catalog(
    bucket: Arc<dyn Bucket>,
    tenant_id: TenantId,
) -> anyhow::Result<Option<Arc<Catalog>>> {
    let catalogs = CatalogStore::open(bucket, tenant_id, None).await;
    match catalogs.get().await {
        Ok(catalog) => Ok(Some(catalog)),
        Err(error) if error.code == ErrorCode::NotInitialised => Ok(None),
        Err(error) => Err(anyhow!(error.message)),
    }
}

/// The cluster's archive, and the timelines that hold the WAL of the branch `name`.
async fn open(options: &Options, name: &str) -> anyhow::Result<(archive::Archive, Lineage)> {
    let store = StoreLocation::read(&options.dir)?;
    let bucket = bucket::open(&store.object_store).await?;
    // An older copy of the object store may be just what people want to read.
    let Some(catalog) = read_catalog(bucket.clone(), store.tenant_id).await? else {
        bail!(
            "the object store {} has no catalog of this cluster: check that it is mounted, and \
             that the cluster's first start has finished",
            bucket.address()
        );
    };

    let branch = catalog.live_branch(&options.branch(name))?;
    let mut stretches: Vec<Stretch> = catalog
        .branches
        .lineage(branch)
        .map(|branch| Stretch {
            timeline_id: branch.timeline_id,
            pg_timeline_id: branch.pg_timeline_id,
            start_lsn: branch.start_lsn,
        })
        .collect();
    stretches.reverse();

    Ok((
        archive::Archive::new(bucket, store.tenant_id),
        Lineage { stretches, segment_size: catalog.system_of(branch).wal_segment_size },
    ))
}

async fn verify(options: &Options, branch: String) -> anyhow::Result<()> {
    let (archive, lineage) = open(options, &branch).await?;
    let Some(own) = lineage.stretches.last() else {
        unreachable!("a lineage ends with its branch")
    };

    let bar =
        if std::io::stderr().is_terminal() { ProgressBar::new(0) } else { ProgressBar::hidden() };
    bar.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} segments, {eta} left")?);
    let show_progress = |done: usize, all: usize| {
        bar.set_length(all as u64);
        bar.set_position(done as u64);
    };

    let archive::Findings { start_lsn, segments, records, end_lsn } = archive::verify(
        &archive,
        own.timeline_id,
        own.start_lsn,
        lineage.segment_size,
        show_progress,
    )
    .await?;
    bar.finish_and_clear();

    if options.json {
        return print_json(&Verified { branch, start_lsn, end_lsn, segments, records });
    }
    print(format_args!(
        "The archive of '{branch}' is complete from {start_lsn} to {end_lsn}: {segments} full \
         segments, {records} records."
    ))
}

async fn list_slots(options: &Options, branch: &str) -> anyhow::Result<()> {
    let (archive, lineage) = open(options, branch).await?;
    let Some(own) = lineage.stretches.last() else {
        unreachable!("a lineage ends with its branch")
    };
    let slots = archive.slots(own.timeline_id).await?.into_iter();

    if options.json {
        return print_json(
            &slots.map(|(name, restart_lsn)| Slot { name, restart_lsn }).collect::<Vec<_>>(),
        );
    }
    let rows =
        slots.map(|(name, lsn)| vec![name, lsn.map(|lsn| lsn.to_string()).unwrap_or_default()]);
    print_table(&["SLOT", "KEEPS WAL FROM"], &rows.collect::<Vec<_>>())
}

async fn fetch(
    options: &Options,
    branch: &str,
    file: &str,
    path: &Path,
) -> anyhow::Result<ExitCode> {
    let (archive, lineage) = open(options, branch).await?;
    ensure!(
        file.ends_with(".history")
            || segment::parse_file_name(file, lineage.segment_size).is_some(),
        "'{file}' is neither a WAL segment like 0000000100000000000000A3 nor a history file like \
         00000002.history"
    );

    let (content, end_lsn, whole) = if let Some(history) = lineage.history(file) {
        (history.into_bytes(), None, true)
    } else if let Some(restored) = lineage.segment(&archive, file).await? {
        if let Some(lsn) = restored.missing_before {
            warn(format_args!(
                "{file} begins at {lsn}: the parent's WAL before that has expired, or is not \
                 archived yet"
            ));
        }
        (restored.content, Some(restored.end_lsn), restored.is_whole)
    } else {
        warn(format_args!("{file} is not in the archive of '{branch}'"));
        return Ok(ExitCode::from(EXIT_NOT_ARCHIVED));
    };

    // All data passes through the WAL, so only the owner may read the file.
    let target =
        std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    target
        .and_then(|mut target| target.write_all(&content))
        .with_context(|| format!("cannot write {}", path.display()))?;

    if options.json {
        print_json(&Fetched { file, path, end_lsn, whole })?;
    }
    Ok(ExitCode::SUCCESS)
}
