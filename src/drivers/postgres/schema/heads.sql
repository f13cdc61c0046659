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
