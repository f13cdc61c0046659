ALTER TABLE windlass.notes
    -- The transaction that has left the note. NULL for a note from before version 5.
    ADD IF NOT EXISTS written_by xid8,
    -- The keys of several deleted messages, in place of `message_key`. Empty in the note of a publish that frees
    -- no turn, but may replace messages of `message_key`.
    ADD IF NOT EXISTS freed_keys text[] COLLATE "C";
ALTER TABLE windlass.notes ALTER written_by SET DEFAULT pg_current_xact_id();
CREATE INDEX IF NOT EXISTS notes_writer ON windlass.notes (queue, written_by) WHERE written_by IS NOT NULL;
-- A call of `promote` that has waited for this migration ends with the code of version 4, which would delete a note
-- without reading its `freed_keys`. So `free_keys` writes none before the time of this note, which belongs to no queue.
INSERT INTO windlass.notes (queue, due_at, number)
SELECT '', clock_timestamp() + interval '1 min', 0 WHERE EXISTS (SELECT FROM windlass.queues WHERE max_per_key IS NOT NULL);

-- The places where `promote` starts its scans while an old snapshot keeps dead rows. Losing them costs only time, and
-- they name transactions of this server, so they are unlogged, which keeps them from standbys and subscribers.
CREATE UNLOGGED TABLE IF NOT EXISTS windlass.heads (
    queue text,
    written_by xid8 DEFAULT pg_current_xact_id(),
    -- The heads of this queue and of its keys account for all notes in this snapshot.
    seen pg_snapshot NOT NULL,
    -- No note is due before this time.
    notes_from timestamptz NOT NULL,
    -- No parked message has an earlier `due_at`.
    waiting_from timestamptz NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (queue, written_by)
);
CREATE UNLOGGED TABLE IF NOT EXISTS windlass.key_heads (
    queue text,
    message_key text COLLATE "C",
    written_by xid8 DEFAULT pg_current_xact_id(),
    -- No message with a `turn` of 0 or 1 has a lower number.
    number bigint NOT NULL,
    -- No message with a `turn` of 2 joins the line earlier.
    due_at timestamptz NOT NULL,
    PRIMARY KEY (queue, message_key, written_by)
);
