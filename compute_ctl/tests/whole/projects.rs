//! Computes of further projects: their passwords, their isolation and their limits.

use compute_ctl::{Limits, NewPassword, OWN_ROLE, Project};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use super::*;

/// A superuser that the test's projects have beside Varve's own role.
const ADMIN: &str = "admin";
/// The verifier of the password `branch`.
const BRANCH_VERIFIER: &str = "SCRAM-SHA-256$4096:MDEyMzQ1Njc4OWFiY2RlZg==$yI+LK5K/QPvY23sTqiaoGi\
                               USxiATAQHSaeQs+CF9POc=:4GCw3zKmSqsZeZyXxilZZM3xoz57wMiTTYcjcsX7srM=";

/// Creates the roles of a project in `data`, which `initdb` has just made: `admin` is a superuser,
/// and `owner` only owns the database.
pub fn create_roles(postgres_dir: &Path, data: &Path) {
    let sql = format!(
        "CREATE ROLE {ADMIN} SUPERUSER LOGIN PASSWORD '{PASSWORD}'\n\
         CREATE ROLE owner LOGIN PASSWORD '{PASSWORD}'\n\
         ALTER DATABASE postgres OWNER TO owner\n"
    );
    let script = data.with_file_name("roles.sql");
    fs::write(&script, sql).unwrap();

    let owner = fs::metadata(data).unwrap();
    let mut command = Command::new(postgres_dir.join("bin/postgres"));
    command.args(["--single", "-F", "-D"]).arg(data).arg("postgres").current_dir("/");
    command.uid(owner.uid()).gid(owner.gid()).stdin(fs::File::open(script).unwrap());
    assert!(command.output().unwrap().status.success());
}

async fn project_storage() -> Storage {
    Storage::with_superuser(postgres_dir(), OWN_ROLE).await
}

fn project_config(storage: &Storage, generation: u32) -> Config {
    let project = Project { number: 7, owner: None, extensions: Default::default() };
    let config = storage.compute_config(MAIN, 1, "a", generation, Hydrate::Lazy);
    Config { project: Some(project), ..config }
}

async fn start(storage: &Storage, config: Config) -> Compute {
    let mut compute = storage.spawn(config);
    storage.await_running(&mut compute).await;
    compute
}

async fn log_in(compute: &Compute, role: &str, password: &str) -> Result<Client, SqlState> {
    let (host, port) = compute.config.listen_pg.rsplit_once(':').unwrap();
    let url = format!("host={host} port={port} user={role} password={password} dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await.map_err(code)?;
    tokio::spawn(connection);
    Ok(client)
}

async fn session(compute: &Compute, role: &str) -> Client {
    log_in(compute, role, PASSWORD).await.unwrap()
}

fn code(error: tokio_postgres::Error) -> SqlState {
    error.code().unwrap_or_else(|| panic!("{error:?}")).clone()
}

/// What a program prints that Postgres starts.
async fn shell(admin: &Client, script: &str) -> String {
    let copy = format!(
        "CREATE TEMP TABLE IF NOT EXISTS printed (line text); DELETE FROM printed;
         COPY printed FROM PROGRAM $script${script}$script$"
    );
    admin.batch_execute(&copy).await.unwrap();
    let lines = "SELECT coalesce(string_agg(line, ' '), '') FROM printed";
    admin.query_one(lines, &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_password_replaces_all_others_and_survives_a_crash() {
    let storage = project_storage().await;
    let password = NewPassword {
        clears_mappings: false,
        role: "owner".into(),
        verifier: BRANCH_VERIFIER.into(),
        others: Default::default(),
    };
    let config = Config { new_password: Some(password), ..project_config(&storage, 1) };
    start(&storage, config).await.crash().await;

    let compute = start(&storage, project_config(&storage, 2)).await;
    for role in ["owner", ADMIN] {
        let refusal = log_in(&compute, role, PASSWORD).await.err();
        assert_eq!(refusal, Some(SqlState::INVALID_PASSWORD), "{role}");
    }
    let owner = log_in(&compute, "owner", "branch").await.unwrap();
    owner.batch_execute("CREATE TABLE t (a int)").await.unwrap();
    compute.stop(&storage).await;
}

/// H-P85: compute_ctl looks at each new slot, as a superuser, in a database that `owner` owns.
#[tokio::test(flavor = "multi_thread")]
async fn compute_ctl_runs_no_code_of_the_databases_owner() {
    let storage = project_storage().await;
    let mut config = project_config(&storage, 1);
    config.settings.insert("wal_level".into(), "logical".into());
    let compute = start(&storage, config).await;
    let admin = session(&compute, ADMIN).await;
    let owner = session(&compute, "owner").await;

    let operator = "CREATE SEQUENCE calls;
        CREATE FUNCTION counted(name, text) RETURNS bool RETURN nextval('calls') > 0;
        CREATE OPERATOR = (LEFTARG = name, RIGHTARG = text, FUNCTION = counted);
        ALTER DATABASE postgres SET search_path = public, pg_catalog";
    owner.batch_execute(operator).await.unwrap();
    let slot = "SELECT pg_create_logical_replication_slot('s', 'pgoutput')";
    admin.batch_execute(slot).await.expect("a slot");

    assert_eq!(number(&owner, "SELECT nextval('calls')").await, 1);
    compute.stop(&storage).await;
}

/// H-V1. The cluster's folder lies in `/tmp`, unless `TMPDIR` says otherwise.
#[tokio::test(flavor = "multi_thread")]
async fn a_project_has_its_own_user_temporary_files_processes_and_port() {
    let storage = project_storage().await;
    let compute = start(&storage, project_config(&storage, 1)).await;
    let admin = session(&compute, ADMIN).await;

    let user = shell(&admin, "id -u; id -un; id -G | wc -w").await;
    assert_eq!(user, format!("{} varve-project-7 1", 0x7000_0007), "this test needs root");

    check_temporary_directories(&admin).await;
    check_ports(&admin).await;

    let script = format!("ls -d /proc/{} /proc/$PPID | wc -l", std::process::id());
    assert_eq!(shell(&admin, &script).await, "1", "it sees its backend, and not this test");

    compute.stop(&storage).await;
}

async fn check_temporary_directories(admin: &Client) {
    for directory in ["/tmp", "/var/tmp", "/dev/shm"] {
        let hosts = tempfile::NamedTempFile::new_in(directory).unwrap();
        let path = hosts.path().display();
        let own = hosts.path().with_added_extension("own");
        let script = format!("test -e {path} || echo unseen >{0}; cat {0}", own.display());
        assert_eq!(shell(admin, &script).await, "unseen");
        assert!(!own.exists());
    }
}

async fn check_ports(admin: &Client) {
    let listen = "perl -MIO::Socket::INET -e 'print IO::Socket::INET->new(LocalAddr => $ARGV[0], \
                  Listen => 1) ? q(bound) : $!'";
    let outcome = shell(admin, &format!("{listen} {}", free_address())).await;
    if has_landlock_for_ports() {
        assert_eq!(outcome, "Permission denied");
    } else {
        eprintln!("NOT TESTED: this kernel has no Landlock for ports");
    }
}

fn has_landlock_for_ports() -> bool {
    // SAFETY: with this flag the call only returns the version of Landlock.
    unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0_usize, 0_usize, 1) >= 4 }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_creates_the_listed_extensions_and_no_others() {
    let storage = project_storage().await;
    let extensions = ["pg_buffercache", "not_installed"].map(str::to_owned).into();
    let project = Some(Project { number: 7, owner: None, extensions });
    let compute = start(&storage, Config { project, ..project_config(&storage, 1) }).await;

    let owner = session(&compute, "owner").await;
    owner.batch_execute("CREATE EXTENSION pg_buffercache").await.unwrap();
    let refusal = owner.batch_execute("CREATE EXTENSION pageinspect").await.unwrap_err();
    assert_eq!(code(refusal), SqlState::INSUFFICIENT_PRIVILEGE);
    compute.stop(&storage).await;
}

async fn start_limited(storage: &Storage, generation: u32, limits: Limits) -> Compute {
    start(storage, Config { limits, ..project_config(storage, generation) }).await
}

/// Returns once the compute has the problem `code`, or has it no more.
async fn await_problem(storage: &Storage, compute: &Compute, code: &str, is_wanted: bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let problems = storage.status(compute).await.problems;
        if problems.iter().any(|problem| problem.code == code) == is_wanted {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{code}: {problems:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The directories of the compute's cgroup that exist, as long as its list does.
fn cgroups(config: &Config) -> Vec<PathBuf> {
    let list = fs::read_to_string(config.local_dir.join("cgroups")).unwrap();
    list.lines().map(PathBuf::from).filter(|path| path.exists()).collect()
}

/// A host that gives no cgroups must say so instead.
#[tokio::test(flavor = "multi_thread")]
async fn a_cgroup_holds_postgres_alone_and_does_not_outlive_it() {
    let storage = project_storage().await;
    let host = compute_ctl::host_abilities(storage.dir.path(), &storage.postgres_dir, "postgres");
    let limits =
        Limits { memory_bytes: Some(256 << 20), cpu_millicores: Some(900), ..Limits::default() };
    let compute = start_limited(&storage, 1, limits).await;
    if let Err(reason) = host.unwrap().cgroup_version {
        eprintln!("NOT TESTED: this host gives no cgroups: {reason}");
        await_problem(&storage, &compute, "limit-not-enforced", true).await;
        return compute.stop(&storage).await;
    }
    assert_eq!(storage.status(&compute).await.problems, []);

    let admin = session(&compute, ADMIN).await;
    let backend = number(&admin, "SELECT pg_backend_pid()::bigint").await.to_string();
    let config = compute.config.clone();
    for directory in cgroups(&config) {
        let members = fs::read_to_string(directory.join("cgroup.procs")).unwrap();
        assert!(members.lines().any(|pid| pid == backend));
        assert!(members.lines().all(|pid| pid != compute.process.id().to_string()));
    }
    let hog = "head -c 1G /dev/zero | tail -n 1 >/dev/null; echo $?";
    assert_eq!(shell(&admin, hog).await, "137", "the kernel kills what exceeds the limit");

    compute.crash().await;
    assert!(!cgroups(&config).is_empty());
    compute_ctl::clean_up_after(&config.local_dir).unwrap();
    assert!(cgroups(&config).is_empty());

    start_limited(&storage, 2, limits).await.stop(&storage).await;
    assert!(cgroups(&config).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_get_their_connections_and_compute_ctl_still_gets_in() {
    let storage = project_storage().await;
    let mut config = project_config(&storage, 1);
    config.limits.connections = Some(2);
    config.settings.insert("max_connections".into(), "50".into());
    let compute = start(&storage, config).await;

    let token_file = storage.token_file("b", Scope::Replica, Some(MAIN));
    let project = compute.config.project.clone();
    let limits = compute.config.limits;
    let config = storage.compute_config(MAIN, 1, "b", 1, Hydrate::Lazy);
    let config = Config { replica: true, token_file, project, limits, ..config };
    let replica = start(&storage, config).await;

    for compute in [replica, compute] {
        // A session of compute_ctl's from its start counts until it has ended.
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let mut sessions = Vec::new();
        while sessions.len() < 2 {
            sessions.extend(log_in(&compute, "owner", PASSWORD).await);
            assert!(tokio::time::Instant::now() < deadline);
        }
        // On a replica, compute_ctl's lasting session may not have begun yet.
        let own = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'compute_ctl'";
        while compute.config.replica && number(&sessions[0], own).await == 0 {
            assert!(tokio::time::Instant::now() < deadline);
        }

        let refusal = log_in(&compute, "owner", PASSWORD).await.err();
        assert_eq!(refusal, Some(SqlState::TOO_MANY_CONNECTIONS));
        storage.call(reqwest::Method::GET, &compute.config.listen_http, "extensions", None).await;
        compute.stop(&storage).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_branch_does_not_grow_and_can_be_emptied() {
    let storage = project_storage().await;
    let limits = Limits { size_bytes: Some(32 << 20), ..Limits::default() };
    let compute = start_limited(&storage, 1, limits).await;
    let owner = session(&compute, "owner").await;
    // With this fill factor, each row takes a page.
    let table = "CREATE TABLE t (a int PRIMARY KEY, b char(900)) WITH (fillfactor = 10)";
    owner.batch_execute(table).await.unwrap();
    let insert = |first: u32, last: u32| {
        format!("INSERT INTO t SELECT i, '' FROM generate_series({first}, {last}) i")
    };
    owner.batch_execute(&insert(1, 500)).await.unwrap();

    let error = owner.batch_execute(&insert(501, 100_000)).await.unwrap_err();
    assert_eq!(code(error), SqlState::DISK_FULL);
    await_problem(&storage, &compute, "size-limit", true).await;
    assert_eq!(owner.execute("DELETE FROM t WHERE a = 1", &[]).await.unwrap(), 1);
    compute.crash().await;

    // The next compute knows from its start that the branch is full.
    let limits = Limits { size_bytes: Some(24 << 20), ..limits };
    let compute = start_limited(&storage, 2, limits).await;
    let admin = session(&compute, ADMIN).await;
    let owner = session(&compute, "owner").await;
    await_problem(&storage, &compute, "size-limit", true).await;
    for sql in ["CREATE TABLE copy AS TABLE t", "CREATE DATABASE copy STRATEGY file_copy"] {
        assert_eq!(code(admin.batch_execute(sql).await.unwrap_err()), SqlState::DISK_FULL, "{sql}");
    }

    for sql in
        ["DELETE FROM t WHERE a < 100", "CHECKPOINT", "VACUUM (TRUNCATE off) t", "TRUNCATE t"]
    {
        admin.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }
    await_problem(&storage, &compute, "size-limit", false).await;
    owner.batch_execute(&insert(1, 50)).await.unwrap();
    compute.stop(&storage).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_files_end_at_the_limit_on_the_local_disk() {
    let storage = project_storage().await;
    let limits = Limits { local_disk_bytes: Some(64 << 20), ..Limits::default() };
    let compute = start_limited(&storage, 1, limits).await;
    let cache = storage.status(&compute).await.cache.unwrap();
    assert!(cache.limit_bytes <= 32 << 20, "{cache:?}");

    // The function's rows go to a temporary file first, 14 bytes each.
    let admin = session(&compute, ADMIN).await;
    let spill = |rows: u32| format!("SELECT count(*) FROM generate_series(1, {rows})");
    let error = admin.batch_execute(&spill(50_000_000)).await.unwrap_err();
    assert!(format!("{error:?}").contains("File too large"), "{error:?}");

    await_problem(&storage, &compute, "local-disk-limit", false).await;
    assert_eq!(number(&admin, &spill(500_000)).await, 500_000);
    compute.stop(&storage).await;
}

/// A user who is not root has no cgroup here, and these computes have no FUSE.
#[tokio::test(flavor = "multi_thread")]
async fn without_root_a_project_gets_what_a_sandbox_gives_and_the_rest_is_named() {
    const NOBODY: u32 = 65_534;
    let storage = project_storage().await;
    let home = storage.path("a-notes");
    let config = Config {
        project: Some(Project {
            number: 7,
            owner: None,
            extensions: ["pg_buffercache".into()].into(),
        }),
        limits: Limits {
            memory_bytes: Some(1 << 30),
            size_bytes: Some(1 << 30),
            ..Limits::default()
        },
        local_dir: home.join("local"),
        hidden: vec![storage.dir.path().into()],
        hydrate: Hydrate::Eager,
        ..project_config(&storage, 1)
    };
    chown(&home, Some(NOBODY), Some(NOBODY)).expect("this test needs root");

    let mut command = storage.command(&config);
    command.uid(NOBODY).gid(NOBODY).current_dir("/");
    let mut compute = Compute { process: command.spawn().unwrap(), config };
    storage.await_running(&mut compute).await;

    let admin = session(&compute, ADMIN).await;
    check_temporary_directories(&admin).await;
    check_ports(&admin).await;
    assert_eq!(shell(&admin, "ls /sys/fs/cgroup; true").await, "");
    session(&compute, "owner")
        .await
        .batch_execute("CREATE EXTENSION pg_buffercache")
        .await
        .unwrap();

    let problems = storage.status(&compute).await.problems;
    let named: Vec<_> = problems.iter().map(|one| (&*one.code, &*one.subject)).collect();
    assert_eq!(named, [("limit-not-enforced", "memory"), ("limit-not-enforced", "size")]);
    compute.stop(&storage).await;
}
