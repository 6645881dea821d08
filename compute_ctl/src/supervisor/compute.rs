//! One compute: its configuration, and the parts of it that are running.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use pgformat::control::ControlFile;
use tokio_util::sync::CancellationToken;
use types::Major;
use wire::compute::LoadSample;
use wire::pages::Snapshot;
use wire::task::spawn_blocking;

use crate::Config;
use crate::configuration::access::Socket;
use crate::endpoint::load;
use crate::endpoint::status::Board;
use crate::files::fuse::Mounted;
use crate::postgres::owner::Owner;
use crate::postgres::postmaster::Postmaster;
use crate::postgres::sessions;
use crate::supervisor::running::{Postgres, Running};
use crate::supervisor::{differences, free_space};

/// How often the number of fetched pages is published.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Owns the mount and the Postgres of one compute. Dropping it ends everything that runs.
pub struct Compute {
    /// Its configuration.
    pub config: Config,
    /// Its published status.
    pub board: Arc<Board>,
    /// Cancelled when it is to end.
    pub stop: CancellationToken,
    /// The major of the configured Postgres installation, once that has been checked.
    pub installed_major: Option<Major>,
    /// PGDATA, if it is a mount.
    pub mount: Option<Mounted>,
    /// Its Postgres, once that was started.
    pub postmaster: Option<Postmaster>,
    /// Lets the management API reach that Postgres.
    pub running: Running,
}

impl Compute {
    /// A compute of which nothing runs yet.
    pub fn new(config: Config, board: Arc<Board>, stop: CancellationToken) -> Compute {
        Compute {
            config,
            board,
            stop,
            installed_major: None,
            mount: None,
            postmaster: None,
            running: Running::default(),
        }
    }

    /// The major of the branch's data. Fails if the installed Postgres has another major, since it
    /// must not be run on that data.
    pub fn major_of(&self, snapshot: &Snapshot) -> anyhow::Result<Major> {
        let major =
            ControlFile::decode(&snapshot.control_file).context("the snapshot's pg_control")?.major;
        if let Some(installed) = self.installed_major.filter(|installed| *installed != major) {
            let dir = self.config.postgres_dir.display();
            bail!(
                "the branch is of PostgreSQL {major}, but {dir} has {installed}: set postgres_dir \
                 in cluster.toml, or on a node in node.toml"
            );
        }

        Ok(major)
    }

    /// The running Postgres. To be called after a start only.
    pub fn postmaster(&self) -> &Postmaster {
        self.postmaster
            .as_ref()
            .unwrap_or_else(|| unreachable!("a start leaves a running Postgres"))
    }

    /// Tells the management API that Postgres listens at `socket`, and lets `role` in.
    pub fn publish(&self, socket: &Socket, role: &str, owner: Owner) {
        let socket = socket.clone();
        let role = role.to_owned();
        let config = self.config.clone();
        self.running.set(Postgres {
            socket,
            role,
            owner,
            config,
            is_mounted: self.mount.is_some(),
            connecting: Arc::default(),
        });
    }

    /// Returns when the mount can no longer be trusted, with the reason.
    pub async fn mount_failed(&self) -> String {
        match &self.mount {
            Some(mount) => mount.failed().await,
            None => pending().await,
        }
    }

    /// Returns when the disk behind the mount is full and Postgres has to be stopped.
    pub async fn mount_full(&self) {
        match &self.mount {
            Some(mount) => mount.space_low().await,
            None => pending().await,
        }
    }

    /// Has what `ALTER SYSTEM` sets kept from now on. Runs until the caller drops it.
    pub async fn keep_users_settings(&self) {
        match &self.mount {
            Some(mount) => mount.keep_users_settings().await,
            None => pending().await,
        }
    }

    /// Forgets the differences of evicted pages when they are many, if compute_ctl has a `role` to
    /// connect as. Runs until the caller drops it.
    pub async fn forget_differences(&self, socket: &Socket, role: Option<&str>) {
        match self.mount.as_ref().zip(role) {
            Some((mount, role)) => differences::keep_forgetting(mount, socket, role).await,
            None => pending().await,
        }
    }

    /// Keeps free space maps in the WAL, until the caller drops the future.
    pub async fn log_free_space(&self) {
        match &self.mount {
            Some(mount) => free_space::keep_logging(mount, &self.running).await,
            None => pending().await,
        }
    }

    /// Counts the pages in Postgres's buffers as used, until the caller drops the future.
    pub async fn watch_buffers(&self) {
        let Some(mount) = &self.mount else { return std::future::pending().await };
        mount.watch_buffers(self.postmaster().pid().unsigned_abs()).await;
    }

    /// Publishes the number of fetched pages on the board, until the caller drops the future.
    pub async fn count_pages(&self) {
        loop {
            let fetched = self.mount.as_ref().map(Mounted::pages_fetched);
            self.board.update(|status| status.pages_fetched = fetched);
            tokio::time::sleep(COUNT_INTERVAL).await;
        }
    }

    /// Stores samples of the load, until the caller drops the future.
    pub async fn record_load(&self) {
        let Some(dir) = &self.config.endpoint_dir else { return pending().await };
        let pid = self.postmaster().pid();
        let mut cpu_before = 0;
        loop {
            let lsn_before = self.board.status().commit_lsn;
            tokio::time::sleep(Duration::from_secs(LoadSample::SECONDS)).await;
            let wal_bytes = self.board.status().commit_lsn.bytes_since(lsn_before);
            let dir = dir.clone();
            let sampling = spawn_blocking(move || {
                let (cpu_millis, sessions) = sessions::cpu_time_and_clients(pid);
                let sample = LoadSample {
                    time: jiff::Timestamp::now().as_second().unsigned_abs(),
                    cpu_millicores: cpu_millis.saturating_sub(cpu_before) / LoadSample::SECONDS,
                    wal_bytes_per_second: wal_bytes / LoadSample::SECONDS,
                    sessions,
                };
                // Ignore a failed write: a full or broken disk is reported elsewhere.
                let _ = load::write(&dir, sample);
                cpu_millis
            });
            cpu_before = sampling.await.unwrap_or(cpu_before);
        }
    }

    /// Takes the files away from a Postgres that still runs: a process that waits for a page could
    /// not be killed.
    fn cut_off(&self) {
        if let (Some(mount), Some(postmaster)) = (&self.mount, &self.postmaster)
            && !postmaster.is_over()
        {
            mount.abort();
        }
    }

    /// Ends whatever still runs. After a clean stop that is only the mount.
    pub async fn end(&mut self) {
        self.cut_off();
        if let Some(postmaster) = self.postmaster.take()
            && let Err(error) = spawn_blocking(move || postmaster.kill()).await
        {
            tracing::error!(%error, "cannot kill postgres");
        }

        if let Some(mount) = self.mount.take()
            && let Err(error) = mount.unmount().await
        {
            tracing::warn!(%error, "the mount stays; the next start removes it");
        }
    }
}

impl Drop for Compute {
    fn drop(&mut self) {
        self.cut_off();
        // Before the mount, which Postgres uses.
        self.postmaster.take();
    }
}
