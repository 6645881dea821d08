//! The sessions of a masking, in the real data and in the masked project, and the rows that flow
//! between them. The key stays in this process (hazard H-I10).

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, anyhow};
use catalog::{DEFAULT_PROJECT, branch_name};
use futures::{SinkExt as _, StreamExt as _};
use mask::key::Key;
use mask::plan::{Plan, Transfer};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};
use types::Major;
use types::sql::{identifier, literal};
use wire::import::Progress;

use super::worker::Temporary;
use crate::cli::Session;
use crate::cli::database_role::printable;
use crate::cli::psql::{self, Route};

/// Whatever the databases and roles have set, no limit ends a session, and each value is read back
/// as it was written.
const SETTINGS: &str = "role=none statement_timeout=0 lock_timeout=0 idle_session_timeout=0 \
    idle_in_transaction_session_timeout=0 default_transaction_read_only=off row_security=off \
    standard_conforming_strings=on datestyle=ISO intervalstyle=postgres extra_float_digits=3 \
    bytea_output=hex xmloption=content array_nulls=on lc_monetary=C local_preload_libraries=";
/// No trigger fires with these. Only a superuser may set them.
const WITHOUT_TRIGGERS: &str = "session_replication_role=replica";
const WITHOUT_TRIGGERS_FROM_17: &str = "event_triggers=off";
/// For the users' own expressions. Values such as those of `regclass` depend on it too.
const USUAL_SEARCH_PATH: &str = "SET search_path = pg_catalog, public";
/// Text in such a database may be in any encoding.
const KEEP_BYTES: &str = "SELECT set_config('client_encoding', 'SQL_ASCII', false) \
    WHERE getdatabaseencoding() = 'SQL_ASCII'";
const SEQUENCES: &str = "SELECT format('%I.%I', schemaname, sequencename) FROM pg_sequences";
const CHUNK_BYTES: usize = 256 << 10;

/// The way to the Postgres of one branch, as its superuser.
pub struct Postgres {
    /// The directory of its socket.
    host: OsString,
    port: u16,
    superuser: &'static str,
    major: Major,
    _route: Route,
}

/// A role that may read all rows, and can do nothing else. Rules and whatever they call run with
/// its rights. It logs in, since a session that only changes its role can change it back.
pub struct Reader {
    name: String,
    password: String,
}

/// One session in the real database, and one in the masked database.
pub struct Job {
    real: Client,
    masked: Client,
    /// The option of `COPY` that leaves text in the databases' encoding. Not all of it has a
    /// character of its own in UTF-8.
    encoding: String,
}

/// What all jobs of a database share.
pub struct Shared {
    /// For the keyed rules.
    pub key: Key,
    /// Counts the bytes of the rows.
    pub progress: watch::Sender<Progress>,
}

impl Postgres {
    /// Starts or wakes the endpoint of `branch`, if needed.
    pub fn of(session: &Session, branch: &str, major: Major) -> anyhow::Result<Postgres> {
        let (psql, _route) = psql::for_template(session, branch)?;
        let variable = |name: &str| {
            let found = psql.get_envs().find(|(own, _)| *own == name).and_then(|(_, value)| value);
            found.with_context(|| format!("psql would get no {name}"))
        };
        let is_first = branch_name::project(branch) == DEFAULT_PROJECT;
        Ok(Postgres {
            host: variable("PGHOST")?.into(),
            port: variable("PGPORT")?.to_string_lossy().parse()?,
            superuser: if is_first { "postgres" } else { compute_ctl::OWN_ROLE },
            major,
            _route,
        })
    }

    fn trigger_settings(&self) -> impl Iterator<Item = &'static str> {
        let newer = (self.major >= Major::V17).then_some(WITHOUT_TRIGGERS_FROM_17);
        [WITHOUT_TRIGGERS].into_iter().chain(newer)
    }

    fn options(&self, is_superuser: bool) -> String {
        let mut settings = Vec::from_iter(SETTINGS.split(' '));
        // An owner's function in the search path would run with a superuser's rights.
        settings.push("search_path=pg_catalog,pg_temp");
        settings.extend((self.major >= Major::V17).then_some("transaction_timeout=0"));
        if is_superuser {
            settings.extend(self.trigger_settings());
        }
        String::from_iter(settings.iter().map(|setting| format!("-c {setting} ")))
    }

    /// One of Postgres's programs, which logs in here.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(import::environment::without_libpq());
        command.env("PGHOST", &self.host).env("PGPORT", self.port.to_string());
        command.env("PGUSER", self.superuser).env("PGOPTIONS", self.options(true));
        command.arg("--no-password").stdin(Stdio::null());
        command
    }

    /// A session of the `reader`, or else of the superuser.
    pub async fn connect(&self, database: &str, reader: Option<&Reader>) -> anyhow::Result<Client> {
        let mut config = Config::new();
        config.host_path(&self.host).port(self.port).dbname(database);
        config.application_name("varve mask").options(self.options(reader.is_none()));
        match reader {
            Some(Reader { name, password }) => config.user(name).password(password),
            None => config.user(self.superuser),
        };
        let (client, connection) = config.connect(NoTls).await.map_err(failure)?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Makes a [`Reader`] of these `databases`.
    pub async fn make_reader(&self, databases: &[&str]) -> anyhow::Result<Reader> {
        let name = format!("varve_mask_{:08x}", rand::random::<u32>());
        let password = node::directory::password::generate();
        let mut sql = format!(
            "SET password_encryption = 'scram-sha-256';
             CREATE ROLE {name} LOGIN BYPASSRLS PASSWORD '{password}' IN ROLE pg_read_all_data;
             UPDATE pg_database SET datconnlimit = -1 WHERE datconnlimit >= 0;"
        );
        sql.extend(self.trigger_settings().map(|one| format!("ALTER ROLE {name} SET {one};")));
        let grant =
            |one: &&str| format!("GRANT CONNECT ON DATABASE {} TO {name};", identifier(one));
        sql.extend(databases.iter().map(grant));
        let first = databases.first().context("the project has no database")?;
        run(&self.connect(first, None).await?, &sql).await?;
        Ok(Reader { name, password })
    }
}

/// Runs statements, and returns the values of all their rows, apart from nulls.
pub async fn run(client: &Client, sql: &str) -> anyhow::Result<Vec<String>> {
    let mut values = Vec::new();
    for message in client.simple_query(sql).await.map_err(failure)? {
        if let SimpleQueryMessage::Row(row) = message {
            for index in 0..row.len() {
                values.extend(row.try_get(index)?.map(String::from));
            }
        }
    }
    Ok(values)
}

/// For an error that cannot quote a real row.
fn failure(error: tokio_postgres::Error) -> anyhow::Error {
    match error.as_db_error() {
        // An operator's intervention, such as a restart.
        Some(said) if !said.code().code().starts_with("57") => anyhow!(printable(said.message())),
        _ => anyhow!(Temporary("a session in Postgres has broken off".into())),
    }
}

/// For an error that may. The users of the masked project get to see why its refresh has failed.
fn failure_in_real_rows(error: tokio_postgres::Error) -> anyhow::Error {
    match error.code().map(|code| code.code()) {
        Some(code) if !code.starts_with("57") => anyhow!(
            "Postgres has failed with SQLSTATE {code} while it read the real rows. Its message \
             may quote one, so it is not shown. Try the table's SQL rules on a branch of the source"
        ),
        _ => failure(error),
    }
}

impl Job {
    /// Opens `count` jobs for `database`. All see the real rows as of one moment, even if something
    /// like pg_cron writes meanwhile.
    pub async fn open(
        (real, reader): (&Postgres, &Reader),
        masked: &Postgres,
        database: &str,
        count: usize,
    ) -> anyhow::Result<Vec<Job>> {
        let mut jobs = Vec::new();
        let mut snapshot = None;
        for _ in 0..count.max(1) {
            let real = real.connect(database, Some(reader)).await?;
            let masked = masked.connect(database, None).await?;
            for client in [&real, &masked] {
                run(client, &format!("{KEEP_BYTES}; {USUAL_SEARCH_PATH}")).await?;
            }
            run(&real, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
            match &snapshot {
                None => snapshot = run(&real, "SELECT pg_export_snapshot()").await?.pop(),
                Some(id) => _ = run(&real, &format!("SET TRANSACTION SNAPSHOT '{id}'")).await?,
            }
            let encoding = run(&real, "SELECT getdatabaseencoding()").await?.concat();
            jobs.push(Job { real, masked, encoding: format!("(ENCODING {})", literal(&encoding)) });
        }
        Ok(jobs)
    }

    async fn transfer(&self, transfer: &Transfer, shared: &Shared) -> anyhow::Result<()> {
        let Transfer { select, masker, target, before, after, .. } = transfer;
        run(&self.masked, before).await?;
        let rows =
            self.real.copy_out(&format!("COPY ({select}) TO STDOUT {}", self.encoding)).await;
        let mut rows = std::pin::pin!(rows.map_err(failure_in_real_rows)?);
        let sink =
            self.masked.copy_in(&format!("COPY {target} FROM STDIN {}", self.encoding)).await;
        let mut sink = std::pin::pin!(sink.map_err(failure)?);

        let mut chunk = Vec::new();
        loop {
            let row = rows.next().await.transpose().map_err(failure_in_real_rows)?;
            if let Some(row) = &row {
                masker.mask(&shared.key, row, &mut chunk)?;
            }
            if chunk.len() >= CHUNK_BYTES || row.is_none() {
                shared.progress.send_modify(|progress| {
                    progress.copied_bytes += chunk.len() as u64;
                    progress.total_bytes = progress.total_bytes.max(progress.copied_bytes);
                });
                let full = std::io::Cursor::new(std::mem::take(&mut chunk));
                sink.send(full).await.map_err(failure)?;
            }
            if row.is_none() {
                break;
            }
        }
        sink.finish().await.map_err(failure).context("Postgres has refused a masked row")?;
        run(&self.masked, after).await.map(drop)
    }

    async fn copy_sequences(&self, moves: &[String]) -> anyhow::Result<()> {
        for name in run(&self.real, SEQUENCES).await? {
            let state = self.real.query_one(&format!("SELECT * FROM {name}"), &[]).await;
            let state = state.map_err(failure)?;
            let value: i64 = state.try_get("last_value")?;
            let is_called: bool = state.try_get("is_called")?;
            // Another version of an extension may lack it.
            let sql =
                format!("SELECT setval(to_regclass({}), {value}, {is_called})", literal(&name));
            run(&self.masked, &sql).await?;
        }
        for statement in moves {
            run(&self.masked, statement).await?;
        }
        Ok(())
    }
}

/// Fails if Postgres cannot make sense of an SQL rule. This reads no row.
pub async fn try_rules(real: &Client, plan: &Plan) -> anyhow::Result<()> {
    run(real, USUAL_SEARCH_PATH).await?;
    for Transfer { name, select, .. } in &plan.transfers {
        let prepared = real.prepare(select).await.map_err(failure);
        prepared.with_context(|| format!("an SQL rule of {} is wrong", printable(name)))?;
    }
    Ok(())
}

/// Carries out `plan`. The first failure ends all `jobs`.
pub async fn copy(jobs: Vec<Job>, plan: Plan, shared: Arc<Shared>) -> anyhow::Result<()> {
    let waiting = Arc::new(Mutex::new(plan.transfers));
    let mut running = JoinSet::new();
    for job in jobs {
        let waiting = waiting.clone();
        let shared = shared.clone();
        running.spawn(async move {
            let next = || waiting.lock().ok()?.pop();
            while let Some(transfer) = next() {
                let copied = job.transfer(&transfer, &shared).await;
                copied.with_context(|| format!("cannot mask {}", printable(&transfer.name)))?;
            }
            anyhow::Ok(job)
        });
    }
    let mut last = None;
    while let Some(job) = running.join_next().await {
        last = Some(job??);
    }
    last.context("there is no job")?.copy_sequences(&plan.sequence_moves).await
}
