DECLARE
    reader text;
BEGIN
    -- This reads no message, so it takes the same time for any number of them.
    ALTER TABLE windlass.messages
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

    IF to_regclass('windlass.messages_turn') IS NULL THEN
        -- A partitioned table has the size 0. It cannot build an index concurrently.
        IF pg_relation_size('windlass.messages') < 16000000 THEN
            CREATE INDEX messages_turn ON windlass.messages
            (queue, message_key, turn, (CASE turn WHEN 2 THEN due_at END), number) WHERE message_key IS NOT NULL;
        ELSE
            RAISE NOTICE 'keyed queues need an additional index; run `windlass migrate` to build it without blocking writes';
        END IF;
    END IF;
END;

-- The keys of keyed queues that `promote` must look at, from `due_at` on. `number` is the message that has caused the note.
-- A note for `-infinity` is the bookmark of a conversion, which has still to visit the messages up to its number.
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
