//! `varve branch space`

use catalog::branch_name::{self, SNAPSHOT_SIGN};
use control::branches::space::BranchSpace;
use control::branches::space::usage::{ClusterBytes, StoredBytes};
use indicatif::BinaryBytes;
use jiff::Timestamp;
use wire::pageserver::{History, Space};

use crate::cli::{Session, duration, print, print_json, print_table};

/// Prints what all branches hold, or one, as the API has it at `path`.
pub fn run(session: &Session, path: &str, json: bool) -> anyhow::Result<()> {
    let branches: Vec<BranchSpace> = session.wait(session.api.get(path, &[]))?;
    if json {
        return print_json(&branches);
    }

    let header = [
        "BRANCH",
        "DATABASES",
        "STORED",
        "PRESENT",
        "HISTORY",
        "FOR BRANCHES",
        "TO BE FREED",
        "WAL",
        "METADATA",
        "RETENTION",
        "BACK TO",
    ];
    print_table(&header, &branches.iter().map(row).collect::<Vec<_>>())?;
    match branches.iter().find_map(|branch| branch.cluster) {
        Some(cluster) => print_cluster(&cluster)?,
        None => {
            let total = branches.iter().map(|branch| stored(branch).total_bytes).sum();
            print(format_args!("\n{} in the object store.", BinaryBytes(total)))?;
        }
    }

    if branches.iter().any(is_snapshot) {
        print("The pages that only a snapshot keeps are among FOR BRANCHES of its branch.")?;
    }
    for branch in &branches {
        let name = short_name(branch);
        if branch.deleted {
            print(format_args!(
                "{name} holds the data of an import, or of a branch that was deleted or \
                 replaced. It stays for: {}.",
                branch.kept_for.join(", ")
            ))?;
            if stored(branch).wal_bytes > 0 {
                print(format_args!(
                    "{name} keeps its WAL, also what no branch reads, until its last branch point \
                     has left the retention period."
                ))?;
            }
        } else if !branch.kept_for.is_empty() {
            print(format_args!(
                "{name} also holds data of: {}. That stays if it is deleted.",
                branch.kept_for.join(", ")
            ))?;
        }
        for reason in branch.space.iter().flat_map(|space| &space.held_by) {
            print(format_args!("{name} keeps more than its retention period: {reason}"))?;
        }
        if let Some(reason) = &branch.trouble {
            print(format_args!("! The space of {name} cannot be determined: {reason}"))?;
        }
    }
    Ok(())
}

fn print_cluster(cluster: &ClusterBytes) -> anyhow::Result<()> {
    print(format_args!("\n{} in the object store:", BinaryBytes(cluster.total_bytes)))?;
    let projects = Some((cluster.project_bytes, "other projects")).filter(|(bytes, _)| *bytes > 0);
    let rest = [
        (cluster.catalog_bytes, "the catalog"),
        (cluster.other_bytes, "other metadata of the cluster"),
        (cluster.deleting_bytes, "deleted branches, waiting for deletion"),
        (cluster.unowned_bytes, "of no branch: tombstones, and objects that Varve does not know"),
    ];
    let own = [(cluster.branch_bytes, "the branches above")];
    for (bytes, what) in own.into_iter().chain(projects).chain(rest) {
        print(format_args!("{:>12}  {what}", BinaryBytes(bytes).to_string()))?;
    }
    Ok(())
}

/// A branch's objects. A control plane of an earlier version knows only what the pageserver has
/// counted.
fn stored(branch: &BranchSpace) -> StoredBytes {
    let Space { layer_bytes, wal_bytes, .. } = branch.space.clone().unwrap_or_default();
    branch.stored.unwrap_or(StoredBytes {
        total_bytes: layer_bytes + wal_bytes,
        layer_bytes,
        wal_bytes,
        ..StoredBytes::default()
    })
}

/// The branch's name, with the timeline id in a deleted branch's name cut to eight digits.
fn short_name(branch: &BranchSpace) -> String {
    let id = branch.timeline_id.to_string();
    branch.name.replace(&id, &id[..8])
}

fn is_snapshot(branch: &BranchSpace) -> bool {
    branch_name::short(&branch.name).starts_with(SNAPSHOT_SIGN)
}

fn row(branch: &BranchSpace) -> Vec<String> {
    let space = branch.space.clone().unwrap_or_default();
    let stored = stored(branch);
    let replaced_layers = stored.layer_bytes.saturating_sub(space.layer_bytes);
    let size = |bytes: u64, is_known: bool| {
        if is_known { BinaryBytes(bytes).to_string() } else { "?".to_owned() }
    };
    let has_pages = branch.space.is_some();
    let has_objects = has_pages || branch.stored.is_some();

    let mut row = vec![
        short_name(branch),
        size(space.logical_bytes, has_pages),
        size(stored.total_bytes, has_objects),
        size(space.present_bytes, has_pages),
        size(space.history_bytes, has_pages),
        size(space.branch_bytes, has_pages),
        size(space.reclaimable_bytes + replaced_layers, has_pages),
        size(stored.wal_bytes, has_objects),
        size(stored.manifest_bytes + stored.slot_bytes, branch.stored.is_some()),
    ];
    row.extend(
        branch
            .history
            .as_ref()
            .filter(|_history| !is_snapshot(branch))
            .map(|history| [duration::in_words(history.seconds), oldest_moment(history)])
            .unwrap_or_default(),
    );
    row
}

/// The oldest moment as `--at` takes it. A time is rounded up to a whole second.
pub fn oldest_moment(history: &History) -> String {
    let time = history.oldest_time.as_ref().and_then(|time| time.parse::<Timestamp>().ok());
    let time = time.and_then(|time| {
        Timestamp::from_second(time.as_second() + i64::from(time.subsec_nanosecond() > 0)).ok()
    });
    time.map_or_else(|| history.oldest_lsn.to_string(), |time| time.to_string())
}
