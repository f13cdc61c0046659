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
