//! The operation that makes a masked copy of a project, as a project of its own (hazard H-I10).
//!
//! It reads a temporary branch of the source's `main`. What the rules drop is first removed from
//! that branch's system catalogs, so `pg_dump` can copy all of the schema that is left. The rows go
//! in before any trigger or index exists.
//!
//! # Crash story
//! The project counts as unfinished until all is copied, and only masked rows ever reach it. A
//! repeated step drops its databases, and begins again with a new temporary branch. The former one
//! expires. After a failure the project is deleted, since the next rules may be stricter.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use catalog::import::OWNER;
use catalog::{MAIN, branch_name};
use control::endpoints::Login;
use control::imports::{NewImport, Storage};
use control::masking::{MaskProject, Secrets};
use control::projects::{ProjectInfo, ProjectState};
use mask::check::{Finding, check};
use mask::key::Key;
use mask::plan::Plan;
use mask::rules::{Fate, Rules};
use mask::schema::{self, Schema};
use node::directory::settings::postgres_for;
use tempfile::NamedTempFile;
use tokio::runtime::Runtime;
use types::Major;
use types::sql::literal;

use super::dump::{dump_roles, programs};
use super::dump_restore::{self, Restorer};
use super::dump_target::{Target, dbname};
use super::mask_sessions::{self, Job, Postgres, Shared, run};
use super::own_import::{OwnImport, find_project};
use super::worker::{Kind, Step, Worker};
use super::{storage, watch};
use crate::cli::branch::path_of;
use crate::cli::database_role::printable;
use crate::cli::{Session, interrupt, project_path, temporary, warn};

/// How many findings an error names.
const FINDINGS_MAX: usize = 20;
const DROP_USER_MAPPINGS: &str = "DELETE FROM pg_user_mapping";
const DROP_SERVER_OPTIONS: &str = "UPDATE pg_foreign_server SET srvoptions = NULL; \
    UPDATE pg_foreign_data_wrapper SET fdwoptions = NULL";

impl Kind for MaskProject {
    const NAME: &str = catalog::refresh::MASK_KIND;
    const STEPS: &[Step<Self>] = &[("checking the rules", make_project), ("masking", fill)];
    type Made = OwnImport;

    fn has_local_files(&self) -> bool {
        false
    }

    fn clean_up(&self, worker: &Worker, _: &OwnImport) -> anyhow::Result<()> {
        let session = &worker.session;
        if find_project(worker).ok().flatten().is_some_and(|found| is_own(worker, &found)) {
            let path = format!("{}?now=true", project_path(&worker.operation.subject)?);
            session.wait(session.api.delete(&path))?;
        }
        Ok(())
    }
}

/// All that needs a rule on the branch with this full name.
pub fn schema_of(session: &Session, branch: &str) -> anyhow::Result<Schema> {
    let path = format!("{}/masking/schema", project_path(branch_name::project(branch))?);
    session.wait(session.api.get(&path, &[("branch", branch_name::short(branch).into())]))
}

/// Whether the operation has begun this `project`. Any other may have real data in its history.
fn is_own(worker: &Worker, project: &ProjectInfo) -> bool {
    project.state == ProjectState::Importing && project.created_at >= worker.operation.created_at
}

fn own_path(worker: &Worker) -> String {
    format!("{}/masking", watch::path_of(&worker.operation.id))
}

fn rules_and_key(worker: &Worker) -> anyhow::Result<(Rules, Key)> {
    let session = &worker.session;
    let Secrets { text, secret } = session.wait(session.api.get(&own_path(worker), &[]))?;
    Ok((Rules::parse(&text)?, Key::new(secret.as_bytes())))
}

/// Fails with the findings that stop the masking, and returns the others.
fn check_rules(rules: &Rules, schema: &Schema) -> anyhow::Result<Vec<Finding>> {
    let (fatal, others): (Vec<_>, _) =
        check(rules, schema).into_iter().partition(Finding::is_fatal);
    let named = fatal.iter().take(FINDINGS_MAX).map(|finding| printable(&finding.to_string()));
    let named = Vec::from_iter(named).join("\n");
    match fatal.len() {
        0 => Ok(others),
        count @ ..=FINDINGS_MAX => bail!(
            "{named}\nNothing was masked, because of these findings ({count}). 'varve mask init \
             -o FILE' adds missing rules"
        ),
        count => {
            bail!("{named}\nNothing was masked. 'varve mask check' names all {count} findings")
        }
    }
}

fn make_project(mask: &MaskProject, worker: &Worker, made: &mut OwnImport) -> anyhow::Result<()> {
    let session = &worker.session;
    let name = &worker.operation.subject;
    ensure!(
        find_project(worker)?.is_none_or(|found| is_own(worker, &found)),
        "the project '{name}' exists: choose another name, or delete it with --now"
    );
    let (rules, _) = rules_and_key(worker)?;
    let main = branch_name::full(&mask.project, MAIN);
    for finding in check_rules(&rules, &schema_of(session, &main)?)? {
        warn(printable(&finding.to_string()));
    }

    let Storage { postgres_version: major, mut settings, .. } =
        session.wait(session.api.get(&storage::path(&main)?, &[]))?;
    settings.retain(|name, _| rules.keeps_setting(name));
    let installation = postgres_for(&session.cluster()?.settings, major)?;
    let settings = import::settings::kept_by(&installation, settings)?;
    made.begin(worker, &NewImport { name: name.clone(), dump: Some(major), ..Default::default() })?;
    session.wait(session.api.post(&own_path(worker), &settings))
}

fn fill(mask: &MaskProject, worker: &Worker, made: &mut OwnImport) -> anyhow::Result<()> {
    let session = &worker.session;
    made.fill(worker, |progress, storage| {
        let (rules, key) = rules_and_key(worker)?;
        let main = branch_name::full(&mask.project, MAIN);
        let Login { database, .. } =
            session.wait(session.api.get(&format!("{}/login", path_of(&main)?), &[]))?;
        let major = storage.postgres_version;
        let restorer = Restorer {
            bin: programs(worker, major)?,
            target: Target::lock(session, &worker.operation.subject, storage.restorer)?,
            jobs: dump_restore::jobs(mask.jobs),
            progress,
        };

        let archives = temporary::with_branch(session, &main, None, |branch, _| {
            let schema = schema_of(session, branch)?;
            check_rules(&rules, &schema)?;
            let runtime = Runtime::new()?;
            Masking { worker, branch, major, rules, schema, restorer: &restorer, runtime }.run(key)
        })?;
        for (name, archive) in &archives {
            warn(printable(&format!("building the indexes and views of '{name}'")));
            restorer.restore_after_rows(archive.path(), name)?;
        }
        restorer.target.end(&worker.operation.subject, &database)
    })
}

/// The part of the work that needs the real data.
struct Masking<'a> {
    worker: &'a Worker,
    /// The temporary branch.
    branch: &'a str,
    major: Major,
    rules: Rules,
    schema: Schema,
    restorer: &'a Restorer<'a>,
    runtime: Runtime,
}

impl Masking<'_> {
    fn wait<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        self.runtime.block_on(interrupt::wait(Box::pin(work)))?
    }

    fn postgres(&self, branch: &str) -> anyhow::Result<Postgres> {
        Postgres::of(&self.worker.session, branch, self.major)
    }

    /// Copies the roles, the tables and their rows. Returns the schema of each database.
    fn run(&self, key: Key) -> anyhow::Result<Vec<(String, NamedTempFile)>> {
        let Restorer { target, bin, jobs, progress } = self.restorer;
        let names = Vec::from_iter(self.schema.databases.keys().map(String::as_str));
        let first = names.first().context("the project has no database")?;
        let real = self.postgres(self.branch)?;
        self.wait(self.remove_dropped(&real))?;
        let roles = dump_roles(&self.worker.session, real.command(&bin.join("pg_dumpall")), first)?;
        let archives = names.iter().map(|name| Ok(((*name).into(), self.dump(&real, name)?)));
        let archives: Vec<(String, _)> = archives.collect::<anyhow::Result<_>>()?;

        // The dumps must not have this role.
        let reader = self.wait(real.make_reader(&names))?;
        let mut plans = Vec::new();
        for (name, database) in &self.schema.databases {
            let plan = Plan::new(&self.rules, name, database);
            let client = self.wait(real.connect(name, Some(&reader)))?;
            self.wait(mask_sessions::try_rules(&client, &plan)).with_context(|| within(name))?;
            plans.push(plan);
        }
        let total_bytes = plans.iter().flat_map(|plan| &plan.transfers).map(|one| one.bytes).sum();
        progress.send_modify(|progress| progress.total_bytes = total_bytes);

        target.run(roles, "")?;
        let shared = Arc::new(Shared { key, progress: progress.clone() });
        for ((name, archive), plan) in archives.iter().zip(plans) {
            warn(printable(&format!("masking the database '{name}'")));
            self.restorer.restore_before_rows(archive.path(), name)?;
            // The temporary branch may have fallen asleep meanwhile.
            let real = self.postgres(self.branch)?;
            let masked = self.postgres(&branch_name::full(&self.worker.operation.subject, MAIN))?;
            let count = plan.transfers.len().min(usize::from(*jobs));
            let jobs = self.wait(Job::open((&real, &reader), &masked, name, count))?;
            // If this worker has its lock now, the next one will end these sessions.
            target.run_text("")?;
            self.wait(mask_sessions::copy(jobs, plan, shared.clone()))
                .with_context(|| within(name))?;
        }
        Ok(archives)
    }

    /// Changes the system catalogs directly, so that no event trigger fires.
    async fn remove_dropped(&self, real: &Postgres) -> anyhow::Result<()> {
        let mut last = None;
        for name in self.schema.databases.keys() {
            let client = last.insert(real.connect(name, None).await?);
            for (extra, statement) in
                [("user_mappings", DROP_USER_MAPPINGS), ("server_options", DROP_SERVER_OPTIONS)]
            {
                if self.rules.fate(name, extra) != Fate::Keep {
                    run(client, statement).await?;
                }
            }
        }

        let Some(client) = last else { return Ok(()) };
        let settings = run(&client, schema::SETTINGS).await?;
        let kept = settings.iter().filter(|name| self.rules.keeps_setting(name));
        let kept = Vec::from_iter(kept.map(|name| literal(name))).join(", ");
        // A weaker role with the name of one of the masked project's superusers would weaken that.
        let sql = format!(
            "UPDATE pg_db_role_setting SET setconfig = ARRAY(SELECT one FROM unnest(setconfig) one
                 WHERE lower(split_part(one, '=', 1)) = ANY (ARRAY[{kept}]::text[]));
             DELETE FROM pg_db_role_setting WHERE setconfig = '{{}}';
             UPDATE pg_authid SET rolname = rolname || '_of_source'
             WHERE rolname IN ('{OWNER}', '{}')
                 AND NOT (rolsuper AND rolcanlogin
                     AND coalesce(rolvaliduntil, 'infinity') = 'infinity')",
            compute_ctl::OWN_ROLE
        );
        run(&client, &sql).await.map(drop)
    }

    /// An archive with all of a database but its rows. Unlike `--schema-only`, these sections say
    /// in which order materialized views are refreshed.
    fn dump(&self, real: &Postgres, database: &str) -> anyhow::Result<NamedTempFile> {
        let archive = NamedTempFile::new_in(self.worker.dir.file(""))?;
        let mut command = real.command(&self.restorer.bin.join("pg_dump"));
        command.args(["--create", "--format=custom", "--section=pre-data", "--section=post-data"]);
        command.arg("--no-blobs").args(dump_restore::LEFT_OUT).args(["-d", &dbname(database)]);
        dump_restore::run(command.arg("--file").arg(archive.path()))?;
        Ok(archive)
    }
}

fn within(database: &str) -> String {
    format!("in the database '{}'", printable(database))
}
