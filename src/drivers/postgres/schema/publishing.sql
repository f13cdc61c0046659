-- Publishes a message in the transaction of the caller. Its order and its delay count from this call.
CREATE OR REPLACE FUNCTION windlass.publish(
    queue text, body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- In an outbox, the priority is meant for the destination.
    IF properties ~ '"windlass-priority"[[:space:]]*:[[:space:]]*"?[+]?0*[1-9]' AND properties NOT LIKE '%"windlass-to-%' THEN
        IF NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass('windlass.messages_priority') AND indisvalid) THEN
            RAISE feature_not_supported USING MESSAGE =
                'the windlass schema lacks the index for priorities; run `windlass migrate --url <URL>` as the schema owner';
        END IF;
    END IF;
    INSERT INTO windlass.messages (queue, body, id, properties, due_at) VALUES (
        $1, $2, coalesce($3, gen_random_uuid()::text), $4::json,
        clock_timestamp() + make_interval(secs => coalesce($5, 0))
    );
END
$$;

-- Publishes a body of any type as its text. Overloads of `publish` would make untyped parameters `text`, and so break
-- the callers that bind bytes. `coalesce` turns a domain into its base type.
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_typeof(coalesce(body, NULL)) = 'bytea'::regtype THEN
        PERFORM windlass.publish(queue, body::bytea, id, properties, delay_seconds);
    ELSE
        PERFORM windlass.publish(queue, convert_to(body::text, 'UTF8'), id, properties, delay_seconds);
    END IF;
END
$$;

-- The same for an id of any type, and for properties of the type `jsonb`.
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, id anyelement, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1, $2, $3::text, $4, $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, id anyelement, properties jsonb, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1, $2, $3::text, $4::text, $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, id text, properties jsonb, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1, $2, $3, $4::text, $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, properties jsonb, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1, $2, NULL::text, $3::text, $4)';

-- Publishes a message in the transaction of the caller, unless its key is in use. Returns false for a duplicate. If an
-- open transaction has taken the key, waits for its end.
CREATE OR REPLACE FUNCTION windlass.publish_once(
    queue text, key text, window_seconds float8,
    body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS bool LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    IF (octet_length(key) BETWEEN 1 AND 1024) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the key is empty or too long; use 1 to 1024 bytes';
    ELSIF (window_seconds BETWEEN 0.001 AND 946080000) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'window_seconds is out of range; use 1 ms to 30 years';
    END IF;
    -- The lock of `require_queue` must come before that of the key, because `remove_queue` takes them in this order.
    PERFORM pg_advisory_xact_lock_shared(hashtext('windlass'), hashtext(queue) & 1023);
    -- Only inserts look for the key. In a serializable transaction, a `SELECT` would conflict with its neighbours in the index.
    INSERT INTO windlass.keys VALUES (queue, key, clock_timestamp() + make_interval(secs => window_seconds))
    ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        BEGIN
            INSERT INTO windlass.keys AS used VALUES (queue, key, clock_timestamp() + make_interval(secs => window_seconds))
            ON CONFLICT ON CONSTRAINT keys_pkey DO UPDATE
            SET expires_at = clock_timestamp() + make_interval(secs => window_seconds)
            WHERE used.expires_at <= clock_timestamp();
            IF NOT FOUND THEN
                -- Releases the lock on the key, which would hold up the next duplicate.
                RAISE no_data_found;
            END IF;
        EXCEPTION WHEN no_data_found THEN
            RETURN false;
        END;
    END IF;
    PERFORM windlass.publish(queue, body, id, properties, delay_seconds);
    RETURN true;
END
$$;

-- Deletes a part of the expired keys. Returns true if another call may delete more. Runs as the owner, because consumers
-- clean up for programs that publish with SQL.
CREATE OR REPLACE FUNCTION windlass.remove_expired_keys() RETURNS bool LANGUAGE sql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
    WITH deleted AS (
        DELETE FROM windlass.keys WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM windlass.keys WHERE expires_at <= now() ORDER BY expires_at LIMIT 10000 FOR UPDATE SKIP LOCKED
        )) RETURNING true
    )
    SELECT count(*) = 10000 FROM deleted
$$;

-- Acks a message in the transaction of its handler.
CREATE OR REPLACE FUNCTION windlass.ack(claim text) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    claimed_number bigint := split_part(claim, '.', 1);
    claimed_delivery int := split_part(claim, '.', 2);
BEGIN
    -- With stale statistics, the planner may look for a number in all of `messages_due`. The order rules that out.
    IF has_table_privilege('windlass.messages', 'SELECT') THEN
        DELETE FROM ONLY windlass.messages WHERE delivery = claimed_delivery AND ctid = (
            SELECT ctid FROM ONLY windlass.messages WHERE number BETWEEN claimed_number AND claimed_number
            ORDER BY number
        );
    END IF;
    -- The row can be in a partition, or its lease was extended just now.
    IF NOT FOUND THEN
        DELETE FROM windlass.messages WHERE number = claimed_number AND delivery = claimed_delivery;
    END IF;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'the claim on the message is stale' USING
            ERRCODE = 'object_not_in_prerequisite_state',
            HINT = 'Roll back, because the message was settled or delivered again.';
    END IF;
END
$$;
