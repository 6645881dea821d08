//! Runs PgBouncer beside Postgres, from the first client that asks for it.
//!
//! It has the rights and the limits of Postgres, listens only on a socket, and ends with the
//! compute. It knows no role that could log in without a password: it gets the verifiers of the
//! roles that come, and logs in to Postgres with the keys that their proofs reveal.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use wire::client::connect_unix;
use wire::compute::{POOLER_IDLE_TIME, PooledSessions};
use wire::task::spawn_blocking;

use crate::configuration::parameters::parse_count;
use crate::postgres::owner::replace_file;
use crate::postgres::program;
use crate::supervisor::running::Postgres;

/// Part of the name of its socket. No Postgres of ours has this port, and a replica's relay of WAL
/// has 1.
const PORT: u16 = 2;
const SETTINGS_FILE: &str = "pgbouncer.ini";
const ROLES_FILE: &str = "pgbouncer.roles";
/// Most clients of one pooler.
const CLIENTS_MAX: u32 = 10_000;
/// Most roles that it remembers. Then it is restarted.
const ROLES_MAX: usize = 10_000;
/// Sessions for each role and database, unless the project has a smaller limit.
const POOL_SIZE: u32 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failed start, clients get plain connections for this long.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// PgBouncer does not say when it has read its files again.
const RELOAD_TIME: Duration = Duration::from_millis(20);

/// The pooler of one compute.
#[derive(Default)]
pub struct Pooler {
    process: Option<Child>,
    /// The verifiers in its file, by role.
    roles: BTreeMap<Vec<u8>, String>,
    /// The role that had each of those names when it came.
    oids: BTreeMap<Vec<u8>, String>,
    /// When each database has last had a pooled client at work.
    databases: BTreeMap<String, Instant>,
    /// The sessions that it is closing.
    closing: Option<PooledSessions>,
    failure: Option<(Instant, String)>,
}

impl Pooler {
    /// Lets `role` log in, and returns the socket; `None` if PgBouncer cannot know such a role.
    pub async fn admit(
        &mut self,
        postgres: &Postgres,
        role: &[u8],
        oid: &str,
        verifier: &str,
    ) -> anyhow::Result<Option<String>> {
        if role.iter().copied().chain(verifier.bytes()).any(|byte| byte.is_ascii_control()) {
            return Ok(None);
        }
        let dir = postgres.config.local_dir.canonicalize()?.join("run");
        let socket = dir.join(format!(".s.PGSQL.{PORT}"));

        // It finds sessions by name, and must not give a role those of another one (hazard H-V6).
        let is_other = self.oids.get(role).map(|known| known != oid);
        if is_other.unwrap_or(self.oids.len() >= ROLES_MAX)
            && let Some(mut process) = std::mem::take(self).process
        {
            process.kill().await?;
        }
        self.oids.insert(role.to_vec(), oid.to_owned());

        if self.pid().is_none() || self.roles.get(role).is_none_or(|known| known != verifier) {
            let mut roles = std::mem::take(&mut self.roles);
            roles.insert(role.to_vec(), verifier.to_owned());
            write(postgres, &dir, ROLES_FILE, roles_file(&roles)).await?;
            if let Some(pid) = self.pid() {
                kill_process(pid, Signal::HUP)?;
                sleep(RELOAD_TIME).await;
            }
            self.roles = roles;
        }

        if self.pid().is_none() {
            if let Some((_, why)) =
                self.failure.as_ref().filter(|(at, _)| at.elapsed() < RETRY_DELAY)
            {
                anyhow::bail!("{why}");
            }
            write(postgres, &dir, SETTINGS_FILE, settings(postgres, self).into()).await?;
            let started = start(postgres, &dir, &socket).await;
            self.failure = started.as_ref().err().map(|why| (Instant::now(), format!("{why:#}")));
            self.process = Some(started?);
        }
        Ok(Some(socket.display().to_string()))
    }

    /// Shortens the timeouts of some of its sessions, or gives all their usual ones back.
    pub async fn set_closing(
        &mut self,
        postgres: &Postgres,
        which: Option<PooledSessions>,
    ) -> anyhow::Result<()> {
        self.closing = which;
        self.reload(postgres).await
    }

    /// Notes a client of `database`. The databases that are in use divide the pooler's connections.
    pub async fn note_use(&mut self, postgres: &Postgres, database: &str) -> anyhow::Result<()> {
        let before = self.databases.len();
        self.databases.retain(|_, at| at.elapsed() < POOLER_IDLE_TIME);
        self.databases.insert(database.into(), Instant::now());
        if self.databases.len() == before { Ok(()) } else { self.reload(postgres).await }
    }

    async fn reload(&mut self, postgres: &Postgres) -> anyhow::Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        let dir = postgres.config.local_dir.canonicalize()?.join("run");
        write(postgres, &dir, SETTINGS_FILE, settings(postgres, self).into()).await?;
        Ok(kill_process(pid, Signal::HUP)?)
    }

    /// The id of its process, while that runs.
    fn pid(&mut self) -> Option<Pid> {
        let process = self.process.as_mut()?;
        process.try_wait().ok()?.is_none().then(|| Pid::from_raw(process.id()? as i32))?
    }
}

async fn start(postgres: &Postgres, dir: &Path, socket: &Path) -> anyhow::Result<Child> {
    let Postgres { config, owner, .. } = postgres;
    let pgbouncer = config.pgbouncer.as_ref().context("there is no PgBouncer")?;

    // The shell changes the directory once the process has its view of the machine. Below that, a
    // socket has a short path however deep it lies.
    let mut command = program::beside_postgres(Path::new("/bin/sh"), config, *owner)?;
    let script = format!(r#"cd "$1" && ulimit -Sn "$(ulimit -Hn)"; exec "$2" {SETTINGS_FILE}"#);
    command.args(["-c", &script, "sh"]).arg(dir).arg(pgbouncer).stdin(Stdio::null());
    let mut process = Command::from(command).kill_on_drop(true).spawn()?;

    let deadline = Instant::now() + START_TIMEOUT;
    while connect_unix(socket).await.is_err() {
        let is_over = process.try_wait()?.is_some() || Instant::now() > deadline;
        ensure!(
            !is_over,
            "{} does not start: see the endpoint's log. Postgres's user must be able to run it, \
             and a further project does not see what is in /tmp",
            pgbouncer.display()
        );
        sleep(Duration::from_millis(2)).await;
    }
    Ok(process)
}

async fn write(
    postgres: &Postgres,
    dir: &Path,
    name: &'static str,
    content: Vec<u8>,
) -> anyhow::Result<()> {
    let owner = postgres.owner;
    let dir = dir.to_owned();
    spawn_blocking(move || owner.impersonate(|| replace_file(&dir, name, &content))).await?
}

fn settings(Postgres { config, socket, .. }: &Postgres, pooler: &Pooler) -> String {
    // On the socket, the first project's superuser is known by its user id and not by its password.
    let host = match config.listen_pg.rsplit_once(':') {
        Some((host, _)) if config.project.is_none() => host,
        _ => "/proc/self/cwd",
    };
    // A quarter stays free for other clients. The pools of one database take sessions from each
    // other.
    let configured = config.settings.get("max_connections").and_then(|text| parse_count(text));
    let all = config.limits.connections.or(configured).unwrap_or(100);
    let of_database = ((all - all.div_ceil(4)) / pooler.databases.len().max(1) as u32).max(1);
    let usual_size =
        config.limits.connections.map_or(POOL_SIZE, |all| (all / 2).clamp(1, POOL_SIZE));
    let pool_size = usual_size.min(of_database);
    // A pool that is always busy shrinks only as its sessions grow old.
    let lifetime = if pool_size < usual_size { 30 } else { 3600 };
    // Its idle sessions end soon, because they keep the endpoint awake.
    let (idle_time, lifetime) = match pooler.closing {
        None => (POOLER_IDLE_TIME.as_secs_f32(), lifetime),
        Some(PooledSessions::Idle) => (0.2, lifetime),
        Some(PooledSessions::All) => (0.2, 0),
    };
    format!(
        "[databases]\n* = host={host} port={}\n[pgbouncer]\nunix_socket_dir = /proc/self/cwd\n\
         unix_socket_mode = 0700\nlisten_port = {PORT}\nlisten_backlog = 4096\n\
         auth_type = scram-sha-256\nauth_file = {ROLES_FILE}\npool_mode = transaction\n\
         default_pool_size = {pool_size}\nmax_client_conn = {CLIENTS_MAX}\n\
         max_prepared_statements = 1000\nserver_idle_timeout = {idle_time}\n\
         server_lifetime = {lifetime}\nmax_db_connections = {of_database}\n\
         server_login_retry = 0.2\n\
         ignore_startup_parameters = extra_float_digits\nserver_tls_sslmode = disable\n\
         log_connections = 0\nlog_disconnections = 0\nlog_stats = 0\n",
        socket.port
    )
}

fn roles_file(roles: &BTreeMap<Vec<u8>, String>) -> Vec<u8> {
    let quoted = |text: &[u8]| {
        let parts = Vec::from_iter(text.split(|byte| *byte == b'"'));
        [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat()
    };
    let line = |(role, verifier): (&Vec<u8>, &String)| {
        [&quoted(role)[..], b" ", &quoted(verifier.as_bytes()), b"\n"].concat()
    };
    roles.iter().flat_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_end_its_quotes() {
        let roles = [(b"a\" \"b".to_vec(), "SCRAM".to_owned())].into();
        assert_eq!(roles_file(&roles), b"\"a\"\" \"\"b\" \"SCRAM\"\n");
    }
}
