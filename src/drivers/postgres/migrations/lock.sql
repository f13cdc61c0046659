-- Locks the tables that this script alters. All other statements wait meanwhile, so it first lets the open transactions end
-- without a lock. That shows that they are short. `SET windlass.lock_wait = '10s'` changes the limit for both waits.
alters_queues := 'queues' = ANY(locks) OR NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = to_regclass('windlass.queues') AND attname = 'is_converting'
);
DECLARE
    alters_messages bool := 'messages' = ANY(locks);
    -- Only together with the messages, whose lock keeps their triggers away from the notes.
    alters_notes bool := 'notes' = ANY(locks) AND to_regclass('windlass.notes') IS NOT NULL;
    lock_wait interval := coalesce(nullif(current_setting('windlass.lock_wait', true), ''), '2s');
    wait_millis int := greatest(1, least(extract(epoch FROM lock_wait) * 1000, 2147483647));
    holders text[];
    processes text;
    deadline timestamptz;
BEGIN
    IF found_version > 0 AND (alters_queues OR alters_messages) THEN
        -- Holds up no publisher or consumer, and waits long enough for autovacuum to give way.
        PERFORM set_config('lock_timeout', greatest(wait_millis, 2000)::text, true);
        LOCK windlass.messages, windlass.queues IN SHARE UPDATE EXCLUSIVE MODE;
        IF alters_notes THEN
            LOCK windlass.notes IN SHARE UPDATE EXCLUSIVE MODE;
        END IF;
        FOR try IN 1..6 LOOP
            holders := NULL;
            deadline := clock_timestamp() + lock_wait;
            LOOP
                SELECT array_agg(virtualtransaction), string_agg(DISTINCT coalesce(pid::text, 'prepared'), ', ')
                INTO holders, processes FROM pg_locks
                WHERE relation IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND granted
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                    AND mode <> 'SIReadLock' AND pid IS DISTINCT FROM pg_backend_pid()
                    AND coalesce(virtualtransaction = ANY(holders), true);
                EXIT WHEN holders IS NULL;
                IF clock_timestamp() > deadline THEN
                    RAISE lock_not_available USING MESSAGE = format(
                        'open transactions (process %s) have been using the windlass tables for more than %s ms; '
                        'migrate again after they end, or raise `--lock-wait`', processes, wait_millis
                    );
                END IF;
                PERFORM pg_sleep(0.05);
            END LOOP;

            -- Consumers and publishers lock the two tables in opposite orders, so the tries take turns. By default, the
            -- second wait ends before their statements would look for a deadlock.
            BEGIN
                PERFORM set_config('lock_timeout', wait_millis::text, true);
                IF alters_notes AND NOT alters_queues THEN
                    -- `promote` locks the notes before the messages, and an ack does the opposite. So it waits outside.
                    PERFORM pg_advisory_xact_lock(hashtext('windlass.promote'), hashtext(name)) FROM windlass.queues
                    WHERE max_per_key IS NOT NULL OR is_converting LIMIT 1000;
                END IF;
                IF NOT alters_messages THEN
                    LOCK windlass.queues IN ACCESS EXCLUSIVE MODE;
                ELSIF NOT alters_queues THEN
                    LOCK windlass.messages IN ACCESS EXCLUSIVE MODE;
                    PERFORM set_config('lock_timeout', '200ms', true);
                    LOCK windlass.queues IN SHARE ROW EXCLUSIVE MODE;
                ELSIF try % 2 = 1 THEN
                    PERFORM set_config('lock_timeout', '100ms', true);
                    LOCK windlass.queues IN ACCESS EXCLUSIVE MODE;
                    PERFORM set_config('lock_timeout', ceil(wait_millis * 0.35)::text, true);
                    LOCK windlass.messages IN ACCESS EXCLUSIVE MODE;
                ELSE
                    PERFORM set_config('lock_timeout', ceil(wait_millis * 0.35)::text, true);
                    LOCK windlass.messages IN ACCESS EXCLUSIVE MODE;
                    PERFORM set_config('lock_timeout', '100ms', true);
                    LOCK windlass.queues IN ACCESS EXCLUSIVE MODE;
                END IF;
                IF alters_notes THEN
                    LOCK windlass.notes IN ACCESS EXCLUSIVE MODE;
                END IF;
                EXIT;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF try = 6 THEN
                    RAISE lock_not_available USING MESSAGE =
                        'failed to lock the windlass tables, because they are constantly in use; '
                        'migrate again with a longer `--lock-wait`, or pause the consumers first';
                END IF;
                PERFORM pg_sleep(0.2);
            END;
        END LOOP;
    END IF;
END;
