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
