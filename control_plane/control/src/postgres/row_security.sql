SET search_path = pg_catalog, pg_temp;
DO $guard$ DECLARE
    trigger_states jsonb := (SELECT jsonb_object_agg(oid, evtenabled) FROM pg_event_trigger);
BEGIN
IF NOT EXISTS (SELECT FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee = to_regrole('varve_read_all_tables')) THEN RETURN;
END IF;

-- The users' event triggers must neither record nor forbid these statements. No other transaction
-- sees them disabled.
UPDATE pg_event_trigger SET evtenabled = 'D';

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

-- Above READ COMMITTED, no query sees the views and the row security that others have committed
-- since the transaction began. So a transaction that deals with these updates one of 64 comments on
-- this function, and fails if another has done so meanwhile: currtid2 finds a row's newest version
-- whatever the snapshot. A table for that would be part of every publication of all tables.
CREATE OR REPLACE FUNCTION pg_catalog.varve_note_change() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    own oid := 'varve_note_change()'::regprocedure;
    free int;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
        AND 64 > (SELECT count(*) FILTER (WHERE currtid2('pg_description', ctid) = ctid)
            FROM pg_description WHERE objoid = own AND classoid = 'pg_proc'::regclass)
    THEN
        RAISE serialization_failure USING
            MESSAGE = 'could not serialize access due to a concurrent change of the schema',
            DETAIL = 'This transaction cannot see whether the change leads around row security.',
            HINT = 'Repeat the transaction, or run it at READ COMMITTED.';
    END IF;
    SELECT objsubid INTO free FROM pg_description
    WHERE objoid = own AND classoid = 'pg_proc'::regclass LIMIT 1 FOR UPDATE SKIP LOCKED;
    UPDATE pg_description SET description = ''
    WHERE objoid = own AND classoid = 'pg_proc'::regclass AND objsubid = coalesce(free, 1);
END $$;
INSERT INTO pg_description
SELECT 'varve_note_change()'::regprocedure, 'pg_proc'::regclass, generate_series(1, 64), ''
EXCEPT TABLE pg_description;

-- Revokes what leads around the row security of the tables that the changed relations read. With
-- these settings it uses indexes, so that a migration does not slow down as the catalogs grow.
CREATE OR REPLACE FUNCTION pg_catalog.varve_keep_row_security(changed oid[]) RETURNS void
LANGUAGE plpgsql SET jit = off SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
    SET enable_hashjoin = off SET enable_mergejoin = off
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    sources oid[] := varve_overlapping(ARRAY(WITH RECURSIVE source (id) AS (SELECT unnest(changed)
        UNION SELECT refobjid FROM source, pg_rewrite r, pg_depend
            WHERE ev_class = id AND classid = 'pg_rewrite'::regclass AND objid = r.oid
                AND refclassid = 'pg_class'::regclass) TABLE source));
    has_rules bool := EXISTS (SELECT FROM pg_rewrite WHERE ev_class = ANY (changed));
    secured oid[];
    one record;
BEGIN
    -- A new view locks only what it names. Row security further down must wait for it too.
    FOR one IN SELECT oid::regclass AS name FROM pg_class
        WHERE oid = ANY (sources) AND relkind IN ('r', 'p') AND relpersistence <> 't' AND has_rules
    LOOP EXECUTE format('LOCK ONLY %s IN ACCESS SHARE MODE', one.name);
    END LOOP;
    secured := ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (sources) AND relrowsecurity);
    IF has_rules OR secured <> '{}' OR NOT sources <@ changed THEN PERFORM varve_note_change();
    END IF;
    -- Postgres does not record what a function reads, and a materialized view stores what its owner
    -- has seen.
    IF secured = '{}' AND NOT (EXISTS (SELECT FROM pg_class WHERE oid = ANY (sources)
        AND relkind = 'm') AND EXISTS (SELECT FROM pg_class WHERE relrowsecurity)) THEN RETURN;
    END IF;
    FOR one IN WITH RECURSIVE reader (id) AS (SELECT unnest(varve_overlapping(secured))
            UNION SELECT oid FROM pg_class WHERE relkind = 'm'
            UNION SELECT ev_class FROM reader, pg_depend, pg_rewrite r
                WHERE refclassid = 'pg_class'::regclass AND refobjid = id
                    AND classid = 'pg_rewrite'::regclass AND r.oid = objid)
        SELECT id::regclass AS name, string_agg(DISTINCT grantee::regrole::text, ', ') AS roles
        FROM reader, pg_class c, aclexplode(relacl)
        WHERE c.oid = id
            AND grantee IN
                (to_regrole('varve_read_all_tables'), to_regrole('varve_write_all_tables'))
            AND (NOT relrowsecurity AND (SELECT option_value::bool
                    FROM pg_options_to_table(reloptions)
                    WHERE option_name = 'security_invoker') IS NOT TRUE
                -- A rule always runs with its owner's rights.
                OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = id AND ev_type <> '1'))
        GROUP BY id
    LOOP
        -- Of two changes of one relation's privileges at a time, the second fails.
        FOR attempt IN 1..100 LOOP BEGIN
            EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', one.name, one.roles);
            EXIT;
        EXCEPTION WHEN internal_error THEN IF attempt = 100 THEN RAISE; END IF;
        END; END LOOP;
        RAISE NOTICE '% could lead around row security, so it is revoked from %',
            one.name, one.roles USING HINT = 'Grant it to the roles that need it.';
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION pg_catalog.varve_keep_row_security() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM varve_keep_row_security(ARRAY(SELECT coalesce(ev_class, objid)
        FROM pg_event_trigger_ddl_commands()
            LEFT JOIN pg_rewrite r ON classid = 'pg_rewrite'::regclass AND r.oid = objid
        WHERE classid IN ('pg_class'::regclass, 'pg_rewrite'::regclass)
            AND schema_name IS DISTINCT FROM 'pg_temp'));
END $$;

IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'varve_keep_row_security') THEN
    CREATE EVENT TRIGGER varve_keep_row_security ON ddl_command_end WHEN tag IN (
        'CREATE TABLE', 'ALTER TABLE', 'CREATE FOREIGN TABLE', 'ALTER FOREIGN TABLE', 'CREATE VIEW',
        'ALTER VIEW', 'CREATE MATERIALIZED VIEW', 'CREATE RULE', 'CREATE SCHEMA'
    ) EXECUTE FUNCTION varve_keep_row_security();
    ALTER EVENT TRIGGER varve_keep_row_security ENABLE ALWAYS;
    ALTER EXTENSION plpgsql ADD EVENT TRIGGER varve_keep_row_security;
END IF;
PERFORM varve_keep_row_security(ARRAY(SELECT oid FROM pg_class WHERE relrowsecurity));

UPDATE pg_event_trigger SET evtenabled = (trigger_states ->> oid::text)::"char"
WHERE trigger_states ? oid::text;
END $guard$;
