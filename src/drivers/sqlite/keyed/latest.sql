-- A message with the header `windlass-latest` replaces the older one with that mark in the line of its key (`turn = 1`). The
-- file has one writer, so its publish deletes that message.
--
-- Only a publish may bring a mark into a line. So a message loses it with its turn, in a move, and in a conversion to a
-- keyed queue. Whichever release or tool then retries, redrives or copies it, it cannot replace a newer message.

CREATE TRIGGER IF NOT EXISTS windlass_latest_inserted AFTER INSERT ON windlass_messages
WHEN new.turn = 1 AND instr(new.properties, '"windlass-latest"') BEGIN
    {REPLACE};
END;

-- A publish with SQL is parked by an update. Each other update of `turn` is a turn, a retry or a conversion.
CREATE TRIGGER IF NOT EXISTS windlass_latest_turned AFTER UPDATE OF turn ON windlass_messages
WHEN new.turn IS NOT NULL AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND {IS_LATEST}
        AND (old.turn IS NOT NULL OR (SELECT converting FROM windlass_queues WHERE name = new.queue) IS NOT NULL);
    {REPLACE};
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_moved AFTER UPDATE OF queue ON windlass_messages
WHEN old.queue != new.queue AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND json_valid(CAST(properties AS TEXT));
END;
