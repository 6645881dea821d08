//! Rights that an owner needs, and that only a superuser could give with one statement.
//!
//! `pg_read_all_data` would show password hashes and user mappings. So two roles of Varve's stand
//! for reading and for writing all tables. They have ordinary privileges on what the project's
//! roles own, and default privileges on what those will make. They may create nothing: a function
//! in another role's `search_path` could take that role over (hazard H-P85).
//!
//! # Crash story
//! A database gets the guard of row security before any privilege, and each step can be repeated. A
//! comment on the first role then says that all databases have their privileges.

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::settings;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use wire::client::Row;
use wire::http::{ApiError, ErrorCode};

use super::row_security;
use super::tasks::{self, quoted, sql, sql_in};

/// The two roles.
pub const GROUPS: [&str; 2] = ["varve_read_all_tables", "varve_write_all_tables"];

/// The variables of the two blocks below. `{is_ours}` says of a role `r` that a key for the project
/// may act for it.
const DECLARE: &str = "DECLARE
    ours oid[] := ARRAY(SELECT oid FROM pg_roles r WHERE {is_ours});
    own_database oid := (SELECT datdba FROM pg_database WHERE datname = current_database());
    owners oid[] := ours || ARRAY(SELECT 'pg_database_owner'::regrole::oid
        WHERE own_database = ANY (ours) OR current_database() = 'template1');
    readers regrole := 'varve_read_all_tables';
    writers regrole := 'varve_write_all_tables';
    one record;";

/// `{maker}` is the role that gets default privileges everywhere, because it makes databases from
/// `template1`.
const ON_FUTURE_RELATIONS: &str = "DO $${declare} BEGIN
    FOR one IN SELECT oid::regnamespace AS name FROM pg_namespace
        WHERE nspowner = ANY (owners) AND nspname !~ '^(pg_|information_schema$)'
            AND NOT EXISTS (SELECT FROM aclexplode(nspacl)
                WHERE grantee = readers AND privilege_type = 'USAGE')
    LOOP EXECUTE format('GRANT USAGE ON SCHEMA %s TO %s', one.name, readers);
    END LOOP;
    FOR one IN SELECT oid::regrole AS name FROM pg_roles r
        WHERE oid = ANY (ours) AND rolname !~ '^(pg_|varve_(compute|read_all|write_all))'
            AND ({maker} OR current_database() <> 'template1' AND (oid = own_database
                OR oid IN (SELECT nspowner FROM pg_namespace UNION SELECT relowner FROM pg_class)))
    LOOP EXECUTE format('%1$s GRANT USAGE ON SCHEMAS TO %2$s;
        %1$s GRANT SELECT ON TABLES TO %2$s; %1$s GRANT INSERT, UPDATE, DELETE ON TABLES TO %3$s;
        %1$s GRANT SELECT ON SEQUENCES TO %2$s; %1$s GRANT USAGE, UPDATE ON SEQUENCES TO %3$s',
        format('ALTER DEFAULT PRIVILEGES FOR ROLE %s', one.name), readers, writers);
    END LOOP;
END$$";

/// A migration fails if it changes a relation whose new privileges are not committed yet. So only
/// those that lack some get them, each in a transaction of its own.
const ON_PRESENT_RELATIONS: &str = "DO $${declare} BEGIN
    FOR one IN SELECT oid, array_to_string(writing, ', ') AS writing FROM pg_class c,
            coalesce(CASE relkind WHEN 'S' THEN '{USAGE,UPDATE}'::text[] END,
                '{INSERT,UPDATE,DELETE}') writing
        WHERE relowner = ANY (owners) AND oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
            AND relpersistence <> 't' AND NOT EXISTS (SELECT FROM pg_depend
                WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
            AND EXISTS (SELECT readers::oid, 'SELECT' UNION SELECT writers, unnest(writing)
                EXCEPT SELECT grantee, privilege_type FROM aclexplode(relacl))
    LOOP
        CONTINUE WHEN varve_leads_around(one.oid);
        SET LOCAL synchronous_commit = off;
        SET LOCAL lock_timeout = '5s';
        BEGIN
            PERFORM varve_take_turn(0, ARRAY[one.oid]);
            IF NOT varve_leads_around(one.oid) THEN
                PERFORM varve_change_privileges(one.oid, format(
                    'GRANT SELECT ON %%1$s TO %s; GRANT %s ON %%1$s TO %s',
                    readers, one.writing, writers));
            END IF;
        EXCEPTION WHEN lock_not_available THEN
            RAISE 'an open transaction is changing %. Repeat this once it has ended: ''varve top'' \
                   shows it', one.oid::regclass;
        END;
        COMMIT;
    END LOOP;
END$$";
const HAS_ROW_SECURITY: &str = "SELECT true FROM pg_class WHERE relrowsecurity LIMIT 1";

/// Makes the two roles if they are missing. Before their first use, `{maker}` becomes their
/// administrator.
const MAKE_GROUPS: &str = "DO $$DECLARE owner regrole; BEGIN
    PERFORM pg_advisory_xact_lock('pg_authid'::regclass::int, 0);
    IF to_regrole('varve_read_all_tables') IS NULL THEN CREATE ROLE varve_read_all_tables; END IF;
    IF to_regrole('varve_write_all_tables') IS NULL THEN
        CREATE ROLE varve_write_all_tables IN ROLE varve_read_all_tables;
    END IF;
    IF shobj_description(to_regrole('varve_read_all_tables'), 'pg_authid') IS NULL THEN
        FOR owner IN SELECT oid FROM pg_roles r WHERE {maker} LOOP
            EXECUTE format('GRANT varve_read_all_tables, varve_write_all_tables TO %s
                WITH ADMIN OPTION', owner);
        END LOOP;
    END IF;
END$$";

/// Takes away the default privileges of the role `{role}` for those two, and its settings.
const FORGET: &str = "DO $$DECLARE one record; BEGIN
    FOR one IN SELECT r.oid::regrole AS name, g.oid::regrole AS other, kind
        FROM pg_roles r, pg_roles g, unnest('{SCHEMAS,TABLES,SEQUENCES}'::text[]) kind
        WHERE {role} AND g.rolname IN ('varve_read_all_tables', 'varve_write_all_tables')
    LOOP EXECUTE format('ALTER DEFAULT PRIVILEGES FOR ROLE %s REVOKE ALL ON %s FROM %s',
        one.name, one.kind, one.other);
    END LOOP;
    FOR one IN SELECT r.oid::regrole AS name, parname
        FROM pg_parameter_acl, aclexplode(paracl), pg_roles r WHERE grantee = r.oid AND {role}
    LOOP EXECUTE format('REVOKE ALL ON PARAMETER %I FROM %s CASCADE', one.parname, one.name);
    END LOOP;
END$$";

/// What a role may do with all tables of all databases, the future ones included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TableAccess {
    /// Only what SQL has granted to it.
    None,
    /// Read them.
    Read,
    /// Also change their rows.
    Write,
}

/// A condition of SQL: the role `r` has this name.
fn is_named(name: &str) -> String {
    format!("encode(namesend(r.rolname), 'hex') = '{}'", hex::encode(name))
}

/// The statements that give a role this access, once [`spread`] has followed them.
pub fn granting(owner: &str, role: &str, access: TableAccess) -> Result<String, ApiError> {
    let [readers, writers] = GROUPS;
    let role = quoted(role)?;
    let change = match access {
        TableAccess::None => format!("REVOKE {readers}, {writers} FROM {role}"),
        TableAccess::Read => format!("REVOKE {writers} FROM {role}; GRANT {readers} TO {role}"),
        TableAccess::Write => format!("GRANT {writers} TO {role}"),
    };
    Ok(format!("{}; {change}", MAKE_GROUPS.replace("{maker}", &is_named(owner))))
}

/// Whether the two roles have ever got their privileges in all databases.
pub async fn is_spread(state: &SharedState, branch: &Branch) -> Result<bool, ApiError> {
    Ok(!tasks::run(state, branch, &sql([row_security::IS_IN_USE.into()])).await?.is_empty())
}

/// A condition of SQL: a key for the branch's project may act for the role `r`.
pub fn is_ours(catalog: &Catalog, branch: &Branch) -> String {
    let owner = catalog.owner_of(branch.project());
    if catalog.has_superuser(branch.project()) {
        return "true".into();
    }
    format!("({} OR NOT {})", is_named(owner), compute_ctl::exceeds_owner(owner))
}

/// Gives the two roles their privileges in one `database`, or in all. That includes those which SQL
/// has revoked, so it happens only where they had none yet, or on request. Returns a warning if
/// they do not get all tables.
pub async fn spread(
    state: &SharedState,
    branch: &Branch,
    database: Option<&str>,
) -> Result<Option<String>, ApiError> {
    let catalog = state.catalog.get().await?;
    let declare = DECLARE.replace("{is_ours}", &is_ours(&catalog, branch));
    let maker = is_named(catalog.owner_of(branch.project()));
    let statements = vec![
        row_security::guard(),
        row_security::AWAIT_OLDER.into(),
        ON_FUTURE_RELATIONS.replace("{maker}", &maker).replace("{declare}", &declare),
        ON_PRESENT_RELATIONS.replace("{declare}", &declare),
    ];
    let warning = adjust(state, branch, database, statements).await?;
    if !is_spread(state, branch).await? {
        let mark = "COMMENT ON ROLE varve_read_all_tables IS 'See varve role set --access.'";
        tasks::run(state, branch, &sql([mark.into()])).await?;
    }
    Ok(warning)
}

/// Takes from the two roles what leads around row security, and returns the same warning.
pub async fn restrict(state: &SharedState, branch: &Branch) -> Result<Option<String>, ApiError> {
    let statements = vec![row_security::guard_if_needed(), row_security::AWAIT_OLDER.into()];
    adjust(state, branch, None, statements).await
}

/// Runs `statements` and then the guard of row security in each database. The guard's commit also
/// waits for those that have not waited themselves.
async fn adjust(
    state: &SharedState,
    branch: &Branch,
    database: Option<&str>,
    mut statements: Vec<String>,
) -> Result<Option<String>, ApiError> {
    let _turn = take_turn(state, branch).await;
    let databases = if let Some(name) = database {
        vec![name.into()]
    } else {
        tasks::run(state, branch, &sql([row_security::OPEN_TEMPLATE0.into()])).await?;
        let guarding = [row_security::guard_template0()];
        in_each(state, branch, vec!["template0".into()], &guarding).await?;
        tasks::open_databases(state, branch, None).await?
    };
    statements.push(row_security::apply_again() + HAS_ROW_SECURITY);
    let answers = in_each(state, branch, databases, &statements).await?;
    let guarded = answers.into_iter().filter(|(_, rows)| !rows.is_empty());
    let guarded = Vec::from_iter(guarded.map(|(database, _)| database));
    Ok((!guarded.is_empty()).then(|| {
        format!(
            "there is row security in '{}'. So the access there leaves out the views and \
             partitions that would lead around it",
            guarded.join("', '")
        )
    }))
}

/// Removes what [`spread`] has left that would keep a role from being dropped, unless something
/// else does so too.
pub async fn forget(state: &SharedState, branch: &Branch, role: &str) -> Result<(), ApiError> {
    let role = is_named(role);
    let query = format!(
        "WITH own AS (SELECT dbid, classid FROM pg_shdepend, pg_roles r
             WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid AND {role})
         SELECT encode(namesend(datname), 'hex') FROM pg_database
         WHERE oid IN (SELECT CASE WHEN dbid = 0 AND datname = current_database() THEN oid
                 ELSE dbid END FROM own)
             AND ARRAY(SELECT classid::regclass FROM own) <@ '{{pg_default_acl,pg_parameter_acl}}'"
    );
    let rows = tasks::run(state, branch, &sql([query])).await?;
    let databases = rows.iter().flatten().flatten().map(|name| tasks::name_in(name)).collect();
    let _turn = take_turn(state, branch).await;
    in_each(state, branch, databases, &[FORGET.replace("{role}", &role)]).await.map(drop)
}

/// Two changes of one object's privileges at a time would fail.
async fn take_turn(state: &SharedState, branch: &Branch) -> OwnedMutexGuard<()> {
    state.process_lock(&format!("granting {}", branch.name)).lock_owned().await
}

async fn in_each(
    state: &SharedState,
    branch: &Branch,
    databases: Vec<String>,
    statements: &[String],
) -> Result<Vec<(String, Vec<Row>)>, ApiError> {
    let mut answers = Vec::new();
    for database in databases {
        match tasks::run(state, branch, &sql_in(&database, statements.to_vec())).await {
            Ok(rows) => answers.push((database, rows)),
            Err(error) if error.code == ErrorCode::DatabaseNotFound => {}
            Err(error) => {
                let message = format!("in the database '{database}': {error}");
                return Err(ApiError { message, ..error });
            }
        }
    }
    Ok(answers)
}

/// The statement that lets a role give a setting to databases, roles and functions.
pub fn allowing(role: &str, setting: &str) -> Result<String, ApiError> {
    let invalid = |message| ApiError::bad_request(ErrorCode::SettingInvalid, message);
    settings::change(&mut settings::Settings::new(), setting, Some("")).map_err(invalid)?;
    if !setting.contains('.') {
        return Err(invalid(format!(
            "'{setting}' is not an application's setting, such as app.tenant"
        )));
    }
    let parts: Result<Vec<_>, _> = setting.trim().split('.').map(quoted).collect();
    Ok(format!(
        "GRANT SET ON PARAMETER {} TO {} WITH GRANT OPTION",
        parts?.join("."),
        quoted(role)?
    ))
}
