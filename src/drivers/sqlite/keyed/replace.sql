-- Deletes the message that `new` replaces. Its note passes to `new`, or notes would pile up while no consumer runs.
--
-- That note is 1 ms early, so it cannot collide with the one from another trigger, which an `INSERT OR ABORT` would not ignore.
DELETE FROM windlass_notes WHERE queue = new.queue AND message_key = new.message_key AND due_at IN (
    SELECT due_at - delay - early FROM windlass_messages, (SELECT 0 AS early UNION ALL SELECT 1) WHERE {REPLACED}
) AND number = (SELECT number FROM windlass_messages WHERE {REPLACED});
INSERT INTO windlass_notes SELECT new.queue, new.due_at - new.delay - 1, new.number, new.message_key WHERE changes() > 0;
DELETE FROM windlass_messages WHERE {REPLACED}
