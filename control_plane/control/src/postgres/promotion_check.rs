//! Finds out what would break after a promotion, while the source still runs (hazard H-I9).
//!
//! The importing role may read little on the source. So all that is in the data is read from
//! Varve's copy, as a superuser, on an ephemeral branch. That branch runs no jobs, and cannot
//! connect to other servers.

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use import::needs::Needs;
use import::settings::Settings;
use node::shared::state::SharedState;
use wire::http::ApiError;

use super::promotion_findings::{self as findings, Kind, PromotionCheck, PromotionFinding};
use super::tasks;
use crate::branches::followed;
use crate::imports::{self, checks, comparison, progress, promotion};

/// What is looked for in the data. Each query answers with the code of one of these, and a name.
const IN_DATA: [Kind; 11] = [
    findings::MD5,
    findings::READ_ONLY,
    findings::UNLOGGED,
    findings::UNPOPULATED,
    findings::EXTENSIONS,
    findings::JOBS_NOT_LOADED,
    findings::JOBS_ELSEWHERE,
    findings::JOBS_LOG_IN,
    findings::JOBS_ROLE_LOCKED,
    findings::JOBS_BEGIN,
    findings::JOBS_WITHOUT_DATABASE,
];

const SHARED: &str = "\
SELECT 'md5-passwords', quote_ident(rolname) FROM pg_authid
WHERE rolcanlogin AND rolpassword LIKE 'md5%'
UNION ALL
SELECT 'read-only', quote_ident(datname)
FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS setting
WHERE setrole = 0 AND setting ~* '^default_transaction_read_only=(on|t|y|1)'";

/// The code `cron` says that the database has `pg_cron`. The sequences of unlogged tables are not
/// named beside those.
const OBJECTS: &str = "\
SELECT 'unlogged-tables', format('%s in %I', c.oid::regclass, current_database()) FROM pg_class c
WHERE relpersistence = 'u' AND relkind IN ('r', 'S') AND NOT EXISTS
    (SELECT FROM pg_depend JOIN pg_class t ON t.oid = refobjid AND t.relpersistence = 'u'
     WHERE classid = c.tableoid AND objid = c.oid AND refclassid = c.tableoid AND c.relkind = 'S')
UNION ALL
SELECT 'views-not-populated', format('%s in %I', oid::regclass, current_database()) FROM pg_class
WHERE relkind = 'm' AND NOT relispopulated
UNION ALL
SELECT 'extensions-missing', format('%I in %I', extname, current_database()) FROM pg_extension
WHERE extname NOT IN (SELECT name FROM pg_available_extensions)
UNION ALL
SELECT 'cron', '' FROM pg_extension WHERE extname = 'pg_cron'";

/// The start of this branch has switched off the jobs for other servers, as that of `main` will,
/// and has listed them in `varve.cron_home`. It may have hidden the name of the jobs' database,
/// which `pg_file_settings` still has. The code `cron-loaded` says that this is that database.
const JOBS: &str = r"
WITH loaded AS (SELECT FROM pg_settings WHERE name = 'cron.database_name' AND current_database() =
    CASE WHEN setting <> 'varve_holds_all_jobs' THEN setting ELSE coalesce(
        (SELECT setting FROM pg_file_settings WHERE lower(name) = 'cron.database_name'
         ORDER BY seqno DESC LIMIT 1), 'postgres') END)
SELECT 'cron-loaded', '' FROM loaded
UNION ALL
SELECT CASE
    WHEN NOT EXISTS (TABLE loaded) THEN 'cron-not-loaded'
    WHEN NOT active THEN 'cron-jobs-off'
    WHEN database NOT IN (SELECT datname FROM pg_database) THEN 'cron-jobs-no-database'
    WHEN NOT EXISTS (SELECT FROM pg_roles WHERE rolname = username AND rolcanlogin)
        THEN 'cron-jobs-role-locked'
    WHEN current_setting('cron.use_background_workers', true) IS DISTINCT FROM 'on'
        THEN 'cron-jobs-log-in'
    WHEN command ~* '^\s*(begin|start\s+transaction)\M' THEN 'cron-jobs-begin'
    ELSE ''
END, 'job ' || jobid
FROM cron.job WHERE active
    OR jobid::text = ANY ((string_to_array(current_setting('varve.cron_home', true), ' '))[3:])";

/// First takes over what the source has changed, since it may be stopped next. A project that
/// follows nothing has only its data checked.
pub async fn check(state: &SharedState, project: &str) -> Result<PromotionCheck, ApiError> {
    let catalog = state.catalog.get().await?;
    let (import, main) = promotion::find_promotable(&catalog, project)?;

    let mut found = Vec::new();
    if let Some(source) = &import.source {
        let info = progress::describe(state, &catalog, project)?;
        found.extend(findings::of_follower(info.progress.as_ref()));
        match Box::pin(ask_source(state, project)).await {
            Ok(own) => found.extend(own),
            Err(error) => found.push(findings::SOURCE_UNREAD.because(error)),
        }
        let left = followed::slot_left_behind(state, &catalog, source);
        found.extend(left.map(|advice| findings::SLOT_LEFT.because(advice)));
    }
    let reading = |branch| async move { read_data(state, &branch).await };
    match Box::pin(tasks::with_readable(state, main, None, reading)).await {
        Ok(own) => found.extend(own),
        Err(error) => found.push(findings::COPY_UNREAD.because(error.message)),
    }
    // In a physical copy, each view is as it is on the source.
    found.retain(|one| import.is_dump || one.code != findings::UNPOPULATED.code);
    found.extend(findings::OBJECTS_LEFT_OUT.of(import.left_out.clone()));
    Ok(PromotionCheck::new(found))
}

async fn ask_source(state: &SharedState, project: &str) -> anyhow::Result<Vec<PromotionFinding>> {
    let theirs = comparison::compare(state, project).await?;
    let catalog = state.catalog.get().await?;
    let (_, main) = imports::find(&catalog, project)?;

    let needs = Needs::of(&theirs.configuration.kept);
    let postgres_dir = checks::check_major(state, catalog.system(project).postgres_version).await?;
    let missing = postgres_dir.map(|dir| checks::missing_in(&dir, &needs)).unwrap_or_default();
    let here = catalog.settings_for(main, EndpointKind::Primary, Settings::new());
    let mut found = findings::of_source(theirs, &here);
    found.extend(findings::LIBRARIES.of(missing));
    Ok(found)
}

async fn read_data(
    state: &SharedState,
    branch: &Branch,
) -> Result<Vec<PromotionFinding>, ApiError> {
    let mut found = Vec::new();
    let mut rows = select(state, branch, None, SHARED).await?;
    for database in tasks::open_databases(state, branch, None).await? {
        let reading = async {
            let mut own = select(state, branch, Some(&database), OBJECTS).await?;
            if own.iter().any(|(code, _)| code == "cron") {
                own.extend(select(state, branch, Some(&database), JOBS).await?);
            }
            Ok::<_, ApiError>(own)
        };
        match reading.await {
            Ok(own) => rows.extend(own),
            Err(error) => {
                let reason = format!("in the database '{database}', {}", error.message);
                found.push(findings::COPY_UNREAD.because(reason));
            }
        }
    }

    // The jobs in copies of their database do not run on the source either.
    if rows.iter().any(|(code, _)| code == "cron-loaded") {
        rows.retain(|(code, _)| code != findings::JOBS_NOT_LOADED.code);
    }
    found.extend(IN_DATA.iter().filter_map(|kind| {
        let own = rows.iter().filter(|(code, _)| code == kind.code);
        kind.of(own.map(|(_, name)| name.clone()).collect())
    }));
    Ok(found)
}

/// Runs one of the queries. Its names travel in hexadecimal digits, since they may be in any
/// encoding.
async fn select(
    state: &SharedState,
    branch: &Branch,
    database: Option<&str>,
    query: &str,
) -> Result<Vec<(String, String)>, ApiError> {
    let statements = [
        "SET search_path = pg_catalog, pg_temp".into(),
        format!(
            "SELECT code, encode(textsend(name), 'hex') FROM ({query}) AS q (code, name) \
             ORDER BY name"
        ),
    ];
    let task = match database {
        Some(database) => tasks::sql_in(database, statements),
        None => tasks::sql(statements),
    };
    let rows = tasks::run(state, branch, &task).await?;
    let parsed = rows.iter().filter_map(|row| match &row[..] {
        [Some(code), Some(name)] => Some((code.clone(), tasks::name_in(name))),
        _ => None,
    });
    Ok(parsed.collect())
}
