//! `varve snapshot`

use catalog::branch::{Branch, Schedule};
use catalog::branch_name::{self, SNAPSHOT_SIGN};
use clap::Subcommand;
use control::branches::Deleted;
use control::branches::snapshots::{NewSnapshot, Snapshot as Described};

use crate::cli::branch::path_of;
use crate::cli::moment::{self, At, Expires};
use crate::cli::{
    Options, Session, confirm, path_among, path_in, print, print_json, print_table, warn,
};

/// Subcommands of `varve snapshot`.
#[derive(Subcommand)]
pub enum Snapshot {
    /// Give a moment of a branch a name, and keep it beyond the retention period.
    ///
    /// No data is copied. Commands take it as --at @NAME.
    Create {
        /// The snapshot's name.
        #[arg(value_name = "SNAPSHOT")]
        snapshot: String,
        /// The branch.
        #[arg(long, alias = "branch", default_value = "main", value_name = "BRANCH")]
        from: String,
        /// The moment: an LSN or a time [default: now]
        #[arg(long, value_name = "LSN|TIME")]
        at: Option<String>,
        /// Delete it after this long or at this time: 90d, 2027-12-31 [default: never]
        #[arg(long, value_name = "DURATION|TIME", value_parser = moment::expiry)]
        expires: Option<Expires>,
    },
    /// List a project's snapshots.
    List,
    /// Delete a snapshot. Branches that were made from it stay.
    Delete {
        /// The snapshot.
        #[arg(value_name = "SNAPSHOT")]
        snapshot: String,
    },
    /// Show or set how many snapshots of a branch Varve makes and keeps.
    ///
    /// It makes one at the beginning of each period, in UTC. What is not given stays as it is. With
    /// 0 for all three it makes no more, and those that it has made stay.
    Schedule {
        /// The branch.
        #[arg(default_value = "main", value_name = "BRANCH")]
        name: String,
        /// Keep one of each of this many days.
        #[arg(long, value_name = "COUNT")]
        daily: Option<u16>,
        /// Keep one of each of this many weeks.
        #[arg(long, value_name = "COUNT")]
        weekly: Option<u16>,
        /// Keep one of each of this many months.
        #[arg(long, value_name = "COUNT")]
        monthly: Option<u16>,
    },
}

impl Snapshot {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        match self {
            Snapshot::Create { snapshot, from, at, expires } => {
                let named = branch_name::prefix(&snapshot).map(|(project, _)| project);
                let from = named
                    .map_or_else(|| options.branch(&from), |own| branch_name::full(own, &from));
                expires.iter().filter_map(|own| own.remark.as_ref()).for_each(warn);
                let new = NewSnapshot {
                    name: branch_name::short(&snapshot).into(),
                    branch: Some(from.clone()),
                    at: At::read_and_tell(at.as_deref())?.for_api(),
                    expires_seconds: expires.and_then(|own| own.seconds),
                };
                let path = path_in(branch_name::project(&from), "snapshots")?;
                let made: Described = session.wait(session.api.post(&path, &new))?;
                if options.json {
                    return print_json(&made);
                }
                let Described { name, lsn, .. } = made;
                print(format_args!(
                    "Snapshot '{name}' keeps '{from}' at {lsn}. Read it with: varve psql {from} \
                     --at @{name}"
                ))
            }
            Snapshot::List => list(&session, options),
            Snapshot::Delete { snapshot } => {
                confirm::ask(options, || {
                    Ok(Some(format!("This deletes the snapshot '{snapshot}', for good.")))
                })?;
                let path = path_among("snapshots", &options.branch(&snapshot))?;
                let deleted: Deleted = session.wait(session.api.delete_json(&path))?;
                let name = deleted.deleted.trim_start_matches(SNAPSHOT_SIGN);
                if options.json {
                    print_json(&deleted)
                } else {
                    print(format_args!("Snapshot '{name}' is deleted."))
                }
            }
            Snapshot::Schedule { name, daily, weekly, monthly } => {
                schedule(&session, &options.branch(&name), [daily, weekly, monthly], options)
            }
        }
    }
}

fn list(session: &Session, options: &Options) -> anyhow::Result<()> {
    let all: Vec<Described> =
        session.wait(session.api.get(&path_in(options.project(), "snapshots")?, &[]))?;
    if options.json {
        return print_json(&all);
    }
    let row = |one: &Described| {
        let until = one.expires_at.map(moment::in_words);
        vec![
            one.name.clone(),
            one.branch.clone().unwrap_or_else(|| "(deleted)".into()),
            moment::in_words(one.at),
            one.lsn.to_string(),
            until.unwrap_or_else(|| if one.scheduled { "by its schedule" } else { "never" }.into()),
        ]
    };
    print_table(
        &["SNAPSHOT", "BRANCH", "TIME", "LSN", "EXPIRES"],
        &Vec::from_iter(all.iter().map(row)),
    )
}

fn schedule(
    session: &Session,
    name: &str,
    given: [Option<u16>; 3],
    options: &Options,
) -> anyhow::Result<()> {
    let path = path_of(name)?;
    let old = session.wait(session.api.get::<Branch>(&path, &[]))?.snapshot_schedule;
    let [daily, weekly, monthly] = given;
    let new = Schedule {
        daily: daily.unwrap_or(old.daily),
        weekly: weekly.unwrap_or(old.weekly),
        monthly: monthly.unwrap_or(old.monthly),
    };
    if new != old {
        let is_shorter =
            new.daily < old.daily || new.weekly < old.weekly || new.monthly < old.monthly;
        let loss =
            format!("This deletes the scheduled snapshots of '{name}' beyond those numbers.");
        confirm::ask(options, || Ok((is_shorter && !new.is_empty()).then_some(loss)))?;
        session.wait(session.api.put::<Schedule>(&format!("{path}/snapshot-schedule"), &new))?;
    }
    if options.json {
        return print_json(&new);
    }

    let counts = [(new.daily, "daily"), (new.weekly, "weekly"), (new.monthly, "monthly")];
    let kept =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, how)| format!("{count} {how}"));
    match Vec::from_iter(kept).join(", ") {
        kept if kept.is_empty() => print(format_args!("Varve makes no snapshots of '{name}'.")),
        kept => print(format_args!("Varve makes and keeps these snapshots of '{name}': {kept}.")),
    }
}
