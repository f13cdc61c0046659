-- Describes the schema, or returns no row if its tables are missing. Reads only the catalog, so it needs no grant and waits
-- for no lock.
SELECT
    stated_version,
    -- The stated version outlives its tables if they are partitioned, or restored from a dump of version 1. The missing
    -- triggers show that, and all migrations then run again.
    CASE WHEN trigger_count >= CASE stated_version WHEN 2 THEN 7 WHEN 3 THEN 8 ELSE 12 END THEN stated_version ELSE 1 END
        AS version,
    -- The script of version 1 replaces two functions of any later schema.
    NOT EXISTS (
        SELECT FROM pg_catalog.pg_proc
        WHERE proname = 'publish' AND pronamespace = space.oid AND prosrc LIKE '%clock_timestamp%'
    ) AS is_overwritten,
    ARRAY(
        SELECT index.relname::text FROM pg_catalog.pg_index JOIN pg_catalog.pg_class AS index ON index.oid = indexrelid
        WHERE indrelid = messages.oid AND indisvalid
    ) AS indexes,
    messages.relkind = 'p' AS is_partitioned,
    pg_has_role(messages.relowner, 'USAGE') AS is_owner,
    current_setting('transaction_read_only')::bool AS is_read_only
FROM pg_catalog.pg_namespace AS space
JOIN pg_catalog.pg_class AS messages ON messages.relname = 'messages' AND messages.relnamespace = space.oid
JOIN pg_catalog.pg_class AS queues ON queues.relname = 'queues' AND queues.relnamespace = space.oid,
LATERAL (
    -- Version 1 has no such function.
    SELECT coalesce(max(substring(prosrc FROM '\d{1,9}')::int), 1) AS stated_version FROM pg_catalog.pg_proc
    WHERE proname = 'schema_version' AND pronamespace = space.oid AND pronargs = 0
) AS stated,
LATERAL (
    SELECT count(*) AS trigger_count FROM pg_catalog.pg_trigger
    WHERE tgrelid IN (messages.oid, queues.oid) AND starts_with(tgname, 'windlass_')
        -- Since version 5, the kind of this trigger depends on that of the table.
        AND (tgname <> 'windlass_turn_delete' OR stated_version < 5 OR (tgoldtable IS NULL) = (messages.relkind = 'p'))
) AS counted
WHERE nspname = 'windlass'
