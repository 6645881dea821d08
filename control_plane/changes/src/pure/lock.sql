DECLARE
        sources text[] := ARRAY[{sources}];
        source text;
        patience text := current_setting('lock_timeout');
        deadline timestamptz := clock_timestamp() + patience::interval;
        brief text := (SELECT 1 + setting::int / (2 * cardinality(sources)) FROM pg_settings
            WHERE name = 'deadlock_timeout');
    BEGIN
        -- A writer that has one table may want another. So with a lock in hand, the undo waits only
        -- briefly, and then lets go and begins with the table that was busy.
        LOOP
            BEGIN
                FOREACH source IN ARRAY sources LOOP
                    EXECUTE format('LOCK TABLE %s IN EXCLUSIVE MODE', source);
                    PERFORM set_config('lock_timeout', brief, true);
                END LOOP;
                PERFORM set_config('lock_timeout', patience, true);
                EXIT;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF clock_timestamp() >= deadline THEN RAISE; END IF;
                sources := source || array_remove(sources, source);
            END;
        END LOOP;
    END;
