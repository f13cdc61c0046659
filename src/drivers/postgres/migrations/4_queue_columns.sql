-- The columns of versions 3 and 4. `migrate` adds them ahead, in a transaction of their own.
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
