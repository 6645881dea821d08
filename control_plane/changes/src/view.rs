//! Views, and sessions of Postgres on them and on branches.

use bytes::Bytes;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use serde::de::DeserializeOwned;
use types::sql::{identifier, literal};
use wire::client::{Client, Row};
use wire::frame::WireError;
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Login, Moment};
use crate::pure::relations::{Details, RELATIONS, Relation, Relations, Table};
use crate::pure::sql::SETTINGS;

/// Nothing that was set for a role or a database may end a session, or change whose it is. It ends
/// soon after its client has left.
const FOR_ALL: [(&str, &str); 5] = [
    ("application_name", "varve"),
    ("role", "none"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("client_connection_check_interval", "1s"),
];
/// Blocks are read by their numbers (hazard H-R14), and no row is hidden (hazard H-R4).
const FOR_READING: [(&str, &str); 11] = [
    ("search_path", "pg_catalog,pg_temp"),
    ("row_security", "off"),
    ("default_transaction_read_only", "on"),
    ("default_transaction_isolation", "read committed"),
    ("statement_timeout", "0"),
    ("constraint_exclusion", "off"),
    ("enable_seqscan", "on"),
    ("enable_tidscan", "on"),
    ("max_parallel_workers_per_gather", "0"),
    ("work_mem", "32MB"),
    ("jit", "off"),
];
/// Older majors would refuse a login that names this setting.
const NO_TRANSACTION_TIMEOUT: &str = "SELECT pg_catalog.set_config(name, '0', false) \
    FROM pg_catalog.pg_settings WHERE name OPERATOR(pg_catalog.=) 'transaction_timeout'";
/// The planner evaluates the expressions of indexes and statistics, whose functions may count on
/// another `search_path`. No reader needs them.
const HIDE_EXPRESSIONS: &str = "UPDATE pg_index SET indisvalid = false
    WHERE indexrelid >= 16384 AND (indexprs IS NOT NULL OR indpred IS NOT NULL);
    DELETE FROM pg_statistic_ext WHERE stxexprs IS NOT NULL";
const PREPARED: &str =
    "SELECT database, format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts";

/// An error of a session.
pub fn failed(error: WireError) -> ApiError {
    match error {
        WireError::Server { code, message, .. } => match &code[..] {
            "3D000" => ApiError::not_found(ErrorCode::DatabaseNotFound, message),
            "28000" | "28P01" => ApiError::conflict(ErrorCode::LoginRefused, message),
            _ => ApiError::conflict(ErrorCode::PostgresRefused, message),
        },
        WireError::Protocol(what) => ApiError::conflict(ErrorCode::PostgresRefused, what),
        error => ApiError::unavailable(
            ErrorCode::EndpointStartFailed,
            format!("the session in Postgres has broken off: {error}"),
        ),
    }
}

/// Logs in to a branch or a view, with further `settings`.
pub async fn log_in(
    cluster: &dyn Cluster,
    branch: &str,
    login: &Login,
    database: &str,
    settings: &[(&str, &str)],
) -> Result<Client, ApiError> {
    let refuse = |message: &str| WireError::Server {
        code: "28000".into(),
        message: format!("'{}' cannot log in: {message}", login.role),
        detail: None,
        position: None,
    };
    let mut scram = None::<ScramSha256>;
    let answer = |kind, data: Bytes| match (kind, &mut scram) {
        (0, None) if !login.is_owner => Err(refuse("this role is Varve's own")),
        (0, _) => Ok(None),
        (10, None) => {
            let unknown = || refuse("Varve does not know its password, so give that in PGPASSWORD");
            let password = login.password.as_ref().ok_or_else(unknown)?;
            let own = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
            let first = scram.insert(own).message();
            let len = (first.len() as u32).to_be_bytes();
            Ok(Some([SCRAM_SHA_256.as_bytes(), &[0], &len, first].concat().into()))
        }
        (11, Some(own)) => Ok(own.update(&data).map(|()| Some(own.message().to_vec().into()))?),
        (12, Some(own)) => Ok(own.finish(&data).map(|()| None)?),
        _ => Err(refuse("Postgres asks for another login than SCRAM")),
    };
    let own = [("user", login.role.as_str()), ("database", database)];
    let parameters = [&own[..], &FOR_ALL, settings].concat();
    let stream = cluster.connect(branch).await?;
    let mut client = Client::start_up_with(stream, &parameters, answer).await.map_err(failed)?;
    client.query(NO_TRANSACTION_TIMEOUT).await.map_err(failed)?;
    Ok(client)
}

/// A temporary branch. The cluster deletes it when the work ends, at the latest.
pub struct View<'a> {
    cluster: &'a dyn Cluster,
    /// Its full name.
    pub name: String,
}

impl<'a> View<'a> {
    /// Makes and starts it.
    pub async fn open(cluster: &'a dyn Cluster, moment: &Moment) -> Result<View<'a>, ApiError> {
        let name = cluster.make_view(moment).await?;
        // They would keep their locks for ever (hazard H-R15).
        for row in cluster.administer(&name, None, vec![PREPARED.into()]).await? {
            if let [Some(database), Some(rollback)] = &row[..] {
                let statements = vec![writable(), rollback.clone()];
                cluster.administer(&name, Some(database), statements).await?;
            }
        }
        Ok(View { cluster, name })
    }

    /// Gives a `role` a new password here, after a `statement` that ends with its name.
    async fn give_password(
        &self,
        statement: &str,
        role: &str,
        then: String,
    ) -> Result<Login, ApiError> {
        let password = hex::encode(rand::random::<[u8; 16]>());
        let verifier = postgres_protocol::password::scram_sha_256(password.as_bytes());
        let name = identifier(role);
        let sql = format!(
            "{statement} {name} LOGIN PASSWORD '{verifier}' VALID UNTIL 'infinity'; {then}"
        );
        self.cluster.administer(&self.name, None, vec![writable(), sql]).await?;
        Ok(Login { role: role.into(), password: Some(password), is_owner: true })
    }

    /// A session of the caller. The owner may have had another password at that moment.
    pub async fn session(
        &self,
        login: &Login,
        database: &str,
        settings: &[(&str, &str)],
    ) -> Result<Client, ApiError> {
        let mut login = login.clone();
        if login.is_owner {
            login = self.give_password("ALTER ROLE", &login.role, String::new()).await?;
        }
        log_in(self.cluster, &self.name, &login, database, settings).await
    }

    /// A session that can read all tables and do nothing else, since even the planning of a query
    /// may run the code of a table's owner (hazard H-R4). `None` if there is no such database.
    pub async fn reader(&self, database: &str) -> Result<Option<Reader>, ApiError> {
        let role = format!("varve_view_{:08x}", rand::random::<u32>());
        let rights = format!(
            "ALTER ROLE {role} BYPASSRLS; GRANT pg_read_all_data TO {role};
             UPDATE pg_database SET datconnlimit = -1, datacl = NULL, datallowconn = true
             WHERE convert_to(datname, 'UTF8') = {}::bytea AND datconnlimit <> -2",
            literal(&format!("\\x{}", hex::encode(database)))
        );
        let login = self.give_password("CREATE ROLE", &role, rights).await?;
        let settings = [&SETTINGS[..], &FOR_READING].concat();
        let mut client = match log_in(self.cluster, &self.name, &login, database, &settings).await {
            Err(error) if error.code == ErrorCode::DatabaseNotFound => return Ok(None),
            client => client?,
        };
        let statements = vec![writable(), HIDE_EXPRESSIONS.into()];
        self.cluster.administer(&self.name, Some(database), statements).await?;
        let relations = objects(&mut client, RELATIONS).await?.into_iter().collect();
        Ok(Some(Reader { client, relations }))
    }

    /// Deletes it now.
    pub async fn close(self) {
        self.cluster.delete_view(&self.name).await;
    }
}

fn writable() -> String {
    "SET default_transaction_read_only = off".into()
}

/// The error for a database that no view has.
pub fn no_database(database: &str) -> ApiError {
    let message =
        format!("there is no database '{database}' at that moment: --database names another");
    ApiError::not_found(ErrorCode::DatabaseNotFound, message)
}

/// The rows of a query, each of which is one value in JSON.
async fn objects<T: DeserializeOwned>(
    client: &mut Client,
    query: &str,
) -> Result<Vec<T>, ApiError> {
    let rows = client.query(query).await.map_err(failed)?;
    let parse = |json: String| {
        serde_json::from_str(&json).map_err(|error| ApiError::internal(error.to_string()))
    };
    rows.into_iter().flatten().flatten().map(parse).collect()
}

/// Reads one database of a view.
pub struct Reader {
    pub client: Client,
    pub relations: Relations,
}

impl Reader {
    /// The tables that are `wanted`, with their partitions.
    pub async fn tables(
        &mut self,
        wanted: impl Fn(&Relation) -> bool,
    ) -> Result<Vec<Table>, ApiError> {
        let query = Details::query(&self.relations.tables(wanted));
        Ok(Table::assemble(&self.relations, objects(&mut self.client, &query).await?))
    }

    /// The first value of a query, if that is a number.
    pub async fn number(&mut self, query: &str) -> Result<Option<i64>, ApiError> {
        let rows: Vec<Row> = self.client.query(query).await.map_err(failed)?;
        Ok(rows.into_iter().flatten().flatten().next().and_then(|text| text.parse().ok()))
    }
}
