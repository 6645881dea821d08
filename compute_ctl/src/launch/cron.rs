//! Keeps the jobs of `pg_cron` on their own branch (hazard H-P48).
//!
//! A job names the host and port on which it runs, and gets the server's own port when it is
//! scheduled. On a branch, that is the port of the parent, where the same password fits. After an
//! endpoint has moved, that port is unused, or another branch's.
//!
//! So each start with `pg_cron` writes down in the jobs' database which timeline and port it has:
//! the *home*. The next start, on whichever branch, finds that beside the jobs, and knows what they
//! meant:
//! - A job for the home's port meant "this server". It gets the new port.
//! - Any other job acts on another server. It stays as it is on the same timeline, and is switched
//!   off on a new one.
//!
//! A dump brings jobs without a home, into a timeline that has started already. So its restore
//! does the same work, and leaves a home on no timeline.
//!
//! # After a crash
//! Jobs and home change in one transaction, before Postgres starts. If that is lost, the next start
//! finds the same work.
//!
//! Pure: it makes SQL for single-user mode, and reads its rows.

use std::collections::BTreeSet;

use anyhow::Context as _;
use import::writes::OWN_TRANSACTION;
use types::TimelineId;

use crate::configuration::parameters::Settings;
use crate::postgres::single_user::{Rows, TOLERATE_ERRORS, select, texts};

/// Keeps jobs from running where Postgres has no module for that: the launcher finds no database,
/// and logs that every second. `cron.schedule` fails too (hazard H-P86).
pub const HOLD: &str = "cron.database_name=varve_holds_all_jobs";

/// An SQL condition for a row of `cron.job`: its host is this machine.
const IS_LOCAL: &str = "nodename ~* '^(localhost|127[.]0[.]0[.]1|::1|/.*|)$'";

/// Does for the jobs that a dump has brought into a database what a start does for inherited ones,
/// and answers with those that it has switched off, and with the port if it had to guess that.
///
/// The source's own port is `source_port`, or that of the home in the dump, or else the one that
/// all jobs for its machine name. If they name several, none is taken for the source's. In a
/// Postgres that `is_temporary`, whose port means nothing, the jobs keep theirs.
pub fn adopt(source_port: Option<u16>, is_temporary: bool) -> String {
    let port = if is_temporary { "own" } else { "current_setting('port')::int" };
    let given = source_port.map_or("NULL".into(), |port| port.to_string());
    let no_timeline = TimelineId([0; 16]);
    format!(
        r"SET search_path = pg_catalog, pg_temp; SET session_replication_role = replica;
        DO $$DECLARE own int; guess int; jobs text; BEGIN
            IF NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_cron') THEN RETURN; END IF;
            own := coalesce({given},
                substring(current_setting('varve.cron_home', true), '^\S+ (\d{{1,5}})\M')::int);
            SELECT min(nodeport) INTO guess FROM cron.job WHERE own IS NULL AND {IS_LOCAL}
            HAVING count(DISTINCT nodeport) = 1;
            own := coalesce(own, guess, 0);
            WITH others AS (UPDATE cron.job SET active = false
                WHERE active AND NOT ({IS_LOCAL} AND nodeport = own) RETURNING jobid)
            SELECT string_agg(jobid::text, ' ' ORDER BY jobid) INTO jobs FROM others;
            UPDATE cron.job SET nodeport = {port} WHERE {IS_LOCAL} AND nodeport = own;
            EXECUTE format('ALTER DATABASE %I SET varve.cron_home = %L', current_database(),
                concat_ws(' ', '{no_timeline}', {port}, jobs));
            PERFORM set_config('varve.adopted', concat(jobs, '|', guess), false);
        END$$;
        SELECT current_setting('varve.adopted', true)"
    )
}

/// Lists the home and the jobs. The last line fails where the extension has not been created yet.
/// Until then any user may have made a `cron.job`, with code that a superuser must not run: the
/// division by zero ends the line before that is read (hazard H-P85).
pub fn read() -> String {
    const TABLE: &str = "FROM pg_tables JOIN pg_roles ON rolname = tableowner \
        WHERE schemaname = 'cron' AND tablename = 'job'";
    let home = select(
        "SELECT setting FROM pg_db_role_setting, pg_database, unnest(setconfig) AS setting \
         WHERE setrole = 0 AND setdatabase = pg_database.oid AND datname = current_database() \
         AND setting LIKE 'varve.cron_home=%'",
    );
    let tables = select(&format!("SELECT 'tables=' || count(*) {TABLE}"));
    let jobs = select(&format!(
        "SELECT 'jobs=' || coalesce(string_agg(concat_ws(' ', jobid, nodeport, {IS_LOCAL}, \
         active), ','), '') FROM cron.job"
    ));
    format!(
        "{home}{tables}{TOLERATE_ERRORS}SELECT 1 / count(*) {TABLE} AND (rolsuper OR \
         EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_cron')); {jobs}"
    )
}

/// The database with the jobs, if these settings load `pg_cron`.
pub fn database(settings: &Settings) -> Option<&str> {
    let is_cron = |library: &str| {
        let file = library.trim().trim_matches('"').rsplit('/').next();
        matches!(file, Some("pg_cron" | "pg_cron.so"))
    };
    let is_loaded = settings.get("shared_preload_libraries")?.split(',').any(is_cron);
    is_loaded.then(|| settings.get("cron.database_name").map_or("postgres", String::as_str))
}

/// The Postgres that is about to start.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// Its timeline.
    pub timeline: TimelineId,
    /// Its port.
    pub port: u16,
    /// Whether the timeline comes from another.
    pub has_ancestors: bool,
}

/// What the last start wrote down, in the database's setting `varve.cron_home`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Home {
    timeline: TimelineId,
    port: u16,
    /// Jobs that a start has switched off, and that have not been switched on since.
    switched_off: BTreeSet<i64>,
}

impl Home {
    /// `TIMELINE PORT JOB...`
    fn parse(text: &str) -> Option<Home> {
        let mut words = text.split_whitespace();
        let timeline = words.next()?.parse().ok()?;
        let port = words.next()?.parse().ok()?;
        Some(Home {
            timeline,
            port,
            switched_off: words.filter_map(|job| job.parse().ok()).collect(),
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Job {
    id: i64,
    port: i64,
    /// Its host is this machine.
    is_local: bool,
    is_active: bool,
}

impl Job {
    fn parse(text: &str) -> Option<Job> {
        let [id, port, is_local, is_active] = text.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Job {
            id: id.parse().ok()?,
            port: port.parse().ok()?,
            is_local: is_local == "t",
            is_active: is_active == "t",
        })
    }
}

/// What a start changes.
#[derive(Debug)]
pub struct Plan {
    home: Home,
    is_home_new: bool,
    /// The table `cron.job` exists.
    has_table: bool,
    /// Jobs that get this start's port.
    to_move: BTreeSet<i64>,
    to_switch_off: BTreeSet<i64>,
}

impl Plan {
    /// Decides from the rows of [`read`].
    pub fn new(rows: &Rows, start: Start) -> anyhow::Result<Plan> {
        let rows = texts(rows);
        let value =
            |name: &str| rows.iter().find_map(|row| row.strip_prefix(name)?.strip_prefix('='));
        let home = value("varve.cron_home").and_then(Home::parse);
        if value("tables") == Some("0") {
            return Ok(Plan { has_table: false, ..Plan::decide(home, &[], start) });
        }

        let jobs = value("jobs").context("the table cron.job cannot be read")?;
        let jobs: Option<Vec<Job>> = jobs.split_terminator(',').map(Job::parse).collect();
        Ok(Plan::decide(home, &jobs.context("the table cron.job is not that of pg_cron")?, start))
    }

    fn decide(last: Option<Home>, jobs: &[Job], start: Start) -> Plan {
        // Without a home, a job with this start's port shows that the port has stayed. If there is
        // none, every job for this machine can only be taken to mean this server, as
        // `cron.schedule` does.
        let has_stayed = jobs.iter().any(|job| job.is_local && job.port == i64::from(start.port));
        let (last_port, is_inherited) = match &last {
            None => (has_stayed.then_some(start.port), start.has_ancestors),
            Some(home) => (Some(home.port), home.timeline != start.timeline),
        };
        let is_for_this_server =
            |job: &Job| job.is_local && last_port.is_none_or(|port| job.port == i64::from(port));

        let mut to_move = BTreeSet::new();
        let mut to_switch_off = BTreeSet::new();
        let mut switched_off = BTreeSet::new();
        for job in jobs {
            if is_for_this_server(job) {
                if job.port != i64::from(start.port) {
                    to_move.insert(job.id);
                }
            } else if job.is_active && is_inherited {
                to_switch_off.insert(job.id);
                switched_off.insert(job.id);
            } else if !job.is_active
                && last.as_ref().is_some_and(|home| home.switched_off.contains(&job.id))
            {
                switched_off.insert(job.id);
            }
        }

        let home = Home { timeline: start.timeline, port: start.port, switched_off };
        Plan {
            is_home_new: last.as_ref() != Some(&home),
            home,
            has_table: true,
            to_move,
            to_switch_off,
        }
    }

    /// Jobs that are off because they would act on another server.
    pub fn switched_off(&self) -> &BTreeSet<i64> {
        &self.home.switched_off
    }

    /// One line, which is one transaction in `database`. `None` if there is nothing to change.
    pub fn sql(&self, database: &str) -> Option<String> {
        if !self.is_home_new && self.to_move.is_empty() && self.to_switch_off.is_empty() {
            return None;
        }

        let list = |jobs: &BTreeSet<i64>, separator: &str| {
            jobs.iter().map(i64::to_string).collect::<Vec<_>>().join(separator)
        };
        let Home { timeline, port, switched_off } = &self.home;

        // The table's trigger would load the library, which refuses that outside of a server.
        let mut statements = vec!["SET session_replication_role = replica".to_owned()];
        if self.has_table {
            // This fails if a prepared transaction has scheduled a job, which is not visible yet
            // and which has the old port.
            statements.push("LOCK TABLE cron.job IN SHARE MODE".to_owned());
        }
        for (jobs, change) in [
            (&self.to_move, format!("nodeport = {port}")),
            (&self.to_switch_off, "active = false".to_owned()),
        ] {
            if !jobs.is_empty() {
                statements.push(format!(
                    "UPDATE cron.job SET {change} WHERE jobid IN ({})",
                    list(jobs, ", ")
                ));
            }
        }

        // In escapes, since a name may hold quotes and line breaks.
        let name: String =
            database.chars().map(|letter| format!("\\+{:06X}", u32::from(letter))).collect();
        let home = format!("{timeline} {port} {}", list(switched_off, " "));
        statements.push(format!(
            "ALTER DATABASE U&\"{name}\" SET varve.cron_home = '{}'",
            home.trim_end()
        ));
        // A refresh must not take this for somebody's work.
        statements.push(format!(
            "SELECT pg_catalog.pg_logical_emit_message(true, '{OWN_TRANSACTION}', '')"
        ));
        Some(statements.join("; ") + ";\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: TimelineId = TimelineId([1; 16]);
    const CHILD: TimelineId = TimelineId([2; 16]);

    /// Jobs for this server, another on this machine, and one elsewhere. The last is off by its
    /// owner's wish.
    const JOBS: [Job; 4] = [
        Job { id: 1, port: 5000, is_local: true, is_active: true },
        Job { id: 2, port: 6432, is_local: true, is_active: true },
        Job { id: 3, port: 5000, is_local: false, is_active: true },
        Job { id: 4, port: 5000, is_local: false, is_active: false },
    ];

    fn plan(last: Option<Home>, jobs: &[Job], timeline: TimelineId, port: u16) -> Plan {
        Plan::decide(last, jobs, Start { timeline, port, has_ancestors: timeline == CHILD })
    }

    fn changes(plan: &Plan) -> (Vec<i64>, Vec<i64>) {
        (plan.to_move.iter().copied().collect(), plan.to_switch_off.iter().copied().collect())
    }

    /// H-P48
    #[test]
    fn jobs_follow_their_server_and_inherited_ones_for_others_are_off() {
        let home = || Some(Home { timeline: PARENT, port: 5000, switched_off: BTreeSet::new() });
        assert_eq!(plan(home(), &JOBS, PARENT, 5000).sql("postgres"), None);
        assert_eq!(
            changes(&plan(home(), &JOBS, PARENT, 5001)),
            (vec![1], vec![]),
            "the endpoint has moved"
        );
        assert_eq!(changes(&plan(home(), &JOBS, CHILD, 5001)), (vec![1], vec![2, 3]), "a branch");
        assert_eq!(changes(&plan(home(), &JOBS, CHILD, 5000)), (vec![], vec![2, 3]), "a restore");
        assert_eq!(
            changes(&plan(None, &JOBS, CHILD, 5001)),
            (vec![1, 2], vec![3]),
            "a branch of an earlier version"
        );
        assert_eq!(changes(&plan(None, &JOBS, PARENT, 5000)), (vec![], vec![]), "an upgrade");
    }

    #[test]
    fn a_job_is_named_until_its_owner_decides() {
        let home = Home::parse(&format!("{CHILD} 5000 2 3 9"));
        let jobs = [JOBS[0], JOBS[1], Job { is_active: false, ..JOBS[2] }, JOBS[3]];

        let plan = plan(home, &jobs, CHILD, 5000);
        assert_eq!((changes(&plan), plan.switched_off()), ((vec![], vec![]), &BTreeSet::from([3])));
    }

    #[test]
    fn jobs_that_cannot_be_read_are_not_taken_for_none() {
        let read = |rows: &str| {
            let rows = rows.lines().map(Vec::from).collect();
            Plan::new(&rows, Start { timeline: CHILD, port: 1, has_ancestors: true }).is_ok()
        };
        assert!(read("tables=0") && read("tables=1\njobs="));
        assert!(!read("") && !read("tables=1") && !read("tables=1\njobs=1 t"));
    }

    #[test]
    fn the_library_is_found_in_any_spelling() {
        let with = |libraries: &str| {
            Settings::from([("shared_preload_libraries".to_owned(), libraries.to_owned())])
        };
        for libraries in ["pg_cron", "a, \"pg_cron\"", "$libdir/pg_cron.so,b"] {
            assert_eq!(database(&with(libraries)), Some("postgres"), "{libraries}");
        }
        assert_eq!(database(&with("no_pg_cron")), None);
    }
}
