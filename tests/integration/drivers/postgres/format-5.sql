-- Creates the queues of windlass, or migrates them. This script can run again, and several services can run it at once.
SELECT pg_advisory_xact_lock(hashtext('windlass'));

-- Refreshes the caches of this session, in case another one has created the schema meanwhile.
SELECT FROM pg_catalog.pg_namespace LIMIT 0;

-- One block, so that it takes effect as a whole or not at all, also outside a transaction.
DO $schema$
DECLARE
    callers_lock_timeout text := current_setting('lock_timeout');
    earlier_tables oid[];
    triggers text[];
    alters_queues bool;
    alters_messages bool;
BEGIN

-- `IF NOT EXISTS` would need the permission to create schemas even if this one exists.
IF to_regnamespace('windlass') IS NULL THEN
    CREATE SCHEMA windlass;
END IF;

IF to_regprocedure('windlass.schema_version()') IS NOT NULL THEN
    IF windlass.schema_version() > 4 THEN
        RETURN;
    END IF;
END IF;
PERFORM set_config('lock_timeout', '2s', true);
earlier_tables := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = 'windlass'::regnamespace);

CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS 'SELECT 4';

-- The last parts of this script add further columns to these two tables.
CREATE TABLE IF NOT EXISTS windlass.queues (name text PRIMARY KEY);

CREATE TABLE IF NOT EXISTS windlass.messages (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- A name in `windlass.queues`. The triggers below ensure that.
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

-- The keys of `publish_once`.
CREATE TABLE IF NOT EXISTS windlass.keys (
    queue text,
    key text,
    -- The end of the window. From then on, the key is free, and any process may delete the row.
    expires_at timestamptz NOT NULL,
    CONSTRAINT keys_pkey PRIMARY KEY (queue, key)
);
IF to_regclass('windlass.keys_expiry') IS NULL THEN
    CREATE INDEX IF NOT EXISTS keys_expiry ON windlass.keys (expires_at);
END IF;

-- The keys of keyed queues that `promote` must look at, from `due_at` on. `number` is the message that has caused the note.
-- A note without a key is the bookmark of a conversion, which has still to visit the messages up to its number.
CREATE TABLE IF NOT EXISTS windlass.notes (
    queue text,
    due_at timestamptz,
    number bigint,
    message_key text COLLATE "C",
    PRIMARY KEY (queue, due_at, number)
);

-- The shared rate limits. `last_slot` is the time of the last reserved call, in microseconds since the Unix epoch.
CREATE TABLE IF NOT EXISTS windlass.limits (name text PRIMARY KEY, last_slot bigint NOT NULL);

-- The settlements of each queue, for the rates in `windlass status`. Each source adds its own once a second.
CREATE TABLE IF NOT EXISTS windlass.progress (
    queue text PRIMARY KEY,
    -- Acks, retries and dead letters.
    settled bigint NOT NULL,
    retried bigint NOT NULL,
    dead_lettered bigint NOT NULL,
    updated_at timestamptz NOT NULL
) WITH (fillfactor = 50);

-- Publishes a message in the transaction of the caller. Its order and its delay count from this call.
CREATE OR REPLACE FUNCTION windlass.publish(
    queue text, body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0
) RETURNS void LANGUAGE sql AS $$
    INSERT INTO windlass.messages (queue, body, id, properties, due_at) VALUES (
        $1, $2, coalesce($3, gen_random_uuid()::text), $4::json,
        clock_timestamp() + make_interval(secs => coalesce($5, 0))
    )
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

-- The next four functions do the work of a foreign key from a message to its queue. A real one locks the row of the
-- queue, so concurrent publishers would use up the MultiXact members of the whole server. Instead, a transaction that
-- adds messages shares an advisory lock, and one that removes the queue takes it alone. All queues share 1,024 locks,
-- because the server has room for only a few thousand.

-- Refuses a message whose queue is missing, and notes the keys of new messages. Runs as the owner, because publishers may
-- not read the queues.
CREATE OR REPLACE FUNCTION windlass.require_queue() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
    names text[];
    wanted text;
    is_missing bool;
    is_keyed bool;
BEGIN
    IF TG_RELID <> 'windlass.messages'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.messages';
    ELSIF TG_OP = 'INSERT' THEN
        names := ARRAY(SELECT queue FROM added GROUP BY queue);
    ELSE
        names := ARRAY[NEW.queue];
    END IF;
    FOREACH wanted IN ARRAY names LOOP
        PERFORM pg_advisory_xact_lock_shared(hashtext('windlass'), hashtext(wanted) & 1023);
        -- An expired queue counts as missing. A broadcast must not fail if a subscriber has left just now.
        SELECT max_per_key IS NOT NULL INTO is_keyed FROM windlass.queues WHERE name = wanted
        AND (owner IS NULL OR expires_at > now() OR topic IS NOT NULL AND expires_at > now() - interval '1 min');
        is_missing := NOT FOUND;
        -- An old snapshot still shows a deleted queue, but the primary key does not. The error undoes this insert.
        -- If the snapshot is older than a conversion of the queue, the insert causes a serialization failure.
        IF NOT is_missing AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            INSERT INTO windlass.queues VALUES (wanted) ON CONFLICT DO NOTHING;
            is_missing := FOUND;
        END IF;
        IF is_missing THEN
            RAISE foreign_key_violation USING
                MESSAGE = format('queue "%s" does not exist; add it to windlass.queues', wanted),
                SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
        END IF;
        IF is_keyed AND TG_OP = 'INSERT' THEN
            INSERT INTO windlass.notes
            SELECT wanted, windlass.unparked(min(due_at)), min(number), message_key FROM added
            WHERE queue = wanted AND turn IS NOT NULL GROUP BY message_key, CASE turn WHEN 2 THEN due_at END
            ON CONFLICT DO NOTHING;
        END IF;
    END LOOP;
    RETURN NULL;
END
$$;

-- Waits for the open publishers of a queue, and keeps new ones out until the transaction ends.
CREATE OR REPLACE FUNCTION windlass.lock_queue(wanted text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- New publishers wait behind this lock, with their messages for other queues. So the first 5 s have short
    -- tries. Only a longer wait detects a deadlock.
    IF current_setting('lock_timeout') = '0' THEN
        PERFORM set_config('lock_timeout', '100ms', true);
        FOR try IN 1..17 LOOP
            BEGIN
                PERFORM pg_advisory_xact_lock(hashtext('windlass'), hashtext(wanted) & 1023);
                EXIT;
            EXCEPTION WHEN lock_not_available THEN
                PERFORM pg_sleep(0.2);
            END;
        END LOOP;
        PERFORM set_config('lock_timeout', '0', true);
    END IF;
    PERFORM pg_advisory_xact_lock(hashtext('windlass'), hashtext(wanted) & 1023);
END
$$;

-- Waits for the open publishers of a queue. Then deletes its messages and keys with it, or refuses to rename it if it
-- has messages. The wait comes before the change of the row, because an open publisher could wait for that change in turn.
CREATE OR REPLACE FUNCTION windlass.remove_queue() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET row_security = off AS $$
BEGIN
    IF TG_RELID <> 'windlass.queues'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.queues';
    ELSIF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'this transaction cannot see all messages of queue "%s"; use BEGIN ISOLATION LEVEL READ COMMITTED', OLD.name
        );
    ELSIF TG_WHEN = 'BEFORE' THEN
        PERFORM windlass.lock_queue(OLD.name);
    ELSIF TG_OP = 'DELETE' THEN
        DELETE FROM windlass.messages WHERE queue = OLD.name;
        DELETE FROM windlass.keys WHERE queue = OLD.name;
        DELETE FROM windlass.notes WHERE queue = OLD.name;
        DELETE FROM windlass.progress WHERE queue = OLD.name;
    ELSIF EXISTS (SELECT FROM windlass.messages WHERE queue = OLD.name) THEN
        RAISE foreign_key_violation USING
            MESSAGE = format('queue "%s" has messages; move them before you rename it', OLD.name),
            SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
    ELSE
        UPDATE windlass.keys SET queue = NEW.name WHERE queue = OLD.name;
        UPDATE windlass.notes SET queue = NEW.name WHERE queue = OLD.name;
    END IF;
    RETURN coalesce(NEW, OLD);
END
$$;

-- Truncates the messages and the keys with the queues, unless the same statement has done so.
CREATE OR REPLACE FUNCTION windlass.remove_all_queues() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF pg_relation_size('windlass.messages') > 0 THEN
        TRUNCATE windlass.messages;
    END IF;
    IF pg_relation_size('windlass.keys') > 0 THEN
        TRUNCATE windlass.keys;
    END IF;
    RETURN NULL;
END
$$;

-- Frees the name of an expired queue for a new one. Refuses an ordinary queue in place of a live exclusive one, which
-- `ON CONFLICT DO NOTHING` would hide. Runs as the owner, because `INSERT` on the queues is enough to create one.
CREATE OR REPLACE FUNCTION windlass.free_name() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
    is_expired bool;
BEGIN
    IF TG_RELID <> 'windlass.queues'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.queues';
    END IF;
    SELECT expires_at <= now() INTO is_expired FROM windlass.queues WHERE name = NEW.name AND owner IS NOT NULL;
    IF is_expired THEN
        DELETE FROM windlass.queues WHERE name = NEW.name AND owner IS NOT NULL AND expires_at <= now();
    ELSIF NOT is_expired AND NEW.owner IS NULL THEN
        RAISE object_in_use USING
            MESSAGE = format('a source has claimed queue "%s"; use another name, or wait until it has closed', NEW.name),
            SCHEMA = 'windlass', TABLE = 'queues', CONSTRAINT = 'queues_exclusive';
    END IF;
    RETURN NEW;
END
$$;

-- Returns the live queues of these topics, which then exist until the transaction ends. Runs as the owner, because
-- publishers may not read the queues.
CREATE OR REPLACE FUNCTION windlass.subscribers(topics text[]) RETURNS TABLE (topic text, queue text) LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
    names text[] := ARRAY(
        SELECT name FROM windlass.queues
        WHERE queues.topic = ANY(topics) AND owner IS NOT NULL AND expires_at > now()
    );
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtext('windlass'), hashtext(name) & 1023) FROM unnest(names) AS name;
    -- A queue may have been deleted before it was locked.
    RETURN QUERY SELECT queues.topic, name FROM windlass.queues WHERE name = ANY(names) AND queues.topic = ANY(topics);
END
$$;

-- Deletes a part of the expired queues, or of one of them. Returns true if another call may delete more. Skips all that
-- is locked, so it holds up no publisher. Runs as the owner, because publishers may be the only processes that remain.
CREATE OR REPLACE FUNCTION windlass.remove_expired(only_name text DEFAULT NULL) RETURNS bool LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
DECLARE
    expired text;
    deleted int;
    messages_left int := 5000;
    queues_left int := 32;
BEGIN
    FOR expired IN
        SELECT name FROM windlass.queues
        WHERE owner IS NOT NULL AND expires_at <= now() AND (only_name IS NULL OR name = only_name)
        FOR UPDATE SKIP LOCKED
    LOOP
        DELETE FROM windlass.messages WHERE queue = expired AND number = ANY(ARRAY(
            SELECT number FROM windlass.messages WHERE queue = expired
            ORDER BY due_at, number LIMIT messages_left FOR UPDATE SKIP LOCKED
        ));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        messages_left := messages_left - deleted;
        IF messages_left > 0 AND pg_try_advisory_xact_lock(hashtext('windlass'), hashtext(expired) & 1023) THEN
            DELETE FROM windlass.queues
            WHERE name = expired AND NOT EXISTS (SELECT FROM windlass.messages WHERE queue = expired);
            queues_left := queues_left - FOUND::int;
        END IF;
        IF messages_left = 0 OR queues_left = 0 THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END
$$;

-- In a keyed queue, a message with a key is parked until its turn: its `due_at` is about 5,000 years late, so no fetch of
-- any version sees it. Each change to a key leaves a note in the same transaction, and `promote` reads the notes. The
-- messages that have their turn are the only lock on their key, so no lock can leak, and publishers take none.

CREATE OR REPLACE FUNCTION windlass.parked(due_at timestamptz) RETURNS timestamptz LANGUAGE sql STABLE
AS $$ SELECT greatest(due_at, 'epoch') + interval '43800000 h' $$;

CREATE OR REPLACE FUNCTION windlass.unparked(due_at timestamptz) RETURNS timestamptz LANGUAGE sql STABLE
AS $$ SELECT due_at - interval '43800000 h' $$;

-- Returns the key in the properties of a message. In an outbox, each destination has its own keys.
CREATE OR REPLACE FUNCTION windlass.key_of(properties json) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
    headers json;
    destination text;
    key text;
BEGIN
    IF strpos(properties::text, E'\\u') > 0 THEN
        -- The operators for JSON fail at a character that the database cannot store, in any header.
        BEGIN
            properties := replace(properties::text, E'\\u0000', E'\\u0001');
            headers := properties -> 'headers';
        EXCEPTION WHEN data_exception OR feature_not_supported THEN
            properties := replace(properties::text, E'\\u', E'\\/');
        END;
    END IF;
    IF strpos(properties::text, '"windlass-to-') > 0 THEN
        headers := properties -> 'headers';
        destination := coalesce(
            headers ->> 'windlass-to-queue', headers ->> 'windlass-to-topic', headers ->> 'windlass-to-exchange'
        );
    END IF;
    key := CASE WHEN destination IS NULL THEN properties #>> '{headers,windlass-key}' ELSE destination || '/' || coalesce(
        headers ->> 'windlass-order-key', headers ->> 'windlass-key', headers ->> 'MessageGroupId'
    ) END;
    -- An index has no room for a long key.
    IF octet_length(key) > 512 THEN
        RETURN left(key, 64) || encode(sha256(convert_to(key, getdatabaseencoding())), 'hex');
    END IF;
    RETURN key;
END
$$;

-- Parks a new message if its queue is keyed.
CREATE OR REPLACE FUNCTION windlass.join_key() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_keyed bool := true;
BEGIN
    IF TG_RELID <> 'windlass.messages'::regclass AND pg_partition_root(TG_RELID) IS DISTINCT FROM 'windlass.messages'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.messages';
    END IF;
    -- The row can be a copy of a parked one.
    IF NEW.turn > 0 AND NEW.due_at >= windlass.parked('epoch') THEN
        NEW.due_at := windlass.unparked(NEW.due_at);
    END IF;
    IF current_setting('windlass.keyed_queue', true) IS DISTINCT FROM NEW.queue THEN
        -- The lock keeps a conversion out, so the answer holds for the further messages of this transaction.
        PERFORM pg_advisory_xact_lock_shared(hashtext('windlass'), hashtext(NEW.queue) & 1023);
        is_keyed := EXISTS (SELECT FROM windlass.queues WHERE name = NEW.queue AND max_per_key IS NOT NULL);
        PERFORM set_config(CASE WHEN is_keyed THEN 'windlass.keyed_queue' ELSE 'windlass.plain_queue' END, NEW.queue, true);
    END IF;
    NEW.message_key := CASE WHEN is_keyed THEN windlass.key_of(NEW.properties) END;
    NEW.turn := CASE WHEN NEW.message_key IS NULL THEN NULL WHEN NEW.due_at > clock_timestamp() THEN 2 ELSE 1 END;
    IF NEW.turn IS NOT NULL THEN
        NEW.due_at := windlass.parked(NEW.due_at);
    END IF;
    RETURN NEW;
END
$$;

-- Follows a message that is deleted, moved or delayed, by any version of windlass or by hand.
CREATE OR REPLACE FUNCTION windlass.follow_key() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
    queue_limit int;
    new_key text;
    new_turn int;
    due timestamptz;
BEGIN
    IF TG_RELID <> 'windlass.messages'::regclass AND pg_partition_root(TG_RELID) IS DISTINCT FROM 'windlass.messages'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.messages';
    END IF;
    IF OLD.turn = 0 THEN
        INSERT INTO windlass.notes VALUES (OLD.queue, clock_timestamp(), OLD.number, OLD.message_key) ON CONFLICT DO NOTHING;
    END IF;
    IF TG_OP = 'DELETE' THEN
        RETURN NULL;
    END IF;

    due := CASE WHEN OLD.turn > 0 AND NEW.due_at = OLD.due_at THEN windlass.unparked(NEW.due_at) ELSE NEW.due_at END;
    SELECT max_per_key INTO queue_limit FROM windlass.queues WHERE name = NEW.queue;
    IF NEW.queue <> OLD.queue THEN
        new_key := CASE WHEN queue_limit IS NOT NULL THEN windlass.key_of(NEW.properties) END;
        IF new_key IS NOT NULL THEN
            -- Its number is old, so it joins the end by its time.
            new_turn := 2;
            due := greatest(due, statement_timestamp());
        ELSIF OLD.turn IS NULL THEN
            RETURN NULL;
        END IF;
    ELSIF OLD.turn > 0 OR queue_limit > 1 AND due > OLD.due_at THEN
        -- A new time gives no message its turn. Without an order, a retry gives up its turn.
        new_key := OLD.message_key;
        new_turn := CASE OLD.turn WHEN 0 THEN 2 ELSE OLD.turn END;
    ELSE
        RETURN NULL;
    END IF;
    UPDATE windlass.messages
    SET message_key = new_key, turn = new_turn, due_at = CASE WHEN new_key IS NULL THEN due ELSE windlass.parked(due) END
    WHERE ctid = NEW.ctid AND tableoid = TG_RELID;
    IF new_key IS NOT NULL THEN
        INSERT INTO windlass.notes VALUES (NEW.queue, due, NEW.number, new_key) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END
$$;

-- Returns the time of the first note of a queue that is due.
CREATE OR REPLACE FUNCTION windlass.noted_since(wanted text) RETURNS timestamptz LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (SELECT due_at FROM windlass.notes WHERE queue = wanted AND due_at <= now() ORDER BY due_at LIMIT 1);
END
$$;

-- Gives the free turns of the noted keys to their next messages, or continues a conversion. Consumers call it before each
-- fetch. `rechecks` adds the keys that have waited longest, in case a partial restore has lost their notes.
--
-- Each scan has an order that only one index provides, because the statistics of a queue are always stale.
CREATE OR REPLACE FUNCTION windlass.promote(wanted text, rechecks bool, OUT has_more bool, OUT has_waiting bool)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    settings record;
    moment timestamptz;
    keys text[];
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING
            MESSAGE = 'this transaction cannot see all messages; use BEGIN ISOLATION LEVEL READ COMMITTED';
    END IF;
    PERFORM pg_advisory_xact_lock(hashtext('windlass.promote'), hashtext(wanted));
    moment := clock_timestamp();
    SELECT max_per_key, is_converting INTO settings FROM windlass.queues WHERE name = wanted;
    IF settings.is_converting THEN
        has_more := windlass.continue_conversion(wanted, settings.max_per_key IS NOT NULL);
        has_waiting := false;
        RETURN;
    END IF;

    WITH taken AS (
        DELETE FROM windlass.notes WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM windlass.notes WHERE queue = wanted AND due_at <= moment ORDER BY due_at, number LIMIT 2000
        )) RETURNING message_key
    )
    SELECT array_agg(DISTINCT message_key), count(*) = 2000 INTO keys, has_more FROM taken;
    IF has_more THEN
        -- A new key must not wait for the notes of a long backlog.
        keys := keys || ARRAY(
            SELECT message_key FROM windlass.notes WHERE queue = wanted AND due_at <= moment
            ORDER BY due_at DESC, number DESC LIMIT 200
        );
    END IF;
    IF rechecks THEN
        keys := keys || ARRAY(
            SELECT message_key FROM windlass.messages WHERE queue = wanted AND due_at >= windlass.parked('epoch')
            ORDER BY due_at, number LIMIT 1000
        );
    END IF;

    IF keys IS NOT NULL AND settings.max_per_key IS NOT NULL THEN
        WITH room AS MATERIALIZED (
            SELECT key, settings.max_per_key - (SELECT count(*) FROM (
                SELECT FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 0
                ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT settings.max_per_key
            ) AS active) AS free
            FROM (SELECT DISTINCT unnest(keys) AS key) AS noted
        ), chosen AS MATERIALIZED (
            -- Numbers order the line. Times decide only where a delayed message joins it.
            SELECT key, next.*, (
                SELECT true FROM windlass.messages WHERE ctid = next.place AND tableoid = next.part FOR UPDATE SKIP LOCKED
            ) AS is_ours
            FROM room, LATERAL (
                (
                    SELECT ctid AS place, tableoid AS part, number, due_at FROM windlass.messages
                    WHERE queue = wanted AND message_key = key AND turn = 1
                    ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT free
                ) UNION ALL (
                    SELECT ctid, tableoid, number, due_at FROM windlass.messages
                    WHERE queue = wanted AND message_key = key AND turn = 2
                        AND CASE turn WHEN 2 THEN due_at END <= windlass.parked(moment)
                    ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT free
                ) ORDER BY due_at, number LIMIT free
            ) AS next WHERE free > 0
        ), promoted AS (
            -- At the end of the queue, so that keys take turns. A retry from before a conversion keeps its delay.
            UPDATE windlass.messages AS message
            SET turn = 0, due_at = greatest(moment, CASE WHEN delivery <> 0 THEN windlass.unparked(message.due_at) END)
            FROM chosen WHERE message.ctid = place AND message.tableoid = part AND is_ours
        )
        INSERT INTO windlass.notes SELECT wanted, moment + interval '50 ms', number, key FROM chosen WHERE is_ours IS NULL
        ON CONFLICT DO NOTHING;
    END IF;

    PERFORM FROM windlass.messages WHERE queue = wanted AND due_at BETWEEN windlass.parked('epoch') AND windlass.parked(moment)
    ORDER BY due_at DESC, number DESC LIMIT 1;
    has_waiting := FOUND;
END
$$;

-- Starts a conversion when the limit of a queue changes. `promote` carries it out in steps, so any consumer finishes it.
CREATE OR REPLACE FUNCTION windlass.begin_conversion() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_RELID <> 'windlass.queues'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.queues';
    ELSIF NEW.owner IS NOT NULL THEN
        RAISE object_in_use USING
            MESSAGE = format('a source has claimed queue "%s"; convert only queues from `create_queue`', NEW.name),
            SCHEMA = 'windlass', TABLE = 'queues', CONSTRAINT = 'queues_exclusive';
    END IF;
    PERFORM windlass.lock_queue(NEW.name);
    PERFORM pg_advisory_xact_lock(hashtext('windlass.promote'), hashtext(NEW.name));
    DELETE FROM windlass.notes WHERE queue = NEW.name AND due_at = '-infinity';
    INSERT INTO windlass.notes VALUES (NEW.name, '-infinity', 9223372036854775807);
    PERFORM set_config('windlass.keyed_queue', '', true), set_config('windlass.plain_queue', '', true);
    NEW.is_converting := true;
    RETURN NEW;
END
$$;

-- Parks a part of the backlog. Returns the highest number that is still to be visited, or NULL at the end.
--
-- It goes backwards, so that consumers of earlier versions still take the oldest messages meanwhile. A message in flight
-- is parked, too, and keeps its lease. So it waits for its turn if it returns.
CREATE OR REPLACE FUNCTION windlass.park_backlog(wanted text, bookmark bigint) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    WITH visited AS MATERIALIZED (
        SELECT ctid AS place, tableoid AS part, number,
            CASE WHEN queue = wanted AND coalesce(turn, 0) = 0 THEN windlass.key_of(properties) END AS key
        FROM windlass.messages WHERE number <= bookmark ORDER BY number DESC LIMIT 2000
    ), chosen AS MATERIALIZED (
        SELECT *, (
            SELECT true FROM windlass.messages WHERE ctid = place AND tableoid = part FOR UPDATE SKIP LOCKED
        ) AS is_ours FROM visited WHERE key IS NOT NULL
    ), changed AS (
        UPDATE windlass.messages AS message SET
            message_key = key, due_at = windlass.parked(due_at),
            turn = CASE WHEN turn IS NULL AND delivery = 0 AND due_at > clock_timestamp() THEN 2 ELSE 1 END
        FROM chosen WHERE message.ctid = place AND message.tableoid = part AND is_ours
        RETURNING key, message.number, CASE turn WHEN 2 THEN windlass.unparked(due_at) ELSE now() END AS noted_for
    ), noted AS (
        INSERT INTO windlass.notes SELECT wanted, noted_for, min(number), key FROM changed GROUP BY key, noted_for
        ON CONFLICT DO NOTHING
    )
    SELECT coalesce((SELECT max(number) FROM chosen WHERE is_ours IS NULL), (SELECT min(number) - 1 FROM visited))
    INTO bookmark;
    RETURN bookmark;
END
$$;

-- Unparks a part of the backlog, and returns the number of its messages. Returns NULL at the end.
CREATE OR REPLACE FUNCTION windlass.unpark_backlog(wanted text) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
    changed int;
BEGIN
    WITH chosen AS MATERIALIZED (
        SELECT ctid AS place, tableoid AS part FROM windlass.messages WHERE queue = wanted AND message_key IS NOT NULL
        ORDER BY message_key, turn, CASE turn WHEN 2 THEN due_at END, number LIMIT 2000 FOR UPDATE SKIP LOCKED
    )
    UPDATE windlass.messages AS message SET message_key = NULL, turn = NULL, due_at = CASE
        WHEN turn > 0 THEN windlass.unparked(due_at)
        -- A message that has its turn stays ahead of its line.
        ELSE least(due_at, (
            SELECT windlass.unparked(due_at) FROM windlass.messages
            WHERE queue = wanted AND message_key = message.message_key AND turn = 1
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT 1
        ))
    END FROM chosen WHERE message.ctid = place AND message.tableoid = part;
    GET DIAGNOSTICS changed = ROW_COUNT;
    PERFORM FROM windlass.messages WHERE queue = wanted AND message_key IS NOT NULL ORDER BY message_key LIMIT 1;
    RETURN CASE WHEN FOUND THEN changed END;
END
$$;

-- Takes one step. Returns false if another transaction has locked a row that it needs.
CREATE OR REPLACE FUNCTION windlass.continue_conversion(wanted text, is_keyed bool) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE
    bookmark bigint;
    next_bookmark bigint;
    changed int;
BEGIN
    IF is_keyed THEN
        DELETE FROM windlass.notes WHERE queue = wanted AND due_at = '-infinity' RETURNING number INTO bookmark;
        next_bookmark := windlass.park_backlog(wanted, coalesce(bookmark, 9223372036854775807));
        INSERT INTO windlass.notes VALUES (wanted, '-infinity', coalesce(next_bookmark, 0));
        IF next_bookmark IS NOT NULL THEN
            RETURN next_bookmark IS DISTINCT FROM bookmark;
        END IF;
    ELSE
        changed := windlass.unpark_backlog(wanted);
        IF changed IS NOT NULL THEN
            RETURN changed > 0;
        END IF;
    END IF;
    -- The next conversion may have locked the row, and wait for this step.
    PERFORM FROM windlass.queues WHERE name = wanted FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    UPDATE windlass.queues SET is_converting = false WHERE name = wanted;
    DELETE FROM windlass.notes
    WHERE queue = wanted AND due_at <= CASE WHEN is_keyed THEN '-infinity'::timestamptz ELSE 'infinity' END;
    RETURN true;
END
$$;

-- Reserves up to `wanted` evenly spaced calls of a shared limit, at most `horizon` ahead. All times are microseconds.
CREATE OR REPLACE FUNCTION windlass.reserve(
    limit_name text, wanted bigint, spacing bigint, horizon bigint, OUT moment bigint, OUT first_slot bigint, OUT calls bigint
) LANGUAGE plpgsql AS $$
DECLARE
    previous bigint;
BEGIN
    INSERT INTO windlass.limits VALUES (limit_name, 0) ON CONFLICT DO NOTHING;
    SELECT last_slot INTO previous FROM windlass.limits WHERE name = limit_name FOR UPDATE;
    moment := extract(epoch FROM clock_timestamp()) * 1000000;
    -- A later slot means that the clock was set back.
    previous := least(previous, moment + horizon);
    first_slot := greatest(moment, previous + spacing);
    calls := least(wanted, (moment + horizon + spacing - first_slot) / spacing);
    IF calls > 0 THEN
        previous := first_slot + (calls - 1) * spacing;
    END IF;
    UPDATE windlass.limits SET last_slot = previous WHERE name = limit_name AND last_slot <> previous;
END
$$;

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

-- Gives the new parts to the owner of the messages. If an administrator runs this script, the triggers must not get the
-- rights of that role. Whoever could read the messages can read the new tables, so that a backup keeps working.
DECLARE
    table_owner regrole := (SELECT relowner FROM pg_class WHERE oid = 'windlass.messages'::regclass);
    routine regprocedure;
    added record;
    reader text;
BEGIN
    FOR routine IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace AND proowner <> table_owner
        AND proname IN (
            'schema_version', 'publish_value', 'require_queue', 'lock_queue', 'remove_queue', 'remove_all_queues',
            'free_name', 'subscribers', 'remove_expired', 'publish_once', 'remove_expired_keys', 'parked', 'unparked',
            'key_of', 'join_key', 'follow_key', 'noted_since', 'promote', 'begin_conversion', 'park_backlog',
            'unpark_backlog', 'continue_conversion', 'reserve', 'add_progress', 'progress_of'
        )
    LOOP
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, table_owner);
    END LOOP;
    FOR added IN
        SELECT oid::regclass AS name, relowner FROM pg_class
        WHERE relnamespace = 'windlass'::regnamespace AND relname IN ('keys', 'notes', 'limits', 'progress')
    LOOP
        IF added.relowner <> table_owner THEN
            EXECUTE format('ALTER TABLE %s OWNER TO %s', added.name, table_owner);
        END IF;
        CONTINUE WHEN added.name = ANY(earlier_tables);
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class, aclexplode(relacl)
            WHERE oid = 'windlass.messages'::regclass AND privilege_type = 'SELECT'
        LOOP
            EXECUTE format('GRANT SELECT ON %s TO %s', added.name, reader);
        END LOOP;
    END LOOP;
END;

-- Finds the tables to alter. Version 1 has a foreign key, which belongs to both.
alters_queues := NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = 'windlass.queues'::regclass AND attname = 'is_converting'
) OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = 'windlass.messages'::regclass AND conname = 'messages_queue_fkey');
triggers := ARRAY(
    SELECT tgname FROM pg_trigger
    WHERE tgrelid IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND starts_with(tgname, 'windlass_')
);
alters_messages := cardinality(triggers) < 12;

-- Locks the tables that this script alters. All other statements wait meanwhile, so it first lets the open transactions end
-- without a lock. That shows that they are short. `SET windlass.lock_wait = '10s'` changes the limit for both waits.
DECLARE
    lock_wait interval := coalesce(nullif(current_setting('windlass.lock_wait', true), ''), '2s');
    wait_millis int := greatest(1, least(extract(epoch FROM lock_wait) * 1000, 2147483647));
    holders text[];
    processes text;
    deadline timestamptz;
BEGIN
    IF alters_queues OR alters_messages THEN
        -- Holds up no publisher or consumer, and waits long enough for autovacuum to give way.
        PERFORM set_config('lock_timeout', greatest(wait_millis, 2000)::text, true);
        LOCK windlass.messages, windlass.queues IN SHARE UPDATE EXCLUSIVE MODE;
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
                        'open transactions (process %s) use the tables of windlass for more than %s ms; migrate again when '
                        'they have ended, or with a longer `--lock-wait`', processes, wait_millis
                    );
                END IF;
                PERFORM pg_sleep(0.05);
            END LOOP;

            -- Consumers and publishers lock the two tables in opposite orders, so the tries take turns. By default, the
            -- second wait ends before their statements would look for a deadlock.
            BEGIN
                PERFORM set_config('lock_timeout', wait_millis::text, true);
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
                EXIT;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF try = 6 THEN
                    RAISE lock_not_available USING MESSAGE =
                        'the tables of windlass are never free; migrate again with a longer `--lock-wait`, or pause the consumers';
                END IF;
                PERFORM pg_sleep(0.2);
            END;
        END LOOP;
    END IF;
END;

DECLARE
    reader text;
BEGIN
    IF alters_queues THEN
        ALTER TABLE windlass.queues
            -- A random text that identifies the only source of an exclusive queue. NULL for an ordinary queue.
            ADD IF NOT EXISTS owner text,
            -- The end of the owner's lease. From then on, the queue counts as missing, and any process may delete it.
            ADD IF NOT EXISTS expires_at timestamptz,
            -- The topic whose broadcasts an exclusive queue receives.
            ADD IF NOT EXISTS topic text,
            -- The number of messages of one key that can have their turn. NULL for a plain queue.
            ADD IF NOT EXISTS max_per_key int CHECK (max_per_key > 0),
            -- True until the backlog follows a new `max_per_key`.
            ADD IF NOT EXISTS is_converting bool NOT NULL DEFAULT false;
        CREATE INDEX IF NOT EXISTS queues_exclusive ON windlass.queues (topic) WHERE owner IS NOT NULL;
        -- A role that may read only the column `name` must now see the kind of a queue.
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_attribute, aclexplode(attacl)
            WHERE attrelid = 'windlass.queues'::regclass AND attname = 'name' AND privilege_type = 'SELECT'
        LOOP
            EXECUTE format('GRANT SELECT (expires_at, max_per_key, is_converting) ON windlass.queues TO %s', reader);
        END LOOP;
    END IF;
END;

DECLARE
    reader text;
BEGIN
    IF alters_messages THEN
        -- This reads no message, so it takes the same time for any number of them.
        ALTER TABLE windlass.messages
            DROP CONSTRAINT IF EXISTS messages_queue_fkey,
            ALTER due_at SET DEFAULT clock_timestamp(),
            -- The time of the publish, which no retry changes. NULL for a message from before version 4.
            ADD IF NOT EXISTS stored_at timestamptz,
            -- These two are NULL unless the queue is keyed, and the message has a key. Triggers set them.
            ADD IF NOT EXISTS message_key text COLLATE "C",
            -- 0 if the message has its turn. 1 if it waits in the line of its key. 2 if it joins that line by its time.
            ADD IF NOT EXISTS turn smallint;
        ALTER TABLE windlass.messages ALTER stored_at SET DEFAULT clock_timestamp();
        -- The fetch of an earlier release reads all columns.
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_attribute, aclexplode(attacl)
            WHERE attrelid = 'windlass.messages'::regclass AND attname = 'due_at' AND privilege_type = 'SELECT'
        LOOP
            EXECUTE format('GRANT SELECT (stored_at, message_key, turn) ON windlass.messages TO %s', reader);
        END LOOP;
    END IF;

    IF to_regclass('windlass.messages_turn') IS NULL THEN
        -- A partitioned table has the size 0. It cannot build an index concurrently.
        IF alters_messages AND pg_relation_size('windlass.messages') < 16000000 THEN
            CREATE INDEX messages_turn ON windlass.messages
            (queue, message_key, turn, (CASE turn WHEN 2 THEN due_at END), number) WHERE message_key IS NOT NULL;
        ELSE
            RAISE NOTICE 'keyed queues need a further index; run `windlass migrate`, which builds it without a lock';
        END IF;
    END IF;
END;

-- Creates only the missing triggers, because dropping one would need a stronger lock.
IF 'windlass_insert' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_insert AFTER INSERT ON windlass.messages REFERENCING NEW TABLE AS added
        FOR EACH STATEMENT EXECUTE FUNCTION windlass.require_queue();
END IF;
IF 'windlass_move' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_move AFTER UPDATE OF queue ON windlass.messages
        FOR EACH ROW WHEN (OLD.queue <> NEW.queue) EXECUTE FUNCTION windlass.require_queue();
END IF;

-- The insert of `require_queue` only looks for a name.
IF 'windlass_before_insert' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_before_insert BEFORE INSERT ON windlass.queues
        FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION windlass.free_name();
END IF;
IF 'windlass_before_delete' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_before_delete BEFORE DELETE ON windlass.queues
        FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
END IF;
IF 'windlass_delete' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_delete AFTER DELETE ON windlass.queues
        FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
END IF;
IF 'windlass_before_rename' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_before_rename BEFORE UPDATE ON windlass.queues
        FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
END IF;
IF 'windlass_rename' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_rename AFTER UPDATE ON windlass.queues
        FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
END IF;
IF 'windlass_truncate' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_truncate AFTER TRUNCATE ON windlass.queues
        FOR EACH STATEMENT EXECUTE FUNCTION windlass.remove_all_queues();
END IF;

IF 'windlass_convert' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_convert BEFORE UPDATE OF max_per_key ON windlass.queues
        FOR EACH ROW WHEN (OLD.max_per_key IS DISTINCT FROM NEW.max_per_key) EXECUTE FUNCTION windlass.begin_conversion();
END IF;
IF 'windlass_turn_insert' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_turn_insert BEFORE INSERT ON windlass.messages
        FOR EACH ROW WHEN (
            (NEW.properties::text LIKE '%"windlass-key"%' OR NEW.properties::text LIKE '%"windlass-to-%')
            AND (NEW.turn IS NOT NULL OR NEW.queue IS DISTINCT FROM current_setting('windlass.plain_queue', true))
        ) EXECUTE FUNCTION windlass.join_key();
END IF;
IF 'windlass_turn_delete' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages
        FOR EACH ROW WHEN (OLD.turn = 0) EXECUTE FUNCTION windlass.follow_key();
END IF;
-- Its name lets it run after `windlass_move`, which locks the new queue. The date is before all parked ones.
IF 'windlass_turn_update' <> ALL(triggers) THEN
    CREATE TRIGGER windlass_turn_update AFTER UPDATE OF queue, due_at ON windlass.messages
        FOR EACH ROW WHEN (
            OLD.queue <> NEW.queue OR OLD.turn = NEW.turn AND OLD.due_at <> NEW.due_at AND NEW.due_at < '6900-01-01Z'
        ) EXECUTE FUNCTION windlass.follow_key();
END IF;

PERFORM set_config('lock_timeout', callers_lock_timeout, true);
END
$schema$;
