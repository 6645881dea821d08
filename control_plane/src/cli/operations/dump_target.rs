//! Lets only one worker at a time restore a dump into a project (hazard H-I19).
//!
//! A dump begins by dropping its database. A worker that was suspended must not do that after
//! another has completed the import. So it holds an advisory lock in the project's Postgres, which
//! all hosts see, until the import's end is recorded.
//!
//! # Crash story
//! If the worker dies, its sessions end and the lock is free. If Postgres restarts, the lock is
//! lost together with all sessions, and each further psql first checks that it is still held.
//! Another worker may then take it, and drop what the first has restored. So each holder enters
//! itself in the catalog, which takes the import's end only from the last.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use catalog::{MAIN, branch_name};
use control::imports::{Restored, Restoring};

use super::worker::Temporary;
use crate::cli::psql::{self, Route};
use crate::cli::{Session, interrupt, project_path, waiting, warn};

/// The `application_name` of the sessions that restore.
const APPLICATION: &str = "varve import";
const LOCK_KEY: i64 = i64::from_be_bytes(*b"varvedmp");
/// psql's exit code after an error in a script.
const STATEMENT_FAILED: i32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The `main` of a project, into which only this worker restores.
pub struct Target<'a> {
    session: &'a Session,
    branch: String,
    /// That of the import in the API.
    path: String,
    /// See [`catalog::import::Import::restorer`].
    restorer: u32,
    /// The `application_name` of the session that has the lock.
    holder: String,
    /// That session's psql, which ends when its input is closed.
    _psql: (Child, Route),
}

impl<'a> Target<'a> {
    /// Takes the lock, and the place of the `previous` restorer, unless the import has ended.
    pub fn lock(
        session: &'a Session,
        project: &str,
        previous: Option<u32>,
    ) -> anyhow::Result<Target<'a>> {
        let branch = branch_name::full(project, MAIN);
        let path = format!("{}/import", project_path(project)?);
        let restorer = rand::random::<u32>();
        let holder = format!("{APPLICATION} {restorer}");
        let (mut command, route) = psql::for_template(session, &branch)?;
        command.args(["-v", "ON_ERROR_STOP=1"]).env("PGAPPNAME", &holder);
        let mut psql =
            interrupt::spawn_dependent(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;

        let (input, output) = psql.stdin.as_mut().zip(psql.stdout.as_mut()).context("no pipes")?;
        writeln!(input, "SET idle_session_timeout = 0; SELECT pg_try_advisory_lock({LOCK_KEY});")?;
        let answer = BufReader::new(output).lines().next();
        ensure!(
            answer.ok_or_else(broken_off)?? == "t",
            Temporary(format!(
                "another process is restoring a dump into '{project}'. If its host is lost, run \
                 'varve endpoint restart --project {project}'"
            ))
        );
        let restoring = Restoring { restorer, previous };
        session.wait(session.api.post::<()>(&format!("{path}/begin"), &restoring))?;
        Ok(Target { session, branch, path, restorer, holder, _psql: (psql, route) })
    }

    /// Records that the dump is restored as `database`. Since that may have taken hours, this waits
    /// for a control plane that is away.
    pub fn end(&self, database: &str) -> anyhow::Result<()> {
        let restored = Restored { database: database.into(), restorer: Some(self.restorer) };
        let path = format!("{}/end", self.path);
        let mut has_warned = false;
        self.session.wait(async {
            loop {
                let error = match self.session.api.post(&path, &restored).await {
                    Err(error) if !error.is_final() => error,
                    outcome => return outcome,
                };
                if !std::mem::replace(&mut has_warned, true) {
                    warn(format_args!("all is restored. Waiting for the control plane: {error}"));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    /// Runs the SQL in `input`, and then the statement `last`. psql prints errors itself.
    pub fn run(&self, input: impl Into<Stdio>, last: &str) -> anyhow::Result<()> {
        // The session of a killed worker lasts until its statement ends.
        let check = format!(
            "DO $$ BEGIN
                 IF NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = '{}') THEN
                     RAISE 'this worker has lost its lock on the import';
                 END IF;
                 PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
                 WHERE application_name = '{APPLICATION}' AND pid <> pg_backend_pid();
             END $$",
            self.holder
        );
        let (mut command, _route) = psql::for_template(self.session, &self.branch)?;
        command.args(["-v", "ON_ERROR_STOP=1", "-c", &check, "-f", "-", "-c", last]);
        command.env("PGAPPNAME", APPLICATION).stdin(input).stdout(Stdio::null());
        let mut psql = interrupt::spawn_dependent(&mut command)?;

        let ending = interrupt::wait_for_child(&mut psql);
        let ending = waiting::with_reports(&self.session.api, |line| warn(line), ending);
        match self.session.block_on(ending)?.code() {
            Some(0) => Ok(()),
            Some(STATEMENT_FAILED) => bail!("Postgres has refused a part of the dump"),
            _ => bail!(broken_off()),
        }
    }
}

fn broken_off() -> Temporary {
    Temporary("the session in the project's Postgres has broken off".into())
}
