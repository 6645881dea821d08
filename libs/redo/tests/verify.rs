//! Verifies redo against Postgres: a server runs `workload.sql` with
//! `wal_consistency_checking=all`, then every page is rebuilt and compared. A copy of the server
//! from before the workload recovers from the same WAL and is compared too.
//!
//! `VARVE_TEST_POSTGRES` names the installation directory of a stock PostgreSQL
//! (`vendor/postgres/build --tests` prints it). If that installation lacks Postgres's own tests,
//! `VARVE_TEST_SUITES` names another one to take them from.

#![expect(
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a test may do IO, and fails by panicking"
)]

mod hostile;
mod server;

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;

use pgformat::Page;
use redo::verify::Verifier;
use server::{Server, for_each_segment};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Lsn, Major};

/// Every record carries its pages.
const SETTINGS: &[&str] = &[
    "wal_consistency_checking=all",
    "full_page_writes=off",
    "wal_level=logical",
    "wal_recycle=off",
    "wal_keep_size=1TB",
    "max_wal_size=1TB",
    "checkpoint_timeout=1d",
    "autovacuum=off",
    // A test of another major may never end.
    "statement_timeout=2min",
    "fsync=off",
    "listen_addresses=",
    "shared_buffers=256MB",
];

const BLOCKS_PER_SEGMENT: u32 = 131_072;

/// Every type of record that changes a page, except those of [`heap2_types`].
const RECORD_TYPES: &[&str] = &[
    "BRIN/CREATE_INDEX",
    "BRIN/DESUMMARIZE",
    "BRIN/INSERT",
    "BRIN/INSERT+INIT",
    "BRIN/REVMAP_EXTEND",
    "BRIN/SAMEPAGE_UPDATE",
    "BRIN/UPDATE",
    "BRIN/UPDATE+INIT",
    "Btree/DEDUP",
    "Btree/DELETE",
    "Btree/INSERT_LEAF",
    "Btree/INSERT_META",
    "Btree/INSERT_POST",
    "Btree/INSERT_UPPER",
    "Btree/MARK_PAGE_HALFDEAD",
    "Btree/META_CLEANUP",
    "Btree/NEWROOT",
    "Btree/SPLIT_L",
    "Btree/SPLIT_R",
    "Btree/UNLINK_PAGE",
    "Btree/UNLINK_PAGE_META",
    "Btree/VACUUM",
    "Generic/GENERIC",
    "Gin/CREATE_PTREE",
    "Gin/DELETE_LISTPAGE",
    "Gin/DELETE_PAGE",
    "Gin/INSERT",
    "Gin/INSERT_LISTPAGE",
    "Gin/SPLIT",
    "Gin/UPDATE_META_PAGE",
    "Gin/VACUUM_DATA_LEAF_PAGE",
    "Gin/VACUUM_PAGE",
    "Gist/DELETE",
    "Gist/PAGE_DELETE",
    "Gist/PAGE_SPLIT",
    "Gist/PAGE_UPDATE",
    "Hash/ADD_OVFL_PAGE",
    "Hash/DELETE",
    "Hash/INIT_BITMAP_PAGE",
    "Hash/INIT_META_PAGE",
    "Hash/INSERT",
    "Hash/MOVE_PAGE_CONTENTS",
    "Hash/SPLIT_ALLOCATE_PAGE",
    "Hash/SPLIT_CLEANUP",
    "Hash/SPLIT_COMPLETE",
    "Hash/SPLIT_PAGE",
    "Hash/SQUEEZE_PAGE",
    "Hash/UPDATE_META_PAGE",
    "Hash/VACUUM_ONE_PAGE",
    "Heap/CONFIRM",
    "Heap/DELETE",
    "Heap/HOT_UPDATE",
    "Heap/INPLACE",
    "Heap/INSERT",
    "Heap/INSERT+INIT",
    "Heap/LOCK",
    "Heap/UPDATE",
    "Heap/UPDATE+INIT",
    "Heap2/LOCK_UPDATED",
    "Heap2/MULTI_INSERT",
    "Heap2/MULTI_INSERT+INIT",
    "SPGist/ADD_LEAF",
    "SPGist/ADD_NODE",
    "SPGist/MOVE_LEAFS",
    "SPGist/PICKSPLIT",
    "SPGist/SPLIT_TUPLE",
    "SPGist/VACUUM_LEAF",
    "SPGist/VACUUM_REDIRECT",
    "SPGist/VACUUM_ROOT",
    "Sequence/LOG",
    "XLOG/FPI",
    "XLOG/FPI_FOR_HINT",
];

/// The types for pruning, freezing and visibility.
const fn heap2_types(major: Major) -> &'static [&'static str] {
    match major {
        Major::V15 | Major::V16 => {
            &["Heap2/PRUNE", "Heap2/VACUUM", "Heap2/FREEZE_PAGE", "Heap2/VISIBLE"]
        }
        Major::V17 | Major::V18 => &[
            "Heap2/PRUNE_ON_ACCESS",
            "Heap2/PRUNE_VACUUM_CLEANUP",
            "Heap2/PRUNE_VACUUM_SCAN",
            "Heap2/VISIBLE",
        ],
        Major::V19 => {
            &["Heap2/PRUNE_ON_ACCESS", "Heap2/PRUNE_VACUUM_CLEANUP", "Heap2/PRUNE_VACUUM_SCAN"]
        }
    }
}

/// Runs a script of this directory.
fn psql(server: &Server, script: &str) {
    let other = format!("other=host={} user=postgres dbname=postgres", server.dir.path().display());
    std::fs::copy(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(script),
        server.path(script),
    )
    .unwrap();
    server.run("psql", &["-X", "-q", "-v", "ON_ERROR_STOP=1", "-v", &other, "-f", script]);
}

/// Lets the copy recover up to the record at `end`, where it stops.
fn recover(server: &Server, end: Lsn) -> Child {
    std::fs::remove_dir_all(server.path("replica/pg_wal")).unwrap();
    std::os::unix::fs::symlink("../data/pg_wal", server.path("replica/pg_wal")).unwrap();
    std::fs::write(server.path("replica/recovery.signal"), "").unwrap();

    let mut command = server.command("postgres");
    let target = format!("recovery_target_lsn={end}");
    let settings =
        ["hot_standby=off", "restore_command=false", "recovery_target_action=shutdown", &target];
    command
        .args(["-D", "replica", "-k", "."])
        .args(settings.iter().flat_map(|setting| ["-c", setting]));
    command.stderr(std::fs::File::create(server.path("replica.log")).unwrap()).spawn().unwrap()
}

/// Verifies the WAL between two positions; `verifier` knows what came before.
fn verify(wal: &Path, mut verifier: Option<Verifier>, from: Lsn, to: Lsn) -> Verifier {
    for_each_segment(wal, |start, size, content| {
        let offset = |lsn: Lsn| lsn.bytes_since(start).min(size.into()) as usize;
        let verifier = verifier.get_or_insert_with(|| Verifier::new(start, size));
        offset(from) >= offset(to)
            || verifier.read(start.max(from), &content[offset(from)..offset(to)]).unwrap()
    });
    verifier.unwrap()
}

/// A page of a stopped server's relation.
fn read_page(data: &Path, file: FileTag, block: BlockNumber) -> Option<Box<Page>> {
    let dir = match file.spc {
        FileTag::DEFAULT_TABLESPACE => format!("base/{}", file.db),
        FileTag::GLOBAL_TABLESPACE => "global".into(),
        _ => return None,
    };
    let segment = match block / BLOCKS_PER_SEGMENT {
        0 => String::new(),
        number => format!(".{number}"),
    };

    let content = std::fs::File::open(data.join(dir).join(format!(
        "{}{}{segment}",
        file.rel,
        file.fork.suffix()
    )))
    .ok()?;

    let mut page = Box::new([0; BLOCK_SIZE]);
    content
        .read_exact_at(&mut page[..], u64::from(block % BLOCKS_PER_SEGMENT) * BLOCK_SIZE as u64)
        .ok()?;
    Some(page)
}

/// Runs `workload` on a new server and compares all pages with the server's own images, and with
/// those of a copy that recovers.
fn verify_workload(workload: impl FnOnce(&Server, &Path)) -> (Server, Verifier, Lsn) {
    let postgres = std::env::var_os("VARVE_TEST_POSTGRES").map(PathBuf::from);
    let postgres = postgres.expect(
        "VARVE_TEST_POSTGRES is not set: run ./test, or set it to what 'vendor/postgres/build \
         --tests' prints",
    );

    let server = Server::new(&postgres, SETTINGS);
    let start = server.check_point_lsn();

    // lz4 is faster than pglz, but not every build has it.
    let has_lz4 = server
        .command("postgres")
        .args(["-D", "data", "-C", "wal_compression", "-c", "wal_compression=lz4"])
        .output()
        .unwrap();
    server.start(if has_lz4.status.success() {
        "-c wal_compression=lz4"
    } else {
        "-c wal_compression=pglz"
    });

    workload(&server, &std::env::var_os("VARVE_TEST_SUITES").map_or(postgres, PathBuf::from));
    server.stop("fast");

    let end = server.check_point_lsn();
    let mut replica = recover(&server, end);
    let mut verdict = verify(&server.path("data/pg_wal"), None, Lsn::INVALID, end);
    assert!(
        replica.wait().unwrap().success(),
        "{}",
        std::fs::read_to_string(server.path("replica.log")).unwrap()
    );

    verdict.compare_with(start, |file, block| read_page(&server.path("replica"), file, block));
    (server, verdict, end)
}

#[test]
fn postgres_agrees_with_every_page() {
    let (server, verdict, end) = verify_workload(|server, _| psql(server, "workload.sql"));

    server.start("-c wal_log_hints=on");
    psql(&server, "hints.sql");
    server.stop("fast");

    let wal = server.path("data/pg_wal");
    let verdict = verify(&wal, Some(verdict), end, Lsn::MAX);
    println!("{verdict}");
    assert_eq!(verdict.wrong(), 0);

    let types = RECORD_TYPES.iter().chain(heap2_types(server.control_file().major));
    let missing: Vec<_> = types.filter(|name| !verdict.tallies().contains_key(**name)).collect();
    assert!(missing.is_empty(), "the workload no longer writes {missing:?}");

    hostile::mutate(&wal, 1);
}

/// Runs a driver of Postgres's own tests. Tests may fail under these settings; what counts is the
/// WAL that they write.
fn suite(
    server: &Server,
    postgres: &Path,
    program: &str,
    inputs: &Path,
    option: &str,
    tests: &[String],
) {
    let driver = if program == "pg_regress" { "test/regress" } else { "test/isolation" };
    let argument = |name: &str, path: &Path| format!("--{name}={}", path.display());

    let mut command = server.command(postgres.join(driver).join(program).to_str().unwrap());
    command.args([
        argument("inputdir", inputs),
        argument("dlpath", &postgres.join(driver)),
        option.to_owned(),
    ]);
    command.args([
        argument("bindir", &server.bin),
        argument("outputdir", server.dir.path()),
        argument("host", server.dir.path()),
    ]);

    // Some tests load files from the working directory.
    println!(
        "{}",
        command
            .args(["--user=postgres", "--max-connections=8"])
            .args(tests)
            .current_dir(inputs)
            .status()
            .unwrap()
    );
}

/// Verifies the WAL of one of Postgres's own test suites.
fn verify_suite(name: &str, program: &str, schedule: &str) {
    let run = |server: &Server, postgres: &Path| {
        let inputs = postgres.join("test").join(name);
        suite(
            server,
            postgres,
            program,
            &inputs,
            &format!("--schedule={}", inputs.join(schedule).display()),
            &[],
        );
    };

    let (_server, verdict, _) = verify_workload(run);
    println!("{verdict}");
    assert_eq!(verdict.wrong(), 0);
}

#[test]
#[ignore = "takes four minutes and 5 GB of disk"]
fn postgres_agrees_after_its_regression_suite() {
    verify_suite("regress", "pg_regress", "parallel_schedule");
}

#[test]
#[ignore = "takes minutes"]
fn postgres_agrees_after_its_isolation_suite() {
    verify_suite("isolation", "pg_isolation_regress", "isolation_schedule");
}

/// Modules with index methods, operator classes or generic WAL of their own.
const MODULES: &[&str] =
    &["bloom", "btree_gin", "btree_gist", "cube", "hstore", "intarray", "ltree", "pg_trgm", "seg"];

#[test]
fn postgres_agrees_after_the_tests_of_its_modules() {
    let run = |server: &Server, postgres: &Path| {
        for module in MODULES {
            let inputs = postgres.join("test/contrib").join(module);
            let mut tests: Vec<String> = std::fs::read_dir(inputs.join("sql"))
                .unwrap()
                .map(|entry| {
                    entry.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned()
                })
                .collect();
            // The test `init` creates tables for the others.
            tests.sort_by_key(|name| (name != "init", name.clone()));

            suite(
                server,
                postgres,
                "pg_regress",
                &inputs,
                &format!("--load-extension={module}"),
                &tests,
            );
        }
    };

    let (_server, verdict, _) = verify_workload(run);
    println!("{verdict}");
    assert_eq!(verdict.wrong(), 0);
}
