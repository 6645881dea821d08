//! `varve commits`, `varve show`, `varve undo` and `varve bisect`

use ::changes::{Answer, CommitName, Event, Found, shown, shown_name};
use anyhow::ensure;
use catalog::MAIN;
use clap::Args;
use jiff::{SignedDuration, Timestamp};
use node::processes::api_client::CallError;
use serde_json::json;

use crate::cli::branch::path_of;
use crate::cli::change_stream::{Call, Rows, commit_in_words, print_counts};
use crate::cli::moment::{self, At};
use crate::cli::{Options, Session, confirm, duration, interrupt, warn};

/// Where a command looks.
#[derive(Args)]
pub struct Place {
    /// The branch. Its history includes that of its ancestors [default: main]
    #[arg(long)]
    branch: Option<String>,
    /// The database [default: the one that the project was made with, or postgres]
    #[arg(long)]
    database: Option<String>,
}

impl Place {
    fn branch(&self, options: &Options) -> String {
        options.branch(self.branch.as_deref().unwrap_or(MAIN))
    }

    /// The path of a `route` of the branch.
    fn path(&self, route: &str, options: &Options) -> anyhow::Result<String> {
        Ok(format!("{}/{route}", path_of(&self.branch(options))?))
    }

    fn query(&self) -> Vec<(&'static str, String)> {
        Vec::from_iter(self.database.clone().map(|name| ("database", name)))
    }
}

/// Who runs statements.
#[derive(Args)]
pub struct Caller {
    /// The role that runs the statements. If Varve has not generated its password, give that in
    /// PGPASSWORD [default: the project's owner]
    #[arg(long)]
    role: Option<String>,
}

impl Caller {
    /// After an import, PGPASSWORD is likely to have the source's password. So it counts only for
    /// a role that is named.
    fn password(&self) -> Option<String> {
        std::env::var("PGPASSWORD").ok().filter(|own| self.role.is_some() && !own.is_empty())
    }
}

/// A moment as the API takes it. A length of time means so long ago.
fn for_api(text: &str) -> anyhow::Result<String> {
    ensure!(
        text.trim().parse::<u16>().is_err(),
        "'{text}' lacks a unit: write {text}min, {text}h, or a time like 10:00"
    );
    let ago = duration::seconds(text).ok().filter(|_seconds| text.ends_with(char::is_alphabetic));
    let at = match ago.and_then(|seconds| i64::try_from(seconds).ok()) {
        Some(seconds) => {
            At::Time(Timestamp::now().checked_sub(SignedDuration::from_secs(seconds))?)
        }
        None => At::read_and_tell(Some(text))?,
    };
    Ok(at.for_api().unwrap_or_else(|| Timestamp::now().to_string()))
}

/// The same for the end of a period, which is absent for the present.
fn end_for_api(text: Option<&str>) -> anyhow::Result<Option<String>> {
    text.filter(|text| !text.trim().eq_ignore_ascii_case("now")).map(for_api).transpose()
}

/// Options of `varve commits`.
#[derive(Args)]
pub struct Commits {
    #[command(flatten)]
    place: Place,
    /// Those after this moment, or of this length of time [default: 1h]
    #[arg(long, value_name = "DURATION|TIME|LSN")]
    since: Option<String>,
    /// Those up to this moment [default: now]
    #[arg(long, value_name = "DURATION|TIME|LSN")]
    until: Option<String>,
    /// Only those that have written this table, which may be named with its schema.
    #[arg(long)]
    table: Option<String>,
    /// Only those with so many writes; with --table, to that table.
    #[arg(long, value_name = "COUNT")]
    min_writes: Option<u64>,
    /// Only the first so many.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl Commits {
    /// Prints each commit as it is found.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let mut query = self.place.query();
        let given = [
            ("since", self.since.as_deref().map(for_api).transpose()?),
            ("until", end_for_api(self.until.as_deref())?),
            ("table", self.table),
            ("min_writes", self.min_writes.map(|count| count.to_string())),
            ("limit", self.limit.map(|count| count.to_string())),
        ];
        query.extend(given.into_iter().filter_map(|(name, value)| Some((name, value?))));

        let path = &self.place.path("commits", options)?;
        let mut is_empty = true;
        Call { path, query, body: None }.follow(
            &Session::open(options)?,
            options,
            |event, text| {
                let Event::Commit(commit) = event else { return };
                if std::mem::take(&mut is_empty) {
                    let [name, lsn] = [commit.commit.len(), commit.lsn.to_string().len()];
                    text.push_str(&format!(
                        "{:name$}  {:29}  {:lsn$}  WRITES\n",
                        "COMMIT", "TIME", "LSN"
                    ));
                }
                text.push_str(&commit_in_words(&commit));
                text.push('\n');
            },
        )?;
        if is_empty && !options.json {
            warn("there is no such commit in that time: --since looks further back");
        }
        Ok(())
    }
}

/// Options of `varve show`.
#[derive(Args)]
pub struct Show {
    /// The commit, as 'varve commits' names it.
    commit: CommitName,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    rows: Rows,
}

impl Show {
    /// Prints the commit and its rows.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let path = self.place.path(&format!("commits/{}", self.commit), options)?;
        self.rows.print(&Session::open(options)?, &path, self.place.query(), options)
    }
}

/// Options of `varve undo`.
#[derive(Args)]
pub struct Undo {
    /// The commit, as 'varve commits' names it.
    commit: CommitName,
    #[command(flatten)]
    place: Place,
    /// Run the SQL on the branch, which has to be named with --branch.
    #[arg(long, requires = "branch")]
    apply: bool,
    /// In rows that were updated again since, revert the columns that still have the commit's
    /// value, and keep the others. Accept rows that have the commit's values again.
    #[arg(long)]
    merge: bool,
    /// Merge by the keys alone. This is right only if no row ever gets a key that another has had.
    #[arg(long, requires = "merge")]
    trust_keys: bool,
    /// Even if a table has got other columns or new files since, as after VACUUM FULL.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    caller: Caller,
}

impl Undo {
    /// Prints the script, or what it has written.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let Undo { commit, place, apply, merge, trust_keys, force, caller } = self;
        ensure!(
            apply || caller.role.is_none(),
            "--role says who runs the SQL, so it needs --apply"
        );
        let session = Session::open(options)?;
        let branch = place.branch(options);
        let question = format!(
            "This reverts the rows of {commit} on '{branch}'. Other writers of those tables wait \
             meanwhile."
        );
        confirm::ask(options, || Ok(apply.then_some(question)))?;

        let path = &place.path(&format!("commits/{commit}/undo"), options)?;
        let body = json!({
            "apply": apply, "merge": merge, "trust_keys": trust_keys, "force": force,
            "database": place.database, "password": caller.password(), "role": caller.role,
        });
        let mut all = Vec::new();
        let mut own = String::new();
        let call = Call { path, query: vec![], body: Some(body) };
        let _deferred = apply.then(interrupt::defer);
        let outcome = call.follow(&session, options, |event, text| match event {
            Event::Sql(sql) => text.push_str(&sql),
            Event::Counts(counts) => all.push(counts),
            Event::Applied { commit } => own = format!(" by the commit {commit}"),
            _ => {}
        });
        if apply && outcome.as_ref().is_err_and(is_unanswered) {
            warn(format_args!(
                "'varve commits --branch {branch}' shows whether the undo has committed"
            ));
        }
        outcome?;
        if !apply || options.json {
            return Ok(());
        }

        print_counts(&all)?;
        for counts in all.iter().filter(|counts| counts.kept > 0) {
            let table = shown_name(&counts.table);
            let keys = Vec::from_iter(counts.first_kept.iter().map(|key| shown_name(key)));
            let more = if counts.kept > keys.len() as u64 { ", …" } else { "" };
            warn(format_args!(
                "in {table}, {} of the commit's rows keep what later work has made of them: \
                 {}{more}",
                counts.kept,
                keys.join(", ")
            ));
        }
        warn(format_args!(
            "{commit} is undone on '{branch}'{own}. What others have computed from its rows stays"
        ));
        Ok(())
    }
}

fn is_unanswered(error: &anyhow::Error) -> bool {
    !error.downcast_ref().is_some_and(CallError::is_final)
}

/// Options of `varve bisect`.
#[derive(Args)]
pub struct Bisect {
    /// The query. The order of its rows does not count.
    #[arg(long, short, value_name = "SQL")]
    command: String,
    /// A moment with the old answer.
    #[arg(long, value_name = "DURATION|TIME|LSN")]
    from: String,
    /// One with another answer [default: now]
    #[arg(long, value_name = "DURATION|TIME|LSN")]
    to: Option<String>,
    /// Longest that the query may take each time [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    timeout: Option<u64>,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    caller: Caller,
}

impl Bisect {
    /// Prints the commit and both answers.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let path = &self.place.path("bisect", options)?;
        let body = json!({
            "sql": self.command, "from": for_api(&self.from)?,
            "to": end_for_api(self.to.as_deref())?,
            "timeout_seconds": self.timeout, "database": self.place.database,
            "password": self.caller.password(), "role": self.caller.role,
        });
        let call = Call { path, query: vec![], body: Some(body) };
        call.follow(&Session::open(options)?, options, |event, text| {
            let Event::Found(Found { commit, time, before, after }) = event else { return };
            text.push_str(&format!(
                "The answer has changed at the commit {commit}, at {}.\n\nBefore:\n{}\nAfter:\n{}",
                moment::in_words(time),
                answer_in_words(&before),
                answer_in_words(&after)
            ));
        })
    }
}

fn answer_in_words(Answer { rows, count, missing }: &Answer) -> String {
    let line = |row: &Vec<Option<String>>| {
        Vec::from_iter(row.iter().map(|value| shown(value.as_deref()))).join(" | ")
    };
    let mut lines = Vec::from_iter(rows.iter().map(line));
    match (missing, count - rows.len() as u64) {
        (Some(error), _) => lines.push(format!("({})", shown(Some(error)))),
        (None, 0) if rows.is_empty() => lines.push("(no rows)".into()),
        (None, 0) => {}
        (None, more) => lines.push(format!("(and {more} more rows)")),
    }
    lines.iter().map(|line| format!("  {line}\n")).collect()
}
