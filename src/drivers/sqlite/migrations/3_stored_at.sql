-- Keeps the time of the publish through a retry. In `1_tables.sql`, it would break each retry in a file without the column.
CREATE TRIGGER IF NOT EXISTS windlass_message_delayed AFTER UPDATE OF due_at ON windlass_messages
WHEN new.stored_at IS NULL BEGIN
    UPDATE windlass_messages SET stored_at = old.due_at - old.delay WHERE number = new.number;
END;
