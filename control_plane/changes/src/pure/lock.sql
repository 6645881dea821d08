DECLARE
        wanted regclass[] := ARRAY[{roots}]::regclass[];
        target regclass;
        is_split boolean;
        patience text := current_setting('lock_timeout');
        deadline timestamptz := clock_timestamp() + patience::interval;
        patient_from timestamptz := deadline - patience::interval / 2;
        remaining interval;
        longest int := (SELECT setting::int * 0.9 FROM pg_settings WHERE name = 'deadlock_timeout');
        brief int := 1 + longest / 8;
    BEGIN
        -- A writer that has one table may want another, and must not lose its work for that. So
        -- with a lock in hand, the undo waits for less than deadlock_timeout at a time. If a writer
        -- of the next table waits for it, it lets go and begins again with that table.
        LOOP BEGIN
            FOREACH target IN ARRAY wanted LOOP
                is_split := (SELECT relkind = 'p' FROM pg_class WHERE oid = target);
                LOOP BEGIN
                    IF EXISTS (WITH RECURSIVE waits AS MATERIALIZED (
                            SELECT pid, unnest(pg_blocking_pids(pid)) AS blocker
                            FROM pg_locks WHERE NOT granted),
                        blocked AS (SELECT pid FROM waits WHERE blocker = pg_backend_pid()
                            UNION SELECT w.pid FROM waits w JOIN blocked b ON b.pid = w.blocker)
                        SELECT FROM blocked JOIN pg_locks USING (pid)
                        WHERE granted AND relation = target
                            AND mode NOT IN ('AccessShareLock', 'SIReadLock'))
                    THEN RAISE deadlock_detected; END IF;

                    -- Long transactions would never leave a gap for brief waits.
                    remaining := deadline - clock_timestamp();
                    PERFORM set_config('lock_timeout', CASE
                        WHEN clock_timestamp() > patient_from
                            OR target = wanted[1] AND NOT is_split
                        THEN greatest(1, extract(epoch FROM remaining) * 1000)::int
                        ELSE brief END::text, true);
                    EXECUTE format('LOCK TABLE %s %s IN EXCLUSIVE MODE',
                        CASE WHEN NOT is_split THEN 'ONLY' END, target);
                    EXIT;
                EXCEPTION WHEN lock_not_available THEN
                    IF clock_timestamp() >= deadline THEN RAISE; END IF;
                    brief := least(2 * brief, 1 + longest);
                END; END LOOP;
            END LOOP;
            EXIT;
        EXCEPTION WHEN deadlock_detected THEN
            IF clock_timestamp() >= deadline THEN RAISE lock_not_available; END IF;
            patient_from := deadline;
            wanted := target || array_remove(wanted, target);
        END; END LOOP;
        PERFORM set_config('lock_timeout', patience, true);
    END;
