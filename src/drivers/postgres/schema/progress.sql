-- These two run with the rights of their owner, so that consumers and tools need no further grant.
CREATE OR REPLACE FUNCTION windlass.add_progress(queue_name text, more_settled bigint, more_retried bigint, more_dead bigint)
RETURNS void LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '200ms' AS $$
    INSERT INTO windlass.progress AS earlier
    SELECT name, more_settled, more_retried, more_dead, clock_timestamp() FROM windlass.queues WHERE name = queue_name
    ON CONFLICT (queue) DO UPDATE SET
        settled = earlier.settled + excluded.settled,
        retried = earlier.retried + excluded.retried,
        dead_lettered = earlier.dead_lettered + excluded.dead_lettered,
        updated_at = excluded.updated_at
$$;

-- `published` counts the messages of all queues. A standby learns of a sequence only in large steps.
CREATE OR REPLACE FUNCTION windlass.progress_of(queue_name text)
RETURNS TABLE (settled bigint, retried bigint, dead_lettered bigint, published bigint, quiet_seconds float8)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT settled, retried, dead_lettered, (
        SELECT last_value FROM pg_sequences
        WHERE schemaname = 'windlass' AND sequencename = 'messages_number_seq' AND cache_size = 1 AND NOT pg_is_in_recovery()
    ), date_part('epoch', clock_timestamp() - updated_at)
    FROM windlass.progress WHERE queue = queue_name
$$;
