//! Gives a project's owner the rights that `docs/owner.md` lists. None of them bypasses row
//! security, shows password hashes or user mappings, or leads to a superuser.
//!
//! # After a crash
//! The rights in one database, and those that hold in all, are each one transaction that also
//! leaves a mark in the data. A start grants what has no mark. So earlier projects and restored
//! states get the rights too, and an ordinary wake writes nothing.

use wire::frame::WireError;
use wire::problems::ProblemCode;

use super::compute::Compute;
use super::start::Started;
use crate::configuration::access::{NO_SUCH_DATABASE, READER_ROLE, in_hex};
use crate::postgres::trusted_extensions::{GRANTS, granting};

/// A new number has all rights granted again.
const MARK: &str = "Varve has granted the rights of the owner, version 1.";
/// Marks are comments on objects of a class that does not exist, which no dump has. The object is
/// a database, or 0 for all of them.
const MARK_CLASS: u32 = 1;

/// The role `{reader}` is changed only if no user can have made it. The roles for access to all
/// tables exist in each project, because the dump of another project may name them.
const IN_ALL_DATABASES: &str = "DO $$DECLARE owner regrole; BEGIN
    FOR owner IN SELECT oid FROM pg_roles WHERE encode(namesend(rolname), 'hex') = '{owner}' LOOP
        EXECUTE format('GRANT pg_monitor, pg_read_all_stats, pg_signal_backend, pg_checkpoint
            TO %s WITH ADMIN OPTION', owner);
        EXECUTE format('GRANT SET ON PARAMETER session_replication_role, deadlock_timeout,
            track_io_timing, track_functions, log_lock_waits TO %s WITH GRANT OPTION', owner);
        IF current_setting('server_version_num')::int >= 160000 THEN
            EXECUTE format('ALTER ROLE %s CREATEROLE', owner);
        END IF;
    END LOOP;
    IF coalesce(to_regrole('varve_read_all_tables'), to_regrole('varve_write_all_tables')) IS NULL
    THEN
        CREATE ROLE varve_read_all_tables;
        CREATE ROLE varve_write_all_tables IN ROLE varve_read_all_tables;
    END IF;
    IF to_regrole('{reader}') IS NULL THEN
        CREATE ROLE {reader} LOGIN REPLICATION IN ROLE pg_read_all_data, pg_read_all_stats;
    END IF;
    IF (SELECT rolreplication FROM pg_roles WHERE rolname = '{reader}') THEN
        IF current_database() = 'postgres' THEN
            GRANT CONNECT ON DATABASE postgres TO {reader};
        END IF;
        ALTER ROLE {reader} SET log_statement = 'none';
        ALTER ROLE {reader} SET log_min_duration_statement = -1;
        ALTER ROLE {reader} SET pg_stat_statements.track = 'none';
        IF current_setting('event_triggers', true) IS NOT NULL THEN
            ALTER ROLE {reader} SET event_triggers = off;
        END IF;
    END IF;
END$$;";

/// Earlier versions let Postgres count statements such as `CREATE ROLE`, with their passwords.
const FORGET_STATEMENTS: &str = "DO $$BEGIN
    IF EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.max') THEN
        CREATE FUNCTION pg_temp.forget() RETURNS void
            LANGUAGE c AS '$libdir/pg_stat_statements', 'pg_stat_statements_reset';
        PERFORM pg_temp.forget();
    END IF;
END$$;";

/// These count as initial privileges, so that no dump has statements which its owner could not
/// restore.
const IN_EACH_DATABASE: &str = "
    GRANT EXECUTE ON FUNCTION pg_stat_reset() TO pg_database_owner;
    UPDATE pg_init_privs SET initprivs = initprivs || item
    FROM makeaclitem('pg_database_owner'::regrole, 10, 'EXECUTE', false) item
    WHERE classoid = 'pg_proc'::regclass AND objoid = 'pg_stat_reset()'::regprocedure
        AND NOT initprivs @> item;";

/// Grants what is missing. A failure is reported, and does not stop the compute.
pub async fn grant(compute: &Compute, started: &Started) {
    if !compute.config.ephemeral
        && let Err(error) = try_grant(compute, started).await
    {
        let message = format!("the project's owner may lack some of its rights: {error:#}");
        tracing::warn!("{message}");
        compute.board.problems.set(ProblemCode::OwnerLacksRights, "", message);
    }
}

async fn try_grant(compute: &Compute, started: &Started) -> anyhow::Result<()> {
    let config = &compute.config;
    let Some((project, owner)) = config.project.as_ref().zip(config.limited_owner()) else {
        return Ok(());
    };

    // Extensions that are created from now on get these grants from their scripts.
    let mut mark = MARK.to_owned();
    let mut in_each = IN_EACH_DATABASE.to_owned();
    for (name, grants) in GRANTS.iter().filter(|(name, _)| project.extensions.contains(*name)) {
        mark += &format!(" {name}");
        in_each += &granting(name, grants);
    }
    let mut in_all =
        IN_ALL_DATABASES.replace("{owner}", &in_hex(owner)).replace("{reader}", READER_ROLE);
    if !started.is_new_project {
        in_all += FORGET_STATEMENTS;
    }
    // A new list of extensions must not bring back what an administrator has taken from the owner.
    let mark_of = |id: &str| format!("CASE {id} WHEN 0 THEN '{MARK}' ELSE '{mark}' END");

    let unmarked = format!(
        "SELECT * FROM (SELECT 0::oid, NULL UNION ALL
             SELECT oid, datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2) d (id)
         WHERE NOT EXISTS (SELECT FROM pg_shdescription
             WHERE (objoid, classoid, description) = (id, {MARK_CLASS}, {}))",
        mark_of("id")
    );
    let postgres = compute.running.get()?;
    let session = if started.is_new_project {
        postgres.connect().await
    } else {
        postgres.connect_for_reading().await
    };
    let rows = session?.query(&unmarked).await?;
    for row in rows {
        let [Some(id), database] = &row[..] else { continue };
        let (mut client, sql) = match database {
            None => (postgres.connect().await?, &in_all),
            Some(name) => match postgres.connect_to(name).await {
                Err(WireError::Server { code, .. }) if code == NO_SUCH_DATABASE => continue,
                connected => (connected?, &in_each),
            },
        };
        let transaction = format!(
            "SET lock_timeout = '5s'; {sql}
             DELETE FROM pg_shdescription WHERE classoid = {MARK_CLASS} AND (objoid = {id}
                 OR objoid <> 0 AND objoid NOT IN (SELECT oid FROM pg_database));
             INSERT INTO pg_shdescription VALUES ({id}, {MARK_CLASS}, {})",
            mark_of(id)
        );
        client.query(&transaction).await?;
    }
    Ok(())
}
