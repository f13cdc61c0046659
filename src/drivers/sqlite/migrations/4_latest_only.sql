-- A message with the header `windlass-latest` replaces the older one with that mark in the line of its key (`turn = 1`). The
-- file has one writer, so its publish deletes that message.
--
-- Only a publish may bring a mark into a line. So a message loses it with its turn, in a move, and in a conversion to a
-- keyed queue. Whichever release or tool then retries, redrives or copies it, it cannot replace a newer message.

-- An insert into this view deletes the message that `new` replaces. It is a step of its own, because SQLite allocates the
-- registers of a whole trigger before it evaluates `WHEN`. In the triggers below, messages without the mark would pay for it.
CREATE VIEW IF NOT EXISTS windlass_replace AS SELECT number, queue, message_key, due_at, delay FROM windlass_messages WHERE 0;
CREATE TRIGGER IF NOT EXISTS windlass_replaced INSTEAD OF INSERT ON windlass_replace BEGIN
    -- The note of that message passes to `new`, or notes would pile up while no consumer runs. It is 1 ms early, so it cannot
    -- collide with the one from another trigger, which an `INSERT OR ABORT` would not ignore.
    DELETE FROM windlass_notes WHERE queue = new.queue AND message_key = new.message_key AND due_at IN (
        SELECT due_at - delay - early FROM windlass_messages, (SELECT 0 AS early UNION ALL SELECT 1) WHERE {REPLACED}
    ) AND number = (SELECT number FROM windlass_messages WHERE {REPLACED});
    INSERT INTO windlass_notes SELECT new.queue, new.due_at - new.delay - 1, new.number, new.message_key WHERE changes() > 0;
    DELETE FROM windlass_messages WHERE {REPLACED};
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_inserted AFTER INSERT ON windlass_messages
WHEN new.turn = 1 AND instr(new.properties, '"windlass-latest"') BEGIN
    INSERT INTO windlass_replace VALUES (new.number, new.queue, new.message_key, new.due_at, new.delay);
END;

-- A publish with SQL is parked by an update. Each other update of `turn` is a turn, a retry or a conversion.
CREATE TRIGGER IF NOT EXISTS windlass_latest_turned AFTER UPDATE OF turn ON windlass_messages
WHEN new.turn IS NOT NULL AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND {IS_LATEST}
        AND (old.turn IS NOT NULL OR (SELECT converting FROM windlass_queues WHERE name = new.queue) IS NOT NULL);
    INSERT INTO windlass_replace VALUES (new.number, new.queue, new.message_key, new.due_at, new.delay);
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_moved AFTER UPDATE OF queue ON windlass_messages
WHEN old.queue != new.queue AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND json_valid(CAST(properties AS TEXT));
END;
