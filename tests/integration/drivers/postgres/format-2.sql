-- The queues of windlass. This script can run again, and several services can run it at once.
SELECT pg_advisory_xact_lock(hashtext('windlass'));

CREATE SCHEMA IF NOT EXISTS windlass;

CREATE TABLE IF NOT EXISTS windlass.queues (name text PRIMARY KEY);

CREATE TABLE IF NOT EXISTS windlass.messages (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    queue text NOT NULL REFERENCES windlass.queues ON DELETE CASCADE,
    body bytea NOT NULL,
    id text NOT NULL DEFAULT gen_random_uuid(),
    -- Headers and other properties.
    properties json,
    -- The earliest time of the next delivery. Messages are delivered in this order.
    due_at timestamptz NOT NULL DEFAULT now(),
    attempt int NOT NULL DEFAULT 1,
    -- Until this time, the message belongs to the consumer that received it.
    leased_until timestamptz NOT NULL DEFAULT '-infinity',
    -- Changes with each delivery. A settlement must name it, so that late ones are refused.
    delivery int NOT NULL DEFAULT 0,
    -- The number of deliveries of this attempt that were not settled, including the current one.
    unsettled int NOT NULL DEFAULT 0
    -- Leaves room to update each row in its page, so that a delivery changes no index.
) WITH (fillfactor = 50);

CREATE INDEX IF NOT EXISTS messages_due ON windlass.messages (queue, due_at, number);

-- Publishes a message in the transaction of the caller.
CREATE OR REPLACE FUNCTION windlass.publish(
    queue text, body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS $$
    INSERT INTO windlass.messages (queue, body, id, properties, due_at)
    VALUES ($1, $2, coalesce($3, gen_random_uuid()::text), $4::json, now() + make_interval(secs => $5))
$$;

-- Acks a message in the transaction of its handler.
CREATE OR REPLACE FUNCTION windlass.ack(claim text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM windlass.messages
    WHERE number = split_part(claim, '.', 1)::bigint AND delivery = split_part(claim, '.', 2)::int;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'the claim on the message is stale' USING
            ERRCODE = 'object_not_in_prerequisite_state',
            HINT = 'Roll back, because the message was settled or delivered again.';
    END IF;
END
$$;
