//! `varve upgrade`: exports a branch, runs stock `pg_upgrade` on it, and imports the result as a
//! new project. The branch itself is only read (hazard H-I20).
//!
//! # Crash story
//! All work before the import lies in one directory, which the next upgrade to that name clears.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use catalog::branch::Branch;
use catalog::project::{NAME_RULE, is_valid_name};
use clap::Args;
use control::api::BranchLsn;
use control::branches::Protection;
use control::branches::space::BranchSpace;
use control::endpoints::Login;
use control::imports::checks;
use control::projects::{ProjectInfo, ProjectState};
use import::folder::Folder;
use indicatif::BinaryBytes;
use node::directory::private_files::make_private_dir;
use node::directory::settings::postgres_for;
use node::directory::{local_dirs, postgres};
use pgformat::control::ControlFile;
use types::{Lsn, Major};

use crate::cli::branch::path_of;
use crate::cli::import::{Upgraded, import_files, tell_subscriptions};
use crate::cli::{Options, Session, export, interrupt, print, print_json, project_path, warn};

/// Only the user of the two servers can reach their sockets.
const HBA: &str = "local all all trust\n";
/// Settings that a database's owner must not change for Varve's statements.
const OWN_SESSION: &str = "-c search_path=pg_catalog -c role=none -c statement_timeout=0 \
    -c default_transaction_read_only=off -c client_min_messages=error";
/// The names of the databases, in hexadecimal digits.
const DATABASES: &str =
    "SELECT encode(namesend(datname), 'hex') FROM pg_database WHERE datallowconn";
/// Makes a statement for each extension that the first superuser does not own. Postgres has no
/// `ALTER EXTENSION ... OWNER`.
const OWNERSHIPS: &str = "SELECT format($$\
    WITH own AS (UPDATE pg_extension SET extowner = %1$s WHERE extname = %2$L AND extowner = 10 \
                 RETURNING tableoid, oid) \
    INSERT INTO pg_shdepend SELECT d.oid, own.tableoid, own.oid, 0, \
                                   'pg_authid'::regclass, %1$s, 'o' \
    FROM own, pg_database d WHERE datname = current_database();$$, extowner, extname) \
    FROM pg_extension WHERE extowner <> 10";
/// How many of a program's last lines an error shows.
const LINES_MAX: usize = 25;

/// Options of `varve upgrade`.
#[derive(Args)]
pub struct Upgrade {
    /// The branch. It stays as it is.
    #[arg(value_name = "BRANCH")]
    branch: String,
    /// The new major of Postgres.
    #[arg(long, value_name = "MAJOR")]
    to: u32,
    /// The installation whose pg_upgrade is run [default: the one that endpoints of that major get]
    #[arg(long, value_name = "DIR")]
    postgres_dir: Option<PathBuf>,
    /// The name of the new project.
    #[arg(long, value_name = "PROJECT")]
    name: String,
}

/// The directory with both clusters. It is deleted when this is dropped.
struct Scratch {
    dir: PathBuf,
    _lock: fs::File,
    old_postgres: PathBuf,
    new_postgres: PathBuf,
    /// The user and group that run Postgres's programs, if they are not this process's.
    ids: Option<(u32, u32)>,
}

impl Upgrade {
    /// Returns once the new project can be written.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let (session, branch, name) =
            (Session::open(options)?, options.branch(&self.branch), &self.name);
        // The servers that `pg_ctl` starts get no Ctrl-C, so this process must live to stop them.
        let signals = interrupt::defer();
        let scratch = self.prepare(&session, &branch)?;

        warn(format_args!("exporting '{}'", self.branch));
        let (lsn, settings) = export::export(options, &branch, None, &scratch.dir.join("old"))?;
        scratch.upgrade()?;
        warn(format_args!("importing it as '{name}'"));
        let login: Login =
            session.wait(session.api.get(&format!("{}/login", path_of(&branch)?), &[]))?;
        let old = Upgraded { branch: &branch, database: &login.database, settings: &settings };
        import_files(&session, name, &scratch.dir.join("new"), true, Some(&old))?;
        drop((scratch, signals));
        copy_protection(&session, &branch, name).with_context(|| {
            format!(
                "'{name}' is complete, but not protected. If it should be, run 'varve branch set \
                 {name}:main --protected'"
            )
        })?;

        // Of the present time, this is the position of the last commit.
        let (path, now) = (format!("{}/lsn", path_of(&branch)?), jiff::Timestamp::now());
        let last =
            session.block_on(session.api.get::<BranchLsn>(&path, &[("at", now.to_string())]));
        self.report(&session, options, lsn, !last.is_ok_and(|last| last.lsn <= lsn))
    }

    /// Refuses what can be told before the export.
    fn prepare(&self, session: &Session, branch: &str) -> anyhow::Result<Scratch> {
        let (cluster, name) = (session.cluster()?, &self.name);
        let major = Major::try_from(self.to).ok().context("--to is a major from 16 to 19")?;
        ensure!(is_valid_name(name), "'{name}' cannot be a project's name: {NAME_RULE}");
        let ask = |project| {
            let path = project_path(project)?;
            session.block_on(interrupt::wait(session.api.get::<ProjectInfo>(&path, &[])))
        };
        match ask(name)?.map(|project| project.state) {
            Ok(ProjectState::Importing) => bail!(
                "an import into '{name}' has not ended. If an upgrade has left it, run 'varve \
                 project delete {name} --now' and repeat this command"
            ),
            Ok(_) => bail!("there is a project '{name}' already: choose another name"),
            Err(_) => {}
        }
        let from = ask(catalog::branch_name::project(branch))??.postgres_version;
        ensure!(from < major, "'{branch}' has PostgreSQL {from}: --to must be a later major");

        let new_postgres = match &self.postgres_dir {
            Some(dir) => {
                let found = postgres::check(dir, None)?;
                let (dir, has) = (dir.display(), found.version.major);
                ensure!(has == major, "{dir} has PostgreSQL {has}, and --to asks for {major}");
                found.dir
            }
            None => postgres_for(&cluster.settings, major)?,
        };
        // The new project's endpoints need that major too.
        if postgres_for(&cluster.settings, major).is_err() {
            cluster.set_further_postgres(&new_postgres)?;
        }

        let dir = local_dirs::reachable_by_postgres(cluster, &format!("upgrade-{name}"))?;
        let (old_postgres, ids) = (postgres_for(&cluster.settings, from)?, cluster.postgres_ids()?);
        ensure!(
            !dir.is_symlink(),
            "{} is a link, whose target would be emptied: delete the link",
            dir.display()
        );
        make_private_dir(&dir, ids)?;
        let scratch =
            Scratch { _lock: export::lock_dir(&dir)?, dir, old_postgres, new_postgres, ids };
        scratch.clear();
        check_room(session, branch, &scratch.dir).map(|()| scratch)
    }

    fn report(
        &self,
        session: &Session,
        options: &Options,
        lsn: Lsn,
        has_later_commits: bool,
    ) -> anyhow::Result<()> {
        let Upgrade { branch, to, name, .. } = self;
        if options.json {
            return print_json(&serde_json::json!({
                "project": name,
                "postgres_version": to,
                "lsn": lsn,
                "has_later_commits": has_later_commits,
                // Its name in version 0.1.0.
                "has_later_wal": has_later_commits,
            }));
        }
        if has_later_commits {
            warn(format_args!("'{name}' lacks whatever was committed on '{branch}' after {lsn}"));
        }
        if let Err(error) = tell_subscriptions(session, name) {
            warn(format_args!(
                "subscriptions, if there are any, are disabled. They cannot be listed: {error:#}"
            ));
        }
        print(format_args!(
            "Project '{name}' has '{branch}' as of {lsn}, on PostgreSQL {to}.\nIt cannot connect \
             to other servers before 'varve promote --project {name}'."
        ))
    }
}

impl Scratch {
    /// Makes `new` from `old`.
    fn upgrade(&self) -> anyhow::Result<()> {
        let old = self.dir.join("old");
        ensure!(
            fs::read_dir(old.join("pg_twophase"))?.next().is_none(),
            "the branch has prepared transactions, which pg_upgrade cannot carry over: commit them \
             or roll them back. pg_prepared_xacts shows them"
        );
        let superuser = self.make_new(&old)?;
        self.start(&self.old_postgres, "old")?;
        let ownerships = self.find_ownerships(&superuser)?;
        run(self.stop_command("old", "fast"))?;

        let mut command = self.command(&self.new_postgres, "pg_upgrade");
        command.args(["--link", "--no-sync", "-d", "old", "-D", "new", "-U", &superuser]);
        command.arg("-b").arg(self.old_postgres.join("bin")).arg("--socketdir").arg(&self.dir);
        warn("running pg_upgrade");
        // It checks all first.
        run(command).map_err(|error| {
            anyhow::anyhow!("nothing was upgraded, because {error:#}{}", self.findings())
        })?;

        self.start(&self.new_postgres, "new")?;
        for (database, statements) in &ownerships {
            self.query(&superuser, database, statements)?;
        }
        warn("analyzing");
        let mut analyze = self.command(&self.new_postgres, "vacuumdb");
        analyze.args(["--all", "--analyze-only", "-U", &superuser, "-h"]).arg(&self.dir);
        if let (Err(error), None) = (run(analyze), interrupt::signal()) {
            warn(format_args!(
                "not all tables are analyzed: run ANALYZE in the new project. {error:#}"
            ));
        }
        run(self.stop_command("new", "fast")).map(drop)
    }

    fn start(&self, postgres_dir: &Path, data: &str) -> anyhow::Result<()> {
        let mut start = self.command(postgres_dir, "pg_ctl");
        let settings = "-c listen_addresses= -c fsync=off -c max_logical_replication_workers=0 \
                        -c cron.launch_active_jobs=off";
        start
            .args(["start", "-w", "-D", data, "-l", &format!("{data}.log"), "-o"])
            .arg(format!("{settings} -p 5432 -k '{}'", self.dir.display()));
        run(start).map(drop)
    }

    /// Runs `sql` on the server that was started, whatever the database's owner has set, and
    /// returns the rows.
    fn query(&self, superuser: &str, database: &OsStr, sql: &str) -> anyhow::Result<String> {
        let mut psql = self.command(&self.new_postgres, "psql");
        psql.args(["-XAtqc", sql, "-U", superuser, "-h"]).arg(&self.dir);
        psql.env("PGDATABASE", database).env("PGOPTIONS", OWN_SESSION);
        run(psql)
    }

    /// For each database that needs them, the statements that give extensions back to their owners.
    /// `pg_upgrade` gives them all to the first superuser, and keeps the oids of roles.
    fn find_ownerships(&self, superuser: &str) -> anyhow::Result<Vec<(OsString, String)>> {
        let mut found = Vec::new();
        for name in self.query(superuser, "template1".as_ref(), DATABASES)?.lines() {
            let database = OsString::from_vec(hex::decode(name)?);
            let statements = self.query(superuser, &database, OWNERSHIPS)?;
            if !statements.is_empty() {
                found.push((database, statements));
            }
        }
        Ok(found)
    }

    /// Runs `initdb` as it was run for `old`, and returns the first superuser.
    fn make_new(&self, old: &Path) -> anyhow::Result<String> {
        self.write("old/pg_hba.conf", HBA)?;
        self.write(
            "name.sql",
            "SELECT '<' || rolname || '>' AS name FROM pg_authid WHERE oid = 10\n",
        )?;
        let mut ask = self.command(&self.old_postgres, "postgres");
        ask.args(["--single", "-F", "-D", "old", "template1"])
            .stdin(fs::File::open(self.dir.join("name.sql"))?);
        let answer = run(ask)?;
        let superuser =
            answer.split_once("\"<").and_then(|(_, rest)| Some(rest.split_once(">\"")?.0));
        let superuser = superuser.context("the branch's first superuser cannot be found")?;

        let control = ControlFile::decode(&fs::read(old.join("global/pg_control"))?)?;
        let mut initdb = self.command(&self.new_postgres, "initdb");
        // pg_upgrade brings the encoding and the locale of each database.
        initdb.args([
            "-D",
            "new",
            "-N",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--locale=C",
            "-U",
            superuser,
        ]);
        initdb.arg(format!("--wal-segsize={}", control.segment_size() >> 20));
        if control.data_checksums() {
            initdb.arg("--data-checksums");
        } else if postgres::check(&self.new_postgres, None)?.version.major >= Major::V18 {
            initdb.arg("--no-data-checksums");
        }
        run(initdb)?;

        let mut settings =
            import::settings::kept_by(&self.new_postgres, Folder::open(old)?.settings()?)?;
        settings.extend(import::settings::room_for_wal(control.segment_size()));
        self.write("new/postgresql.conf", &compute_ctl::settings_as_lines(&settings))?;
        Ok(superuser.into())
    }

    fn write(&self, name: &str, content: &str) -> std::io::Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, content)?;
        self.ids.map_or(Ok(()), |(uid, gid)| chown(path, Some(uid), Some(gid)))
    }

    fn command(&self, postgres_dir: &Path, program: &str) -> Command {
        let mut command = Command::new(postgres_dir.join("bin").join(program));
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LC_ALL", "C");
        command.current_dir(&self.dir).stdin(Stdio::null());
        compute_ctl::cut_off(&mut command);
        match self.ids {
            Some((uid, gid)) => _ = command.uid(uid).gid(gid),
            None => compute_ctl::name_user(&mut command),
        }
        command
    }

    fn stop_command(&self, data: &str, mode: &str) -> Command {
        let mut command = self.command(&self.new_postgres, "pg_ctl");
        command.args(["stop", "-w", "-t", "3600", "-D", data, "-m", mode]);
        command
    }

    /// The lists that pg_upgrade refers to when it refuses.
    fn findings(&self) -> String {
        let list = |dir: PathBuf| {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let files = list(self.dir.join("new/pg_upgrade_output.d")).flat_map(list);
        let texts = files
            .filter(|file| file.extension() == Some("txt".as_ref()))
            .flat_map(fs::read_to_string);
        match last_lines(&String::from_iter(texts)) {
            lines if lines.is_empty() => lines,
            lines => format!("\nThat file is deleted, and had:\n{lines}"),
        }
    }

    fn clear(&self) {
        for data in ["old", "new"] {
            if self.dir.join(data).join("postmaster.pid").exists() {
                // It may have ended long ago. A second Ctrl-C must not end pg_ctl.
                let _ = self.stop_command(data, "immediate").process_group(0).output();
            }
        }
        export::empty_dir(&self.dir);
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.clear();
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            warn(format_args!("{} cannot be deleted: {error}", self.dir.display()));
        }
    }
}

/// Protects the `main` of `project` if `old` is protected. This comes last, since a protected
/// branch would keep a failed upgrade from deleting its project.
fn copy_protection(session: &Session, old: &str, project: &str) -> anyhow::Result<()> {
    let Branch { protected, .. } = session.wait(session.api.get(&path_of(old)?, &[]))?;
    if protected {
        let main = catalog::branch_name::full(project, catalog::MAIN);
        let path = format!("{}/protection", path_of(&main)?);
        session.wait(session.api.put::<Branch>(&path, &Protection { protected }))?;
    }
    Ok(())
}

/// With `--link`, both clusters share the files of their tables.
fn check_room(session: &Session, branch: &str, dir: &Path) -> anyhow::Result<()> {
    let path = format!("{}/space", path_of(branch)?);
    let space: Vec<BranchSpace> = session.wait(session.api.get(&path, &[]))?;
    let needed =
        space.first().and_then(|own| own.space.as_ref()).map_or(0, |own| own.logical_bytes);
    let free = checks::free_bytes(dir).unwrap_or(u64::MAX);
    ensure!(
        needed < free,
        "the upgrade needs {} in {}, which has {} free",
        BinaryBytes(needed),
        dir.display(),
        BinaryBytes(free)
    );
    Ok(())
}

fn last_lines(text: &str) -> String {
    let lines = Vec::from_iter(text.lines());
    lines[lines.len().saturating_sub(LINES_MAX)..].join("\n")
}

/// Returns what the program has printed.
fn run(mut command: Command) -> anyhow::Result<String> {
    let program = Path::new(command.get_program()).display().to_string();
    let output = interrupt::output(&mut command)?;
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        bail!("{program} has failed:\n{}", last_lines(&String::from_utf8_lossy(&text)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
