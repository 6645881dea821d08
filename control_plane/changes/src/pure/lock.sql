DECLARE
        wanted regclass[] := ARRAY[{roots}]::regclass[];
        target regclass;
        patience text := current_setting('lock_timeout');
        deadline timestamptz := clock_timestamp() + patience::interval;
        longest numeric := (SELECT setting::int * 1.5 FROM pg_settings
            WHERE name = 'deadlock_timeout');
        brief numeric := longest / 8;
    BEGIN
        -- A writer that has one table may want another, and must not lose its work for that.
        -- Postgres ends whoever finds a deadlock, and each looks once, after deadlock_timeout. So
        -- with a lock in hand, the undo waits for less than twice that at a time, and not at all
        -- for a writer that waits for it. Then it lets go, and begins again with the busy table.
        LOOP BEGIN
            target := wanted[1];
            PERFORM set_config('lock_timeout', ceil(greatest(1,
                extract(epoch FROM deadline - clock_timestamp()) * 1000))::text, true);
            EXECUTE format('LOCK TABLE ONLY %s IN EXCLUSIVE MODE', target);

            FOREACH target IN ARRAY wanted LOOP
                LOOP BEGIN
                    IF EXISTS (WITH RECURSIVE waits AS MATERIALIZED (
                            SELECT pid, unnest(pg_blocking_pids(pid)) AS blocker
                            FROM pg_locks WHERE NOT granted),
                        blocked AS (SELECT pid FROM waits WHERE blocker = pg_backend_pid()
                            UNION SELECT w.pid FROM waits w JOIN blocked b ON b.pid = w.blocker)
                        SELECT FROM blocked JOIN pg_locks USING (pid)
                        WHERE granted AND mode NOT IN ('AccessShareLock', 'SIReadLock')
                            AND target IN (relation, pg_partition_root(relation)))
                    THEN RAISE deadlock_detected; END IF;

                    PERFORM set_config('lock_timeout', ceil(greatest(1, least(brief,
                        extract(epoch FROM deadline - clock_timestamp()) * 1000)))::text, true);
                    EXECUTE format('LOCK TABLE %s %s IN EXCLUSIVE MODE', (SELECT 'ONLY'
                        FROM pg_class WHERE oid = target AND relkind <> 'p'), target);
                    EXIT;
                EXCEPTION WHEN lock_not_available THEN
                    IF brief >= longest THEN RAISE; END IF;
                    brief := 2 * brief;
                END; END LOOP;
            END LOOP;
            EXIT;
        EXCEPTION WHEN deadlock_detected OR lock_not_available THEN
            IF clock_timestamp() >= deadline THEN RAISE lock_not_available; END IF;
            wanted := target || array_remove(wanted, target);
        END; END LOOP;
        PERFORM set_config('lock_timeout', patience, true);
    END;
