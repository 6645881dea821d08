//! A stock Postgres in a temporary directory, reached through a socket there.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of a core crate against the real thing has to find and run it"
)]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pgformat::control::ControlFile;
use pgformat::segment;
use pgformat::wal::{RawRecord, StreamDecoder, WalError};
use types::{FileTag, Fork, Lsn, PgTimelineId, SlruKind};

/// A stock Postgres cluster. Dropping it stops the server.
pub struct Cluster {
    install: PathBuf,
    directory: tempfile::TempDir,
}

impl Cluster {
    /// `options` are for `initdb`.
    pub fn new(options: &[&str]) -> Cluster {
        let install = std::env::var("VARVE_TEST_POSTGRES")
            .expect("set VARVE_TEST_POSTGRES to what `vendor/postgres/build --tests` prints");
        let directory =
            tempfile::Builder::new().prefix("varve-ingest-").tempdir_in("/tmp").unwrap();
        let cluster = Cluster { install: install.into(), directory };
        if cluster.is_root() {
            let owned = Command::new("chown")
                .args(["postgres"])
                .arg(cluster.directory.path())
                .status()
                .unwrap();
            assert!(
                owned.success(),
                "Postgres refuses to run as root: a user `postgres` is needed"
            );
        }

        let data = cluster.data_text();
        let always = [
            "-U",
            "postgres",
            "-A",
            "trust",
            "--no-sync",
            "--no-locale",
            "-E",
            "UTF8",
            "-D",
            &data,
        ];
        cluster.run("initdb", &[&always, options].concat(), "");
        cluster
    }

    pub fn disable_checksums(&self) {
        self.run("pg_checksums", &["--disable", "--no-sync", &self.data_text()], "");
    }

    fn is_root(&self) -> bool {
        Command::new("id").arg("-u").output().unwrap().stdout == b"0\n"
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn data_text(&self) -> String {
        self.data().display().to_string()
    }

    fn run(&self, program: &str, arguments: &[&str], input: &str) -> String {
        let program = self.install.join("bin").join(program);
        let mut command = if self.is_root() {
            let mut command = Command::new("setpriv");
            command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]).arg(&program);
            command
        } else {
            Command::new(&program)
        };

        let input_file = self.directory.path().join("input");
        std::fs::write(&input_file, input).unwrap();

        let output = self.directory.path().join("output");
        // Into files, not pipes: the server that pg_ctl starts keeps them open.
        let open = |path: &Path| {
            Stdio::from(std::fs::OpenOptions::new().create(true).append(true).open(path).unwrap())
        };
        std::fs::write(&output, "").unwrap();
        let stdin = std::fs::OpenOptions::new().read(true).open(&input_file).unwrap();
        command.args(arguments).current_dir("/tmp").stdin(stdin).stdout(open(&output));
        let errors = self.directory.path().join("errors");
        std::fs::write(&errors, "").unwrap();

        let status = command.stderr(open(&errors)).status().unwrap();
        let read =
            |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
        assert!(status.success(), "{} {arguments:?}: {}", program.display(), read(&errors));
        read(&output)
    }

    pub fn start(&self, options: &str) {
        let socket = self.directory.path().display();
        let options = format!("-k {socket} -c listen_addresses='' {options}");
        let log = self.directory.path().join("data/log").display().to_string();
        self.run(
            "pg_ctl",
            &["start", "-w", "-D", &self.data_text(), "-l", &log, "-o", &options],
            "",
        );
    }

    pub fn stop(&self) {
        self.run("pg_ctl", &["stop", "-w", "-m", "fast", "-D", &self.data_text()], "");
    }

    /// Stops it without a checkpoint: the next start runs crash recovery.
    pub fn crash(&self) {
        self.run("pg_ctl", &["stop", "-w", "-m", "immediate", "-D", &self.data_text()], "");
    }

    pub fn sql(&self, database: &str, text: &str) -> String {
        let socket = self.directory.path().display().to_string();
        self.run(
            "psql",
            &[
                "-X",
                "-q",
                "-At",
                "-v",
                "ON_ERROR_STOP=1",
                "-U",
                "postgres",
                "-h",
                &socket,
                "-d",
                database,
            ],
            text,
        )
    }

    pub fn rows(&self, database: &str, query: &str) -> Vec<Vec<String>> {
        self.sql(database, query)
            .lines()
            .map(|line| line.split('|').map(str::to_owned).collect())
            .collect()
    }

    /// Oid and name of each database that one can connect to.
    pub fn databases(&self) -> Vec<(u32, String)> {
        let rows = self.rows("postgres", "select oid, datname from pg_database where datallowconn");
        rows.into_iter().map(|row| (row[0].parse().unwrap(), row[1].clone())).collect()
    }

    /// End of a commit, a time after it (microseconds since 1970), end of a later commit.
    pub fn commits_around_a_time(&self) -> (Lsn, i64, Lsn) {
        let rows = self.rows(
            "postgres",
            "insert into t values (-10, '', 0); select pg_current_wal_insert_lsn(); select \
             pg_sleep(0.02);
             select (extract(epoch from clock_timestamp()) * 1000000)::int8; select pg_sleep(0.02);
             insert into t values (-11, '', 0); select pg_current_wal_insert_lsn();",
        );

        let rows: Vec<_> =
            rows.iter().map(|row| row[0].as_str()).filter(|text| !text.is_empty()).collect();
        (rows[0].parse().unwrap(), rows[1].parse().unwrap(), rows[2].parse().unwrap())
    }

    pub fn read(&self, path: &str) -> Vec<u8> {
        std::fs::read(self.data().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// All files below PGDATA, by path.
    pub fn files(&self) -> Vec<String> {
        fn walk(root: &Path, directory: &Path, files: &mut Vec<String>) {
            for entry in std::fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    walk(root, &path, files);
                } else {
                    files.push(path.strip_prefix(root).unwrap().display().to_string());
                }
            }
        }

        let mut files = Vec::new();
        walk(&self.data(), &self.data(), &mut files);
        files
    }

    /// Files of relations with their content; none of them is longer than a gigabyte.
    pub fn relation_files(&self) -> Vec<(FileTag, Vec<u8>)> {
        let tag = |path: &str| {
            let (directory, name) = path.rsplit_once('/')?;
            let (spc, db) = match directory.split('/').collect::<Vec<_>>().as_slice() {
                ["global"] => (1664, 0),
                ["base", db] => (1663, db.parse().ok()?),
                ["pg_tblspc", spc, _, db] => (spc.parse().ok()?, db.parse().ok()?),
                _ => return None,
            };

            let (rel, fork) = match name.split_once('_') {
                None => (name, Fork::Main),
                Some((rel, "vm")) => (rel, Fork::Vm),
                Some((rel, "fsm")) => (rel, Fork::Fsm),
                Some((rel, "init")) => (rel, Fork::Init),
                _ => return None,
            };
            Some(FileTag::new(spc, db, rel.parse().ok()?, fork))
        };
        self.files().iter().filter_map(|path| Some((tag(path)?, self.read(path)))).collect()
    }

    /// Segments of SLRUs with their content.
    pub fn slru_files(&self) -> Vec<(FileTag, Vec<u8>)> {
        let tag = |path: &str| {
            let (directory, name) = path.rsplit_once('/')?;
            let kind = SlruKind::ALL.into_iter().find(|kind| kind.directory() == directory)?;
            Some(FileTag::slru(kind, u32::from_str_radix(name, 16).ok()?))
        };
        self.files().iter().filter_map(|path| Some((tag(path)?, self.read(path)))).collect()
    }

    /// All records from `start` on.
    pub fn wal(&self, start: Lsn) -> Vec<RawRecord> {
        let size = ControlFile::decode(&self.read("global/pg_control")).unwrap().segment_size();
        let mut decoder = StreamDecoder::new(start, size);
        let mut records = Vec::new();
        loop {
            let at = decoder.position();
            let name = segment::file_name(PgTimelineId(1), at.segment_number(size), size);
            let Ok(bytes) = std::fs::read(self.data().join("pg_wal").join(name)) else {
                return records;
            };
            decoder.feed(at, &bytes[at.segment_offset(size) as usize..]).unwrap();
            loop {
                match decoder.next() {
                    Ok(Some(record)) => records.push(record),
                    Ok(None) => break,
                    Err(WalError::Zeros { .. }) => return records,
                    // A recycled file: pages of an older segment.
                    Err(WalError::PageHeader { .. }) => return records,
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.data().join("postmaster.pid").exists() {
            self.crash();
        }
    }
}
