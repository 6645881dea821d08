//! `varve import --dump`: copies databases with stock `pg_dump`, from a server that gives no base
//! backup. It only reads there (hazard H-I19).
//!
//! The schemas of all databases are tried before any row is copied. Each database is then dumped
//! to this host's disk and restored from there, both with several jobs, so the source is free while
//! it is restored. Without room for that, the rows flow directly from `pg_dump` to `pg_restore`.
//! The restore runs in a Postgres of the worker's (`dump_locally`), or else in the project's own.
//!
//! # Crash story
//! The import counts as unfinished until all is restored. A repeated step dumps and restores all
//! databases again.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use catalog::roles::CONTROL_PLANE;
use control::imports::{NewImport, Server, address_of, checks, explain_login};
use control::operations::OperationInfo;
use control::projects::ProjectState;
use import::address::Address;
use import::dump_selection::Selection;
use import::dump_survey::{self, Database, Further, Survey, UnknownName};
use import::environment;
use node::directory::private_files::write_private;
use node::directory::settings::postgres_for;
use node::processes::api_client::CallError;
use serde::{Deserialize, Serialize};
use types::Major;
use wire::http::ErrorCode;
use wire::import::Progress;

use super::dump_cron;
use super::dump_locally::{LocalRestore, NotLocal};
use super::dump_restore::{self, Origin, Restorer, Trial};
use super::dump_target::{self, Target};
use super::dump_watch::{self, Signals, Watched};
use super::own_import::{OwnImport, find_project};
use super::watch::Until;
use super::worker::{Kind, Step, Temporary, Worker};
use crate::cli::database_role::printable;
use crate::cli::{Session, interrupt, warn};

/// What stays free on this host's disk beside a dump.
const RESERVE_BYTES: u64 = 4 << 30;
/// The files of one database, in the worker's directory.
const ARCHIVE: &str = "dump";
/// How long `pg_dump` waits for its locks at first, and the wait after which it gives up.
const LOCK_SECONDS_MIN: u64 = 5;
const LOCK_SECONDS_MAX: u64 = 3600;
/// How often a schema is tried in one attempt.
const TRIALS_MAX: usize = 4;
/// Few roles may read passwords.
const ROLES: &[&str] = &["--roles-only", "--no-role-passwords"];

/// The operation. Its subject is the new project.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportDump {
    /// A private file that says how to log in to the source, if the catalog cannot keep that.
    source_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Options::is_usual")]
    options: Options,
}

/// What is copied, and how.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Further databases.
    pub databases: Vec<String>,
    /// All further databases.
    pub all_databases: bool,
    /// The parts of each.
    pub selection: Selection,
    /// How many tables and indexes are worked on at once.
    pub jobs: Option<u16>,
    /// Leave out what cannot be made here.
    pub skip_unsupported: bool,
}

impl From<Options> for ImportDump {
    fn from(options: Options) -> ImportDump {
        ImportDump { source_file: None, options }
    }
}

impl Options {
    /// Whether nothing is chosen. Earlier versions know no options.
    pub fn is_usual(&self) -> bool {
        *self == Options::default()
    }
}

/// Begins the operation, and waits for it. If no node has a key to encrypt the source's password,
/// that stays on this host.
pub fn import(
    session: &Session,
    project: &str,
    source: &Server,
    options: &Options,
    until: Until,
) -> anyhow::Result<OperationInfo> {
    let run = |source_file, source| {
        let dump = ImportDump { source_file, options: options.clone() };
        super::watch::run(session, project, &dump, source, until)
    };
    let lacks_key = |error: &CallError| error.has_code(ErrorCode::PasswordUnknown);
    let cluster = match (run(None, Some(source.clone())), session.cluster()) {
        (Err(error), Ok(cluster)) if error.downcast_ref().is_some_and(lacks_key) => cluster,
        (outcome, _) => return outcome,
    };

    let file =
        cluster.process_dir(CONTROL_PLANE).join(format!("source-{:08x}", rand::random::<u32>()));
    std::fs::create_dir_all(cluster.process_dir(CONTROL_PLANE))?;
    write_private(&file, &serde_json::to_string(&address_of(source)?)?)?;
    run(Some(file.clone()), None).inspect_err(|error| {
        if error.downcast_ref().is_some_and(CallError::is_final) {
            let _ = std::fs::remove_file(&file);
        }
    })
}

/// The project for the dump, and the database that it gets.
#[derive(Default, Serialize, Deserialize)]
pub struct Begun {
    #[serde(flatten)]
    import: OwnImport,
    database: String,
}

impl Kind for ImportDump {
    const NAME: &str = "import-dump";
    const STEPS: &[Step<Self>] =
        &[("checking the source", Self::make_project), ("restoring the dump", Self::restore)];
    type Made = Begun;

    fn has_local_files(&self) -> bool {
        self.source_file.is_some()
    }

    fn clean_up(&self, worker: &Worker, begun: &Begun) -> anyhow::Result<()> {
        self.forget_source(worker);
        remove_archive(worker)?;
        begun.import.tell_if_unfinished(worker, "begins the import again")
    }
}

impl ImportDump {
    fn make_project(&self, worker: &Worker, begun: &mut Begun) -> anyhow::Result<()> {
        let project = &worker.operation.subject;
        // The name comes first, so that nobody grants rights on the source in vain.
        ensure!(
            find_project(worker)?.is_none_or(|found| found.state == ProjectState::Importing),
            "the project '{project}' exists: choose another name, or delete it with --now"
        );

        let Survey { major, databases, warnings, .. } = self.survey(worker)?;
        let first = databases.first().context("the source has no database")?;
        begun.database.clone_from(&first.name);
        let major = dump_restore::oldest_major_for(&worker.session, major)?;
        ensure!(
            major >= Major::V16 || first.address.require_auth.is_none(),
            "pg_dump {major} cannot honour require_auth: use channel_binding=require instead"
        );
        check_connection(worker, &programs(worker, major)?, &first.address)?;
        warnings.iter().for_each(|warning| warn(printable(warning)));
        let new = NewImport { name: project.clone(), dump: Some(major), ..NewImport::default() };
        begun.import.begin(worker, &new)
    }

    fn restore(&self, worker: &Worker, begun: &mut Begun) -> anyhow::Result<()> {
        let Begun { import, database: first } = begun;
        let project = &worker.operation.subject;
        if let Some(storage) = import.unfinished(worker)? {
            let Survey { databases, jobs_database, .. } = self.survey(worker)?;
            let with_cron = databases.iter().filter(|one| one.has_cron).map(|one| &*one.name);
            let with_cron = Vec::from_iter(with_cron);
            if with_cron.is_empty() {
                let names = Vec::from_iter(databases.iter().map(|one| &*one.name));
                dump_cron::forget_jobs_database(worker, &storage, &names)?;
            } else {
                dump_cron::load(worker, &storage, &with_cron, jobs_database.as_deref())?;
            }
            let bin = programs(worker, storage.postgres_version)?;
            let jobs = dump_restore::jobs(self.options.jobs);
            let copy = |restorer: &Restorer<'_>| self.copy(worker, restorer, &databases);

            let local = LocalRestore { worker, import, databases: &databases, bin: &bin, jobs };
            if let Err(NotLocal(reason)) = local.run(first, copy)? {
                warn(printable(&format!(
                    "restoring in the project's own Postgres, which is slower, because {reason}"
                )));
                import.fill_by_sql(worker, |progress, storage| {
                    let target = Target::lock(&worker.session, project, storage.restorer)?;
                    let restorer = Restorer { target, bin, jobs, progress };
                    copy(&restorer)?;
                    restorer.target.end(project, first)
                })?;
            }
        }
        self.forget_source(worker);
        Ok(())
    }

    /// Copies the roles and the `databases`.
    fn copy(
        &self,
        worker: &Worker,
        restorer: &Restorer<'_>,
        databases: &[Database],
    ) -> anyhow::Result<()> {
        warn("copying the roles, without their passwords");
        let address = &self.source(worker)?;
        let dumper = dumper(worker, &restorer.bin.join("pg_dumpall"), address)?;
        restorer.target.run(dump_roles(&worker.session, dumper, &address.database)?, "")?;

        warn("trying the schema");
        let trials = databases.iter().map(|one| try_schema(worker, restorer, one));
        let trials = trials.collect::<anyhow::Result<Vec<_>>>()?;
        dump_restore::check_trials(worker, &trials, self.options.skip_unsupported)?;
        let mut all = databases.iter().zip(&trials);
        let copied = all.try_for_each(|(one, trial)| copy_database(worker, restorer, one, trial));
        copied.and(remove_archive(worker).map(drop))
    }

    fn survey(&self, worker: &Worker) -> anyhow::Result<Survey> {
        let Options { databases, all_databases, selection, .. } = &self.options;
        let further = if *all_databases { Further::All } else { Further::Named(databases) };
        let address = self.source(worker)?;
        let surveying = Box::pin(dump_survey::survey(&address, further, selection));
        let outcome = worker.session.block_on(interrupt::wait(surveying))?;
        if catalog::refresh::is_import(&worker.operation.id) {
            outcome.map_err(explain_refresh)
        } else {
            outcome
        }
    }

    fn source(&self, worker: &Worker) -> anyhow::Result<Address> {
        let Some(file) = &self.source_file else {
            return worker.source.clone().context("it has no source, or no node can decrypt that");
        };
        worker.check_local_user()?;
        // The error would quote the password.
        serde_json::from_slice(&std::fs::read(file)?)
            .ok()
            .context("the source's address is damaged")
    }

    fn forget_source(&self, worker: &Worker) {
        let _ = std::fs::remove_file(worker.dir.file(environment::KEY_FILE));
        if let (Some(file), Ok(_)) = (&self.source_file, self.source(worker)) {
            let _ = std::fs::remove_file(file);
        }
    }
}

/// The directory with the programs of `major`. With an old `pg_dump`, a source can have psql run
/// commands on this host.
pub(super) fn programs(worker: &Worker, major: Major) -> anyhow::Result<PathBuf> {
    let bin = postgres_for(&worker.session.cluster()?.settings, major)?.join("bin");
    if worker.operation.is_remote {
        let help = interrupt::output(Command::new(bin.join("pg_dump")).arg("--help"))?;
        ensure!(
            String::from_utf8_lossy(&help.stdout).contains("--restrict-key"),
            "with an API key, a dump needs a release of PostgreSQL {major} from August 2025 or \
             later: update it on the hosts, or run this command there"
        );
    }
    Ok(bin)
}

/// `pg_dumpall` would not say why it cannot connect.
fn check_connection(worker: &Worker, bin: &Path, address: &Address) -> anyhow::Result<()> {
    let mut trial = dumper(worker, &bin.join("psql"), address)?;
    let trial = trial.args(["-Xc", ""]).env("LC_ALL", "C").output().context("cannot run psql")?;
    let said = String::from_utf8_lossy(&trial.stderr);
    ensure!(
        trial.status.success(),
        "the programs in {} cannot connect to the source: {}{}",
        bin.display(),
        said.trim(),
        if lacks_ssl(&said) { ". They lack SSL: use your distribution's Postgres" } else { "" }
    );
    Ok(())
}

/// Whether psql has `said` that it has no SSL, or was refused without having tried it. Varve itself
/// has just connected with the same `sslmode`.
fn lacks_ssl(said: &str) -> bool {
    let demands_ssl = |refusal: &str| {
        ["no encryption", "SSL off", "SSL required"].iter().any(|words| refusal.contains(words))
    };
    said.contains("SSL support is not compiled in")
        || said.split("FATAL").nth(1).is_some_and(demands_ssl)
}

fn dumper(worker: &Worker, program: &Path, address: &Address) -> anyhow::Result<Command> {
    let login = address.environment(|name, content| {
        let file = worker.dir.file(name);
        write_private(&file, content).map(|()| file)
    })?;
    let mut command = Command::new(program);
    command.env_clear().envs(environment::without_libpq()).envs(login);
    command.arg("--no-password").stdin(Stdio::null()).stdout(Stdio::piped());
    Ok(command)
}

fn pg_dump(
    worker: &Worker,
    restorer: &Restorer<'_>,
    database: &Database,
) -> anyhow::Result<Command> {
    let mut command = dumper(worker, &restorer.bin.join("pg_dump"), &database.address)?;
    command.arg("--create").args(dump_restore::LEFT_OUT);
    // Its messages are read.
    command.env("LC_ALL", "C");
    Ok(command)
}

/// Removes the files of the last dump, and returns the place for the next.
fn remove_archive(worker: &Worker) -> anyhow::Result<PathBuf> {
    let archive = worker.dir.file(ARCHIVE);
    match std::fs::remove_dir_all(&archive) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(archive),
    }
}

/// Any migration during the dump of a schema can make a sound object look like one that cannot be
/// made. So such findings count only once two trials in a row agree on them.
fn try_schema(
    worker: &Worker,
    restorer: &Restorer<'_>,
    database: &Database,
) -> anyhow::Result<Trial> {
    let mut before = BTreeSet::new();
    for _ in 0..TRIALS_MAX {
        let archive = dump_to_files(worker, restorer, database, false)?;
        let mut trial = restorer.try_schema(&archive, &database.name)?;
        let findings = BTreeSet::from_iter(trial.impossible().map(ToString::to_string));
        if findings.is_empty() || findings == before {
            trial.origin = Origin::Server(Some(database.port));
            return Ok(trial);
        }
        before = findings;
    }
    bail!(Temporary(printable(&format!(
        "the schema of '{}' keeps changing, and the last trial could not make this: {:.1000}",
        database.name,
        Vec::from_iter(before).join("; ")
    ))))
}

/// Returns the directory with the archive. If a lock on the source keeps `pg_dump` waiting, this
/// says so, gives up the locks that it has got, and begins again with twice the timeout.
fn dump_to_files(
    worker: &Worker,
    restorer: &Restorer<'_>,
    database: &Database,
    with_rows: bool,
) -> anyhow::Result<PathBuf> {
    let jobs = format!("--jobs={}", restorer.jobs);
    let options = if with_rows { &["--compress=1", &jobs][..] } else { &["--schema-only"] };
    let mut seconds = LOCK_SECONDS_MIN;
    loop {
        let archive = remove_archive(worker)?;
        let began = std::time::Instant::now();
        let mut command = pg_dump(worker, restorer, database)?;
        command.arg(format!("--lock-wait-timeout={seconds}s")).args(options);
        command.args(["--format=d", "--file"]).arg(&archive);
        let dump = |options: &[String], signals: &Arc<Signals>| {
            let is_spoilt = || {
                if !signals.has_written() && archive.join("toc.dat").exists() {
                    signals.note_output();
                }
                signals.is_spoilt()
            };
            let outcome = dump_restore::run_unless(command.args(options), is_spoilt);
            outcome.inspect(|_| signals.note_output())
        };
        let error = match dump_watch::watch(database, with_rows, dump) {
            Ok(_) => return Ok(archive),
            Err(error) => error,
        };
        // The source's message may be in any language.
        let said = error.to_string();
        let goes_on = began.elapsed().as_secs() >= seconds && seconds < LOCK_SECONDS_MAX;
        let (Some(start), true) = (said.find("LOCK TABLE "), goes_on) else {
            return Err(explain_dump(error));
        };
        warn(format_args!(
            "the dump waits for a lock on the source, where pg_locks shows its holder: {:.200}",
            &said[start..]
        ));
        seconds *= 2;
    }
}

fn copy_database(
    worker: &Worker,
    restorer: &Restorer<'_>,
    database: &Database,
    trial: &Trial,
) -> anyhow::Result<()> {
    let Database { name, bytes, .. } = database;
    let archive = remove_archive(worker)?;
    let free = checks::free_bytes(&worker.dir.file("")).unwrap_or(u64::MAX);
    // A dump is compressed and has no indexes, so it rarely has the size of its database.
    let needed = bytes + RESERVE_BYTES.min(*bytes * 4);
    if restorer.jobs == 1 || free < needed {
        if restorer.jobs > 1 {
            warn(format_args!(
                "this host has no room for a dump of '{name}', so one job copies its rows"
            ));
        }
        warn(format_args!("copying the database '{name}'"));
        let mut dumper = pg_dump(worker, restorer, database)?;
        let copied = dump_watch::watch(database, true, |options, signals| {
            stream(restorer, dumper.args(options), signals, trial, *bytes)
        });
        return copied.map_err(explain_restore);
    }

    warn(format_args!("dumping the database '{name}'"));
    let progress = &restorer.progress;
    let report = || {
        let files = std::fs::read_dir(&archive).into_iter().flatten().flatten();
        let copied_bytes = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        progress.send_replace(Progress { copied_bytes, ..Progress::default() });
    };
    std::thread::scope(|scope| {
        let _reporting = dump_target::repeat(scope, report);
        dump_to_files(worker, restorer, database, true)
    })?;
    warn(format_args!("restoring the database '{name}'"));
    restorer.restore(&archive, trial, *bytes).map_err(explain_restore)
}

/// Adds the next step if something that a refresh remembers may no longer fit the source.
fn explain_refresh(error: anyhow::Error) -> anyhow::Error {
    if error.is::<UnknownName>() {
        anyhow!(
            "{error}. To take a remembered name back, give the source's URL, --dump, and the \
             options that 'varve refresh --show' lists, without that name"
        )
    } else {
        explain_login(error)
    }
}

/// Adds the next step if Postgres has refused a statement although the trial has passed.
fn explain_restore(error: anyhow::Error) -> anyhow::Error {
    let said = error.to_string();
    if !said.contains("Command was: ") && !said.contains("COPY failed") {
        return error;
    }
    anyhow!(
        "{error}\nIf the source's schema has changed since the trial, repeat the command: its \
         trial names all that cannot be made here"
    )
}

/// Adds the next step to an error of `pg_dump`.
fn explain_dump(error: anyhow::Error) -> anyhow::Error {
    let said = error.to_string();
    let is_full = ["too many c", "remaining connection slots", "max clients"];
    if error.is::<Temporary>() {
        error
    } else if said.contains("could not obtain lock") || said.contains("deadlock detected") {
        // A job gives up if a statement such as ALTER TABLE waits for the dump.
        Temporary(format!(
            "{said}\nIf the source keeps truncating or altering a table, give --exclude-table-data \
             for it, or --jobs 1, for which such statements wait"
        ))
        .into()
    } else if is_full.iter().any(|words| said.contains(words)) {
        anyhow!("{said}\nWith --jobs 1, the dump needs only two connections to the source")
    } else if said.contains("Query was: ") || said.contains("Command was: ") {
        anyhow!("{said}\nIf a migration has run on the source meanwhile, repeat the command")
    } else {
        error
    }
}

/// A script that makes the source's roles. Its errors are not fatal: a role may have a setting that
/// only its service knows.
pub(super) fn dump_roles(
    session: &Session,
    mut dumper: Command,
    name: &str,
) -> anyhow::Result<File> {
    // It takes only a name with this sign for a connection string.
    let database = if name.contains('=') { dump_target::dbname(name) } else { name.into() };
    let mut dumped = tempfile::tempfile()?;
    let mut bytes = Vec::new();
    dumper.args(ROLES).args(["--database", &database]).stdout(dumped.try_clone()?);
    let mut child = interrupt::spawn_dependent(&mut dumper)?;
    let status = session.block_on(interrupt::wait_for_child(&mut child))?;
    ensure!(status.success(), "pg_dumpall has failed, and has said why");
    dumped.rewind()?;
    dumped.read_to_end(&mut bytes)?;

    let mut file = tempfile::tempfile()?;
    writeln!(file, "\\unset ON_ERROR_STOP\nSET client_min_messages = warning;")?;
    for line in String::from_utf8_lossy(&bytes).lines() {
        // From 16 on, only the first superuser may be named as a grantor without further rights.
        let grant =
            if line.starts_with("GRANT ") { line.rsplit_once(" GRANTED BY ") } else { None };
        match grant {
            Some((grant, _)) => writeln!(file, "{grant};")?,
            None if line.starts_with("CREATE ROLE ") && line.ends_with(';') => {
                writeln!(
                    file,
                    "DO $role$ BEGIN {line} EXCEPTION WHEN duplicate_object THEN END $role$;"
                )?;
            }
            None => writeln!(file, "{line}")?,
        }
    }
    file.rewind()?;
    Ok(file)
}

/// Passes the output of `pg_dump` straight on to `pg_restore`.
fn stream(
    restorer: &Restorer<'_>,
    dumper: &mut Command,
    signals: &Arc<Signals>,
    trial: &Trial,
    bytes: u64,
) -> anyhow::Result<()> {
    let mut child = interrupt::spawn_dependent(dumper.args(["--format=custom", "--compress=0"]))?;
    let pipe = child.stdout.take().context("pg_dump has no output")?;
    let restored = restorer.restore_stream(Watched(pipe, signals.clone()), trial, bytes);
    if restored.is_err() {
        // It would keep its locks while the step is repeated.
        let _ = child.kill();
    }
    let has_failed = child.wait()?.code().is_some_and(|code| code != 0);
    interrupt::check()?;
    // The trial has come further, so it has met a migration or a deadlock.
    ensure!(
        signals.has_written() || restored.is_ok(),
        Temporary("pg_dump has failed at its start, and has said why".into())
    );
    ensure!(
        !has_failed,
        "pg_dump has failed, and has said why. If a migration has run on the source meanwhile, \
         repeat the command"
    );
    restored
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_without_ssl_are_blamed_for_that() {
        let attempt = |end| format!("connection to server at \"db\" failed: FATAL: {end}\n");
        let unencrypted = attempt("no pg_hba.conf entry for host \"a\", no encryption");
        let full = attempt("too many connections for role \"r\"");
        assert!(lacks_ssl("sslmode value \"require\" invalid when SSL support is not compiled in"));
        assert!(lacks_ssl(&unencrypted));
        assert!(lacks_ssl(&format!("connection to server: Connection refused\n{unencrypted}")));
        assert!(!lacks_ssl(&full));
        assert!(!lacks_ssl(&(full + &unencrypted)));
    }
}
