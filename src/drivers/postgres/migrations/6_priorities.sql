-- The index of the messages that have a priority. `priorities.rs` explains the expression, and must have the same one.
DECLARE
    priority constant text := $$(CASE
        WHEN properties::text LIKE '%"windlass-priority"%'
            AND (properties::text NOT LIKE '%"windlass-to-%'
                OR properties::text !~ '"windlass-to-(queue|topic|exchange)"[[:space:]]*:[[:space:]]*[^n[:space:]]')
        THEN substring(
            replace(properties::text, E'\\u', E'\\/')::json #>> '{headers,windlass-priority}'
            FROM '^[+]?0*(?:[1-9][0-9]?|1[0-9][0-9]|2[0-4][0-9]|25[0-5])$'
        )::int
    END)$$;
BEGIN
    IF to_regclass('windlass.messages_priority') IS NULL THEN
        -- A partitioned table has the size 0. It cannot build an index concurrently.
        IF pg_relation_size('windlass.messages') < 16000000 THEN
            EXECUTE format(
                'CREATE INDEX messages_priority ON windlass.messages (queue COLLATE "C", %1$s DESC, due_at, number)
                WHERE %1$s IS NOT NULL', priority
            );
        ELSE
            RAISE NOTICE 'priorities need an additional index; run `windlass migrate` to build it without blocking writes';
        END IF;
    END IF;
END;
