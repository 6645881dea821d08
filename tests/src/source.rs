//! A stock Postgres that stands for the database which somebody has already.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::chown;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use tempfile::TempDir;

use crate::{Cluster, as_postgres, eventually, free_port, postgres_tool, postgres_user, template};

/// The password of the role `mover`, which may replicate.
pub const PASSWORD: &str = "a-word-that-no-log-has";
/// All rows of the table that each source has. At first that is `1`.
pub const ROWS: &str = "SELECT string_agg(a::text, ',' ORDER BY a) FROM t";
/// Makes a table of 82 MB, of which 64 cannot be compressed.
pub const NOISE: &str = "CREATE TABLE noise AS
    SELECT i, string_agg(sha256((random() + j)::text::bytea), '')
    FROM generate_series(1, 40000) i, generate_series(1, 50) j GROUP BY i";
/// How many replication slots Varve has on a source.
pub const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^varve'";

const HBA: &str = "\
host all admin 127.0.0.1/32 trust
host replication admin 127.0.0.1/32 trust
host all all 127.0.0.1/32 md5
host replication all 127.0.0.1/32 md5
";

/// Its superuser is `admin`, and its database `app`. It stops with its test.
pub struct Source {
    /// Has its data directory, and room for others.
    pub dir: TempDir,
    /// Its port on loopback.
    pub port: u16,
}

impl Source {
    /// Makes and starts one. `settings` are lines of `postgresql.conf`.
    pub fn new(settings: &str) -> Source {
        Source::with_options(&[], settings)
    }

    /// The same with further options of `initdb`.
    pub fn with_options(options: &[&str], settings: &str) -> Source {
        static IS_FIRST: AtomicBool = AtomicBool::new(true);
        let source = Source::without_data();
        let data = source.dir.path().join("data");
        let initdb = |dir: &Path| {
            fs::create_dir(dir).and_then(|()| chown(dir, postgres_user(), None)).expect("a folder");
            let dir = dir.display().to_string();
            let usual = ["-D", &dir, "-U", "admin", "-E", "UTF8", "--locale=C", "-k", "-N"];
            as_postgres("initdb", &[&usual, options].concat());
        };
        // Two sources of one test must be different database systems.
        let may_copy = options.is_empty() && IS_FIRST.swap(false, Ordering::Relaxed);
        if !(may_copy && template::copy_to("source", &data, initdb)) {
            initdb(&data);
        }
        source.configure(&format!("fsync = off\nshared_buffers = 16MB\n{settings}"));
        source.start_copy();

        let role = format!(
            "CREATE ROLE mover LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_read_all_settings"
        );
        let url = source.url_of("admin", "postgres");
        postgres_tool("psql", &[&url, "-Xqc", "CREATE DATABASE app", "-c", &role]);
        source.sql("CREATE TABLE t (a int PRIMARY KEY); INSERT INTO t VALUES (1)");
        source
    }

    /// One whose data directory is still to be made.
    pub fn without_data() -> Source {
        let source = Source { dir: tempfile::tempdir().expect("a directory"), port: free_port() };
        chown(source.dir.path(), postgres_user(), None).expect("Postgres's directory");
        source
    }

    /// Starts a standby of the server at `url`.
    pub fn standby_of(url: &str) -> Source {
        let standby = Source::without_data();
        as_postgres(
            "pg_basebackup",
            &["-d", url, "-D", &standby.path("data"), "-RN", "-c", "fast"],
        );
        // The regression suite makes such a tablespace.
        standby.configure("allow_in_place_tablespaces = on");
        standby.start_copy();
        standby
    }

    /// Starts it on its own port, wherever its data directory has come from.
    pub fn start_copy(&self) {
        fs::write(self.path("data/pg_hba.conf"), HBA).expect("pg_hba.conf");
        self.configure(&format!(
            "port = {}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''",
            self.port
        ));
        self.start();
    }

    /// A path in its directory. The data directory is `data`.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Adds lines to `postgresql.conf`.
    pub fn configure(&self, lines: &str) {
        let file = fs::OpenOptions::new().append(true).open(self.path("data/postgresql.conf"));
        writeln!(file.expect("postgresql.conf"), "{lines}").expect("room");
    }

    /// Starts it again.
    pub fn start(&self) {
        as_postgres("pg_ctl", &["-D", &self.path("data"), "-w", "-l", &self.path("log"), "start"]);
    }

    /// Stops it in this mode of `pg_ctl`, which must not take long.
    pub fn stop(&self, mode: &str) {
        as_postgres("pg_ctl", &["-D", &self.path("data"), "-w", "-t", "30", "-m", mode, "stop"]);
    }

    /// Sends a signal to its postmaster.
    pub fn signal(&self, signal: i32) {
        let file = fs::read_to_string(self.path("data/postmaster.pid")).expect("it runs");
        send_signal(file.lines().next().expect("a line"), signal);
    }

    /// Sends a signal to its process of this `backend_type`.
    pub fn signal_process(&self, kind: &str, signal: i32) {
        send_signal(
            &self.sql(&format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{kind}'")),
            signal,
        );
    }

    /// Its URL for a `login`, which is a role and perhaps its password.
    pub fn url_of(&self, login: &str, database: &str) -> String {
        format!("postgresql://{login}@127.0.0.1:{}/{database}", self.port)
    }

    /// The URL with which it is imported.
    pub fn url(&self) -> String {
        self.url_of(&format!("mover:{PASSWORD}"), "app")
    }

    /// Its superuser's URL.
    pub fn admin(&self) -> String {
        self.url_of("admin", "app")
    }

    /// Runs SQL that must succeed as its superuser, and returns the unaligned output.
    pub fn sql(&self, sql: &str) -> String {
        postgres_tool("psql", &[&self.admin(), "-XAtqc", sql]).trim().into()
    }

    /// Waits until `sql` gives this answer.
    pub fn await_answer(&self, sql: &str, answer: &str) {
        eventually(&format!("{sql} gives {answer}"), || self.sql(sql) == answer);
    }

    /// Starts a cluster whose project `prod` follows it.
    pub fn follow(&self) -> Cluster {
        let cluster = Cluster::start(&[]);
        cluster.varve(&["import", &self.url(), "--project", "prod", "--follow"]);
        cluster
    }
}

/// Sends a signal to a process of the calling test.
pub fn send_signal(pid: &str, signal: i32) {
    // SAFETY: a plain system call on a process that the test has started.
    assert_eq!(unsafe { libc::kill(pid.parse().expect("a process id"), signal) }, 0);
}

impl Drop for Source {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            eprintln!("--- source\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
        if Path::new(&self.path("data/postmaster.pid")).exists() {
            // A test that has failed may have left it frozen.
            let file = fs::read_to_string(self.path("data/postmaster.pid")).unwrap_or_default();
            if let Some(pid) = file.lines().next().and_then(|pid| pid.parse().ok()) {
                // SAFETY: as in `send_signal`.
                unsafe { libc::kill(pid, libc::SIGCONT) };
            }
            self.stop("immediate");
        }
    }
}

impl Cluster {
    /// Makes a branch, and returns its [`ROWS`].
    pub fn rows_of_new(&self, branch: &str) -> String {
        self.varve(&["branch", "create", branch]);
        self.sql(branch, ROWS)
    }

    /// Waits until `varve status` has a problem with these words.
    pub fn await_problem(&self, words: &str) {
        eventually(words, || self.problems().contains(words));
    }

    /// The files at or below `path` that have this text. Those of Postgres are left out, since
    /// reading them would fetch their pages.
    pub fn files_with(&self, path: &str, text: &str) -> Vec<String> {
        let mut grep = std::process::Command::new("grep");
        grep.args(["-rlF", "-D", "skip", "--exclude-dir=local", text]).arg(self.dir.join(path));
        let output = grep.output().expect("grep runs");
        String::from_utf8_lossy(&output.stdout).lines().map(String::from).collect()
    }
}
