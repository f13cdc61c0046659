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
