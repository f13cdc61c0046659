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
BEGIN
    -- `IF NOT EXISTS` would need the permission to create schemas even if this one exists.
    IF to_regnamespace('windlass') IS NULL THEN
        CREATE SCHEMA windlass;
    END IF;

    IF to_regprocedure('windlass.schema_version()') IS NOT NULL THEN
        IF windlass.schema_version() > 2 THEN
            RETURN;
        END IF;
    END IF;
    PERFORM set_config('lock_timeout', '2s', true);

    CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS 'SELECT 2';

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
            is_missing := NOT EXISTS (SELECT FROM windlass.queues WHERE name = wanted);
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

    -- Waits for the open publishers of a queue. Then deletes its messages with it, or refuses to rename it if it has any.
    -- The wait comes before the change of the row, because an open publisher could wait for that change in turn.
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
        ELSIF EXISTS (SELECT FROM windlass.messages WHERE queue = OLD.name) THEN
            RAISE foreign_key_violation USING
                MESSAGE = format('queue "%s" has messages; move them before you rename it', OLD.name),
                SCHEMA = 'windlass', TABLE = 'messages', CONSTRAINT = 'messages_queue_fkey';
        END IF;
        RETURN coalesce(NEW, OLD);
    END
    $$;

    -- Truncates the messages with the queues, unless the same statement has done so.
    CREATE OR REPLACE FUNCTION windlass.remove_all_queues() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        IF pg_relation_size('windlass.messages') > 0 THEN
            TRUNCATE windlass.messages;
        END IF;
        RETURN NULL;
    END
    $$;

    -- If an administrator runs this script, the triggers must not get the rights of that role.
    SELECT relowner INTO table_owner FROM pg_class WHERE oid = 'windlass.messages'::regclass;
    FOR routine IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace AND proowner <> table_owner
        AND proname IN ('schema_version', 'publish_value', 'require_queue', 'remove_queue', 'remove_all_queues')
    LOOP
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, table_owner);
    END LOOP;

    -- Only this part locks the tables. It reads no message, so it takes the same time for any number of them.
    IF (
        SELECT count(*) < 7 FROM pg_trigger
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

        DROP TRIGGER IF EXISTS windlass_insert ON windlass.messages;
        CREATE TRIGGER windlass_insert AFTER INSERT ON windlass.messages REFERENCING NEW TABLE AS added
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.require_queue();
        DROP TRIGGER IF EXISTS windlass_move ON windlass.messages;
        CREATE TRIGGER windlass_move AFTER UPDATE OF queue ON windlass.messages
            FOR EACH ROW WHEN (OLD.queue <> NEW.queue) EXECUTE FUNCTION windlass.require_queue();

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
