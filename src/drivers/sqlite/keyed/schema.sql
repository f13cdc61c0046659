-- The first keyed queue adds these parts, so that other files neither pay for them nor need the JSON functions.
--
-- A message with a key is parked until its turn: its `due_at` and its `delay` are {PARKING} ms too large, so no fetch of any
-- version sees it. Each change to a key leaves a note, and each fetch reads the notes. The messages that have their turn are
-- the only lock on their key, so no lock can leak.

-- The keys that a fetch must look at, from `due_at` on. `number` is the message that has caused the note.
CREATE TABLE IF NOT EXISTS windlass_notes (
    queue TEXT NOT NULL,
    due_at INTEGER NOT NULL,
    number INTEGER NOT NULL,
    message_key TEXT NOT NULL,
    PRIMARY KEY (queue, due_at, number) ON CONFLICT IGNORE
) WITHOUT ROWID;

CREATE INDEX IF NOT EXISTS windlass_messages_turn ON windlass_messages (queue, message_key, turn) WHERE turn < 2;
CREATE INDEX IF NOT EXISTS windlass_messages_later ON windlass_messages (queue, message_key, due_at) WHERE turn = 2;

CREATE TRIGGER IF NOT EXISTS windlass_key_joined AFTER INSERT ON windlass_messages
WHEN new.properties IS NOT NULL AND new.turn IS NULL AND (SELECT max_per_key FROM windlass_queues WHERE name = new.queue) BEGIN
    UPDATE windlass_messages
    SET message_key = {KEY}, turn = 1 + (delay > 0), stored_at = due_at - delay, due_at = due_at + {PARKING}, delay = delay + {PARKING}
    WHERE number = new.number AND {KEY} IS NOT NULL;
END;

-- Only the first message of a line needs a note.
CREATE TRIGGER IF NOT EXISTS windlass_key_parked AFTER UPDATE OF turn ON windlass_messages
WHEN new.turn = 2 OR new.turn = 1 AND (old.turn = 0 OR NOT EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number != new.number
)) BEGIN
    INSERT INTO windlass_notes
    VALUES (new.queue, new.due_at - CASE new.turn WHEN 2 THEN {PARKING} ELSE new.delay END, new.number, new.message_key);
END;

CREATE TRIGGER IF NOT EXISTS windlass_key_inserted AFTER INSERT ON windlass_messages
WHEN new.turn = 2 OR new.turn = 1 AND NOT EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number != new.number
) BEGIN
    INSERT INTO windlass_notes
    VALUES (new.queue, new.due_at - CASE new.turn WHEN 2 THEN {PARKING} ELSE new.delay END, new.number, new.message_key);
END;

CREATE TRIGGER IF NOT EXISTS windlass_key_freed AFTER DELETE ON windlass_messages WHEN old.turn = 0 BEGIN
    INSERT INTO windlass_notes VALUES (old.queue, {NOW}, old.number, old.message_key);
END;

-- A new time gives no message its turn. Without an order, a retry gives up its turn.
CREATE TRIGGER IF NOT EXISTS windlass_key_delayed AFTER UPDATE OF due_at ON windlass_messages
WHEN old.turn = new.turn AND old.queue = new.queue AND new.due_at < {PARKING} AND (
    old.turn > 0 OR new.due_at > old.due_at AND (SELECT max_per_key FROM windlass_queues WHERE name = new.queue) > 1
) BEGIN
    INSERT INTO windlass_notes VALUES (old.queue, {NOW}, old.number, old.message_key);
    UPDATE windlass_messages SET turn = 1 + (turn != 1), due_at = due_at + {PARKING}, delay = delay + {PARKING}
    WHERE number = new.number;
END;

-- The number of a moved message is old, so it joins the end by its time.
CREATE TRIGGER IF NOT EXISTS windlass_key_moved AFTER UPDATE OF queue ON windlass_messages WHEN old.queue != new.queue BEGIN
    INSERT INTO windlass_notes SELECT old.queue, {NOW}, old.number, old.message_key WHERE old.turn = 0;
    UPDATE windlass_messages SET message_key = NULL, turn = NULL, due_at = due_at % {PARKING}, delay = delay % {PARKING}
    WHERE number = new.number AND turn IS NOT NULL;
    UPDATE windlass_messages SET
        message_key = {KEY}, turn = 2, delay = delay + {PARKING},
        due_at = max(due_at, {NOW} + 1) + {PARKING}
    WHERE number = new.number AND (SELECT max_per_key FROM windlass_queues WHERE name = new.queue) AND {KEY} IS NOT NULL;
END;

CREATE TRIGGER IF NOT EXISTS windlass_queue_notes_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_messages WHERE queue = old.name;
    DELETE FROM windlass_notes WHERE queue = old.name;
END;
