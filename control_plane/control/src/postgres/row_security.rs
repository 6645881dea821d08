//! Keeps the roles with access to all tables from getting around row security.
//!
//! Postgres does not apply a table's policies to those who read its partitions or its parents, or a
//! view or rule that runs with its owner's rights. So an event trigger, the *guard*, takes these
//! from the two roles, in the transaction that makes them or that enables row security.
//!
//! Only a superuser could restore an event trigger, so no dump may have it: its functions are in
//! `pg_catalog`, and it is a member of `plpgsql`. Whatever copies a database by `pg_dump` therefore
//! has to run [`guard_if_needed`]. A dump that the owner restores gets the guard from the template
//! of its database. That is often `template0`, so this has it too.

/// A condition of SQL: the two roles have privileges in this database.
const HAS_PRIVILEGES: &str = "EXISTS (SELECT FROM pg_shdepend, pg_database d
    WHERE refclassid = 'pg_authid'::regclass AND dbid = d.oid AND datname = current_database()
        AND refobjid IN
            (to_regrole('varve_read_all_tables'), to_regrole('varve_write_all_tables')))";

/// Statements of PL/pgSQL that make the guard's functions and triggers.
const DEFINITIONS: &str = include_str!("row_security.sql");

/// Runs `{definitions}`, and applies the guard to all that exists. The users' event triggers must
/// neither record nor forbid that. No other transaction sees them disabled.
const APPLICATION: &str = "SET search_path = pg_catalog, pg_temp;
DO $guard$ DECLARE
    trigger_states jsonb := (SELECT jsonb_object_agg(oid, evtenabled) FROM pg_event_trigger);
BEGIN
    IF NOT {is_needed} THEN RETURN; END IF;
    UPDATE pg_event_trigger SET evtenabled = 'D';
    {definitions}
    PERFORM varve_revoke(ARRAY(SELECT oid FROM pg_class))
    WHERE EXISTS (SELECT FROM pg_class WHERE relrowsecurity);
    UPDATE pg_event_trigger SET evtenabled = (trigger_states ->> oid::text)::\"char\"
    WHERE trigger_states ? oid::text;
END $guard$;";

/// Has a row if `--access` was ever used in this database system.
pub const IS_IN_USE: &str = "SELECT true FROM pg_catalog.pg_roles
    WHERE rolname = 'varve_read_all_tables' AND shobj_description(oid, 'pg_authid') IS NOT NULL";

/// Lets superusers connect to `template0`, until [`guard_template0`] runs there. If a crash comes
/// between the two, the next use of `--access` closes it again.
pub const OPEN_TEMPLATE0: &str =
    "UPDATE pg_catalog.pg_database SET datallowconn = true, datconnlimit = 0
    WHERE datname = 'template0' AND NOT datallowconn;";
/// Takes that back.
pub const CLOSE_TEMPLATE0: &str = "BEGIN;
    UPDATE pg_catalog.pg_database SET datallowconn = false, datconnlimit = -1
    WHERE datname = 'template0' AND datconnlimit = 0;
    COMMIT;";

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

fn application(is_needed: &str, definitions: &str) -> String {
    APPLICATION.replace("{is_needed}", is_needed).replace("{definitions}", definitions)
}

/// Statements that install the guard, and apply it to all that exists. They can be repeated.
pub fn guard() -> String {
    application("true", DEFINITIONS)
}

/// The same, but only if `--access` was ever used, or a dump has brought its privileges.
pub fn guard_if_needed() -> String {
    application(&format!("(EXISTS ({IS_IN_USE}) OR {HAS_PRIVILEGES})"), DEFINITIONS)
}

/// Statements that apply the guard again, after [`guard_if_needed`] has installed it.
pub fn apply_again() -> String {
    application("(to_regproc('pg_catalog.varve_revoke') IS NOT NULL)", "")
}

/// Statements for `template0`, which close it again and install the guard. No transaction in a
/// database that is made from it can be older than that.
pub fn guard_template0() -> String {
    CLOSE_TEMPLATE0.to_owned() + &guard() + AWAIT_OLDER
}

/// What a copy of a database system needs if [`IS_IN_USE`] has a row: each database, with its
/// statements.
pub fn guard_templates() -> [(&'static str, String); 2] {
    [("template1", guard() + OPEN_TEMPLATE0), ("template0", guard_template0())]
}
