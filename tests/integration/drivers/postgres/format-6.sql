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
    alters_notes bool;
    is_partitioned bool;
    replaces_delete_trigger bool;
BEGIN

-- `IF NOT EXISTS` would need the permission to create schemas even if this one exists.
IF to_regnamespace('windlass') IS NULL THEN
    CREATE SCHEMA windlass;
END IF;

IF to_regprocedure('windlass.schema_version()') IS NOT NULL THEN
    IF windlass.schema_version() > 5 THEN
        RETURN;
    END IF;
END IF;
PERFORM set_config('lock_timeout', '2s', true);
earlier_tables := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = 'windlass'::regnamespace);

CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS 'SELECT 5';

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
-- A note for `-infinity` is the bookmark of a conversion, which has still to visit the messages up to its number.
-- The last parts of this script add further columns.
CREATE TABLE IF NOT EXISTS windlass.notes (
    queue text,
    due_at timestamptz,
    number bigint,
    message_key text COLLATE "C",
    PRIMARY KEY (queue, due_at, number)
);

-- The places where `promote` starts its scans while an old snapshot keeps dead rows. Losing them costs only time, and
-- they name transactions of this server, so they are unlogged, which keeps them from standbys and subscribers.
CREATE UNLOGGED TABLE IF NOT EXISTS windlass.heads (
    queue text,
    written_by xid8 DEFAULT pg_current_xact_id(),
    -- The heads of this queue and of its keys account for all notes in this snapshot.
    seen pg_snapshot NOT NULL,
    -- No note is due before this time.
    notes_from timestamptz NOT NULL,
    -- No parked message has an earlier `due_at`.
    waiting_from timestamptz NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (queue, written_by)
);
CREATE UNLOGGED TABLE IF NOT EXISTS windlass.key_heads (
    queue text,
    message_key text COLLATE "C",
    written_by xid8 DEFAULT pg_current_xact_id(),
    -- No message with a `turn` of 0 or 1 has a lower number.
    number bigint NOT NULL,
    -- No message with a `turn` of 2 joins the line earlier.
    due_at timestamptz NOT NULL,
    PRIMARY KEY (queue, message_key, written_by)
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
            -- With empty `freed_keys`, the note makes `promote` look for replaced messages. Other keys are spared that.
            INSERT INTO windlass.notes (queue, due_at, number, message_key, freed_keys)
            SELECT wanted, windlass.unparked(min(due_at)), min(number), message_key, CASE WHEN bool_or(
                turn = 1 AND properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
            ) THEN '{}'::text[] END FROM added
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
        PERFORM windlass.forget_heads(OLD.name);
    ELSIF EXISTS (SELECT FROM windlass.messages WHERE queue = OLD.name) THEN
        RAISE foreign_key_violation USING
            MESSAGE = format('queue "%s" has messages; move them before you rename it', OLD.name),
            SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
    ELSE
        UPDATE windlass.keys SET queue = NEW.name WHERE queue = OLD.name;
        UPDATE windlass.notes SET queue = NEW.name WHERE queue = OLD.name;
        PERFORM windlass.forget_heads(OLD.name);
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
    -- False for a copy of a row, and for one that moves to another partition.
    is_new bool := NEW.turn IS NULL AND NEW.delivery = 0 AND (NEW.stored_at >= statement_timestamp()) IS TRUE;
BEGIN
    IF TG_RELID <> 'windlass.messages'::regclass AND pg_partition_root(TG_RELID) IS DISTINCT FROM 'windlass.messages'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.messages';
    END IF;
    -- The row can be a copy of a parked one.
    IF NEW.turn > 0 AND NEW.due_at >= windlass.parked('epoch') THEN
        NEW.due_at := windlass.unparked(NEW.due_at);
    END IF;
    IF NOT is_new AND NEW.properties::text LIKE '%"windlass-latest"%' THEN
        NEW.properties := windlass.without_latest(NEW.properties);
    END IF;
    IF current_setting('windlass.keyed_queue', true) IS DISTINCT FROM NEW.queue THEN
        -- The lock keeps a conversion out, so the answer holds for the further messages of this transaction.
        PERFORM pg_advisory_xact_lock_shared(hashtext('windlass'), hashtext(NEW.queue) & 1023);
        is_keyed := EXISTS (SELECT FROM windlass.queues WHERE name = NEW.queue AND max_per_key IS NOT NULL);
        -- The rows for a known plain queue skip this trigger, but each moved one must lose its mark.
        IF is_keyed OR is_new THEN
            PERFORM set_config(CASE WHEN is_keyed THEN 'windlass.keyed_queue' ELSE 'windlass.plain_queue' END, NEW.queue, true);
        END IF;
    END IF;
    NEW.message_key := CASE WHEN is_keyed THEN windlass.key_of(NEW.properties) END;
    NEW.turn := CASE WHEN NEW.message_key IS NULL THEN NULL WHEN NEW.due_at > clock_timestamp() THEN 2 ELSE 1 END;
    IF NEW.turn IS NOT NULL THEN
        NEW.due_at := windlass.parked(NEW.due_at);
    END IF;
    RETURN NEW;
END
$$;

-- Follows a message that is moved, delayed, or deleted from a partition, by any version of windlass or by hand.
CREATE OR REPLACE FUNCTION windlass.follow_key() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
    queue_limit int;
    new_key text;
    new_turn int;
    due timestamptz;
    loses_mark bool := false;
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
        loses_mark := (NEW.properties::text LIKE '%"windlass-latest"%') IS TRUE;
        new_key := CASE WHEN queue_limit IS NOT NULL THEN windlass.key_of(NEW.properties) END;
        IF new_key IS NOT NULL THEN
            -- Its number is old, so it joins the end by its time.
            new_turn := 2;
            due := greatest(due, statement_timestamp());
        ELSIF OLD.turn IS NULL AND NOT loses_mark THEN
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
    SET message_key = new_key, turn = new_turn, due_at = CASE WHEN new_key IS NULL THEN due ELSE windlass.parked(due) END,
        properties = CASE WHEN loses_mark THEN windlass.without_latest(properties) ELSE properties END
    WHERE ctid = NEW.ctid AND tableoid = TG_RELID;
    IF new_key IS NOT NULL THEN
        INSERT INTO windlass.notes VALUES (NEW.queue, due, NEW.number, new_key) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END
$$;

-- Notes the keys of the messages that a statement has deleted. A batch of acks shares one call, and a few notes.
CREATE OR REPLACE FUNCTION windlass.free_keys() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
BEGIN
    IF TG_RELID <> 'windlass.messages'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'this trigger is only for windlass.messages';
    END IF;
    -- Spares the acks of a plain queue the start of an insert.
    IF NOT EXISTS (SELECT FROM removed WHERE turn = 0) THEN
        RETURN NULL;
    END IF;
    -- Just after the migration, `promote` may still run the code of version 4. An older snapshot would miss the note that says
    -- so, and in a serializable transaction, reading it would conflict with the acks of other keys.
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
        OR EXISTS (SELECT FROM windlass.notes WHERE queue = '' AND due_at > now())
    THEN
        INSERT INTO windlass.notes SELECT queue, clock_timestamp(), number, message_key FROM removed WHERE turn = 0
        ON CONFLICT DO NOTHING;
    ELSE
        -- With few keys, a note stays small enough for its page.
        INSERT INTO windlass.notes (queue, due_at, number, freed_keys)
        SELECT queue, clock_timestamp(), min(number), array_agg(message_key) FROM (
            SELECT queue, number, message_key, (row_number() OVER () - 1) / 32 AS part FROM removed WHERE turn = 0
        ) AS freed GROUP BY queue, part
        ON CONFLICT (queue, due_at, number) DO UPDATE
        SET written_by = DEFAULT, freed_keys = notes.freed_keys || excluded.freed_keys;
    END IF;
    RETURN NULL;
END
$$;

-- While an old snapshot keeps the deleted rows of a keyed queue, each index scan from the start would read all of them
-- again. So `promote` then keeps heads: one for the queue, and one for each key that has many such rows.
--
-- A head must hide no message, or a later one of its key could overtake it. Only a change that leaves a note can put a
-- row before a head, and each note names its transaction. The head of the queue has the snapshot in which it was right,
-- so the notes that this snapshot lacks say exactly how far each head must go back, however late they were committed.
--
-- Each write gives a head a higher `written_by`, so a backward scan finds it before its own dead versions.
--
-- These functions rely on the settings and the rights of their callers, and those that write need the lock of `promote`.

-- Returns the number of entries that this session has read from an index, including those of dead rows.
CREATE OR REPLACE FUNCTION windlass.entries_read(index_name text) RETURNS bigint LANGUAGE sql
AS $$ SELECT pg_stat_get_xact_tuples_returned(to_regclass(index_name)) $$;

-- Returns the head of a queue in the snapshot of the calling statement. Unless `is_usable`, it is the start of the queue.
--
-- The arrays have each key with new notes, their lowest number, and their earliest time. From `max_new` notes on, starting
-- over takes less time than following them. NULL means no limit.
CREATE OR REPLACE FUNCTION windlass.head_of(
    wanted text, max_new int DEFAULT 50000, OUT is_stored bool, OUT is_usable bool,
    OUT seen pg_snapshot, OUT notes_from timestamptz, OUT waiting_from timestamptz,
    OUT new_keys text[], OUT new_numbers bigint[], OUT new_times timestamptz[]
) LANGUAGE plpgsql STABLE AS $$
DECLARE
    head record;
    earliest timestamptz;
BEGIN
    is_stored := false;
    is_usable := false;
    seen := pg_current_snapshot();
    notes_from := '-infinity';
    waiting_from := windlass.parked('epoch');
    -- A standby cannot read an unlogged table.
    IF pg_is_in_recovery() THEN
        RETURN;
    END IF;
    -- A row from a dump names the transactions of another server.
    SELECT *, xmin = written_by::xid AS is_original INTO head FROM windlass.heads WHERE queue = wanted
    ORDER BY written_by DESC LIMIT 1;
    is_stored := FOUND;
    -- Consumers replace a head each minute. If they have used another server, logical replication has left no notes here.
    IF head.is_original IS NOT TRUE OR head.written_at < now() - interval '2 min' THEN
        RETURN;
    END IF;

    WITH ended AS (
        -- A snapshot does not list its own transaction.
        SELECT id FROM (SELECT pg_snapshot_xip(head.seen) UNION SELECT head.written_by) AS running (id)
        WHERE pg_visible_in_snapshot(id, pg_current_snapshot()) AND id < pg_snapshot_xmax(head.seen)
    ), unseen AS (
        (
            SELECT message_key, number, due_at FROM windlass.notes
            -- A note from a dump can name a transaction that this server has not reached.
            WHERE queue = wanted AND written_by BETWEEN pg_snapshot_xmax(head.seen)
                AND greatest(pg_snapshot_xmax(pg_current_snapshot()), pg_current_xact_id_if_assigned())
            ORDER BY written_by
        ) UNION ALL (
            -- With `= ANY`, servers before version 17 would read all notes to keep the order.
            SELECT note.* FROM ended, LATERAL (
                SELECT message_key, number, due_at FROM windlass.notes
                WHERE queue = wanted AND written_by BETWEEN id AND id ORDER BY written_by
            ) AS note
        ) LIMIT max_new
    )
    SELECT (sum(notes) >= max_new) IS NOT TRUE, min(due_at), array_agg(message_key), array_agg(number), array_agg(due_at)
    INTO is_usable, earliest, new_keys, new_numbers, new_times FROM (
        SELECT message_key, min(number) AS number, min(due_at) AS due_at, count(*) AS notes
        FROM unseen GROUP BY message_key
    ) AS noted;
    IF is_usable THEN
        notes_from := least(head.notes_from, earliest);
        waiting_from := least(head.waiting_from, windlass.parked(coalesce(earliest, 'infinity')));
    END IF;
END
$$;

-- Returns each of these keys once, with its head in the snapshot of the calling statement.
CREATE OR REPLACE FUNCTION windlass.heads_of_keys(wanted text, keys text[])
RETURNS TABLE (key text, first_number bigint, first_due timestamptz) LANGUAGE plpgsql STABLE AS $$
DECLARE
    lowest constant bigint := -9223372036854775807 - 1;
    -- `promote` has decided to keep the heads, so it must follow them, however many notes were committed since.
    head record := windlass.head_of(wanted, NULL);
BEGIN
    IF NOT head.is_usable THEN
        RETURN QUERY SELECT DISTINCT unnest(keys), lowest, '-infinity'::timestamptz;
        RETURN;
    END IF;
    RETURN QUERY SELECT name, min(number), min(due_at) FROM (
        SELECT name, coalesce(number, lowest), coalesce(due_at, '-infinity'), true
        FROM unnest(keys) AS name LEFT JOIN LATERAL (
            SELECT number, due_at FROM windlass.key_heads WHERE queue = wanted AND message_key = name
            ORDER BY written_by DESC LIMIT 1
        ) AS stored ON true
        UNION ALL SELECT *, false FROM unnest(head.new_keys, head.new_numbers, head.new_times)
    ) AS bound (name, number, due_at, is_wanted) GROUP BY name HAVING bool_or(is_wanted);
END
$$;

-- Moves the heads of keys back to their new notes.
CREATE OR REPLACE FUNCTION windlass.rewind_keys(wanted text, keys text[], numbers bigint[], times timestamptz[])
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE windlass.key_heads AS head
    SET written_by = DEFAULT, number = least(head.number, noted.number), due_at = least(head.due_at, noted.due_at)
    FROM unnest(keys, numbers, times) AS noted (key, number, due_at), LATERAL (
        SELECT ctid AS place FROM windlass.key_heads WHERE queue = wanted AND message_key = key
        ORDER BY written_by DESC LIMIT 1
    ) AS stored
    WHERE head.ctid = place AND (noted.number < head.number OR noted.due_at < head.due_at);
END
$$;

-- Moves the heads of keys forward to their first messages.
CREATE OR REPLACE FUNCTION windlass.advance_keys(wanted text, keys text[], moment timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    WITH advanced AS MATERIALIZED (
        -- If a key has no message, the note of its next one brings the head back.
        SELECT key, least(9223372036854775807, (
            SELECT number FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 0
                AND CASE turn WHEN 2 THEN due_at END IS NULL AND number >= first_number
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT 1
        ), (
            SELECT number FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 1
                AND CASE turn WHEN 2 THEN due_at END IS NULL AND number >= first_number
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT 1
        )) AS number, least(moment, (
            SELECT windlass.unparked(due_at) FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 2
                AND CASE turn WHEN 2 THEN due_at END >= windlass.parked(first_due)
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT 1
        )) AS due_at, (
            SELECT ctid FROM windlass.key_heads WHERE queue = wanted AND message_key = key ORDER BY written_by DESC LIMIT 1
        ) AS place
        FROM windlass.heads_of_keys(wanted, keys)
    ), changed AS (
        UPDATE windlass.key_heads AS head SET written_by = DEFAULT, number = advanced.number, due_at = advanced.due_at
        FROM advanced WHERE head.ctid = place
    )
    INSERT INTO windlass.key_heads (queue, message_key, number, due_at)
    SELECT wanted, key, number, due_at FROM advanced WHERE place IS NULL;
END
$$;

-- Replaces the head of a queue. In the snapshot `seen`, no note is due before `notes_from`, and no message is parked
-- before `waiting_from`. Returns true if a message waits for its turn at `moment`.
CREATE OR REPLACE FUNCTION windlass.advance_head(
    wanted text, seen pg_snapshot, notes_from timestamptz, waiting_from timestamptz, moment timestamptz
) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE
    first_waiting timestamptz := (
        SELECT due_at FROM windlass.messages WHERE queue = wanted AND due_at BETWEEN waiting_from AND windlass.parked(moment)
        ORDER BY due_at, number LIMIT 1
    );
BEGIN
    DELETE FROM windlass.heads
    WHERE ctid = (SELECT ctid FROM windlass.heads WHERE queue = wanted ORDER BY written_by DESC LIMIT 1);
    INSERT INTO windlass.heads
    VALUES (wanted, DEFAULT, seen, notes_from, coalesce(first_waiting, windlass.parked(moment)));
    RETURN first_waiting IS NOT NULL;
END
$$;

-- Deletes the heads of a queue and of its keys. `promote` sets them again if it meets many dead rows.
CREATE OR REPLACE FUNCTION windlass.forget_heads(wanted text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM windlass.heads WHERE queue = wanted;
    DELETE FROM windlass.key_heads WHERE queue = wanted;
END
$$;

-- A message with the header `windlass-latest` replaces the older ones with that mark in the line of its key (`turn = 1`).
-- `promote` deletes them, so the newest one starts after all of them have committed, and publishers take no lock.
--
-- Only a publish may bring a mark into a line. So a message loses it with its turn, in a move, and in a conversion to a
-- keyed queue. Whichever release or tool then retries, redrives or copies it, it cannot replace a newer message.

-- Returns true if a message has the mark, and not for the destination of an outbox. Where most messages have no mark,
-- callers look for its name first, which is much faster than this call.
CREATE OR REPLACE FUNCTION windlass.is_latest_only(properties json) RETURNS bool LANGUAGE plpgsql STABLE AS $$
DECLARE
    headers json;
BEGIN
    IF (properties::text LIKE '%"windlass-latest"%') IS NOT TRUE THEN
        RETURN false;
    END IF;
    BEGIN
        -- The operators for JSON fail at a character that the database cannot store, in any header.
        headers := replace(properties::text, E'\\u', E'\\/')::json -> 'headers';
    EXCEPTION WHEN program_limit_exceeded THEN
        -- A publish can accept slightly deeper nesting than a call of `promote`, which must not fail for one message.
        RETURN false;
    END;
    -- `key_of` cannot keep a NUL, so the line of such a key can have the messages of another.
    IF strpos(properties::text, E'\\u0000') > 0 AND strpos((headers -> 'windlass-key')::text, E'\\/0000') > 0 THEN
        RETURN false;
    END IF;
    RETURN (headers ->> 'windlass-latest' IN ('true', '1')) IS TRUE AND coalesce(
        headers ->> 'windlass-to-queue', headers ->> 'windlass-to-topic', headers ->> 'windlass-to-exchange'
    ) IS NULL;
END
$$;

-- Returns the properties without the mark. All other values keep their text, which `jsonb` would change or refuse.
CREATE OR REPLACE FUNCTION windlass.without_latest(properties json) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
    -- Stands for the start of each Unicode escape, at which the operators for JSON can fail.
    placeholder text := E'\\n' || gen_random_uuid();
    readable json;
    headers text;
BEGIN
    readable := replace(properties::text, E'\\u', placeholder);
    IF readable -> 'headers' -> 'windlass-latest' IS NULL THEN
        RETURN properties;
    END IF;
    SELECT '{' || coalesce(string_agg(to_json(key)::text || ':' || value::text, ','), '') || '}' INTO headers
    FROM json_each(readable -> 'headers') WHERE key <> 'windlass-latest';
    RETURN (
        SELECT replace('{' || string_agg(
            to_json(key)::text || ':' || CASE key WHEN 'headers' THEN headers ELSE value::text END, ','
        ) || '}', placeholder, E'\\u') FROM json_each(readable)
    );
EXCEPTION WHEN program_limit_exceeded THEN
    -- Such properties are too deep or too long to be read, so they must neither stop the queue nor be lost.
    RETURN properties;
END
$$;

-- Returns the number of the oldest message of a key that a newer one may have to replace, or NULL if there is none.
-- `noted_number` is the first publish that no call has looked at, if that is known.
--
-- Earlier calls have left at most one mark before that publish, so a long line without marks is not read each time.
CREATE OR REPLACE FUNCTION windlass.first_replaceable(wanted text, key text, first_number bigint, noted_number bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce((
        SELECT number FROM (
            SELECT number, properties FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 1
                AND CASE turn WHEN 2 THEN due_at END IS NULL AND number >= first_number
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT 1
        ) AS front WHERE windlass.is_latest_only(properties)
    ), (
        SELECT number FROM windlass.messages WHERE queue = wanted AND message_key = key AND turn = 1
            AND CASE turn WHEN 2 THEN due_at END IS NULL AND number >= first_number AND number < noted_number
            AND properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
        ORDER BY CASE turn WHEN 2 THEN due_at END DESC, number DESC LIMIT 1
    ), noted_number);
END
$$;

-- Deletes the replaced messages of these keys. `numbers` has the noted publish for each entry of `keys`, or NULL. Returns
-- the keys that need another call, which it notes again. Relies on the lock, the settings and the rights of `promote`.
CREATE OR REPLACE FUNCTION windlass.remove_replaced(wanted text, keys text[], numbers bigint[], moment timestamptz)
RETURNS text[] LANGUAGE plpgsql AS $$
DECLARE
    -- All consumers of the queue wait for this call.
    deletions_left int := 5000;
    line record;
    oldest bigint;
    newest bigint;
    deleted int;
    unfinished text[];
BEGIN
    FOR line IN
        SELECT key, min(first_number) AS first_number, min(noted_number) AS noted_number FROM (
            SELECT key, first_number, NULL FROM windlass.heads_of_keys(wanted, keys)
            UNION ALL SELECT key, NULL, number FROM unnest(keys, numbers) AS noted (key, number)
        ) AS bound (key, first_number, noted_number) GROUP BY key
    LOOP
        oldest := windlass.first_replaceable(wanted, line.key, line.first_number, line.noted_number);
        CONTINUE WHEN oldest IS NULL;
        -- Version 4 of the schema has left the mark on delivered messages.
        SELECT number INTO newest FROM windlass.messages WHERE queue = wanted AND message_key = line.key AND turn = 1
            AND CASE turn WHEN 2 THEN due_at END IS NULL AND number > greatest(oldest, line.first_number)
            AND delivery = 0 AND properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
        ORDER BY CASE turn WHEN 2 THEN due_at END DESC, number DESC LIMIT 1;
        CONTINUE WHEN newest IS NULL;

        WITH replaced AS MATERIALIZED (
            SELECT ctid AS place, tableoid AS part FROM windlass.messages
            WHERE queue = wanted AND message_key = line.key AND turn = 1 AND CASE turn WHEN 2 THEN due_at END IS NULL
                AND number >= greatest(oldest, line.first_number) AND number < newest
                AND delivery = 0 AND properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
            ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT deletions_left FOR UPDATE SKIP LOCKED
        )
        DELETE FROM windlass.messages AS message USING replaced WHERE message.ctid = place AND message.tableoid = part;
        GET DIAGNOSTICS deleted = ROW_COUNT;
        deletions_left := deletions_left - deleted;
        IF deletions_left = 0 THEN
            INSERT INTO windlass.notes (queue, due_at, number, message_key, freed_keys)
            VALUES (wanted, moment, oldest, line.key, '{}') ON CONFLICT DO NOTHING;
            unfinished := unfinished || line.key;
        END IF;
    END LOOP;
    RETURN unfinished;
END
$$;

-- Reads the notes of a keyed queue, and gives its messages their turns.
--
-- Each scan has an order that only one index provides, because the statistics of a queue are always stale.

-- Returns the time of the first note of a queue that is due.
CREATE OR REPLACE FUNCTION windlass.noted_since(wanted text) RETURNS timestamptz LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    notes_from timestamptz := (windlass.head_of(wanted)).notes_from;
BEGIN
    RETURN (
        SELECT due_at FROM windlass.notes WHERE queue = wanted AND due_at BETWEEN notes_from AND now()
        ORDER BY due_at LIMIT 1
    );
END
$$;

-- Gives the free turns of these keys to their next messages, and returns the number of distinct keys. Relies on the lock,
-- the settings and the rights of `promote`.
CREATE OR REPLACE FUNCTION windlass.give_turns(wanted text, keys text[], max_per_key int, moment timestamptz)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    key_count bigint;
BEGIN
    WITH line AS MATERIALIZED (
        SELECT *, first_number > -9223372036854775807 AS has_head FROM windlass.heads_of_keys(wanted, keys)
    ), front AS NOT MATERIALIZED (
        -- The messages of a key that have their turn, and then the next ones, up to the limit.
        SELECT key, first_number, message.* FROM line, LATERAL (
            SELECT * FROM (
                -- Without a head, one scan finds both states. With one, each state has its own dead rows to skip.
                (
                    SELECT ctid AS place, tableoid AS part, turn, number, due_at FROM windlass.messages
                    WHERE NOT has_head AND queue = wanted AND message_key = key AND turn <= 1
                    ORDER BY turn, CASE turn WHEN 2 THEN due_at END, number LIMIT max_per_key
                ) UNION ALL (
                    SELECT behind_head.* FROM (VALUES (0), (1)) AS state (wanted_turn), LATERAL (
                        SELECT ctid, tableoid, turn, number, due_at FROM windlass.messages
                        WHERE queue = wanted AND message_key = key AND turn = wanted_turn
                            AND CASE turn WHEN 2 THEN due_at END IS NULL AND number >= first_number
                        ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT max_per_key
                    ) AS behind_head WHERE has_head
                ) UNION ALL (
                    SELECT ctid, tableoid, turn, number, due_at FROM windlass.messages
                    WHERE queue = wanted AND message_key = key AND turn = 2 AND CASE turn WHEN 2 THEN due_at END
                        BETWEEN windlass.parked(first_due) AND windlass.parked(moment)
                    ORDER BY CASE turn WHEN 2 THEN due_at END, number LIMIT max_per_key
                )
            ) AS candidate
            -- Numbers order the line. Times decide only where a delayed message joins it.
            ORDER BY turn > 0, due_at, number LIMIT max_per_key
        ) AS message
    ), chosen AS MATERIALIZED (
        SELECT *, (
            SELECT true FROM windlass.messages WHERE ctid = place AND tableoid = part FOR UPDATE SKIP LOCKED
        ) AS is_ours FROM front WHERE turn > 0
    ), promoted AS (
        -- At the end of the queue, so that keys take turns. A retry from before a conversion keeps its delay.
        UPDATE windlass.messages AS message
        SET turn = 0, due_at = greatest(moment, CASE WHEN delivery <> 0 THEN windlass.unparked(message.due_at) END),
            properties = CASE WHEN properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
                THEN windlass.without_latest(properties) ELSE properties END
        FROM chosen WHERE message.ctid = place AND message.tableoid = part AND is_ours
    ), noted AS (
        -- A locked message needs another try. A delayed one can lie before the head of its key, which must go back.
        INSERT INTO windlass.notes SELECT wanted, moment + interval '50 ms', number, key FROM chosen
        WHERE is_ours IS NULL OR number < first_number ON CONFLICT DO NOTHING
    )
    SELECT count(*) INTO key_count FROM line;
    RETURN key_count;
END
$$;

-- Gives the free turns of the noted keys to their next messages, or continues a conversion. Consumers call it before each
-- fetch. `rechecks` repairs what a partial restore has left: it drops the heads, and adds the keys that have waited longest.
CREATE OR REPLACE FUNCTION windlass.promote(wanted text, rechecks bool, OUT has_more bool, OUT has_waiting bool)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    max_keys constant int := 2000;
    -- Even without an old snapshot, a scan reads the notes of the previous call once more.
    many_dead_notes constant int := 2500;
    many_dead_rows_of_a_key constant int := 32;
    settings record;
    moment timestamptz;
    batch record;
    keys text[];
    newest_keys text[];
    marked_keys text[];
    unfinished_keys text[];
    read_before bigint;
    key_count bigint;
    dead_notes bigint;
    has_dead_rows bool := false;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING
            MESSAGE = 'this transaction cannot see all messages; use BEGIN ISOLATION LEVEL READ COMMITTED';
    END IF;
    PERFORM pg_advisory_xact_lock(hashtext('windlass.promote'), hashtext(wanted));
    moment := clock_timestamp();
    SELECT max_per_key, is_converting INTO settings FROM windlass.queues WHERE name = wanted;
    IF rechecks OR settings.is_converting THEN
        PERFORM windlass.forget_heads(wanted);
    END IF;
    IF settings.is_converting THEN
        has_more := windlass.continue_conversion(wanted, settings.max_per_key IS NOT NULL);
        has_waiting := false;
        RETURN;
    END IF;

    -- One statement, so that the head accounts for each note that is taken.
    read_before := windlass.entries_read('windlass.notes_pkey');
    WITH head AS MATERIALIZED (
        SELECT * FROM windlass.head_of(wanted)
    ), due AS MATERIALIZED (
        SELECT place, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS keys_before FROM (
            SELECT ctid AS place, greatest(cardinality(freed_keys), 1) AS size FROM windlass.notes
            WHERE queue = wanted AND due_at BETWEEN (SELECT notes_from FROM head) AND moment
            ORDER BY due_at, number LIMIT max_keys
        ) AS note
    ), taken AS (
        DELETE FROM windlass.notes WHERE ctid = ANY(ARRAY(SELECT place FROM due WHERE keys_before < max_keys))
        RETURNING due_at, number, message_key || freed_keys AS note_keys, cardinality(freed_keys) = 0 AS may_replace
    )
    SELECT * INTO batch FROM head, (SELECT count(*) AS live_notes FROM due) AS live, (
        SELECT array_agg(key) AS keys, max(due_at) AS last_due,
            array_agg(key) FILTER (WHERE may_replace) AS marked_keys,
            array_agg(number) FILTER (WHERE may_replace) AS marked_numbers
        FROM taken, unnest(note_keys) AS key WHERE key IS NOT NULL
    ) AS noted;
    dead_notes := windlass.entries_read('windlass.notes_pkey') - read_before - batch.live_notes;
    IF batch.is_usable THEN
        PERFORM windlass.rewind_keys(wanted, batch.new_keys, batch.new_numbers, batch.new_times);
    ELSIF batch.is_stored THEN
        PERFORM windlass.forget_heads(wanted);
    END IF;

    keys := batch.keys;
    has_more := coalesce(cardinality(keys) >= max_keys, false);
    IF has_more THEN
        -- A new key must not wait for the notes of a long backlog.
        newest_keys := ARRAY(
            SELECT key FROM (
                SELECT message_key || freed_keys AS note_keys FROM windlass.notes
                WHERE queue = wanted AND due_at BETWEEN batch.last_due AND moment
                ORDER BY due_at DESC, number DESC LIMIT 200
            ) AS newest, unnest(note_keys) AS key WHERE key IS NOT NULL LIMIT 500
        );
        keys := keys || newest_keys;
    END IF;
    IF rechecks THEN
        keys := keys || ARRAY(
            SELECT message_key FROM windlass.messages WHERE queue = wanted AND due_at >= windlass.parked('epoch')
            ORDER BY due_at, number LIMIT 1000
        );
    END IF;

    IF batch.marked_keys IS NOT NULL THEN
        -- The variable drops the collation of the keys. It would pass to `wanted`, which then matches no index.
        marked_keys := batch.marked_keys || newest_keys;
        unfinished_keys := windlass.remove_replaced(wanted, marked_keys, batch.marked_numbers, moment);
    END IF;
    IF unfinished_keys IS NOT NULL THEN
        -- Their turns would go to replaced messages.
        keys := ARRAY(SELECT unnest(keys) EXCEPT SELECT unnest(unfinished_keys));
        has_more := true;
    END IF;

    IF keys IS NOT NULL AND settings.max_per_key IS NOT NULL THEN
        read_before := windlass.entries_read('windlass.messages_turn');
        key_count := windlass.give_turns(wanted, keys, settings.max_per_key, moment);
        -- The live rows among them are at most three times the limit for each key.
        has_dead_rows := windlass.entries_read('windlass.messages_turn') - read_before
            > key_count * (many_dead_rows_of_a_key + 3::bigint * settings.max_per_key);
    END IF;

    IF batch.is_usable OR has_dead_rows OR dead_notes >= many_dead_notes THEN
        IF NOT batch.is_usable THEN
            -- Without the head of their queue, the heads of keys may have missed notes.
            PERFORM windlass.forget_heads(wanted);
        END IF;
        IF has_dead_rows THEN
            PERFORM windlass.advance_keys(wanted, keys, moment);
        END IF;
        has_waiting := windlass.advance_head(
            wanted, batch.seen, CASE WHEN has_more THEN batch.last_due ELSE moment END, batch.waiting_from, moment
        );
    ELSE
        PERFORM FROM windlass.messages
        WHERE queue = wanted AND due_at BETWEEN windlass.parked('epoch') AND windlass.parked(moment)
        ORDER BY due_at DESC, number DESC LIMIT 1;
        has_waiting := FOUND;
    END IF;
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
            turn = CASE WHEN turn IS NULL AND delivery = 0 AND due_at > clock_timestamp() THEN 2 ELSE 1 END,
            properties = CASE WHEN properties::text LIKE '%"windlass-latest"%' AND windlass.is_latest_only(properties)
                THEN windlass.without_latest(properties) ELSE properties END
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

-- Reserves up to `wanted` evenly spaced calls of a shared limit, at most `horizon` ahead. All times are microseconds. Only
-- processes of version 0.1.3 call it.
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
            'is_latest_only', 'without_latest', 'first_replaceable', 'remove_replaced',
            'key_of', 'join_key', 'follow_key', 'noted_since', 'promote', 'begin_conversion', 'park_backlog',
            'unpark_backlog', 'continue_conversion', 'reserve', 'add_progress', 'progress_of', 'free_keys',
            'give_turns', 'entries_read', 'head_of', 'heads_of_keys', 'rewind_keys', 'advance_keys', 'advance_head',
            'forget_heads'
        )
    LOOP
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, table_owner);
    END LOOP;
    FOR added IN
        SELECT oid::regclass AS name, relowner FROM pg_class
        WHERE relnamespace = 'windlass'::regnamespace
            AND relname IN ('keys', 'notes', 'heads', 'key_heads', 'limits', 'progress')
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
alters_notes := NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = to_regclass('windlass.notes') AND attname = 'written_by'
);
-- A statement trigger would miss a delete from a single partition, and a row that moves to another one.
is_partitioned := (SELECT relkind = 'p' FROM pg_class WHERE oid = 'windlass.messages'::regclass);
replaces_delete_trigger := EXISTS (
    SELECT FROM pg_trigger
    WHERE tgrelid = 'windlass.messages'::regclass AND tgname = 'windlass_turn_delete' AND (tgoldtable IS NULL) <> is_partitioned
);
-- The lock on the messages also keeps their triggers away from the notes.
alters_messages := cardinality(triggers) < 12 OR alters_notes OR replaces_delete_trigger;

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
            RAISE NOTICE 'keyed queues need an additional index; run `windlass migrate` to build it without blocking writes';
        END IF;
    END IF;
END;

IF alters_notes THEN
    ALTER TABLE windlass.notes
        -- The transaction that has left the note. NULL for a note from before version 5.
        ADD written_by xid8,
        -- The keys of several deleted messages, in place of `message_key`. Empty in the note of a publish that frees
        -- no turn, but may replace messages of `message_key`.
        ADD freed_keys text[] COLLATE "C";
    ALTER TABLE windlass.notes ALTER written_by SET DEFAULT pg_current_xact_id();
    CREATE INDEX notes_writer ON windlass.notes (queue, written_by) WHERE written_by IS NOT NULL;
    -- A call of `promote` that has waited for this migration ends with the code of version 4, which would delete a note
    -- without reading its `freed_keys`. So `free_keys` writes none before the time of this note, which belongs to no queue.
    INSERT INTO windlass.notes (queue, due_at, number)
    SELECT '', clock_timestamp() + interval '1 min', 0 WHERE EXISTS (SELECT FROM windlass.queues WHERE max_per_key IS NOT NULL);
END IF;

-- Changes only the triggers that are missing or out of date, so that a further run needs no lock.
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
IF replaces_delete_trigger THEN
    DROP TRIGGER windlass_turn_delete ON windlass.messages;
END IF;
IF 'windlass_turn_delete' <> ALL(triggers) OR replaces_delete_trigger THEN
    IF is_partitioned THEN
        CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages
            FOR EACH ROW WHEN (OLD.turn = 0) EXECUTE FUNCTION windlass.follow_key();
    ELSE
        CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages REFERENCING OLD TABLE AS removed
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.free_keys();
    END IF;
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
