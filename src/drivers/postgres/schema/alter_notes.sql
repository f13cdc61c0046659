IF alters_notes THEN
    ALTER TABLE windlass.notes
        -- The transaction that has left the note. NULL for a note from before version 5.
        ADD written_by xid8,
        -- The keys of several deleted messages, in place of `message_key`. Empty in the note of a publish that frees
        -- no turn, but may replace messages of `message_key`.
        ADD freed_keys text[] COLLATE "C";
    ALTER TABLE windlass.notes ALTER written_by SET DEFAULT pg_current_xact_id();
    CREATE INDEX notes_writer ON windlass.notes (queue, written_by) WHERE written_by IS NOT NULL;
    -- A call of `promote` that has waited for this migration ends with the code of version 4, which would delete a note
    -- without reading its `freed_keys`. So `free_keys` writes none before the time of this note, which belongs to no queue.
    INSERT INTO windlass.notes (queue, due_at, number)
    SELECT '', clock_timestamp() + interval '1 min', 0 WHERE EXISTS (SELECT FROM windlass.queues WHERE max_per_key IS NOT NULL);
END IF;
