//! `varve import --dump`: copies one database with stock `pg_dump`, from a server that gives no
//! base backup. It only reads there (hazard H-I19).
//!
//! # Crash story
//! The import counts as unfinished until all is restored. The same command drops the database, and
//! restores it again.

use std::fs::File;
use std::io::{self, PipeReader, Read, Seek as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, bail, ensure};
use control::imports::{ImportInfo, NewImport};
use control::projects::{ProjectInfo, ProjectState};
use import::address::Address;
use import::survey;
use node::directory::settings::postgres_for;
use types::Major;

use crate::cli::dump_target::{Target, is_taken_over};
use crate::cli::own_import::OwnImport;
use crate::cli::{Session, interrupt, project_path, warn};

/// Subscriptions would come with the names of production's slots (hazard H-I1).
const DATA: &[&str] =
    &["--create", "--clean", "--if-exists", "--no-subscriptions", "--no-tablespaces"];
/// Few roles may read passwords.
const ROLES: &[&str] = &["--roles-only", "--no-role-passwords"];
/// How far `pg_dump` may be ahead of the restore. The statements that follow the rows fit in, even
/// with 100,000 indexes, so `pg_dump` ends and frees its locks before the indexes are built.
const AHEAD_BYTES: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;

/// Makes the project, and returns once it has the roles and the database of `address`.
pub fn import(session: &Session, project: &str, address: &Address) -> anyhow::Result<()> {
    ensure!(
        address.database != "template1",
        "a dump cannot replace template1: name the database with your data in the URL"
    );
    // The name comes first, so that nobody grants rights on the source in vain.
    let path = project_path(project)?;
    if let Ok(ProjectInfo { state, .. }) = session.block_on(session.api.get(&path, &[])) {
        ensure!(
            state == ProjectState::Importing,
            "the project '{project}' exists: choose another name, or delete it with --now"
        );
    }

    let (number, database) = session.block_on(survey::check_for_dump(address))?;
    let major = oldest_major_for(session, number)?;
    let bin = postgres_for(&session.cluster()?.settings, major)?.join("bin");
    check_connection(&bin, address)?;

    let new = NewImport { name: project.into(), dump: Some(major), ..NewImport::default() };
    session.wait(session.api.post::<ImportInfo>("/v1/imports", &new))?;
    let own = OwnImport::start(session, project, 0)?;
    let target = Target::lock(session, project, own.previous_restorer)?;
    let _signals = interrupt::defer();
    let copy = || {
        warn("copying the roles, without their passwords");
        target.run(dump_roles(session, dumper(&bin.join("pg_dumpall"), address), address)?, "")?;
        warn(format_args!("copying the database '{database}'"));
        copy_database(session, &target, dumper(&bin.join("pg_dump"), address))?;
        target.end(&database)
    };
    copy().or_else(|error| {
        own.check_unfinished()?;
        ensure!(!is_taken_over(&error), error);
        bail!(
            "{error:#}. Unless it was repeated meanwhile, the same command begins the import \
             again, and 'varve project delete {project} --now' gives it up"
        )
    })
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
    let (mut dumped, mut bytes) = (tempfile::tempfile()?, Vec::new());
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
        match line.rsplit_once(" GRANTED BY ").filter(|_| line.starts_with("GRANT ")) {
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
) -> anyhow::Result<()> {
    let mut child = interrupt::spawn_dependent(dumper.args(DATA))?;
    let output = child.stdout.take().context("pg_dump has no output")?;
    let (script, reading) = read_ahead(output)?;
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
) -> io::Result<(PipeReader, JoinHandle<io::Result<()>>)> {
    let (pipe, mut output) = io::pipe()?;
    let (sender, chunks) = mpsc::sync_channel::<Vec<u8>>(AHEAD_BYTES / CHUNK_BYTES);
    let writing = thread::spawn(move || chunks.iter().try_for_each(|own| output.write_all(&own)));
    let reading = thread::spawn(move || {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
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
