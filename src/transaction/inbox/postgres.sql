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
