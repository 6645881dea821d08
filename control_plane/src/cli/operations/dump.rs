//! `varve import --dump`: copies one database with stock `pg_dump`, from a server that gives no
//! base backup. It only reads there (hazard H-I19).
//!
//! # Crash story
//! The import counts as unfinished until all is restored. A repeated step drops the database, and
//! restores it again.

use std::fs::File;
use std::io::{self, PipeReader, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, ensure};
use catalog::roles::CONTROL_PLANE;
use control::imports::{NewImport, Server, address_of};
use control::operations::OperationInfo;
use control::projects::ProjectState;
use import::address::Address;
use import::dump_survey;
use node::directory::private_files::write_private;
use node::directory::settings::postgres_for;
use node::processes::api_client::CallError;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use types::Major;
use wire::http::ErrorCode;
use wire::import::Progress;

use super::dump_target::Target;
use super::own_import::{OwnImport, find_project};
use super::watch::Until;
use super::worker::{Kind, Step, Worker};
use crate::cli::{Session, interrupt, warn};

/// Subscriptions would come with the names of production's slots (hazard H-I1).
const DATA: &[&str] =
    &["--create", "--clean", "--if-exists", "--no-subscriptions", "--no-tablespaces"];
/// Few roles may read passwords.
const ROLES: &[&str] = &["--roles-only", "--no-role-passwords"];
/// How far `pg_dump` may be ahead of the restore. The statements that follow the rows fit in, even
/// with 100,000 indexes, so `pg_dump` ends and frees its locks before the indexes are built.
const AHEAD_BYTES: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;

/// The operation. Its subject is the new project.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportDump {
    /// A private file that says how to log in to the source, if the catalog cannot keep that.
    source_file: Option<PathBuf>,
}

/// Begins the operation, and waits for it. If no node has a key to encrypt the source's password,
/// that stays on this host.
pub fn import(
    session: &Session,
    project: &str,
    source: &Server,
    until: Until,
) -> anyhow::Result<OperationInfo> {
    let run = |source_file, source| {
        super::watch::run(session, project, &ImportDump { source_file }, source, until)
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
        begun.import.tell_if_unfinished(worker, "begins the import again")
    }
}

impl ImportDump {
    fn make_project(&self, worker: &Worker, begun: &mut Begun) -> anyhow::Result<()> {
        let address = &self.source_for_libpq(worker)?;
        let project = &worker.operation.subject;
        ensure!(
            address.database != "template1",
            "a dump cannot replace template1: name the database with your data in the URL"
        );
        // The name comes first, so that nobody grants rights on the source in vain.
        ensure!(
            find_project(worker)?.is_none_or(|found| found.state == ProjectState::Importing),
            "the project '{project}' exists: choose another name, or delete it with --now"
        );

        let number;
        (number, begun.database) =
            worker.session.block_on(interrupt::wait(dump_survey::check_for_dump(address)))??;
        let major = oldest_major_for(&worker.session, number)?;
        check_connection(&programs(worker, major)?, address)?;
        let new = NewImport { name: project.clone(), dump: Some(major), ..NewImport::default() };
        begun.import.begin(worker, &new)
    }

    fn restore(&self, worker: &Worker, begun: &mut Begun) -> anyhow::Result<()> {
        let session = &worker.session;
        begun.import.fill(worker, |progress, storage| {
            let address = &self.source_for_libpq(worker)?;
            let bin = programs(worker, storage.postgres_version)?;
            let target = Target::lock(session, &worker.operation.subject, storage.restorer)?;
            warn("copying the roles, without their passwords");
            target
                .run(dump_roles(session, dumper(&bin.join("pg_dumpall"), address), address)?, "")?;
            warn(format_args!("copying the database '{}'", begun.database));
            copy_database(
                session,
                &target,
                dumper(&bin.join("pg_dump"), address),
                progress.clone(),
            )?;
            target.end(&begun.database)
        })?;
        self.forget_source(worker);
        Ok(())
    }

    /// The source, with its certificate authorities in a file that libpq can read.
    fn source_for_libpq(&self, worker: &Worker) -> anyhow::Result<Address> {
        let mut address = self.source(worker)?;
        if let Some(authorities) = &address.authorities {
            let file = worker.dir.file("authorities.pem");
            write_private(&file, authorities)?;
            address.authorities_file = Some(file.display().to_string());
        }
        Ok(address)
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
        if let (Some(file), Ok(_)) = (&self.source_file, self.source(worker)) {
            let _ = std::fs::remove_file(file);
        }
    }
}

/// The directory with the programs of `major`. With an old `pg_dump`, a source can have psql run
/// commands on this host.
fn programs(worker: &Worker, major: Major) -> anyhow::Result<PathBuf> {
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

/// The oldest major on this host that can take a dump of the major `number`.
fn oldest_major_for(session: &Session, number: u32) -> anyhow::Result<Major> {
    let settings = &session.cluster()?.settings;
    let mut majors = Major::ALL.into_iter().filter(|major| u32::from(*major) >= number);
    majors.find(|major| postgres_for(settings, *major).is_ok()).with_context(|| {
        format!("the source runs PostgreSQL {number}: install postgresql-{number} on this host")
    })
}

/// `pg_dumpall` would not say why it cannot connect.
fn check_connection(bin: &Path, address: &Address) -> anyhow::Result<()> {
    let mut trial = dumper(&bin.join("psql"), address);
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

fn dumper(program: &Path, address: &Address) -> Command {
    let mut command = Command::new(program);
    command.env_remove("PGSERVICE").env_remove("PGHOSTADDR").envs(address.environment());
    command.arg("--no-password").stdin(Stdio::null()).stdout(Stdio::piped());
    command
}

/// A script that makes the source's roles. Its errors are not fatal: a role may have a setting that
/// only its service knows.
fn dump_roles(session: &Session, mut dumper: Command, address: &Address) -> anyhow::Result<File> {
    // It takes a name with this sign for a connection string.
    let database = match &address.database {
        name if name.contains('=') => {
            format!("dbname='{}'", name.replace('\\', "\\\\").replace('\'', "\\'"))
        }
        name => name.clone(),
    };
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

fn copy_database(
    session: &Session,
    target: &Target<'_>,
    mut dumper: Command,
    progress: watch::Sender<Progress>,
) -> anyhow::Result<()> {
    let mut child = interrupt::spawn_dependent(dumper.args(DATA))?;
    let output = child.stdout.take().context("pg_dump has no output")?;
    let (script, reading) = read_ahead(output, progress)?;
    let restored = target.run(script, compute_ctl::ANALYZE_ALL);
    let dumped = session.block_on(interrupt::wait_for_child(&mut child))?;
    // If psql gives up first, pg_dump ends by a signal.
    ensure!(dumped.code().is_none_or(|code| code == 0), "pg_dump has failed, and has said why");
    restored?;
    ensure!(dumped.success(), "pg_dump was killed");
    let read = reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    read.context("cannot pass the dump on to psql")
}

/// A pipe with the bytes of `input`, which is read up to [`AHEAD_BYTES`] ahead. The pipe also ends
/// after an error, so only the thread's result tells whether it has had all bytes.
fn read_ahead(
    mut input: impl Read + Send + 'static,
    progress: watch::Sender<Progress>,
) -> io::Result<(PipeReader, JoinHandle<io::Result<()>>)> {
    let (pipe, mut output) = io::pipe()?;
    let (sender, chunks) = mpsc::sync_channel::<Vec<u8>>(AHEAD_BYTES / CHUNK_BYTES);
    let writing = thread::spawn(move || chunks.iter().try_for_each(|own| output.write_all(&own)));
    let reading = thread::spawn(move || {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            progress.send_modify(|progress| progress.copied_bytes += chunk.len() as u64);
            if chunk.is_empty() || sender.send(chunk).is_err() {
                break;
            }
        }
        drop((input, sender));
        writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    Ok((pipe, reading))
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
