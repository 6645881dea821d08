//! Lets only one worker at a time restore a dump into a project (hazard H-I19).
//!
//! A dump begins by dropping its database. A worker that was suspended must not do that after
//! another has completed the import. So it holds an advisory lock in the project's Postgres, which
//! all hosts see, until the import's end is recorded.
//!
//! # Crash story
//! If the worker dies, its sessions end and the lock is free. If Postgres restarts, the lock is
//! lost together with all sessions, and that is checked before a database is dropped or filled.
//! Another worker may then take it, and drop what the first has restored. So each holder enters
//! itself in the catalog, which takes the import's end only from the last.

use std::io::{BufRead as _, BufReader, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use catalog::import::OWNER;
use catalog::{MAIN, branch_name};
use control::imports::dump::{Restored, Restoring};
use types::sql::{identifier, literal};

use super::worker::Temporary;
use crate::cli::psql::{self, Route};
use crate::cli::{Session, interrupt, project_path, waiting, warn};

/// The `application_name` of the sessions that restore.
const APPLICATION: &str = "varve import";
const LOCK_KEY: i64 = i64::from_be_bytes(*b"varvedmp");
/// psql's exit code after an error in a script.
const STATEMENT_FAILED: i32 = 3;
/// A dump brings the settings of its database along, which may have been made read-only for its
/// move.
const OPTIONS: &str = "-c default_transaction_read_only=off -c statement_timeout=0 \
                       -c lock_timeout=0 -c idle_session_timeout=0 \
                       -c default_transaction_isolation=read\\ committed";
/// An extension may bring event triggers, and from Postgres 17 on, one can see a login.
const MORE_OPTIONS: &str = "SELECT coalesce(max('-c event_triggers=off'), \
    '-c session_replication_role=replica') FROM pg_settings WHERE name = 'event_triggers'";
/// Drops all databases and roles that neither `initdb` nor Varve has made. The session that has the
/// lock is in `template1`, so that cannot be copied.
const DROP_RESTORED: &str = r"
UPDATE pg_database SET datistemplate = false WHERE oid >= 16384 AND datistemplate;
SELECT format('DROP DATABASE %I WITH (FORCE)', datname) FROM pg_database WHERE oid >= 16384 \gexec
SELECT 'CREATE DATABASE postgres TEMPLATE template0' WHERE NOT EXISTS
    (SELECT FROM pg_database WHERE datname = 'postgres') \gexec
SELECT format('DROP OWNED BY %I', rolname), format('DROP ROLE %I', rolname) FROM pg_roles
WHERE oid >= 16384 AND rolname <> session_user
    AND rolname !~ '^varve_(compute|compute_reader|(read|write)_all_tables)$' \gexec
";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A Postgres into which only this worker restores.
pub struct Target<'a> {
    session: &'a Session,
    server: Server,
    /// See [`catalog::import::Import::restorer`].
    restorer: u32,
    /// The `application_name` of the session that has the lock.
    holder: String,
    /// The answer to [`MORE_OPTIONS`].
    more_options: String,
    /// That session's psql, which ends when its input is closed.
    _psql: (Child, Route),
    pipes: Mutex<Pipes>,
}

/// Which Postgres that is.
pub enum Server {
    /// The primary of this project's `main`.
    Project(String),
    /// One that the worker has started.
    Local {
        /// The directory with its programs.
        bin: PathBuf,
        /// The directory with its socket.
        host: PathBuf,
    },
}

impl Server {
    /// A psql that connects to `template1` as the project's owner.
    fn psql(&self, session: &Session) -> anyhow::Result<(Command, Route)> {
        let (bin, host) = match self {
            Server::Project(name) => {
                return psql::for_template(session, &branch_name::full(name, MAIN));
            }
            Server::Local { bin, host } => (bin, host),
        };
        let mut command = Command::new(bin.join("psql"));
        let inherited = std::env::vars_os().map(|(name, _)| name);
        for name in inherited.filter(|name| name.as_encoded_bytes().starts_with(b"PG")) {
            command.env_remove(name);
        }
        command.env("PGHOST", host).env("PGPORT", "5432").env("PGUSER", OWNER);
        command.args(["-XqAt", "-d", "template1"]);
        Ok((command, Route::default()))
    }
}

/// The input and the output of a psql.
struct Pipes(ChildStdin, BufReader<ChildStdout>);

impl Pipes {
    /// Runs a query that answers with one line.
    fn ask(&mut self, sql: &str) -> anyhow::Result<String> {
        writeln!(self.0, "{sql};")?;
        Ok((&mut self.1).lines().next().ok_or_else(broken_off)??)
    }
}

/// The value of an option `--dbname`. A bare name could be taken for a connection string.
pub fn dbname(name: &str) -> String {
    format!("dbname='{}'", name.replace('\\', "\\\\").replace('\'', "\\'"))
}

impl<'a> Target<'a> {
    /// Takes the lock, and the place of the `previous` restorer, unless the import has ended.
    /// Drops the databases and roles of that one, which may have had others than this one.
    pub fn lock(
        session: &'a Session,
        project: &str,
        previous: Option<u32>,
    ) -> anyhow::Result<Target<'a>> {
        let target = Target::open(session, Server::Project(project.into()))?;
        let restoring = Restoring { restorer: target.restorer, previous };
        let path = format!("{}/import/begin", project_path(project)?);
        session.wait(session.api.post::<()>(&path, &restoring))?;
        if previous.is_some() {
            target.run_text(DROP_RESTORED)?;
        }
        Ok(target)
    }

    /// Takes the lock.
    pub fn open(session: &'a Session, server: Server) -> anyhow::Result<Target<'a>> {
        let restorer = rand::random::<u32>();
        let holder = format!("{APPLICATION} {restorer}");
        let (mut command, route) = server.psql(session)?;
        command.args(["-v", "ON_ERROR_STOP=1"]).env("PGAPPNAME", &holder);
        let mut psql =
            interrupt::spawn_dependent(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;

        let (input, output) = psql.stdin.take().zip(psql.stdout.take()).context("no pipes")?;
        let mut pipes = Pipes(input, BufReader::new(output));
        let locking =
            format!("SET idle_session_timeout = 0; SELECT pg_try_advisory_lock({LOCK_KEY})");
        if pipes.ask(&locking)? != "t"
            && let Server::Project(project) = &server
        {
            bail!(Temporary(format!(
                "another process is restoring a dump into '{project}'. If its host is lost, run \
                 'varve endpoint restart --project {project}'"
            )));
        }
        let more_options = pipes.ask(MORE_OPTIONS)?;
        let pipes = pipes.into();
        Ok(Target { session, server, restorer, holder, more_options, _psql: (psql, route), pipes })
    }

    /// Records that the dump is restored as `database` of `project`. Since that may have taken
    /// hours, this waits for a control plane that is away.
    pub fn end(&self, project: &str, database: &str) -> anyhow::Result<()> {
        let restored = Restored { database: database.into(), restorer: Some(self.restorer) };
        let path = format!("{}/import/end", project_path(project)?);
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

    /// The `program` in the directory `bin`, with the variables that lead it here.
    pub fn command(&self, bin: &Path, program: &str) -> anyhow::Result<(Command, Route)> {
        let (psql, route) = self.psql()?;
        let mut command = Command::new(bin.join(program));
        for (name, value) in psql.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        // Its messages are read.
        command.env("LC_ALL", "C").stdin(Stdio::null());
        Ok((command, route))
    }

    fn psql(&self) -> anyhow::Result<(Command, Route)> {
        let (mut command, route) = self.server.psql(self.session)?;
        let mut options = command.get_envs().filter(|(name, _)| *name == "PGOPTIONS");
        let options = options.find_map(|(_, value)| value).unwrap_or_default().display();
        let options = format!("{options} {OPTIONS} {}", self.more_options);
        command.env("PGAPPNAME", APPLICATION).env("PGOPTIONS", options);
        Ok((command, route))
    }

    /// Calls `report` with the size of a database again and again, until the returned value is
    /// dropped. The size is asked for on a thread of `scope`.
    pub fn watch_size<'scope>(
        &'scope self,
        scope: &'scope std::thread::Scope<'scope, '_>,
        database: &str,
        report: impl Fn(u64) + Send + 'scope,
    ) -> mpsc::Sender<()> {
        let sql = format!(
            "SELECT coalesce(max(pg_database_size(oid)), 0) FROM pg_database WHERE datname = {}",
            literal(database)
        );
        let pipes = &self.pipes;
        repeat(scope, move || {
            // The restore itself notices a broken connection.
            let answer = pipes.lock().ok().and_then(|mut pipes| pipes.ask(&sql).ok());
            answer.and_then(|bytes| bytes.parse().ok()).into_iter().for_each(&report);
        })
    }

    /// Whether it is a Postgres that the worker has started.
    pub fn is_local(&self) -> bool {
        matches!(self.server, Server::Local { .. })
    }

    /// Whether the session that has the lock is still there.
    pub fn is_alive(&self) -> bool {
        self.pipes.lock().is_ok_and(|mut pipes| pipes.ask("SELECT 1").is_ok())
    }

    /// Drops a database if it is there. Fails if this worker has lost its lock.
    pub fn drop_database(&self, name: &str) -> anyhow::Result<()> {
        // The dump may have made it a template.
        let sql = format!(
            "SET client_min_messages = warning;
             UPDATE pg_database SET datistemplate = false WHERE datname = {} AND datistemplate;
             DROP DATABASE IF EXISTS {} WITH (FORCE);",
            literal(name),
            identifier(name)
        );
        self.run_text(&sql)
    }

    /// Runs statements, each in a transaction of its own.
    pub fn run_text(&self, sql: &str) -> anyhow::Result<()> {
        let mut file = tempfile::tempfile()?;
        file.write_all(sql.as_bytes())?;
        file.rewind()?;
        self.run(file, "")
    }

    /// Runs the SQL in `input`, and then the statement `last`. psql prints errors itself.
    pub fn run(&self, input: impl Into<Stdio>, last: &str) -> anyhow::Result<()> {
        // A signal also ends the session that has the lock.
        interrupt::check()?;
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
        let (mut command, _route) = self.psql()?;
        command.args(["-v", "ON_ERROR_STOP=1", "-c", &check, "-f", "-", "-c", last]);
        command.stdin(input).stdout(Stdio::null());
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

/// Calls `work` each second on a thread of `scope`, until the returned value is dropped.
pub fn repeat<'scope>(
    scope: &'scope std::thread::Scope<'scope, '_>,
    mut work: impl FnMut() + Send + 'scope,
) -> mpsc::Sender<()> {
    let (sender, end) = mpsc::channel();
    scope.spawn(move || {
        while end.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            work();
        }
    });
    sender
}

fn broken_off() -> Temporary {
    Temporary("the session in the project's Postgres has broken off".into())
}
