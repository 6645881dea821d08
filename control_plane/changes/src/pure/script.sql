DECLARE
    xids xid[] := '{{xids}}';
    roots regclass[] := ARRAY[{roots}]::regclass[];
    tables oid[] := roots::oid[]
        || ARRAY(SELECT relid::oid FROM unnest(roots) root, pg_partition_tree(root));
    moved text[] := '{}';
    disable text[];
    enable text[];
    command text;
    one record;
    swaps boolean;
    before pg_stat_xact_user_tables[];
    written bigint[];
    further text;
BEGIN
    {place}
    IF NOT current_setting('track_counts')::boolean THEN
        RAISE 'track_counts is off, so cascades could not be noticed: turn it on';
    ELSIF current_setting('session_replication_role') = 'replica' THEN
        RAISE 'session_replication_role is replica, so constraints would not be checked: reset it';
    END IF;

    -- Writers of these tables wait from here on. Readers do not.
    {lock}
    FOR one IN SELECT ev_class::regclass AS name FROM pg_rewrite WHERE ev_class = ANY (tables) LOOP
        RAISE '% has rewrite rules, which could write anything: drop them for this undo', one.name;
    END LOOP;
    {files}
    IF moved <> '{}' AND NOT {force} THEN
        RAISE 'since that commit, % has got other columns, partitions or files, so its old values '
            'may mean something else now. If they do not, as after VACUUM FULL, add --force. '
            'If the table was truncated since, undo that first',
            (SELECT string_agg(DISTINCT name, ', ') FROM unnest(moved) name);
    END IF;

    {fates}

    -- A row is untouched only if that commit has written its present version.
    {usual_path}
    CREATE TEMP TABLE varve_conflicts (name text, content text, what text, writer xid)
        ON COMMIT DROP;
    CREATE TEMP TABLE varve_undone (name text, inserted bigint, updated bigint, deleted bigint,
        kept bigint, first_kept json) ON COMMIT DROP;
    {checks}
    {own_path}
    IF EXISTS (SELECT FROM pg_temp.varve_conflicts) THEN
        RAISE E'nothing was changed, since later work has touched % of these rows. %\n%',
            (SELECT count(*) FROM pg_temp.varve_conflicts),
            {advice_on_keys} || {advice},
            (SELECT string_agg(regexp_replace(format('  %s %s %s', name, left(content, 200), what),
                '[[:cntrl:]]', ' ', 'g'), E'\n')
             FROM (SELECT * FROM pg_temp.varve_conflicts LIMIT 20) first)
        USING DETAIL = json_build_object('transactions', ARRAY(SELECT DISTINCT writer::text::bigint
            FROM pg_temp.varve_conflicts WHERE writer <> '0' LIMIT 100));
    ELSIF NOT EXISTS (SELECT FROM pg_temp.varve_undone WHERE inserted + updated + deleted > 0) THEN
        RAISE 'nothing was changed, since no row still has a value of that commit. This undo may '
            'have run already';
    END IF;

    -- What triggers have written is among the rows. Constraints stay on. A cascade fires the
    -- statement triggers of its table even if it finds no row.
    SET CONSTRAINTS ALL IMMEDIATE;
    SELECT coalesce(array_agg(format('ALTER TABLE ONLY %s DISABLE TRIGGER %I', name, tgname)), '{}'),
        coalesce(array_agg(format('ALTER TABLE ONLY %s ENABLE %s TRIGGER %I', name,
            CASE tgenabled WHEN 'A' THEN 'ALWAYS' END, tgname)), '{}')
    INTO disable, enable FROM pg_trigger, CAST(tgrelid AS regclass) name
    WHERE NOT tgisinternal AND tgconstraint = 0 AND tgenabled IN ('O', 'A')
        AND (tgrelid = ANY (tables) OR tgtype & 1 = 0 AND tgrelid IN (
            SELECT conrelid FROM pg_constraint WHERE confrelid = ANY (tables)
                AND (confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r'))));
    {usual_path}
    FOREACH command IN ARRAY disable LOOP EXECUTE command; END LOOP;

    -- One statement writes all tables, so foreign keys are checked at its end. An UPDATE cannot
    -- swap unique values, so a second attempt deletes and inserts such rows.
    FOREACH swaps IN ARRAY ARRAY[false, true] LOOP
        BEGIN
            PERFORM pg_catalog.pg_logical_emit_message(true, '{mark}', ''::text);
            before := ARRAY(SELECT s FROM pg_catalog.pg_stat_xact_user_tables s
                WHERE n_tup_ins + n_tup_upd + n_tup_del > 0::bigint);
            WITH {writes}
            SELECT ARRAY[{order}] INTO written;
            EXIT;
        EXCEPTION WHEN unique_violation OR exclusion_violation THEN
            IF swaps OR moved <> '{}' THEN RAISE; END IF;
        END;
    END LOOP;
    {own_path}

    -- Postgres's counts of writes must be those of the undo. An update counts as a delete and an
    -- insert, as it does if the row moves to another partition.
    SELECT string_agg(name, ', ' ORDER BY name) INTO further FROM (
        SELECT coalesce(pg_partition_root(relid), relid::regclass)::text AS name FROM (
            SELECT relid, n_tup_ins + n_tup_upd, n_tup_del + n_tup_upd FROM pg_stat_xact_user_tables
            UNION ALL SELECT relid, -n_tup_ins - n_tup_upd, -n_tup_del - n_tup_upd
            FROM unnest(before)
            UNION ALL SELECT name::regclass::oid, -inserted - updated, -deleted - updated
            FROM pg_temp.varve_undone) counts (relid, added, removed)
        WHERE added <> 0 OR removed <> 0
        GROUP BY 1 HAVING sum(added) <> 0 OR sum(removed) <> 0) names;
    IF further IS NOT NULL THEN
        RAISE 'nothing was changed, since a foreign key or a constraint trigger would have changed '
            'further rows in %. Look there for later rows that refer to those of this commit, and '
            'undo their commits first', further;
    END IF;

    {sequences}
    {usual_path}
    FOREACH command IN ARRAY enable LOOP EXECUTE command; END LOOP;
END
