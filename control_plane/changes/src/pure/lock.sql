DECLARE
        roots regclass[] := ARRAY[{roots}]::regclass[];
        wanted regclass[] := roots || ARRAY(SELECT relid FROM unnest(roots) root,
            pg_partition_tree(root) JOIN pg_class c ON c.oid = relid WHERE level > 0
            AND relkind <> 'f' AND has_table_privilege(relid, 'UPDATE, DELETE, TRUNCATE'));
        target regclass;
        patience text := current_setting('lock_timeout');
        deadline timestamptz := clock_timestamp() + patience::interval;
        longest numeric := (SELECT setting::int * 1.5 FROM pg_settings
            WHERE name = 'deadlock_timeout');
        pause numeric;
    BEGIN
        -- A writer that has one table may want another, and must not lose its work for that.
        -- Postgres ends whoever finds a deadlock, and each looks once, after deadlock_timeout. So
        -- with a lock in hand, the undo waits for less than twice that at a time, and not at all
        -- for a writer that waits for it. Then it lets go, and begins again with the busy table.
        LOOP BEGIN
            FOREACH target IN ARRAY wanted LOOP
                pause := CASE WHEN target = wanted[1] THEN 'Infinity'::numeric ELSE 1 END;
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
            EXIT;
        EXCEPTION WHEN deadlock_detected OR lock_not_available THEN
            IF clock_timestamp() >= deadline THEN RAISE lock_not_available; END IF;
            wanted := target || array_remove(wanted, target);
        END; END LOOP;
        PERFORM set_config('lock_timeout', patience, true);
    END;
