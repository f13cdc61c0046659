-- Creates the queues of windlass. This script can run again. All times are milliseconds since the Unix epoch.
--
-- Each program that opens the file must be able to read this schema, so it uses nothing that is newer than SQLite 3.8.

-- `PRAGMA user_version` belongs to the application.
CREATE TABLE IF NOT EXISTS windlass_schema (version INTEGER PRIMARY KEY);
INSERT OR IGNORE INTO windlass_schema VALUES (1);

CREATE TABLE IF NOT EXISTS windlass_queues (
    name TEXT NOT NULL PRIMARY KEY,
    -- Only an exclusive queue has an owner. The queue ends at `expires_at`, unless its owner renews it for another lease.
    owner TEXT,
    lease INTEGER,
    expires_at INTEGER,
    -- The topic whose messages an exclusive queue gets.
    topic TEXT,
    -- The number of messages of one key that can have their turn. NULL for a plain queue. Change it with `windlass convert`.
    max_per_key INTEGER,
    -- Set during a conversion, which has still to visit the messages up to this number.
    converting INTEGER
);
CREATE INDEX IF NOT EXISTS windlass_queues_expiry ON windlass_queues (expires_at);
CREATE INDEX IF NOT EXISTS windlass_queues_topic ON windlass_queues (topic);

CREATE TABLE IF NOT EXISTS windlass_messages (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    queue TEXT NOT NULL,
    -- The earliest time of the next delivery. Messages are delivered in this order.
    due_at INTEGER NOT NULL CHECK (typeof(due_at) = 'integer'),
    -- The part of `due_at` that is a delay. It shows if the clock was set back.
    delay INTEGER NOT NULL DEFAULT 0,
    attempt INTEGER NOT NULL DEFAULT 1,
    id TEXT NOT NULL,
    -- Headers and other properties, as JSON.
    properties TEXT,
    body BLOB NOT NULL,
    -- The time of the publish, which no retry changes. While it is NULL, that time is `due_at - delay`.
    stored_at INTEGER,
    -- These two are NULL unless the queue is keyed, and the message has a key.
    message_key TEXT,
    -- 0 if the message has its turn. 1 if it waits in the line of its key. 2 if it joins that line by its time.
    turn INTEGER
);
CREATE INDEX IF NOT EXISTS windlass_messages_due ON windlass_messages (queue, due_at);

-- SQLite writes a whole row for each change, so the leases are apart from the bodies.
CREATE TABLE IF NOT EXISTS windlass_leases (
    number INTEGER PRIMARY KEY,
    -- Changes with each delivery. A settlement must name it, so that late ones are refused.
    delivery INTEGER,
    -- Until this time, the message belongs to the consumer that received it.
    ends_at INTEGER NOT NULL,
    -- The number of deliveries of this attempt that were not settled, including the current one.
    unsettled INTEGER NOT NULL
);

-- The keys of `publish_once`.
CREATE TABLE IF NOT EXISTS windlass_keys (
    queue TEXT NOT NULL,
    key TEXT NOT NULL,
    -- The end of the window. From then on, the key is free, and any publisher may delete the row.
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (queue, key)
);
CREATE INDEX IF NOT EXISTS windlass_keys_expiry ON windlass_keys (expires_at);

-- The shared rate limits. `last_slot` is the time of the last reserved call, in microseconds.
CREATE TABLE IF NOT EXISTS windlass_limits (name TEXT NOT NULL PRIMARY KEY, last_slot INTEGER NOT NULL);

-- The settlements of each queue, for the rates in `windlass status`. Each source adds its own once a second.
CREATE TABLE IF NOT EXISTS windlass_progress (
    queue TEXT NOT NULL PRIMARY KEY,
    -- Acks, retries and dead letters.
    settled INTEGER NOT NULL,
    retried INTEGER NOT NULL,
    dead_lettered INTEGER NOT NULL,
    updated_at INTEGER NOT NULL
);

-- Foreign keys would apply only to the connections that turn them on.
CREATE TRIGGER IF NOT EXISTS windlass_queue_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_messages WHERE queue = old.name;
END;
CREATE TRIGGER IF NOT EXISTS windlass_queue_keys_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_keys WHERE queue = old.name;
END;
CREATE TRIGGER IF NOT EXISTS windlass_queue_progress_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_progress WHERE queue = old.name;
END;

CREATE TRIGGER IF NOT EXISTS windlass_message_deleted AFTER DELETE ON windlass_messages BEGIN
    DELETE FROM windlass_leases WHERE number = old.number;
END;

-- An insert into this view publishes a message in the transaction of the caller.
CREATE VIEW IF NOT EXISTS windlass_publish AS
SELECT queue, body, id, properties, 0.0 AS delay_seconds FROM windlass_messages WHERE 0;
CREATE TRIGGER IF NOT EXISTS windlass_published INSTEAD OF INSERT ON windlass_publish BEGIN
    SELECT RAISE(ABORT, 'windlass_publish: the queue does not exist; create it with `create_queue`')
    WHERE NOT EXISTS (
        SELECT 1 FROM windlass_queues WHERE name = new.queue
        AND (expires_at IS NULL OR expires_at > (julianday('now') - 2440587.5) * 86400000)
    );
    -- With `INSERT OR IGNORE`, a constraint would drop the message silently.
    SELECT RAISE(ABORT, 'windlass_publish: the body is NULL; pass a text or a blob') WHERE new.body IS NULL;
    SELECT RAISE(ABORT, 'windlass_publish: `delay_seconds` is no number; pass a number or NULL')
    WHERE new.delay_seconds != CAST(new.delay_seconds AS NUMERIC);
    INSERT INTO windlass_messages (queue, due_at, delay, id, properties, body)
    SELECT
        new.queue, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) + delay, delay,
        CASE typeof(new.id) WHEN 'null' THEN lower(hex(randomblob(16))) WHEN 'blob' THEN lower(hex(new.id)) ELSE new.id END,
        new.properties, new.body
    FROM (SELECT CAST(max(0, min(coalesce(new.delay_seconds, 0) * 1000, 946080000000)) AS INTEGER) AS delay);
END;

-- If the clock was set back, earlier messages seem to come from the future, and the new one would overtake them.
CREATE TRIGGER IF NOT EXISTS windlass_clock_followed INSTEAD OF INSERT ON windlass_publish WHEN EXISTS (
    SELECT 1 FROM (
        SELECT delay FROM windlass_messages
        WHERE queue = new.queue AND due_at > round((julianday('now') - 2440587.5) * 86400000) + 20
            AND due_at < 157680000000000
        ORDER BY due_at LIMIT 32
    ) WHERE delay = 0
) BEGIN
    UPDATE windlass_messages SET due_at = CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)
    WHERE queue = new.queue AND due_at > round((julianday('now') - 2440587.5) * 86400000) AND delay = 0
        AND number NOT IN (SELECT number FROM windlass_leases WHERE ends_at > 0);
END;

-- An insert into this view does the same, unless the key is in use. It also deletes a few expired keys.
CREATE VIEW IF NOT EXISTS windlass_publish_once AS
SELECT queue, '' AS key, 0.0 AS window_seconds, body, id, properties, 0.0 AS delay_seconds FROM windlass_messages WHERE 0;
CREATE TRIGGER IF NOT EXISTS windlass_published_once INSTEAD OF INSERT ON windlass_publish_once BEGIN
    SELECT RAISE(ABORT, 'windlass_publish_once: the key is empty or too long; use 1 to 1024 bytes')
    WHERE coalesce(length(CAST(new.key AS BLOB)), 0) NOT BETWEEN 1 AND 1024;
    SELECT RAISE(ABORT, 'windlass_publish_once: `window_seconds` is out of range; use 1 ms to 30 years')
    WHERE coalesce(CAST(new.window_seconds AS REAL), 0) NOT BETWEEN 0.001 AND 946080000
        OR new.window_seconds != CAST(new.window_seconds AS NUMERIC);
    DELETE FROM windlass_keys WHERE queue = new.queue AND key = CAST(new.key AS TEXT)
        AND expires_at <= round((julianday('now') - 2440587.5) * 86400000);
    DELETE FROM windlass_keys WHERE rowid IN (
        SELECT rowid FROM windlass_keys WHERE expires_at <= round((julianday('now') - 2440587.5) * 86400000) LIMIT 16
    );
    INSERT INTO windlass_publish (queue, body, id, properties, delay_seconds)
    SELECT new.queue, new.body, new.id, new.properties, new.delay_seconds
    WHERE NOT EXISTS (SELECT 1 FROM windlass_keys WHERE queue = new.queue AND key = CAST(new.key AS TEXT));
    -- A conflict clause would not do, because that of the caller replaces it.
    INSERT INTO windlass_keys (queue, key, expires_at)
    SELECT
        new.queue, CAST(new.key AS TEXT),
        CAST(round((julianday('now') - 2440587.5) * 86400000 + new.window_seconds * 1000) AS INTEGER)
    WHERE NOT EXISTS (SELECT 1 FROM windlass_keys WHERE queue = new.queue AND key = CAST(new.key AS TEXT));
END;

-- An insert into this view acks a message in the transaction of its handler. A claim is `<number>.<delivery>`.
CREATE VIEW IF NOT EXISTS windlass_ack AS SELECT '' AS claim WHERE 0;
CREATE TRIGGER IF NOT EXISTS windlass_acked INSTEAD OF INSERT ON windlass_ack BEGIN
    SELECT RAISE(ABORT, 'windlass_ack: the message was acked or delivered again; roll back this transaction')
    WHERE NOT EXISTS (
        SELECT 1 FROM windlass_leases WHERE number = CAST(new.claim AS INTEGER) AND number || '.' || delivery = new.claim
    );
    DELETE FROM windlass_messages WHERE number = CAST(new.claim AS INTEGER);
END;

CREATE TRIGGER IF NOT EXISTS windlass_message_delayed AFTER UPDATE OF due_at ON windlass_messages
WHEN new.stored_at IS NULL BEGIN
    UPDATE windlass_messages SET stored_at = old.due_at - old.delay WHERE number = new.number;
END;

-- The first keyed queue adds these parts, so that other files neither pay for them nor need the JSON functions.
--
-- A message with a key is parked until its turn: its `due_at` and its `delay` are 157680000000000 ms too large, so no fetch of any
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
    SET message_key = -- The key in the properties of a message. In an outbox, each destination has its own keys.
CASE WHEN json_valid(CAST(properties AS TEXT)) THEN coalesce(
    CASE WHEN instr(properties, '"windlass-to-') THEN coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) || '/' || coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-order-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."MessageGroupId"')
    ) END,
    json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
) END
, turn = 1 + (delay > 0), stored_at = due_at - delay, due_at = due_at + 157680000000000, delay = delay + 157680000000000
    WHERE number = new.number AND -- The key in the properties of a message. In an outbox, each destination has its own keys.
CASE WHEN json_valid(CAST(properties AS TEXT)) THEN coalesce(
    CASE WHEN instr(properties, '"windlass-to-') THEN coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) || '/' || coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-order-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."MessageGroupId"')
    ) END,
    json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
) END
 IS NOT NULL;
END;

-- Only the first message of a line needs a note.
CREATE TRIGGER IF NOT EXISTS windlass_key_parked AFTER UPDATE OF turn ON windlass_messages
WHEN new.turn = 2 OR new.turn = 1 AND (old.turn = 0 OR NOT EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number != new.number
)) BEGIN
    INSERT INTO windlass_notes
    VALUES (new.queue, new.due_at - CASE new.turn WHEN 2 THEN 157680000000000 ELSE new.delay END, new.number, new.message_key);
END;

CREATE TRIGGER IF NOT EXISTS windlass_key_inserted AFTER INSERT ON windlass_messages
WHEN new.turn = 2 OR new.turn = 1 AND NOT EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number != new.number
) BEGIN
    INSERT INTO windlass_notes
    VALUES (new.queue, new.due_at - CASE new.turn WHEN 2 THEN 157680000000000 ELSE new.delay END, new.number, new.message_key);
END;

CREATE TRIGGER IF NOT EXISTS windlass_key_freed AFTER DELETE ON windlass_messages WHEN old.turn = 0 BEGIN
    INSERT INTO windlass_notes VALUES (old.queue, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), old.number, old.message_key);
END;

-- A new time gives no message its turn. Without an order, a retry gives up its turn.
CREATE TRIGGER IF NOT EXISTS windlass_key_delayed AFTER UPDATE OF due_at ON windlass_messages
WHEN old.turn = new.turn AND old.queue = new.queue AND new.due_at < 157680000000000 AND (
    old.turn > 0 OR new.due_at > old.due_at AND (SELECT max_per_key FROM windlass_queues WHERE name = new.queue) > 1
) BEGIN
    INSERT INTO windlass_notes VALUES (old.queue, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), old.number, old.message_key);
    UPDATE windlass_messages SET turn = 1 + (turn != 1), due_at = due_at + 157680000000000, delay = delay + 157680000000000
    WHERE number = new.number;
END;

-- The number of a moved message is old, so it joins the end by its time.
CREATE TRIGGER IF NOT EXISTS windlass_key_moved AFTER UPDATE OF queue ON windlass_messages WHEN old.queue != new.queue BEGIN
    INSERT INTO windlass_notes SELECT old.queue, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), old.number, old.message_key WHERE old.turn = 0;
    UPDATE windlass_messages SET message_key = NULL, turn = NULL, due_at = due_at % 157680000000000, delay = delay % 157680000000000
    WHERE number = new.number AND turn IS NOT NULL;
    UPDATE windlass_messages SET
        message_key = -- The key in the properties of a message. In an outbox, each destination has its own keys.
CASE WHEN json_valid(CAST(properties AS TEXT)) THEN coalesce(
    CASE WHEN instr(properties, '"windlass-to-') THEN coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) || '/' || coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-order-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."MessageGroupId"')
    ) END,
    json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
) END
, turn = 2, delay = delay + 157680000000000,
        due_at = max(due_at, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) + 1) + 157680000000000
    WHERE number = new.number AND (SELECT max_per_key FROM windlass_queues WHERE name = new.queue) AND -- The key in the properties of a message. In an outbox, each destination has its own keys.
CASE WHEN json_valid(CAST(properties AS TEXT)) THEN coalesce(
    CASE WHEN instr(properties, '"windlass-to-') THEN coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) || '/' || coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-order-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."MessageGroupId"')
    ) END,
    json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
) END
 IS NOT NULL;
END;

CREATE TRIGGER IF NOT EXISTS windlass_queue_notes_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_messages WHERE queue = old.name;
    DELETE FROM windlass_notes WHERE queue = old.name;
END;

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
        SELECT due_at - delay - early FROM windlass_messages, (SELECT 0 AS early UNION ALL SELECT 1) WHERE -- True for the message that `new` replaces. Earlier publishes have left at most one, so the search ends there.
number = CASE
    WHEN (SELECT turn = 1 AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END
 FROM windlass_messages WHERE number = new.number) THEN (
        SELECT number FROM windlass_messages AS older INDEXED BY windlass_messages_turn
        WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number < new.number
            -- A conversion before these triggers existed has left the mark on delivered messages.
            AND attempt = 1 AND delay = 157680000000000 AND NOT EXISTS (SELECT 1 FROM windlass_leases WHERE number = older.number)
            AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END

        ORDER BY number DESC LIMIT 1
    )
-- The first message of a key stays, as if it had its turn already. Its age shows that no consumer is running.
END AND number != (
    SELECT number FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 ORDER BY turn, number LIMIT 1
)

    ) AND number = (SELECT number FROM windlass_messages WHERE -- True for the message that `new` replaces. Earlier publishes have left at most one, so the search ends there.
number = CASE
    WHEN (SELECT turn = 1 AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END
 FROM windlass_messages WHERE number = new.number) THEN (
        SELECT number FROM windlass_messages AS older INDEXED BY windlass_messages_turn
        WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number < new.number
            -- A conversion before these triggers existed has left the mark on delivered messages.
            AND attempt = 1 AND delay = 157680000000000 AND NOT EXISTS (SELECT 1 FROM windlass_leases WHERE number = older.number)
            AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END

        ORDER BY number DESC LIMIT 1
    )
-- The first message of a key stays, as if it had its turn already. Its age shows that no consumer is running.
END AND number != (
    SELECT number FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 ORDER BY turn, number LIMIT 1
)
);
    INSERT INTO windlass_notes SELECT new.queue, new.due_at - new.delay - 1, new.number, new.message_key WHERE changes() > 0;
    DELETE FROM windlass_messages WHERE -- True for the message that `new` replaces. Earlier publishes have left at most one, so the search ends there.
number = CASE
    WHEN (SELECT turn = 1 AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END
 FROM windlass_messages WHERE number = new.number) THEN (
        SELECT number FROM windlass_messages AS older INDEXED BY windlass_messages_turn
        WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 AND turn = 1 AND number < new.number
            -- A conversion before these triggers existed has left the mark on delivered messages.
            AND attempt = 1 AND delay = 157680000000000 AND NOT EXISTS (SELECT 1 FROM windlass_leases WHERE number = older.number)
            AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END

        ORDER BY number DESC LIMIT 1
    )
-- The first message of a key stays, as if it had its turn already. Its age shows that no consumer is running.
END AND number != (
    SELECT number FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = new.queue AND message_key = new.message_key AND turn < 2 ORDER BY turn, number LIMIT 1
)
;
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_inserted AFTER INSERT ON windlass_messages
WHEN new.turn = 1 AND instr(new.properties, '"windlass-latest"') BEGIN
    INSERT INTO windlass_replace VALUES (new.number, new.queue, new.message_key, new.due_at, new.delay);
END;

-- A publish with SQL is parked by an update. Each other update of `turn` is a turn, a retry or a conversion.
CREATE TRIGGER IF NOT EXISTS windlass_latest_turned AFTER UPDATE OF turn ON windlass_messages
WHEN new.turn IS NOT NULL AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND -- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END

        AND (old.turn IS NOT NULL OR (SELECT converting FROM windlass_queues WHERE name = new.queue) IS NOT NULL);
    INSERT INTO windlass_replace VALUES (new.number, new.queue, new.message_key, new.due_at, new.delay);
END;

CREATE TRIGGER IF NOT EXISTS windlass_latest_moved AFTER UPDATE OF queue ON windlass_messages
WHEN old.queue != new.queue AND instr(new.properties, '"windlass-latest"') BEGIN
    UPDATE windlass_messages SET properties = json_remove(CAST(properties AS TEXT), '$.headers."windlass-latest"')
    WHERE number = new.number AND json_valid(CAST(properties AS TEXT));
END;
