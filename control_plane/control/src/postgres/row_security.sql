-- The tables that have rows in common with the given ones. Each function needs a search_path of its
-- own: any role may call it first, and PL/pgSQL then keeps the types that it has found.
CREATE OR REPLACE FUNCTION pg_catalog.varve_overlapping(tables oid[]) RETURNS oid[]
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN ARRAY(WITH RECURSIVE
        below (id) AS (SELECT unnest(tables)
            UNION SELECT inhrelid FROM pg_inherits, below WHERE inhparent = id),
        above (id) AS (TABLE below
            UNION SELECT inhparent FROM pg_inherits, above WHERE inhrelid = id) TABLE above);
END $$;

-- The rows of pg_class. Above READ COMMITTED, an index may find only an old version of one that
-- first another transaction and then this one have changed. currtid2 finds the newest.
CREATE OR REPLACE FUNCTION pg_catalog.varve_classes(relations oid[]) RETURNS SETOF pg_class
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN QUERY SELECT own.* FROM pg_class seen, currtid2('pg_class', seen.ctid) newest,
        LATERAL (SELECT * FROM pg_class WHERE ctid = newest UNION ALL SELECT seen.* LIMIT 1) own
    WHERE seen.oid = ANY (relations);
END $$;

-- Whether the relations read rows that have row security. Postgres does not record what a function
-- reads, and a materialized view stores what its owner has seen.
CREATE OR REPLACE FUNCTION pg_catalog.varve_reads_secured(relations oid[]) RETURNS bool
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    sources oid[] := varve_overlapping(ARRAY(WITH RECURSIVE source (id) AS (SELECT unnest(relations)
        UNION SELECT refobjid FROM source, pg_rewrite r, pg_depend
            WHERE ev_class = id AND classid = 'pg_rewrite'::regclass AND objid = r.oid
                AND refclassid = 'pg_class'::regclass) TABLE source));
BEGIN
    RETURN EXISTS (SELECT FROM varve_classes(sources) WHERE relrowsecurity)
        OR EXISTS (SELECT FROM pg_class WHERE oid = ANY (sources) AND relkind = 'm')
            AND EXISTS (SELECT FROM pg_class WHERE relrowsecurity);
END $$;

-- Whether a privilege on the relation leads around row security. A rule always runs with its
-- owner's rights.
CREATE OR REPLACE FUNCTION pg_catalog.varve_leads_around(id oid) RETURNS bool
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN (EXISTS (SELECT FROM pg_rewrite WHERE ev_class = id AND ev_type <> '1')
        OR EXISTS (SELECT FROM varve_classes(ARRAY[id]) WHERE NOT relrowsecurity
            AND (SELECT option_value::bool FROM pg_options_to_table(reloptions)
                WHERE option_name = 'security_invoker') IS NOT TRUE))
        AND varve_reads_secured(ARRAY[id]);
END $$;

-- Runs a GRANT or REVOKE in which %1$s is the relation, unless that is dropped meanwhile. Of two
-- changes of one relation at a time, the second fails.
CREATE OR REPLACE FUNCTION pg_catalog.varve_change_privileges(id oid, statement text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    FOR attempt IN 1..100 LOOP BEGIN
        IF pg_table_is_visible(id) IS NOT NULL THEN EXECUTE format(statement, id::regclass); END IF;
        RETURN;
    EXCEPTION WHEN internal_error OR undefined_table THEN IF attempt = 100 THEN RAISE; END IF;
    WHEN lock_not_available THEN RAISE lock_not_available USING MESSAGE =
        format('an open transaction is changing %s: repeat this once it has ended', id::regclass);
    END; END LOOP;
END $$;

-- Takes from the two roles those of the relations that lead around row security.
CREATE OR REPLACE FUNCTION pg_catalog.varve_revoke(relations oid[]) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE one record;
BEGIN
    FOR one IN SELECT oid::regclass AS name, string_agg(DISTINCT grantee::regrole::text, ', ') roles
        FROM pg_class, aclexplode(relacl) WHERE oid = ANY (relations) AND grantee IN
            (to_regrole('varve_read_all_tables'), to_regrole('varve_write_all_tables'))
        GROUP BY oid ORDER BY oid
    LOOP
        CONTINUE WHEN NOT varve_leads_around(one.name);
        PERFORM varve_change_privileges(one.name,
            'REVOKE ALL ON %1$s FROM ' || one.roles || ' CASCADE');
        RAISE NOTICE '% could lead around row security, so it is revoked from %',
            one.name, one.roles USING HINT = 'Grant it to the roles that need it.';
    END LOOP;
END $$;

-- One transaction may build on a relation (side 0) while another brings row security to it (side
-- 1), and neither sees the other's work. So the later one waits here until the earlier has ended.
-- Those of one side do not wait for each other.
CREATE OR REPLACE FUNCTION pg_catalog.varve_take_turn(side int, relations oid[]) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    class int := x'76727600'::int; -- "vrv" in ASCII
    -- Postgres has room for only so many locks. The key 1 stands for some relation, and 2 for all.
    is_large bool := cardinality(relations) > 500;
    held oid[] := CASE WHEN is_large THEN '{1,2}' ELSE relations || '{1}' END;
    awaited oid[] := CASE WHEN is_large THEN '{1}' ELSE relations || '{2}' END;
    key oid;
BEGIN
    -- The first round waits and holds nothing. The second is for those that came at the same time.
    FOR round IN 1..2 LOOP
        FOREACH key IN ARRAY awaited LOOP BEGIN
            PERFORM pg_advisory_xact_lock(class + 1 - side, key::int);
            RAISE no_data_found;
        EXCEPTION WHEN no_data_found THEN -- This gives the lock back.
        END; END LOOP;
        PERFORM pg_advisory_xact_lock_shared(class + side, id::int) FROM unnest(held) id;
    END LOOP;
    PERFORM varve_note_turn(side);
END $$;

-- Above READ COMMITTED the later one would still not see that work, and has to fail. Each side has
-- 100 comments on this function, of which a transaction updates one, and currtid2 shows that
-- whatever the snapshot. A table for them would be part of every publication of all tables.
CREATE OR REPLACE FUNCTION pg_catalog.varve_note_turn(side int) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    own oid := 'varve_note_turn(int)'::regprocedure;
    noted text := 'varve.noted_side_' || side;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
        AND 100 > (SELECT count(*) FILTER (WHERE currtid2('pg_description', ctid) = ctid)
            FROM pg_description
            WHERE objoid = own AND classoid = 'pg_proc'::regclass AND objsubid / 1000 <> side)
    THEN
        RAISE serialization_failure USING
            MESSAGE = 'could not serialize access due to a concurrent change of the schema',
            DETAIL = 'This transaction cannot see whether the change leads around row security.',
            HINT = E'Repeat the transaction, or run it at READ COMMITTED. For pg_restore, set '
                'PGOPTIONS=''-c default_transaction_isolation=read\\ committed''.';
    END IF;
    IF current_setting(noted, true) = pg_current_xact_id()::text THEN RETURN; END IF;
    PERFORM set_config(noted, pg_current_xact_id()::text, true);
    FOR slot IN 1000 * side + 1..1000 * side + 100 LOOP BEGIN
        UPDATE pg_description SET description = ''
        WHERE objoid = own AND classoid = 'pg_proc'::regclass AND objsubid = slot
            AND EXISTS (SELECT FROM pg_description WHERE objoid = own
                AND classoid = 'pg_proc'::regclass AND objsubid = slot FOR UPDATE SKIP LOCKED);
        IF FOUND THEN RETURN; END IF;
    EXCEPTION WHEN serialization_failure THEN
    END; END LOOP;
    RAISE serialization_failure USING MESSAGE = 'too many transactions change the schema at once';
END $$;
INSERT INTO pg_description
SELECT 'varve_note_turn(int)'::regprocedure, 'pg_proc'::regclass, 1000 * side + slot, ''
FROM generate_series(0, 1) side, generate_series(1, 100) slot EXCEPT TABLE pg_description;

-- Revokes what leads around row security because of the changed relations. With these settings it
-- uses indexes, so that a migration does not slow down as the catalogs grow.
CREATE OR REPLACE FUNCTION pg_catalog.varve_keep_row_security(changed oid[]) RETURNS void
LANGUAGE plpgsql SET jit = off SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
    SET enable_hashjoin = off SET enable_mergejoin = off
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    callers text;
    built_on oid[];
    has_own bool;
    readers oid[];
    awaited oid[] := '{}';
BEGIN
    -- What their rules name, and what this transaction has made a parent or a child, or may have
    -- opened: only its text shows that a statement has disabled row security. The id 0 stands for
    -- all that a materialized view may read.
    GET DIAGNOSTICS callers = PG_CONTEXT;
    built_on := ARRAY(
        SELECT unnest(ARRAY[ev_class, refobjid]) FROM pg_rewrite r, pg_depend
        WHERE ev_class = ANY (changed) AND classid = 'pg_rewrite'::regclass AND objid = r.oid
            AND refclassid = 'pg_class'::regclass
        UNION SELECT unnest(ARRAY[inhrelid, inhparent]) FROM pg_inherits
        WHERE (inhrelid = ANY (changed) OR inhparent = ANY (changed))
            AND (age(xmin) <= 0 OR (SELECT concat(current_query(), callers) ~* 'disable'))
        UNION SELECT 0 FROM pg_class WHERE oid = ANY (changed) AND relkind = 'm'
            AND NOT varve_reads_secured(ARRAY[oid]));
    IF built_on <> '{}' THEN PERFORM varve_take_turn(0, built_on); END IF;
    IF NOT varve_reads_secured(changed) THEN RETURN; END IF;
    has_own := EXISTS (SELECT FROM varve_classes(changed) WHERE relrowsecurity);
    -- Each wait may bring further readers.
    LOOP
        readers := ARRAY(WITH RECURSIVE reader (id) AS (SELECT unnest(varve_overlapping(changed))
            UNION SELECT oid FROM pg_class WHERE has_own AND relkind = 'm'
            UNION SELECT 0 WHERE has_own
            UNION SELECT ev_class FROM reader, pg_depend, pg_rewrite r
                WHERE refclassid = 'pg_class'::regclass AND refobjid = id
                    AND classid = 'pg_rewrite'::regclass AND r.oid = objid) TABLE reader);
        EXIT WHEN NOT EXISTS (SELECT unnest(readers) EXCEPT SELECT unnest(awaited));
        PERFORM varve_take_turn(1, readers);
        awaited := readers;
    END LOOP;
    PERFORM varve_revoke(readers);
END $$;

CREATE OR REPLACE FUNCTION pg_catalog.varve_keep_row_security() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE granted oid[];
BEGIN
    -- A dump has the privileges of its time. Postgres does not say what a GRANT was about, so this
    -- reads the query. A restore turns check_function_bodies off, and has a query for each relation.
    IF tg_tag = 'GRANT' THEN
        IF current_setting('check_function_bodies')::bool
            OR strpos(current_query(), '_all_tables') = 0 THEN RETURN;
        END IF;
        granted := ARRAY(SELECT c.oid FROM pg_class c
            WHERE c.oid = to_regclass(substring(left(current_query(), 8192) FROM
                    'ON TABLE ((?:[a-z0-9_]+|"(?:[^"]|"")+")[.](?:[a-z0-9_]+|"(?:[^"]|"")+")) TO'))
                AND pg_has_role(session_user, relowner, 'MEMBER')
                AND (relhasrules OR relhassubclass
                    OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid)));
        IF granted <> '{}' THEN PERFORM varve_take_turn(0, granted), varve_revoke(granted); END IF;
        RETURN;
    END IF;
    PERFORM varve_keep_row_security(ARRAY(SELECT coalesce(ev_class, objid)
        FROM pg_event_trigger_ddl_commands()
            LEFT JOIN pg_rewrite r ON classid = 'pg_rewrite'::regclass AND r.oid = objid
        WHERE classid IN ('pg_class'::regclass, 'pg_rewrite'::regclass) AND 't' IS DISTINCT FROM
            (SELECT relpersistence FROM pg_class WHERE oid = coalesce(ev_class, objid) LIMIT 1)));
END $$;

-- The jobs of pg_restore work on a table and on its partitions at once. A job that enables row
-- security revokes what the others have locked, so it runs alone. Those that load a partition fire
-- no trigger and need its parent, so it waits for them before it locks that.
CREATE OR REPLACE FUNCTION pg_catalog.varve_order_restore() RETURNS event_trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE parent regclass;
BEGIN
    IF current_setting('check_function_bodies')::bool
        OR pg_current_xact_id_if_assigned() IS NOT NULL THEN RETURN;
    ELSIF current_query() ~ 'ENABLE ROW LEVEL SECURITY' THEN
        PERFORM pg_advisory_xact_lock(x'76727602'::int, 0);
        parent := to_regclass(substring(left(current_query(), 8192) FROM
            'TABLE ((?:[a-z0-9_]+|"(?:[^"]|"")+")[.](?:[a-z0-9_]+|"(?:[^"]|"")+")) ENABLE ROW'));
        IF EXISTS (SELECT FROM pg_class WHERE oid = parent AND relkind = 'p'
            AND has_table_privilege(oid, 'SELECT'))
        THEN
            EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', parent);
        END IF;
    ELSE
        PERFORM pg_advisory_xact_lock_shared(x'76727602'::int, 0);
    END IF;
END $$;

IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'varve_keep_row_security') THEN
    CREATE EVENT TRIGGER varve_keep_row_security ON ddl_command_end WHEN tag IN (
        'CREATE TABLE', 'ALTER TABLE', 'CREATE FOREIGN TABLE', 'ALTER FOREIGN TABLE', 'CREATE VIEW',
        'ALTER VIEW', 'CREATE MATERIALIZED VIEW', 'CREATE RULE', 'CREATE SCHEMA', 'GRANT'
    ) EXECUTE FUNCTION varve_keep_row_security();
    ALTER EVENT TRIGGER varve_keep_row_security ENABLE ALWAYS;
    ALTER EXTENSION plpgsql ADD EVENT TRIGGER varve_keep_row_security;
    CREATE EVENT TRIGGER varve_order_restore ON ddl_command_start
    WHEN tag IN ('ALTER TABLE', 'CREATE TRIGGER', 'CREATE VIEW', 'CREATE RULE')
    EXECUTE FUNCTION varve_order_restore();
    ALTER EXTENSION plpgsql ADD EVENT TRIGGER varve_order_restore;
END IF;
