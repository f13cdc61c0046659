-- Creates the queues of windlass, or migrates them. This script can run again, and several services can run it at once.
SELECT pg_advisory_xact_lock(hashtext('windlass'));

-- Refreshes the caches of this session, in case another one has created the schema meanwhile.
SELECT FROM pg_catalog.pg_namespace LIMIT 0;

-- One block, so that it takes effect as a whole or not at all, also outside a transaction.
DO $schema$
DECLARE
    callers_lock_timeout text := current_setting('lock_timeout');
    routine regprocedure;
    table_owner regrole;
    reader text;
BEGIN
    -- `IF NOT EXISTS` would need the permission to create schemas even if this one exists.
    IF to_regnamespace('windlass') IS NULL THEN
        CREATE SCHEMA windlass;
    END IF;

    IF to_regprocedure('windlass.schema_version()') IS NOT NULL THEN
        IF windlass.schema_version() > 3 THEN
            RETURN;
        END IF;
    END IF;
    PERFORM set_config('lock_timeout', '2s', true);

    CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS 'SELECT 3';

    -- The last part of this script adds the columns of exclusive queues.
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

    -- The keys of `publish_once`.
    CREATE TABLE IF NOT EXISTS windlass.keys (
        queue text,
        key text,
        -- The end of the window. From then on, the key is free, and any publisher may delete the row.
        expires_at timestamptz NOT NULL,
        CONSTRAINT keys_pkey PRIMARY KEY (queue, key)
    );
    IF to_regclass('windlass.keys_expiry') IS NULL THEN
        CREATE INDEX IF NOT EXISTS keys_expiry ON windlass.keys (expires_at);
    END IF;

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
        -- The insert would lock the key for a duplicate, too, and so hold up the next one.
        IF EXISTS (
            SELECT FROM windlass.keys AS used
            WHERE used.queue = publish_once.queue AND used.key = publish_once.key AND used.expires_at > clock_timestamp()
        ) THEN
            RETURN false;
        END IF;
        INSERT INTO windlass.keys AS used VALUES (queue, key, clock_timestamp() + make_interval(secs => window_seconds))
        ON CONFLICT ON CONSTRAINT keys_pkey DO UPDATE
        SET expires_at = clock_timestamp() + make_interval(secs => window_seconds) WHERE used.expires_at <= clock_timestamp();
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        PERFORM windlass.publish(queue, body, id, properties, delay_seconds);

        -- On average, a new key deletes up to 8 expired ones. Most calls skip this, because the index still has the rows
        -- that were deleted before, and because the deleted rows stay locked until the caller commits.
        IF random() < 1 / 16.0 THEN
            BEGIN
                DELETE FROM windlass.keys WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM windlass.keys WHERE expires_at <= now()
                    ORDER BY expires_at LIMIT 128 FOR UPDATE SKIP LOCKED
                ));
            EXCEPTION WHEN serialization_failure THEN
                -- The snapshot of the caller is old, and another publisher has already deleted these rows.
                NULL;
            END;
        END IF;
        RETURN true;
    END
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

    -- The next three functions do the work of a foreign key from a message to its queue. A real one locks the row of the
    -- queue, so concurrent publishers would use up the MultiXact members of the whole server. Instead, a transaction that
    -- adds messages shares an advisory lock, and one that removes the queue takes it alone. All queues share 1,024 locks,
    -- because the server has room for only a few thousand.

    -- Refuses a message whose queue is missing. Runs as the owner, because publishers may not read the queues.
    CREATE OR REPLACE FUNCTION windlass.require_queue() RETURNS trigger LANGUAGE plpgsql
    SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
    DECLARE
        names text[];
        wanted text;
        is_missing bool;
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
            is_missing := NOT EXISTS (
                SELECT FROM windlass.queues WHERE name = wanted
                AND (owner IS NULL OR expires_at > now() OR topic IS NOT NULL AND expires_at > now() - interval '1 min')
            );
            -- An old snapshot still shows a deleted queue, but the primary key does not. The error undoes this insert.
            IF NOT is_missing AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
                INSERT INTO windlass.queues VALUES (wanted) ON CONFLICT DO NOTHING;
                is_missing := FOUND;
            END IF;
            IF is_missing THEN
                RAISE foreign_key_violation USING
                    MESSAGE = format('queue "%s" does not exist; add it to windlass.queues', wanted),
                    SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
            END IF;
        END LOOP;
        RETURN NULL;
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
            -- New publishers wait behind this lock, with their messages for other queues. So the first 5 s have short
            -- tries. Only a longer wait detects a deadlock.
            IF current_setting('lock_timeout') = '0' THEN
                PERFORM set_config('lock_timeout', '100ms', true);
                FOR try IN 1..17 LOOP
                    BEGIN
                        PERFORM pg_advisory_xact_lock(hashtext('windlass'), hashtext(OLD.name) & 1023);
                        EXIT;
                    EXCEPTION WHEN lock_not_available THEN
                        PERFORM pg_sleep(0.2);
                    END;
                END LOOP;
                PERFORM set_config('lock_timeout', '0', true);
            END IF;
            PERFORM pg_advisory_xact_lock(hashtext('windlass'), hashtext(OLD.name) & 1023);
        ELSIF TG_OP = 'DELETE' THEN
            DELETE FROM windlass.messages WHERE queue = OLD.name;
            DELETE FROM windlass.keys WHERE queue = OLD.name;
        ELSIF EXISTS (SELECT FROM windlass.messages WHERE queue = OLD.name) THEN
            RAISE foreign_key_violation USING
                MESSAGE = format('queue "%s" has messages; move them before you rename it', OLD.name),
                SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
        ELSE
            UPDATE windlass.keys SET queue = NEW.name WHERE queue = OLD.name;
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

    -- If an administrator runs this script, the triggers must not get the rights of that role.
    SELECT relowner INTO table_owner FROM pg_class WHERE oid = 'windlass.messages'::regclass;
    FOR routine IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace AND proowner <> table_owner
        AND proname IN (
            'schema_version', 'publish_value', 'require_queue', 'remove_queue', 'remove_all_queues', 'free_name',
            'subscribers', 'remove_expired', 'publish_once'
        )
    LOOP
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, table_owner);
    END LOOP;
    -- `remove_queue` deletes keys as that role.
    IF (SELECT relowner <> table_owner FROM pg_class WHERE oid = 'windlass.keys'::regclass) THEN
        EXECUTE format('ALTER TABLE windlass.keys OWNER TO %s', table_owner);
    END IF;

    -- Only this part locks the tables. It reads no message, so it takes the same time for any number of them.
    IF (
        SELECT count(*) < 8 FROM pg_trigger
        WHERE tgrelid IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND tgname LIKE 'windlass\_%'
    ) THEN
        -- Holds up no publisher or consumer, and waits long enough for autovacuum to give way.
        LOCK windlass.messages, windlass.queues IN SHARE UPDATE EXCLUSIVE MODE;
        -- All statements wait behind this lock. So each try is short, and ends before they would look for a deadlock.
        PERFORM set_config('lock_timeout', '200ms', true);
        FOR try IN 1..6 LOOP
            BEGIN
                LOCK windlass.messages, windlass.queues IN ACCESS EXCLUSIVE MODE;
                EXIT;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF try = 6 THEN
                    RAISE lock_not_available USING MESSAGE =
                        'open transactions use the tables of windlass, so nothing has changed; migrate again when they have ended';
                END IF;
                PERFORM pg_sleep(0.4);
            END;
        END LOOP;

        ALTER TABLE windlass.messages
            DROP CONSTRAINT IF EXISTS messages_queue_fkey, ALTER due_at SET DEFAULT clock_timestamp();

        -- All three are NULL for an ordinary queue.
        ALTER TABLE windlass.queues
            -- A random text that identifies the only source of an exclusive queue.
            ADD IF NOT EXISTS owner text,
            -- The end of the owner's lease. From then on, the queue counts as missing, and any process may delete it.
            ADD IF NOT EXISTS expires_at timestamptz,
            -- The topic whose broadcasts the queue receives.
            ADD IF NOT EXISTS topic text;
        CREATE INDEX IF NOT EXISTS queues_exclusive ON windlass.queues (topic) WHERE owner IS NOT NULL;
        -- A role that may read only the column `name` must now see whether a queue is exclusive.
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_attribute, aclexplode(attacl)
            WHERE attrelid = 'windlass.queues'::regclass AND attname = 'name' AND privilege_type = 'SELECT'
        LOOP
            EXECUTE format('GRANT SELECT (expires_at) ON windlass.queues TO %s', reader);
        END LOOP;

        DROP TRIGGER IF EXISTS windlass_insert ON windlass.messages;
        CREATE TRIGGER windlass_insert AFTER INSERT ON windlass.messages REFERENCING NEW TABLE AS added
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.require_queue();
        DROP TRIGGER IF EXISTS windlass_move ON windlass.messages;
        CREATE TRIGGER windlass_move AFTER UPDATE OF queue ON windlass.messages
            FOR EACH ROW WHEN (OLD.queue <> NEW.queue) EXECUTE FUNCTION windlass.require_queue();

        -- The insert of `require_queue` only looks for a name.
        DROP TRIGGER IF EXISTS windlass_before_insert ON windlass.queues;
        CREATE TRIGGER windlass_before_insert BEFORE INSERT ON windlass.queues
            FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION windlass.free_name();
        DROP TRIGGER IF EXISTS windlass_before_delete ON windlass.queues;
        CREATE TRIGGER windlass_before_delete BEFORE DELETE ON windlass.queues
            FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
        DROP TRIGGER IF EXISTS windlass_delete ON windlass.queues;
        CREATE TRIGGER windlass_delete AFTER DELETE ON windlass.queues
            FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
        DROP TRIGGER IF EXISTS windlass_before_rename ON windlass.queues;
        CREATE TRIGGER windlass_before_rename BEFORE UPDATE ON windlass.queues
            FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
        DROP TRIGGER IF EXISTS windlass_rename ON windlass.queues;
        CREATE TRIGGER windlass_rename AFTER UPDATE ON windlass.queues
            FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
        DROP TRIGGER IF EXISTS windlass_truncate ON windlass.queues;
        CREATE TRIGGER windlass_truncate AFTER TRUNCATE ON windlass.queues
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.remove_all_queues();
    END IF;

    PERFORM set_config('lock_timeout', callers_lock_timeout, true);
END
$schema$;
-- Creates the inbox of windlass in the current schema. This statement can run again, and several services can run it at once.
DO $inbox$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('windlass_inbox'));
    -- Refreshes the caches of this session, in case another one has created the table meanwhile.
    LOCK pg_catalog.pg_namespace IN ACCESS SHARE MODE;
    -- `IF NOT EXISTS` would need the permission to create tables, and would lock this one.
    IF to_regclass(quote_ident(current_schema()) || '.windlass_inbox') IS NOT NULL THEN
        RETURN;
    END IF;

    CREATE TABLE windlass_inbox (
        -- A hash of the name of the inbox, the queue and the id of a message.
        key uuid PRIMARY KEY,
        -- From this time on, the message counts as new again.
        expires_at timestamptz NOT NULL
    );
    CREATE INDEX windlass_inbox_expiry ON windlass_inbox (expires_at);

    -- The second up to which expired rows are deleted. While any old transaction is open, as for a backup, deleted rows stay in
    -- the index, and each search from its start would pass them all. A sequence needs no lock.
    CREATE SEQUENCE windlass_inbox_removed_until MINVALUE 0 OWNED BY windlass_inbox.expires_at;

    -- Deletes a few expired rows, and waits for none. Runs as the owner, so that handlers need no `DELETE`.
    CREATE OR REPLACE FUNCTION windlass_inbox_remove_expired() RETURNS trigger LANGUAGE plpgsql
    SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
    DECLARE
        removed_until regclass := format('%I.windlass_inbox_removed_until', TG_TABLE_SCHEMA);
        start_at timestamptz := '-infinity';
    BEGIN
        -- One call in 256 searches from the start, because a rollback brings rows back.
        IF NEW.key >= '00040000-0000-0000-0000-000000000000' THEN
            EXECUTE format('SELECT to_timestamp(last_value) FROM %s', removed_until) INTO start_at;
        END IF;
        EXECUTE format(
            'WITH removed AS (
                DELETE FROM %1$s WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM %1$s WHERE expires_at BETWEEN $1 AND now() ORDER BY expires_at LIMIT 256 FOR UPDATE SKIP LOCKED
                )) RETURNING expires_at
            ) SELECT setval($2, floor(extract(epoch FROM greatest(max(expires_at), $3)))::bigint) FROM removed HAVING count(*) > 0',
            TG_RELID::regclass
        ) USING start_at, removed_until, timestamptz 'epoch';
        RETURN NULL;
    EXCEPTION WHEN serialization_failure THEN
        -- Another transaction has deleted these rows since the snapshot of this one.
        RETURN NULL;
    END
    $$;
    -- Otherwise, any role could run it for another table.
    REVOKE ALL ON FUNCTION windlass_inbox_remove_expired() FROM PUBLIC;

    -- One key in 64 is below this value. So rows can be deleted four times as fast as they are added.
    CREATE TRIGGER windlass_remove_expired AFTER INSERT ON windlass_inbox
        FOR EACH ROW WHEN (NEW.key < '04000000-0000-0000-0000-000000000000')
        EXECUTE FUNCTION windlass_inbox_remove_expired();
END
$inbox$;
