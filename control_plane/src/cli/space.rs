//! `varve branch space`

use indicatif::BinaryBytes;
use jiff::Timestamp;
use wire::pageserver::History;

use crate::cli::{Session, duration, print, print_json, print_table};
use crate::space::BranchSpace;

/// Prints what all branches hold, or one.
pub fn run(session: &Session, name: Option<&str>, json: bool) -> anyhow::Result<()> {
    let path = name.map_or_else(|| "/v1/space".into(), |name| format!("/v1/branches/{name}/space"));
    let branches: Vec<BranchSpace> = session.wait(session.api.get(&path, &[]))?;
    if json {
        return print_json(&branches);
    }
    let header = ["BRANCH", "DATABASES", "STORED", "PRESENT", "HISTORY", "FOR BRANCHES", "TO BE FREED", "WAL", "WINDOW", "BACK TO"];
    print_table(&header, &branches.iter().map(row).collect::<Vec<_>>())?;
    let stored = branches.iter().filter_map(|branch| branch.space.as_ref()).map(|space| space.layer_bytes + space.wal_bytes).sum();
    print(format_args!("\n{} in the object store.", BinaryBytes(stored)))?;
    for branch in &branches {
        let name = short_name(branch);
        if branch.deleted {
            print(format_args!("{name} was deleted or replaced. What is left of it stays for: {}.", branch.kept_for.join(", ")))?;
        }
        for reason in branch.space.iter().flat_map(|space| &space.held_by) {
            print(format_args!("{name} keeps more than its window: {reason}"))?;
        }
        if let Some(reason) = &branch.trouble {
            print(format_args!("! The space of {name} cannot be told: {reason}"))?;
        }
    }
    Ok(())
}

/// Of the timeline in a deleted branch's name, the beginning is enough for people.
fn short_name(branch: &BranchSpace) -> String {
    let id = branch.timeline_id.to_string();
    branch.name.replace(&id, &id[..8])
}

fn row(branch: &BranchSpace) -> Vec<String> {
    let space = branch.space.clone().unwrap_or_default();
    let stored = space.layer_bytes + space.wal_bytes;
    let sizes = [
        space.logical_bytes,
        stored,
        space.present_bytes,
        space.history_bytes,
        space.branch_bytes,
        space.reclaimable_bytes,
        space.wal_bytes,
    ];
    let mut row = vec![short_name(branch)];
    row.extend(sizes.map(|bytes| if branch.space.is_some() { BinaryBytes(bytes).to_string() } else { "?".into() }));
    row.extend(branch.history.as_ref().map(|history| [duration::in_words(history.seconds), oldest_moment(history)]).unwrap_or_default());
    row
}

/// The oldest moment as `--at` takes it. A time is rounded up to a whole second.
pub fn oldest_moment(history: &History) -> String {
    let time = history.oldest_time.as_ref().and_then(|time| time.parse::<Timestamp>().ok());
    let time = time.and_then(|time| Timestamp::from_second(time.as_second() + i64::from(time.subsec_nanosecond() > 0)).ok());
    time.map_or_else(|| history.oldest_lsn.to_string(), |time| time.to_string())
}
