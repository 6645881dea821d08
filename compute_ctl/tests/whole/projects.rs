//! Computes of further projects: their passwords, their isolation and their limits.

use compute_ctl::{NewPassword, OWN_ROLE, Project};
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
    let project = Project { number: 7, extensions: Default::default() };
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

#[tokio::test(flavor = "multi_thread")]
async fn a_new_password_replaces_all_others_and_survives_a_crash() {
    let storage = project_storage().await;
    let password = NewPassword { role: "owner".into(), verifier: BRANCH_VERIFIER.into() };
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
    let (admin, owner) = (session(&compute, ADMIN).await, session(&compute, "owner").await);

    let operator = "CREATE SEQUENCE calls;
        CREATE FUNCTION counted(name, text) RETURNS bool RETURN nextval('calls') > 0;
        CREATE OPERATOR = (LEFTARG = name, RIGHTARG = text, FUNCTION = counted);
        ALTER DATABASE postgres SET search_path = public, pg_catalog";
    owner.batch_execute(operator).await.unwrap();
    let slot = "SELECT pg_create_logical_replication_slot('s', 'pgoutput')";
    admin.batch_execute(slot).await.unwrap();

    assert_eq!(number(&owner, "SELECT nextval('calls')").await, 1);
    compute.stop(&storage).await;
}
