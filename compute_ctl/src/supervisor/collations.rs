//! Names the indexes of imported data that may miss rows, because this host has another version of
//! their collation than their source had (hazard H-I11). Each start looks, since it may be on
//! another host, or after an update of this one.

use std::future::pending;

use wire::frame::WireError;
use wire::problems::ProblemCode;

use super::compute::Compute;
use super::start::Started;
use crate::configuration::access;

const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";

/// The statements that mend one database; NULL if none is needed. 100 is the default collation.
const MENDING: &str = "\
WITH stale (oid, refresh) AS (
    SELECT 100::oid, format('ALTER DATABASE %I REFRESH COLLATION VERSION;', datname)
    FROM pg_database
    WHERE datname = current_database()
        AND datcollversion <> pg_database_collation_actual_version(oid)
    UNION ALL
    SELECT oid, format('ALTER COLLATION %s REFRESH VERSION;', oid::regcollation) FROM pg_collation
    WHERE CASE WHEN oid IN (SELECT unnest(indcollation::oid[]) FROM pg_index)
        THEN collversion <> pg_collation_actual_version(oid) END
), indexes AS (
    SELECT format('REINDEX INDEX %s;', indexrelid::regclass) AS rebuild FROM pg_index
    WHERE indcollation::oid[] && ARRAY(SELECT oid FROM stale)
)
SELECT CASE WHEN count(*) > 20 THEN format('REINDEX DATABASE %I;', current_database())
    ELSE string_agg(rebuild, ' ') END || (SELECT ' ' || string_agg(refresh, ' ') FROM stale)
FROM indexes";

/// Looks once. Then stays pending, so that it can be a branch of the supervisor's `select!`.
pub async fn check(compute: &Compute, started: &Started) {
    if compute.config.is_imported
        && let Err(error) = report(compute, started).await
    {
        tracing::warn!("cannot compare the versions of collations: {error}");
    }
    pending().await
}

async fn report(
    compute: &Compute,
    Started { socket, role, .. }: &Started,
) -> Result<(), WireError> {
    let databases = access::connect_for_sql(socket, role, "").await?.query(DATABASES).await?;
    for database in databases.into_iter().flatten().flatten() {
        let mut client = access::connect_to_database(socket, role, &database, "").await?;
        if let Some(statements) =
            client.query(MENDING).await?.into_iter().flatten().flatten().next()
        {
            let message = format!(
                "indexes in the database '{database}' may miss rows, since this host may sort text \
                 in another way than their source. Run there, and restart the endpoint: \
                 {statements}"
            );
            compute.board.problems.set(ProblemCode::CollationDiffers, &database, message);
        }
    }
    Ok(())
}
