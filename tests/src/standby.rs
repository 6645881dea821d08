//! A stock Postgres that replays all WAL of a branch, starting from a base backup taken before the
//! run. Its files are not on the cluster's disk.
//!
//! It follows the branch throughout the run, since by the end the archive no longer has all the
//! WAL.

use std::path::PathBuf;

use types::Lsn;

use crate::{Cluster, as_postgres, eventually, free_port, postgres_tool, postgres_user};

/// The running Postgres. It ends when this is dropped.
pub struct Standby {
    dir: tempfile::TempDir,
    timeline_id: String,
    port: u16,
    url: String,
}

/// What a standby has at one moment.
#[derive(Clone, Copy)]
pub struct Replayed {
    /// The end of the WAL that it has replayed.
    pub lsn: Lsn,
    /// Size of the database in which clients work.
    pub data_bytes: u64,
    /// Size of the other databases and the shared catalogs, which are the same on all branches.
    pub common_bytes: u64,
}

impl Standby {
    /// Starts one that streams from the safekeepers.
    pub fn start(cluster: &Cluster, branch: &str) -> Standby {
        let standby = Standby::copy(cluster, branch);
        standby.stream_from(cluster);
        standby.run()
    }

    /// Starts one that takes the segments which the caller puts into its [`Standby::wal_dir`].
    pub fn start_on_files(cluster: &Cluster, branch: &str) -> Standby {
        let standby = Standby::copy(cluster, branch);
        let wal = standby.wal_dir();
        std::fs::create_dir(&wal).expect("a directory");
        standby.write_settings(&format!("restore_command = 'cp {}/%f %p'", wal.display()));
        standby.run()
    }

    fn run(self) -> Standby {
        // Without the first segment, it does not accept connections.
        let wait = if self.wal_dir().exists() { "--no-wait" } else { "--wait" };
        self.pg_ctl(&["-l", &self.dir.path().join("log").to_string_lossy(), wait, "start"]);
        self
    }

    fn copy(cluster: &Cluster, branch: &str) -> Standby {
        let dir = tempfile::Builder::new().prefix("varve-standby-").tempdir().expect("a directory");
        std::os::unix::fs::chown(dir.path(), postgres_user(), None).expect("Postgres's directory");

        let primary = cluster.url(branch);
        let port = free_port();
        let url = format!("{}:{port}/postgres", primary.rsplit_once(':').expect("a port").0);
        let standby = Standby { dir, timeline_id: cluster.timeline_of(branch), port, url };

        let data = standby.data_dir();
        as_postgres(
            "pg_basebackup",
            &[
                "-c",
                "fast",
                "-X",
                "none",
                "--no-sync",
                "-d",
                &primary,
                "-D",
                &data.to_string_lossy(),
            ],
        );

        std::fs::write(data.join("standby.signal"), "").expect("a signal file");
        standby
    }

    /// See [`Standby::start_on_files`].
    pub fn wal_dir(&self) -> PathBuf {
        self.dir.path().join("wal")
    }

    /// Its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn pg_ctl(&self, arguments: &[&str]) {
        as_postgres(
            "pg_ctl",
            &[&["-w", "-D", &self.data_dir().to_string_lossy()], arguments].concat(),
        );
    }

    fn stream_from(&self, cluster: &Cluster) {
        let safekeepers = [1, 2, 3].map(|number| cluster.process(&format!("safekeeper-{number}")));
        let addresses = safekeepers
            .each_ref()
            .map(|process| process["listen_pg"].as_str().expect("an address"))
            .join(",");
        let token = cluster.varve(&["token"]);
        self.write_settings(&format!(
            "primary_conninfo = \
             'postgresql://standby:{token}@{addresses}/?options=timeline_id%3D{}'",
            self.timeline_id
        ));
    }

    /// `source` is the line that says where WAL comes from.
    fn write_settings(&self, source: &str) {
        let port = self.port;
        let settings = format!(
            "{source}
             port = {port}
             listen_addresses = '127.0.0.1'
             unix_socket_directories = ''
             max_wal_senders = 20
             wal_retrieve_retry_interval = 200
             fsync = off\n"
        );
        std::fs::write(self.data_dir().join("postgresql.conf"), settings).expect("settings");
    }

    /// Gives one that streams a new token.
    pub fn renew_token(&self, cluster: &Cluster) {
        self.stream_from(cluster);
        self.pg_ctl(&["reload"]);
    }

    /// What it has now.
    pub fn replayed(&self) -> Replayed {
        let sql = "SELECT pg_last_wal_replay_lsn(), pg_database_size('postgres'), \
                   pg_database_size('template0') + pg_database_size('template1') + \
                   pg_tablespace_size('pg_global')";
        let row = postgres_tool("psql", &[&self.url, "-XAtqc", sql]);
        let [lsn, data, common] = row.trim().split('|').collect::<Vec<_>>()[..] else {
            panic!("a standby answers {row}")
        };

        Replayed {
            lsn: lsn.parse().expect("an LSN"),
            data_bytes: data.parse().expect("a size"),
            common_bytes: common.parse().expect("a size"),
        }
    }

    /// Replays the WAL of a cleanly stopped endpoint up to its `end`, writes all pages to their
    /// files, and stops.
    pub fn finish(&self, end: Lsn) {
        eventually(&format!("the standby has replayed up to {end}"), || self.replayed().lsn >= end);
        self.pg_ctl(&["-m", "fast", "stop"]);
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "--- standby of {}\n{}",
                self.timeline_id,
                lines[lines.len().saturating_sub(10)..].join("\n")
            );
        }

        if self.data_dir().join("postmaster.pid").exists() {
            self.pg_ctl(&["-m", "immediate", "stop"]);
        }
    }
}
