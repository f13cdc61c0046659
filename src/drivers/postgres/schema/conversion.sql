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
