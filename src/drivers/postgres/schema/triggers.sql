-- Changes only the triggers that are missing or out of date, so that a further run needs no lock.
DECLARE
    triggers text[] := ARRAY(
        SELECT tgname FROM pg_trigger
        WHERE tgrelid IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND starts_with(tgname, 'windlass_')
    );
    -- A statement trigger would miss a delete from a single partition, and a row that moves to another one.
    is_partitioned bool := (SELECT relkind = 'p' FROM pg_class WHERE oid = 'windlass.messages'::regclass);
    replaces_delete_trigger bool := EXISTS (
        SELECT FROM pg_trigger WHERE tgrelid = 'windlass.messages'::regclass AND tgname = 'windlass_turn_delete'
            AND (tgoldtable IS NULL) <> is_partitioned
    );
BEGIN
    IF 'windlass_insert' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_insert AFTER INSERT ON windlass.messages REFERENCING NEW TABLE AS added
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.require_queue();
    END IF;
    IF 'windlass_move' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_move AFTER UPDATE OF queue ON windlass.messages
            FOR EACH ROW WHEN (OLD.queue <> NEW.queue) EXECUTE FUNCTION windlass.require_queue();
    END IF;

    -- The insert of `require_queue` only looks for a name.
    IF 'windlass_before_insert' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_before_insert BEFORE INSERT ON windlass.queues
            FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION windlass.free_name();
    END IF;
    IF 'windlass_before_delete' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_before_delete BEFORE DELETE ON windlass.queues
            FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
    END IF;
    IF 'windlass_delete' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_delete AFTER DELETE ON windlass.queues
            FOR EACH ROW EXECUTE FUNCTION windlass.remove_queue();
    END IF;
    IF 'windlass_before_rename' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_before_rename BEFORE UPDATE ON windlass.queues
            FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
    END IF;
    IF 'windlass_rename' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_rename AFTER UPDATE ON windlass.queues
            FOR EACH ROW WHEN (OLD.name <> NEW.name) EXECUTE FUNCTION windlass.remove_queue();
    END IF;
    IF 'windlass_truncate' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_truncate AFTER TRUNCATE ON windlass.queues
            FOR EACH STATEMENT EXECUTE FUNCTION windlass.remove_all_queues();
    END IF;

    IF 'windlass_convert' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_convert BEFORE UPDATE OF max_per_key ON windlass.queues
            FOR EACH ROW WHEN (OLD.max_per_key IS DISTINCT FROM NEW.max_per_key) EXECUTE FUNCTION windlass.begin_conversion();
    END IF;
    IF 'windlass_turn_insert' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_turn_insert BEFORE INSERT ON windlass.messages
            FOR EACH ROW WHEN (
                (NEW.properties::text LIKE '%"windlass-key"%' OR NEW.properties::text LIKE '%"windlass-to-%')
                AND (NEW.turn IS NOT NULL OR NEW.queue IS DISTINCT FROM current_setting('windlass.plain_queue', true))
            ) EXECUTE FUNCTION windlass.join_key();
    END IF;
    IF replaces_delete_trigger THEN
        DROP TRIGGER windlass_turn_delete ON windlass.messages;
    END IF;
    IF 'windlass_turn_delete' <> ALL(triggers) OR replaces_delete_trigger THEN
        IF is_partitioned THEN
            CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages
                FOR EACH ROW WHEN (OLD.turn = 0) EXECUTE FUNCTION windlass.follow_key();
        ELSE
            CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages REFERENCING OLD TABLE AS removed
                FOR EACH STATEMENT EXECUTE FUNCTION windlass.free_keys();
        END IF;
    END IF;
    -- Its name lets it run after `windlass_move`, which locks the new queue. The date is before all parked ones.
    IF 'windlass_turn_update' <> ALL(triggers) THEN
        CREATE TRIGGER windlass_turn_update AFTER UPDATE OF queue, due_at ON windlass.messages
            FOR EACH ROW WHEN (
                OLD.queue <> NEW.queue OR OLD.turn = NEW.turn AND OLD.due_at <> NEW.due_at AND NEW.due_at < '6900-01-01Z'
            ) EXECUTE FUNCTION windlass.follow_key();
    END IF;
END;
