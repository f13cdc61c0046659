-- `IF NOT EXISTS` would need the permission to create schemas even if this one exists.
IF to_regnamespace('windlass') IS NULL THEN
    CREATE SCHEMA windlass;
END IF;

CREATE TABLE IF NOT EXISTS windlass.queues (name text PRIMARY KEY);

CREATE TABLE IF NOT EXISTS windlass.messages (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- A name in `windlass.queues`. Triggers ensure that.
    queue text NOT NULL,
    body bytea NOT NULL,
    id text NOT NULL DEFAULT gen_random_uuid(),
    -- Headers and other properties.
    properties json,
    -- The earliest time of the next delivery. Messages are delivered in this order.
    due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    attempt int NOT NULL DEFAULT 1,
    -- Until this time, the message belongs to the consumer that received it.
    leased_until timestamptz NOT NULL DEFAULT '-infinity',
    -- Changes with each delivery. A settlement must name it, so that late ones are refused.
    delivery int NOT NULL DEFAULT 0,
    -- The number of deliveries of this attempt that were not settled, including the current one.
    unsettled int NOT NULL DEFAULT 0
    -- Leaves room to update each row in its page, so that a delivery changes no index.
) WITH (fillfactor = 50);

-- Without this condition, `CREATE INDEX` would lock the table even if the index exists.
IF to_regclass('windlass.messages_due') IS NULL THEN
    CREATE INDEX IF NOT EXISTS messages_due ON windlass.messages (queue, due_at, number);
END IF;
