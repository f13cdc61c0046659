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
