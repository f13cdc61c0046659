IF alters_notes THEN
    ALTER TABLE windlass.notes
        -- The transaction that has left the note. NULL for a note from before version 5.
        ADD written_by xid8,
        -- The keys of several deleted messages, in place of `message_key`.
        ADD freed_keys text[] COLLATE "C";
    ALTER TABLE windlass.notes ALTER written_by SET DEFAULT pg_current_xact_id();
    CREATE INDEX notes_writer ON windlass.notes (queue, written_by) WHERE written_by IS NOT NULL;
END IF;
