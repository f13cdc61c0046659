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

    -- Deletes a few expired rows, and waits for none. Runs as the owner, so that handlers need no `DELETE`.
    CREATE OR REPLACE FUNCTION windlass_inbox_remove_expired() RETURNS trigger LANGUAGE plpgsql
    SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
    BEGIN
        EXECUTE format(
            'DELETE FROM %1$s WHERE ctid = ANY(ARRAY(
                SELECT ctid FROM %1$s WHERE expires_at <= now() ORDER BY expires_at LIMIT 256 FOR UPDATE SKIP LOCKED
            ))', TG_RELID::regclass
        );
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
