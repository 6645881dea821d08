//! Keeps the roles with access to all tables from getting around row security.
//!
//! Postgres does not apply a table's policies to those who read its partitions or its parents, or a
//! view or rule that runs with its owner's rights. So an event trigger, the *guard*, takes these
//! from the two roles, in the transaction that makes them or that enables row security.
//!
//! Only a superuser could restore an event trigger, so no dump may have it: its functions are in
//! `pg_catalog`, and it is a member of `plpgsql`. Whatever copies a database by `pg_dump` therefore
//! has to run [`guard_if_needed`].

/// A condition of SQL: the two roles get the future tables of this database.
const HAS_DEFAULT_PRIVILEGES: &str = "EXISTS (SELECT FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee = to_regrole('varve_read_all_tables'))";

const INSTALLATION: &str = include_str!("row_security.sql");

/// A transaction that is older than the guard may run a statement without it. This waits for such
/// transactions, unless a comment on the trigger says that it has done so before. The guard has to
/// be applied again afterwards.
pub const AWAIT_OLDER: &str = "DO $$DECLARE pids text; BEGIN
    IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'varve_keep_row_security'
        AND obj_description(oid, 'pg_event_trigger') IS NULL) THEN RETURN;
    END IF;
    LOOP
        SELECT string_agg(session, ', ') INTO pids FROM (
            SELECT pid::text FROM pg_stat_activity
            WHERE datname = current_database() AND xact_start < now() AND pid <> pg_backend_pid()
                AND backend_type NOT IN ('autovacuum worker', 'walsender', 'parallel worker')
            UNION ALL SELECT quote_literal(gid) FROM pg_prepared_xacts
            WHERE database = current_database()) older (session);
        EXIT WHEN pids IS NULL;
        IF clock_timestamp() > now() + '5 s' THEN
            RAISE 'the first use of --access waits for all open transactions, and these sessions \
                   still have one: %. Repeat it once they have ended', pids;
        END IF;
        PERFORM pg_sleep(0.02), pg_stat_clear_snapshot();
    END LOOP;
    COMMENT ON EVENT TRIGGER varve_keep_row_security IS 'See varve role set --access.';
END$$";

/// Statements that install the guard, and apply it to all that exists. They can be repeated.
pub fn guard() -> String {
    INSTALLATION.replace("{is_needed}", "true")
}

/// The same, but they do nothing in a database that the two roles have no access to.
pub fn guard_if_needed() -> String {
    INSTALLATION.replace("{is_needed}", HAS_DEFAULT_PRIVILEGES)
}
