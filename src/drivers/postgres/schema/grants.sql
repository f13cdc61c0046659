-- Gives the new parts to the owner of the messages. If an administrator runs this script, the triggers must not get the
-- rights of that role. Whoever could read the messages can read the new tables, so that a backup keeps working.
DECLARE
    table_owner regrole := (SELECT relowner FROM pg_class WHERE oid = 'windlass.messages'::regclass);
    routine regprocedure;
    added record;
    reader text;
BEGIN
    FOR routine IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace AND proowner <> table_owner
        AND proname IN (
            'schema_version', 'publish_value', 'require_queue', 'lock_queue', 'remove_queue', 'remove_all_queues',
            'free_name', 'subscribers', 'remove_expired', 'publish_once', 'remove_expired_keys', 'parked', 'unparked',
            'is_latest_only', 'without_latest', 'first_replaceable', 'remove_replaced',
            'key_of', 'join_key', 'follow_key', 'noted_since', 'promote', 'begin_conversion', 'park_backlog',
            'unpark_backlog', 'continue_conversion', 'add_progress', 'progress_of', 'free_keys',
            'give_turns', 'entries_read', 'head_of', 'heads_of_keys', 'rewind_keys', 'advance_keys', 'advance_head',
            'forget_heads', 'with_priority', 'publish'
        )
    LOOP
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, table_owner);
    END LOOP;
    FOR added IN
        SELECT oid::regclass AS name, relowner FROM pg_class
        WHERE relnamespace = 'windlass'::regnamespace
            AND relname IN ('keys', 'notes', 'heads', 'key_heads', 'limits', 'progress')
    LOOP
        IF added.relowner <> table_owner THEN
            EXECUTE format('ALTER TABLE %s OWNER TO %s', added.name, table_owner);
        END IF;
        CONTINUE WHEN added.name = ANY(earlier_tables);
        FOR reader IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class, aclexplode(relacl)
            WHERE oid = 'windlass.messages'::regclass AND privilege_type = 'SELECT'
        LOOP
            EXECUTE format('GRANT SELECT ON %s TO %s', added.name, reader);
        END LOOP;
    END LOOP;
END;
