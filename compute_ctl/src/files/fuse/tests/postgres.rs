//! Stock Postgres on a mount whose pages come from a cluster that was stopped cleanly.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use pagefs::TABLESPACES_DIRECTORY;

use super::*;
use crate::postgres::owner::Owner;
use crate::testing::{postgres_dir, read_pages};

/// Serves the files of a stopped cluster like a pageserver, with random latency.
struct Cluster {
    data: PathBuf,
    latency_max: Duration,
}

#[async_trait]
impl PageSource for Cluster {
    async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        _: Lsn,
    ) -> Result<Bytes, PageClientError> {
        tokio::time::sleep(self.latency_max.mul_f64(rand::random())).await;
        let path = pagefs::path(crate::testing::major(), file, 0).unwrap();
        // In the cluster itself, tablespaces are where their links lead.
        Ok(read_pages(&self.data.join(path.replace(TABLESPACES_DIRECTORY, "pg_tblspc")), blocks))
    }

    async fn keep_slots(&self, _: Bytes) -> Result<(), PageClientError> {
        unreachable!("nobody is told of slots")
    }
}

impl Cluster {
    /// Describes everything in the cluster except the WAL, which stays on plain disk behind a link.
    fn describe(&self, wal: PathBuf) -> DataDirectory {
        let mut all = DataDirectory {
            major: crate::testing::major(),
            links: vec![("pg_wal".into(), wal)],
            ..DataDirectory::default()
        };
        self.collect("", &mut all);
        all
    }

    fn collect(&self, below: &str, all: &mut DataDirectory) {
        for entry in fs::read_dir(self.data.join(below)).unwrap() {
            let entry = entry.unwrap();
            let path = Path::new(below).join(entry.file_name()).to_str().unwrap().to_owned();
            let kind = entry.file_type().unwrap();
            if kind.is_dir() && path != "pg_wal" {
                all.directories.push(path.clone());
                self.collect(&path, all);
            } else if let Some((file, 0)) = pagefs::parse(&path) {
                let blocks = (entry.metadata().unwrap().size() / BLOCK_SIZE as u64) as u32;
                all.paged_files.push(PagedFile { file, source: file, blocks });
            } else if kind.is_file() {
                all.small_files.push((path, fs::read(entry.path()).unwrap().into()));
            }
        }
    }
}

/// An installation of Postgres and the user that runs it.
#[derive(Clone)]
struct Installation {
    bin: PathBuf,
    owner: Owner,
    /// For sockets and whatever Postgres needs outside its data directory.
    dir: PathBuf,
}

impl Installation {
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin.join(program));
        if self.owner.is_other_user {
            command.uid(self.owner.uid).gid(self.owner.gid);
        }
        command.current_dir("/").env("LC_ALL", "C").stdin(std::process::Stdio::null());
        command
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Output {
        let output = self.command(program).args(arguments).output().unwrap();
        let log = || fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        assert!(output.status.success(), "{program} {arguments:?}: {output:?}\n{}", log());
        output
    }

    fn directory(&self, name: &str) -> PathBuf {
        let path = self.dir.join(name);
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();

        if self.owner.is_other_user {
            chown(&path, Some(self.owner.uid), Some(self.owner.gid)).unwrap();
        }
        path
    }

    fn start(&self, data: &Path) {
        let settings = format!(
            "-c listen_addresses= -c unix_socket_directories={} -c fsync=off -c \
             full_page_writes=off -c shared_buffers=16MB -c autovacuum_naptime=1",
            self.dir.join("run").display()
        );

        // Not through pg_ctl, which would detach it: only descendants of this process may delete
        // files of the mount.
        let log = self.dir.join("log");
        let mut command = self.command("postgres");
        command
            .arg("-D")
            .arg(data)
            .args(settings.split(' '))
            .stderr(fs::OpenOptions::new().append(true).open(&log).unwrap());
        let mut postmaster = command.spawn().unwrap();

        while !fs::read_to_string(data.join("postmaster.pid"))
            .is_ok_and(|text| text.contains("\nready"))
        {
            assert!(
                postmaster.try_wait().unwrap().is_none(),
                "{}",
                fs::read_to_string(&log).unwrap()
            );
            std::thread::sleep(Duration::from_millis(10));
        }

        std::thread::spawn(move || postmaster.wait());
    }

    fn stop(&self, data: &Path) {
        self.run("pg_ctl", &["-D", data.to_str().unwrap(), "-m", "fast", "-w", "stop"]);
    }

    fn sql(&self, database: &str, sql: &str) -> String {
        let socket = self.dir.join("run");
        let arguments = [
            "-X",
            "-q",
            "-A",
            "-t",
            "-v",
            "ON_ERROR_STOP=1",
            "-U",
            "postgres",
            "-h",
            socket.to_str().unwrap(),
            "-d",
            database,
            "-c",
            sql,
        ];
        String::from_utf8(self.run("psql", &arguments).stdout).unwrap().trim().to_owned()
    }
}

const LOAD: &str = "
    CREATE EXTENSION amcheck;
    CREATE TABLE t (id int PRIMARY KEY, word text, numbers int[], place point, amount int);
    INSERT INTO t SELECT i, md5(i::text), ARRAY[i, i % 100], point(i % 300, i / 300), i % 1000 \
                    FROM generate_series(1, 20000) i;
    CREATE INDEX t_hash ON t USING hash (word);
    CREATE INDEX t_gin ON t USING gin (numbers);
    CREATE INDEX t_gist ON t USING gist (place);
    CREATE INDEX t_spgist ON t USING spgist (place);
    CREATE INDEX t_brin ON t USING brin (amount);
    CREATE INDEX t_word ON t (word);
    CREATE TABLE gone AS SELECT * FROM t";

const CHANGE: &[&str] = &[
    "UPDATE t SET amount = amount + 1 WHERE id % 3 = 0",
    "DELETE FROM t WHERE id > 15000",
    "VACUUM t",
    "INSERT INTO t SELECT i, md5(i::text), ARRAY[i, i % 100], point(i % 300, i / 300), i % 1000 \
     FROM generate_series(30001, 40000) i",
    "DROP TABLE gone",
    "CREATE TABLE u AS SELECT * FROM t",
    "VACUUM FULL t",
    "CREATE DATABASE copied TEMPLATE postgres STRATEGY file_copy",
    "CREATE DATABASE logged STRATEGY wal_log",
    "DROP DATABASE logged",
    "REINDEX TABLE t",
    "TRUNCATE u",
    "ALTER TABLE u SET UNLOGGED",
    "INSERT INTO u SELECT * FROM t",
    "CHECKPOINT",
];

/// Checks that the indexes of every access method agree with the table. Returns the table's totals.
fn check(postgres: &Installation, database: &str) -> String {
    let damage = "SELECT count(*) FROM verify_heapam('t')";
    assert_eq!(postgres.sql(database, damage), "0");
    postgres.sql(
        database,
        "SELECT bt_index_check(oid, true) FROM pg_class WHERE relkind = 'i' AND relam = 403 AND \
         relname NOT LIKE 'pg_toast%'",
    );

    let by = |setting: &str, condition: &str| {
        postgres.sql(
            database,
            &format!(
                "SET enable_seqscan = {setting}; SET enable_indexscan = {setting}; SELECT \
                 count(*) FROM t WHERE {condition}"
            ),
        )
    };

    for condition in [
        "word = md5('77')",
        "numbers @> ARRAY[42]",
        "place <@ box '(10,10),(20,20)'",
        "amount BETWEEN 5 AND 9",
    ] {
        assert_eq!(
            by("on", condition),
            postgres.sql(database, &format!("SELECT sum((({condition}))::int) FROM t")),
            "{condition}"
        );
    }

    postgres.sql(database, "SELECT count(*), sum(amount), sum(id) FROM t")
}

fn exercise(postgres: &Installation, data: &Path) {
    postgres.start(data);
    let before = check(postgres, "postgres");

    let location = postgres.directory("space");
    postgres.sql("postgres", &format!("CREATE TABLESPACE space LOCATION '{}'", location.display()));
    for sql in CHANGE {
        postgres.sql("postgres", sql);
    }
    postgres.sql("postgres", "ALTER TABLE u SET TABLESPACE space");

    let after = check(postgres, "postgres");
    assert_ne!(before, after);
    assert_eq!(
        fs::read_dir(&location).unwrap().count(),
        0,
        "the tablespace's files are in the mount"
    );

    postgres.stop(data);
    postgres.start(data);
    assert_eq!(check(postgres, "postgres"), after);
    assert_eq!(postgres.sql("postgres", "SELECT count(*) FROM u"), "25000");

    check(postgres, "copied");
    postgres.sql("postgres", "DROP DATABASE copied");
    postgres.stop(data);

    let log = fs::read_to_string(postgres.dir.join("log")).unwrap();
    let bad = |line: &str| {
        ["ERROR", "FATAL", "PANIC", "WARNING"].iter().any(|level| line.contains(level))
    };

    // Autovacuum is ended by a stop, and by a statement that has waited a second for its lock.
    let is_expected = |line: &str| {
        line.contains("due to administrator command") || line.contains("canceling autovacuum task")
    };
    let trouble: Vec<&str> = log.lines().filter(|line| bad(line) && !is_expected(line)).collect();
    assert!(trouble.is_empty(), "{trouble:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stock_postgres_runs_on_a_mount() {
    let installation = postgres_dir();
    available().expect("this test needs FUSE");

    let dir =
        tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o755)).tempdir().unwrap();
    let owner = Owner::find("postgres").unwrap();
    let postgres = Installation { bin: installation.join("bin"), owner, dir: dir.path().into() };
    postgres.directory("run");
    fs::File::create(dir.path().join("log")).unwrap();
    chown(dir.path().join("log"), Some(owner.uid), Some(owner.gid)).unwrap();

    let stock = postgres.directory("stock");
    let wal = dir.path().join("wal");
    let mountpoint = postgres.directory("data");
    let making = postgres.clone();
    let data = stock.clone();
    let waldir = wal.clone();
    spawn_blocking(move || {
        let arguments = [
            "-U",
            "postgres",
            "--locale=C",
            "-E",
            "UTF8",
            "--no-sync",
            "--no-instructions",
            "-A",
            "trust",
        ];
        making.directory("wal");
        making.run(
            "initdb",
            &[&arguments[..], &["-X", waldir.to_str().unwrap(), "-D", data.to_str().unwrap()]]
                .concat(),
        );
        making.start(&data);
        making.sql("postgres", LOAD);
        making.stop(&data);
    })
    .await
    .unwrap();

    let source = Cluster { data: stock, latency_max: Duration::from_millis(1) };
    let directory = source.describe(wal);
    let options = Options {
        backpressure: Default::default(),
        mountpoint: mountpoint.clone(),
        cache_dir: dir.path().join("cache"),
        cache: Arc::new(Cache::new(u64::MAX)),
        uid: owner.uid,
        gid: owner.gid,
        kept_slots: None,
        scratch_quota: 0,
        room: None,
        problems: Problems::default(),
    };
    let mounted = mount(options, directory, Arc::new(source)).await.unwrap();

    let running = spawn_blocking(move || exercise(&postgres, &mountpoint));
    tokio::select! {
        ended = running => ended.unwrap(),
        reason = mounted.failed() => panic!("{reason}"),
    }

    mounted.unmount().await.unwrap();
}
