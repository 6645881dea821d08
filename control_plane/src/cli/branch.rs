//! `varve branch`, `varve lsn` and `varve page`

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;

use anyhow::bail;
use base64::Engine as _;
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use wire::pageserver::{History, SetHistory};

use crate::api::BranchLsn;
use crate::branch::Branch as BranchRecord;
use crate::branches::{Deleted, Expiry, NewBranch};
use crate::cli::duration::{self, Choice};
use crate::cli::{Options, Session, moment, print, print_json, print_table, space, warn};
use crate::restore::{Rename, Reset, Restore, Switched};

/// Subcommands of `varve branch`.
#[derive(Subcommand)]
pub enum Branch {
    /// Make a branch; no data is copied.
    Create {
        /// The new branch's name.
        name: String,
        /// The branch that it comes from.
        #[arg(long, value_name = "PARENT", default_value = "main")]
        from: String,
        /// Where it leaves: an LSN (0/16B3748) or a time (2026-11-22 10:00, 2026-11-22T10:00:00Z, "5 minutes ago") [default: now]
        #[arg(long, value_name = "LSN|TIME")]
        at: Option<String>,
        #[command(flatten)]
        settings: Settings,
    },
    /// List all branches.
    List,
    /// Change how far back a branch's history reaches, or when the branch expires.
    #[command(group = ArgGroup::new("change").args(["history", "expires"]).required(true).multiple(true))]
    Set {
        /// The branch.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Show what holds how much in the object store, and why.
    Space {
        /// Only this branch and its deleted ancestors.
        name: Option<String>,
    },
    /// Put a branch back to a moment; its name and connection string stay.
    Restore {
        /// The branch.
        name: String,
        /// The moment: an LSN or a time.
        #[arg(long, value_name = "LSN|TIME")]
        at: String,
        /// Keep what it has now as a branch of this name. Without this, all that came after the moment is deleted for good.
        #[arg(long, value_name = "OLD")]
        keep_as: Option<String>,
    },
    /// Make a branch what its parent is now; its name and connection string stay.
    Reset {
        /// The branch.
        name: String,
        /// Keep what it has now as a branch of this name. Without this, its own changes are deleted for good.
        #[arg(long, value_name = "OLD")]
        keep_as: Option<String>,
    },
    /// Give a branch another name; its endpoints restart, and its connection string stays.
    Rename {
        /// The branch.
        old: String,
        /// Its new name.
        new: String,
    },
    /// Delete a branch and its data; branches that were made from it stay.
    Delete {
        /// The branch.
        name: String,
    },
}

/// What can be said of a branch when it is made, or later.
#[derive(Args)]
pub struct Settings {
    /// How far back it can be read and restored: 12h, 30d; 'default' is the cluster's window.
    #[arg(long, value_name = "DURATION|default", value_parser = duration::seconds_or("default"))]
    history: Option<Choice>,
    /// Delete it so long from now, even if it is in use: 90m, 3d.
    #[arg(long, value_name = "DURATION|never", value_parser = duration::seconds_or("never"))]
    expires: Option<Choice>,
}

impl Branch {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        match self {
            Branch::Create { name, from, at, settings } => {
                let new = NewBranch {
                    name,
                    from: Some(from.clone()),
                    at: at.as_deref().map(moment::for_api),
                    ephemeral: false,
                    history_seconds: settings.history.and_then(|choice| choice.0),
                    expires_seconds: settings.expires.and_then(|choice| choice.0),
                };
                let branch: BranchRecord = session.wait(session.api.post("/v1/branches", &new))?;
                if options.json {
                    return print_json(&branch);
                }
                print(format_args!("Branch '{0}' leaves '{from}' at {1}. Connect with: varve psql {0}", branch.name, branch.start_lsn))
            }
            Branch::List => list(&session, options.json),
            Branch::Set { name, settings } => set(&session, &name, &settings, options.json),
            Branch::Space { name } => space::run(&session, name.as_deref(), options.json),
            Branch::Restore { name, at, keep_as } => {
                let restore = Restore { at: moment::for_api(&at), keep_as };
                let done = format!("Branch '{name}' is as it was at {}.{}", restore.at, remarks(restore.keep_as.as_deref()));
                switch(&session, &format!("/v1/branches/{name}/restore"), &restore, &done, options.json)
            }
            Branch::Reset { name, keep_as } => {
                let done = format!("Branch '{name}' is as its parent is now.{}", remarks(keep_as.as_deref()));
                switch(&session, &format!("/v1/branches/{name}/reset"), &Reset { keep_as }, &done, options.json)
            }
            Branch::Rename { old, new } => {
                let done = format!("Branch '{old}' is called '{new}' now.");
                switch(&session, &format!("/v1/branches/{old}/rename"), &Rename { name: new }, &done, options.json)
            }
            Branch::Delete { name } => delete(&session, &name, options.json),
        }
    }
}

/// What people should know after a restore or reset, which may have kept the old data under a `name`.
fn remarks(name: Option<&str>) -> String {
    let kept = name.map(|name| format!(" What it had before is the branch '{name}'.")).unwrap_or_default();
    format!(
        "{kept}\nIt has no replication slots, its subscriptions are disabled, and ALTER SYSTEM is as of the last clean stop before then."
    )
}

/// Asks for a restore, a reset or a renaming, and says that it is `done`.
fn switch(session: &Session, path: &str, body: &impl Serialize, done: &str, json: bool) -> anyhow::Result<()> {
    let switched: Switched = session.wait(session.api.post(path, body))?;
    switched.warnings.iter().for_each(warn);
    if json { print_json(&switched) } else { print(done) }
}

fn set(session: &Session, name: &str, settings: &Settings, json: bool) -> anyhow::Result<()> {
    let path = format!("/v1/branches/{name}");
    let say = |line: String| if json { Ok(()) } else { print(line) };
    // First, since it is the one that may be refused.
    if let Some(Choice(seconds)) = settings.expires {
        let branch: BranchRecord = session.wait(session.api.put(&format!("{path}/expiry"), &Expiry { seconds }))?;
        say(branch
            .expires_at
            .map_or_else(|| format!("Branch '{name}' does not expire."), |at| format!("Branch '{name}' is deleted at {at:.0}.")))?;
    }
    let mut history = None;
    if let Some(Choice(seconds)) = settings.history {
        let set: History = session.wait(session.api.put(&format!("{path}/history"), &SetHistory { seconds }))?;
        let (window, oldest) = (duration::in_words(set.seconds), space::oldest_moment(&set));
        say(format!("Branch '{name}' keeps {window} of history. Its oldest moment now is {oldest}."))?;
        history = Some(set);
    }
    if !json {
        return Ok(());
    }
    let mut branch: serde_json::Map<String, serde_json::Value> = session.wait(session.api.get(&path, &[]))?;
    branch.extend(history.map(|history| ("history".into(), json!(history))));
    print_json(&branch)
}

fn delete(session: &Session, name: &str, json: bool) -> anyhow::Result<()> {
    let deleted: Deleted = session.wait(session.api.delete_json(&format!("/v1/branches/{name}?keep_children=true")))?;
    if json {
        return print_json(&deleted);
    }
    let mut text = format!("Branch '{name}' is gone.");
    if !deleted.kept_for.is_empty() {
        text += &format!(" Some of its data stays for: {}.", deleted.kept_for.join(", "));
    }
    if !deleted.finished {
        text += " Its data is being deleted in the background; 'varve status' shows it until that is done.";
    }
    print(text)
}

fn list(session: &Session, json: bool) -> anyhow::Result<()> {
    let branches: Vec<BranchRecord> = session.wait(session.api.get("/v1/branches", &[]))?;
    if json {
        return print_json(&branches);
    }
    let by_id: BTreeMap<_, &str> = branches.iter().map(|branch| (branch.branch_id, branch.name.as_str())).collect();
    let by_timeline: BTreeMap<_, &str> = branches.iter().map(|branch| (branch.timeline_id, branch.name.as_str())).collect();
    let parent = |branch: &BranchRecord| match branch.parent_id {
        Some(id) => by_id.get(&id).copied().or(Some("(deleted)")),
        // The control plane of an earlier version gives no numbers.
        None if branch.branch_id.0 == 0 => by_timeline.get(&branch.ancestor?.timeline_id).copied(),
        None => None,
    };
    let rows = branches.iter().map(|branch| {
        vec![
            branch.name.clone(),
            parent(branch).unwrap_or_default().into(),
            branch.start_lsn.to_string(),
            format!("{:.0}", branch.created_at),
            branch.history_seconds.map(duration::in_words).unwrap_or_default(),
            branch.expires_at.map(|at| format!("{at:.0}")).unwrap_or_default(),
        ]
    });
    print_table(&["BRANCH", "FROM", "AT", "CREATED", "HISTORY", "EXPIRES"], &rows.collect::<Vec<_>>())
}

/// Options of `varve lsn`.
#[derive(Args)]
pub struct Lsn {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    /// Where it was at this time [default: now]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

impl Lsn {
    /// Prints the LSN.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let query: Vec<(&str, String)> = self.at.into_iter().map(|at| ("at", moment::for_api(&at))).collect();
        let found: BranchLsn = session.wait(session.api.get(&format!("/v1/branches/{}/lsn", self.branch), &query))?;
        if options.json { print_json(&found) } else { print(found.lsn) }
    }
}

/// Options of `varve page`.
#[derive(Args)]
pub struct Page {
    /// The branch.
    branch: String,
    /// TABLESPACE/DATABASE/RELFILENODE, with /fsm, /vm or /init for those forks; 1663 is the default tablespace.
    file: String,
    /// Block number.
    block: u32,
    /// As it was at this LSN or time [default: now]
    #[arg(long, value_name = "LSN|TIME")]
    at: Option<String>,
    /// Write the 8192 bytes here [default: standard output]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

impl Page {
    /// Fetches the page.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let mut query = vec![("file", self.file.clone()), ("block", self.block.to_string())];
        query.extend(self.at.map(|at| ("at", moment::for_api(&at))));
        let page = session.wait(session.api.get_bytes(&format!("/v1/branches/{}/page", self.branch), &query))?;
        if options.json {
            if let Some(out) = &self.out {
                std::fs::write(out, &page)?;
            }
            let base64 = base64::engine::general_purpose::STANDARD.encode(&page);
            return print_json(&json!({ "branch": self.branch, "file": self.file, "block": self.block, "page": base64 }));
        }
        match self.out {
            Some(file) => std::fs::write(file, page)?,
            None if std::io::stdout().is_terminal() => {
                bail!("a page is binary: name a file with --out, or pipe the output, for example into 'xxd'")
            }
            None => std::io::stdout().write_all(&page)?,
        }
        Ok(())
    }
}
