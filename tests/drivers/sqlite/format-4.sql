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
    topic TEXT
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
    body BLOB NOT NULL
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

-- Foreign keys would apply only to the connections that turn them on.
CREATE TRIGGER IF NOT EXISTS windlass_queue_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_messages WHERE queue = old.name;
END;
CREATE TRIGGER IF NOT EXISTS windlass_queue_keys_deleted AFTER DELETE ON windlass_queues BEGIN
    DELETE FROM windlass_keys WHERE queue = old.name;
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
-- Creates the inbox of windlass. This script can run again.
CREATE TABLE IF NOT EXISTS windlass_inbox (
    -- A hash of the name of the inbox, the queue and the id of a message.
    key TEXT NOT NULL PRIMARY KEY,
    -- From this time on, the message counts as new again. In milliseconds since the Unix epoch.
    expires_at INTEGER NOT NULL
) WITHOUT ROWID;

-- Each insert deletes the expired ones among the next 8 keys. Keys are hashes, so every row gets its turn, and about one row
-- in eight waits for it. The neighbours are on a page that the commit writes anyway. An index of times would add pages.
CREATE TRIGGER IF NOT EXISTS windlass_inbox_remove_expired AFTER INSERT ON windlass_inbox BEGIN
    DELETE FROM windlass_inbox
    WHERE key > new.key
        AND key <= coalesce((SELECT key FROM windlass_inbox WHERE key > new.key ORDER BY key LIMIT 1 OFFSET 7), 'g')
        AND expires_at <= (julianday('now') - 2440587.5) * 86400000;
END;
