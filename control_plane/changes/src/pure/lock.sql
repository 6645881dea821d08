DECLARE
        roots regclass[] := ARRAY[{roots}]::regclass[];
        wanted regclass[] := roots || ARRAY(SELECT relid FROM unnest(roots) root,
            pg_partition_tree(root) JOIN pg_class c ON c.oid = relid WHERE level > 0
            AND relkind <> 'f' AND has_table_privilege(relid, 'UPDATE, DELETE, TRUNCATE'));
        referenced regclass[] := '{}';
        reinserts boolean[] := ARRAY[{may_reinsert}];
        target regclass;
        deadline timestamptz := clock_timestamp() + current_setting('lock_timeout')::interval;
        longest numeric := (SELECT setting::int * 1.5 FROM pg_settings
            WHERE name = 'deadlock_timeout');
        pause numeric;
        command text;
        misses int := 0;
    BEGIN
        -- The tables whose statement triggers a cascade would fire, since those get turned off.
        wanted := wanted || ARRAY(SELECT DISTINCT conrelid::regclass
            FROM pg_constraint JOIN pg_trigger ON tgrelid = conrelid
            WHERE confrelid = ANY (wanted::oid[]) AND conrelid <> ALL (wanted::oid[])
                AND (confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r'))
                AND NOT tgisinternal AND tgtype & 1 = 0 AND tgenabled IN ('O', 'A'));

        -- A writer that has one table may want another, and must not lose its work for that.
        -- Postgres ends whoever finds a deadlock, and each looks once, after deadlock_timeout. So
        -- with a lock in hand, the undo waits for less than twice that at a time, and not at all
        -- for a writer that waits for it. Then it lets go, and begins again with the busy table.
        LOOP BEGIN
            command := NULL;
            FOREACH target IN ARRAY referenced || wanted LOOP
                pause := CASE WHEN referenced = '{}' AND target = wanted[1]
                    THEN 'Infinity'::numeric ELSE 1 END;
                LOOP BEGIN
                    PERFORM set_config('lock_timeout', ceil(greatest(1, least(pause,
                        extract(epoch FROM deadline - clock_timestamp()) * 1000)))::text, true);
                    EXECUTE format('LOCK TABLE ONLY %s IN EXCLUSIVE MODE', target);
                    EXIT;
                EXCEPTION WHEN lock_not_available THEN
                    IF pause >= longest OR EXISTS (WITH RECURSIVE waits AS MATERIALIZED (
                            SELECT pid, unnest(pg_blocking_pids(pid)) AS blocker
                            FROM pg_locks WHERE NOT granted),
                        blocked AS (SELECT pid FROM waits WHERE blocker = pg_backend_pid()
                            UNION SELECT w.pid FROM waits w JOIN blocked b ON b.pid = w.blocker)
                        SELECT FROM blocked JOIN pg_locks USING (pid) WHERE relation = target
                            AND granted AND mode NOT IN ('AccessShareLock', 'SIReadLock'))
                    THEN RAISE; END IF;
                    pause := least(longest, greatest(longest / 8, 2 * pause));
                END; END LOOP;
            END LOOP;

            -- The partitions that this role cannot lock by their names, and any new ones.
            PERFORM set_config('lock_timeout', ceil(least(longest, 1500))::text, true);
            FOR target IN SELECT oid FROM pg_class WHERE oid = ANY (roots) AND relkind = 'p' LOOP
                EXECUTE format('LOCK TABLE %s IN EXCLUSIVE MODE', target);
            END LOOP;

            -- The rows that foreign keys will look up. If one is locked time and again, the next
            -- attempt begins with its whole table. Those that this role cannot lock are left out.
            FOR target, command IN SELECT confrelid, format('SELECT pg_catalog.count(*) FROM ('
                    'SELECT FROM %s %s p WHERE EXISTS (SELECT FROM pg_temp.varve_%s_old o '
                    'LEFT JOIN pg_temp.varve_%3$s_new n USING (varve_row) '
                    'WHERE %s AND (%L OR %s)) FOR KEY SHARE NOWAIT) locked',
                    (SELECT 'ONLY' FROM pg_class WHERE oid = confrelid AND relkind = 'r'),
                    confrelid::regclass, number,
                    string_agg(format('(p.%I %s)%s OPERATOR(%s.%s) o.%I::%s.%I',
                        theirs.attname, 'COLLATE ' || nullif(theirs.attcollation, 0)::regcollation,
                        CASE WHEN l.typtype <> 'p' -- A cast to anyarray would drop the collation.
                            THEN format('::%s.%I', l.typnamespace::regnamespace, l.typname) END,
                        oprnamespace::regnamespace, oprname,
                        ours.attname, r.typnamespace::regnamespace, r.typname), ' AND '),
                    reinserts[number],
                    string_agg(format('pg_catalog.concat(ROW(o.%I)) <> '
                        'pg_catalog.concat(ROW(n.%1$I))', ours.attname), ' OR '))
                FROM unnest(roots) WITH ORDINALITY own (root, number)
                    JOIN pg_constraint c ON root = coalesce(pg_partition_root(conrelid), conrelid),
                    unnest(conkey, confkey, conpfeqop) pair (our, their, equals)
                    JOIN pg_operator o ON o.oid = equals
                    JOIN pg_type l ON l.oid = oprleft JOIN pg_type r ON r.oid = oprright,
                    pg_attribute ours, pg_attribute theirs
                WHERE contype = 'f' AND conparentid = 0 AND confrelid <> ALL (roots::oid[])
                    AND has_table_privilege(confrelid, 'UPDATE')
                    AND EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = c.oid)
                    AND (ours.attrelid, ours.attnum) = (conrelid, our)
                    AND (theirs.attrelid, theirs.attnum) = (confrelid, their)
                GROUP BY c.oid, confrelid, number
            LOOP BEGIN
                {usual_path}
                EXECUTE command;
                {own_path}
            EXCEPTION WHEN syntax_error_or_access_rule_violation THEN
            END; END LOOP;
            EXIT;
        EXCEPTION WHEN deadlock_detected OR lock_not_available THEN
            IF clock_timestamp() >= deadline THEN RAISE lock_not_available; END IF;
            IF command IS NULL THEN
                IF target = ANY (wanted) THEN
                    wanted := target || array_remove(wanted, target);
                END IF;
                referenced := '{}';
                misses := 0;
                CONTINUE;
            END IF;
            misses := misses + 1;
            PERFORM pg_sleep(0.1 * least(misses, 5));
            IF misses >= 3 THEN
                referenced := referenced || target || ARRAY(SELECT relid
                    FROM pg_partition_tree(target)
                    WHERE level > 0 AND has_table_privilege(relid, 'UPDATE'));
            END IF;
        END; END LOOP;
    END;
