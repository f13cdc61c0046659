-- Creates the inbox of windlass. This script can run again.
CREATE TABLE IF NOT EXISTS windlass_inbox (
    -- A hash of the name of the inbox, the queue and the id of a message.
    key TEXT NOT NULL PRIMARY KEY,
    -- From this time on, the message counts as new again. In milliseconds since the Unix epoch.
    expires_at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS windlass_inbox_expiry ON windlass_inbox (expires_at);

-- One key in 64 is below this value. So rows can be deleted four times as fast as they are added.
CREATE TRIGGER IF NOT EXISTS windlass_inbox_remove_expired AFTER INSERT ON windlass_inbox WHEN new.key < '04' BEGIN
    DELETE FROM windlass_inbox WHERE key IN (
        SELECT key FROM windlass_inbox WHERE expires_at <= (julianday('now') - 2440587.5) * 86400000
        ORDER BY expires_at LIMIT 256
    );
END;
