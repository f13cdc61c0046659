-- The keys of `publish_once`.
CREATE TABLE IF NOT EXISTS windlass.keys (
    queue text,
    key text,
    -- The end of the window. From then on, the key is free, and any process may delete the row.
    expires_at timestamptz NOT NULL,
    CONSTRAINT keys_pkey PRIMARY KEY (queue, key)
);
IF to_regclass('windlass.keys_expiry') IS NULL THEN
    CREATE INDEX IF NOT EXISTS keys_expiry ON windlass.keys (expires_at);
END IF;
