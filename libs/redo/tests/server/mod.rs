//! A stock Postgres for tests and benchmarks.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pgformat::control::ControlFile;
use redo::verify::segment_start;
use types::Lsn;

/// A stock server in a directory of its own. Dropping it stops the server and removes the
/// directory.
pub struct Server {
    /// The directory of Postgres's programs.
    pub bin: PathBuf,
    /// Holds `data`, and `replica`, a copy of `data` from before the first start.
    pub dir: tempfile::TempDir,
    /// The uid and gid to run as if the test runs as root, which Postgres refuses.
    user: Option<(u32, u32)>,
}

impl Server {
    /// A new cluster with these settings.
    pub fn new(postgres: &Path, settings: &[&str]) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let id = |flag| {
            String::from_utf8(Command::new("id").args([flag, "postgres"]).output().unwrap().stdout)
                .unwrap()
        };
        let root = std::fs::metadata(dir.path()).unwrap().uid() == 0;
        let user =
            root.then(|| (id("-u").trim().parse().unwrap(), id("-g").trim().parse().unwrap()));
        if let Some((uid, gid)) = user {
            chown(dir.path(), Some(uid), Some(gid)).unwrap();
        }

        let server = Server { bin: postgres.join("bin"), dir, user };
        server.run(
            "initdb",
            &[
                "-D",
                "data",
                "-U",
                "postgres",
                "-A",
                "trust",
                "--no-sync",
                "--no-instructions",
                "--no-locale",
                "-E",
                "UTF8",
            ],
        );

        let file = server.path("data/postgresql.conf");
        let lines = settings.iter().map(|setting| format!("{}'\n", setting.replacen('=', "='", 1)));
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &lines.collect::<String>())
            .unwrap();

        // With checksums, setting a hint moves the page's LSN, but recovery does not repeat that.
        // Far fewer pages could then be compared.
        if server.control_file().data_checksums() {
            server.run("pg_checksums", &["--disable", "--no-sync", "data"]);
        }

        server.run("/bin/cp", &["-a", "data", "replica"]);
        server
    }

    /// The path of `name` in the server's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command for one of Postgres's programs, not started yet.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command
            .current_dir(self.dir.path())
            .env("PGHOST", self.dir.path())
            .env("PGUSER", "postgres")
            .env("PGDATABASE", "postgres");
        if let Some((uid, gid)) = self.user {
            command.uid(uid).gid(gid);
        }
        command
    }

    /// Runs a program, which must succeed.
    pub fn run(&self, program: &str, arguments: &[&str]) {
        let output = self.command(program).args(arguments).stdin(Stdio::null()).output().unwrap();
        assert!(
            output.status.success(),
            "{program} {arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Starts the server and waits until it is ready.
    pub fn start(&self, options: &str) {
        let options = format!("-k {} {options}", self.dir.path().display());
        self.run("pg_ctl", &["-D", "data", "-w", "-l", "log", "-o", &options, "start"]);
    }

    /// Start of the last checkpoint's record, where a clean stop ended the WAL.
    pub fn check_point_lsn(&self) -> Lsn {
        self.control_file().check_point_lsn
    }

    /// The server's `pg_control`.
    pub fn control_file(&self) -> ControlFile {
        ControlFile::decode(&std::fs::read(self.path("data/global/pg_control")).unwrap()).unwrap()
    }

    /// Stops the server: `fast`, or `immediate` as if it had crashed.
    pub fn stop(&self, mode: &str) {
        self.run("pg_ctl", &["-D", "data", "-w", "-m", mode, "stop"]);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ =
            self.command("pg_ctl").args(["-D", "data", "-w", "-m", "immediate", "stop"]).output();
    }
}

/// Reads segments in order, until there is no more WAL or `each` (start, size, content) says false.
pub fn for_each_segment(wal: &Path, mut each: impl FnMut(Lsn, u32, &[u8]) -> bool) {
    let mut names: Vec<String> = std::fs::read_dir(wal)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.retain(|name| name.len() == 24);
    names.sort();

    for name in names {
        let content = std::fs::read(wal.join(&name)).unwrap();
        let Some((start, size)) = segment_start(&name, &content) else { break };
        if !each(start, size, &content) {
            break;
        }
    }
}
