-- Extends `4_latest_only.sql` to delays: a marked message replaces the older ones that wait for their time (`turn = 2`), and a
-- delayed one also replaces the one in the line. These are separate triggers, because a file keeps those that it has, and
-- 0.1.4 creates its own again if they are missing.

CREATE VIEW IF NOT EXISTS windlass_replace_delayed AS SELECT number, queue, message_key, turn FROM windlass_messages WHERE 0;
CREATE TRIGGER IF NOT EXISTS windlass_replaced_delayed INSTEAD OF INSERT ON windlass_replace_delayed
WHEN (SELECT {IS_LATEST} FROM windlass_messages WHERE number = new.number) BEGIN
    -- Each delayed message has its own note. They would pile up while no consumer runs.
    DELETE FROM windlass_notes WHERE queue = new.queue
        AND due_at IN (SELECT due_at - {PARKING} FROM {DELAYED_AND_REPLACED}) AND number IN (SELECT number FROM {DELAYED_AND_REPLACED});
    DELETE FROM windlass_messages WHERE number IN (SELECT number FROM {DELAYED_AND_REPLACED});
    DELETE FROM windlass_messages WHERE {REPLACED_BY_DELAYED};
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_delayed_inserted AFTER INSERT ON windlass_messages
WHEN new.turn > 0 AND instr(new.properties, '"windlass-latest"') BEGIN
    INSERT INTO windlass_replace_delayed VALUES (new.number, new.queue, new.message_key, new.turn);
END;

-- A publish with SQL is parked by an update. Unlike a move, that sets `stored_at`.
CREATE TRIGGER IF NOT EXISTS windlass_latest_delayed_parked AFTER UPDATE OF stored_at ON windlass_messages
WHEN old.turn IS NULL AND new.turn > 0 AND instr(new.properties, '"windlass-latest"')
    AND (SELECT converting FROM windlass_queues WHERE name = new.queue) IS NULL
BEGIN
    INSERT INTO windlass_replace_delayed VALUES (new.number, new.queue, new.message_key, new.turn);
END;
