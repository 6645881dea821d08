//! The databases of a branch.

use catalog::branch::Branch;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};

use super::tasks::{self, name_in, quoted, quoted_new, sql, sql_in};
use super::{grants, roles};

const LIST: &str = "\
SELECT oid, encode(namesend(datname), 'hex'), encode(namesend(pg_get_userbyid(datdba)), 'hex')
FROM pg_database WHERE datname NOT IN ('template0', 'template1') ORDER BY oid";

/// The tables that refuse `UPDATE` and `DELETE` once they are published, and whether a key for the
/// project may act for the role `r` that owns them.
const WITHOUT_IDENTITY: &str = "\
SELECT encode(textsend(c.oid::regclass::text), 'hex'), {is_ours}
FROM pg_class c JOIN pg_roles r ON r.oid = relowner
WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND relreplident <> 'f'
    AND pg_get_replica_identity_index(c.oid) IS NULL
ORDER BY 2, c.oid LIMIT 10";

/// One database.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Database {
    /// Its oid.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// The role that owns it.
    pub owner: String,
    /// What a change has done beside what was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// What a new database should be.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDatabase {
    /// Its name.
    pub name: String,
    /// The role that owns it; the project's owner if absent.
    #[serde(default)]
    pub owner: Option<String>,
}

/// A change of a database. What is absent stays.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeDatabase {
    /// Its new name. This ends its sessions.
    #[serde(default)]
    pub name: Option<String>,
    /// Its new owner.
    #[serde(default)]
    pub owner: Option<String>,
}

/// All databases of a branch but Postgres's two templates, oldest first.
pub async fn list(state: &SharedState, branch: &Branch) -> Result<Vec<Database>, ApiError> {
    let rows = tasks::read(state, branch, None, &sql([LIST.into()])).await?;
    let databases = rows.iter().filter_map(|row| {
        let [Some(id), Some(name), Some(owner)] = &row[..] else { return None };
        let id = id.parse().ok()?;
        Some(Database { id, name: name_in(name), owner: name_in(owner), warning: None })
    });
    Ok(databases.collect())
}

/// One database.
pub async fn get(state: &SharedState, branch: &Branch, name: &str) -> Result<Database, ApiError> {
    list(state, branch).await?.into_iter().find(|one| one.name == name).ok_or_else(|| {
        let message = format!("there is no database '{name}': 'varve database list' shows all");
        ApiError::not_found(ErrorCode::DatabaseNotFound, message)
    })
}

/// One whose owner is no more than the project's.
async fn unprotected(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<Database, ApiError> {
    let database = get(state, branch, name).await?;
    roles::unprotected(state, branch, &database.owner).await.map_err(|error| match error.code {
        ErrorCode::RoleNotFound | ErrorCode::RoleProtected => {
            let message = format!("the database '{name}' belongs to an administrator: use SQL");
            ApiError::conflict(ErrorCode::RoleProtected, message)
        }
        _ => error,
    })?;
    Ok(database)
}

/// Fails if clients would miss the database `name`: connection strings lead to it, or its branch is
/// protected.
async fn check_dispensable(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<(), ApiError> {
    if ["postgres", state.catalog.get().await?.database_of(branch.project())].contains(&name) {
        let message = format!("connection strings lead to the database '{name}', so it stays");
        return Err(ApiError::conflict(ErrorCode::Unsupported, message));
    }
    Ok(branch.check_unprotected()?)
}

/// Makes an empty database.
pub async fn create(
    state: &SharedState,
    branch: &Branch,
    new: &NewDatabase,
) -> Result<Database, ApiError> {
    let name = quoted_new(&new.name)?;
    let catalog = state.catalog.get().await?;
    let owner = new.owner.as_deref().unwrap_or(catalog.owner_of(branch.project()));
    let owner = quoted(&roles::unprotected(state, branch, owner).await?.name)?;
    tasks::run(state, branch, &sql([format!("CREATE DATABASE {name} OWNER {owner}")])).await?;
    if grants::is_spread(state, branch).await.unwrap_or(false)
        && let Err(error) = grants::spread(state, branch, Some(&new.name)).await
    {
        tracing::warn!("roles with access to all tables may lack it in a new database: {error}");
    }
    get(state, branch, &new.name).await
}

/// Gives a database another name or owner, or both in one transaction.
pub async fn change(
    state: &SharedState,
    branch: &Branch,
    name: &str,
    change: &ChangeDatabase,
) -> Result<Database, ApiError> {
    let database = unprotected(state, branch, name).await?;
    let old = quoted(name)?;
    let mut changes = String::new();
    if let Some(owner) = &change.owner {
        let owner = quoted(&roles::unprotected(state, branch, owner).await?.name)?;
        changes += &format!("ALTER DATABASE {old} OWNER TO {owner};");
    }
    if let Some(new) = change.name.as_deref().filter(|new| *new != name) {
        check_dispensable(state, branch, name).await?;
        changes += &format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datid = {};
             ALTER DATABASE {old} RENAME TO {}",
            database.id,
            quoted_new(new)?
        );
    }
    tasks::run(state, branch, &sql([changes])).await?;
    get(state, branch, change.name.as_deref().unwrap_or(name)).await
}

/// Drops a database, and ends its sessions.
pub async fn delete(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<Database, ApiError> {
    check_dispensable(state, branch, name).await?;
    let database = unprotected(state, branch, name).await?;
    let id = database.id;
    let quoted = quoted(name)?;

    // Subscriptions that came with the branch have no slot, and only a superuser may drop them.
    let detached = format!(
        "SELECT FROM pg_subscription WHERE subdbid = {id} HAVING bool_and(subslotname IS NULL)"
    );
    if !tasks::run(state, branch, &sql([detached])).await?.is_empty() {
        tasks::run(
            state,
            branch,
            &sql([format!("ALTER DATABASE {quoted} ALLOW_CONNECTIONS true")]),
        )
        .await?;
        let dropping = format!(
            "DO $$DECLARE one name; BEGIN
                 FOR one IN SELECT subname FROM pg_subscription WHERE subdbid = {id}
                 LOOP EXECUTE format('DROP SUBSCRIPTION %I', one); END LOOP;
             END$$"
        );
        tasks::run(state, branch, &sql_in(name, [dropping])).await?;
    }
    let statements = [
        format!("UPDATE pg_database SET datistemplate = false WHERE oid = {id} AND datistemplate"),
        format!("DROP DATABASE {quoted} WITH (FORCE)"),
    ];
    tasks::run(state, branch, &sql(statements)).await.map(|_| database)
}

/// A publication of all tables of a database, which only a superuser can make or drop.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Publication {
    /// Its name.
    pub name: String,
    /// Drop it. Only one that was made in this way can be dropped.
    #[serde(default)]
    pub drop: bool,
}

/// Makes or drops such a publication in the database `name`. `may_harm` is asked before an
/// administrator's table begins to refuse updates.
pub async fn publish(
    state: &SharedState,
    branch: &Branch,
    name: &str,
    publication: &Publication,
    may_harm: impl Fn(&str) -> Result<(), ApiError>,
) -> Result<Database, ApiError> {
    const MARK: &str = "Made by varve database publish.";
    let mut database = unprotected(state, branch, name).await?;
    let own = quoted(&publication.name)?;
    let statement = if publication.drop {
        let digits = hex::encode(&publication.name);
        format!(
            "DO $$BEGIN
                 PERFORM FROM pg_publication WHERE encode(namesend(pubname), 'hex') = '{digits}'
                     AND obj_description(oid, 'pg_publication') IS DISTINCT FROM '{MARK}';
                 IF FOUND THEN RAISE 'SQL has made this publication, and has to drop it'; END IF;
             END$$; DROP PUBLICATION {own}"
        )
    } else {
        let is_ours = grants::is_ours(&*state.catalog.get().await?, branch);
        let query = sql_in(name, [WITHOUT_IDENTITY.replace("{is_ours}", &is_ours)]);
        let mut tables = Vec::new();
        for row in tasks::run(state, branch, &query).await? {
            let [Some(table), Some(is_ours)] = &row[..] else { continue };
            let table = name_in(table);
            if is_ours != "t" {
                may_harm(&table)?;
            }
            tables.push(table);
        }
        database.warning = (!tables.is_empty()).then(|| {
            format!(
                "published tables refuse UPDATE and DELETE until they have a primary key or \
                 REPLICA IDENTITY FULL. That concerns at least: {}",
                tables.join(", ")
            )
        });
        format!("CREATE PUBLICATION {own} FOR ALL TABLES; COMMENT ON PUBLICATION {own} IS '{MARK}'")
    };
    tasks::run(state, branch, &sql_in(name, [statement])).await.map(|_| database)
}
