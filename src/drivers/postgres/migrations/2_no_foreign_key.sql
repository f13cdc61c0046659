-- Triggers take the place of the foreign key. `schema/queues.sql` says why.
ALTER TABLE windlass.messages
    DROP CONSTRAINT IF EXISTS messages_queue_fkey,
    ALTER due_at SET DEFAULT clock_timestamp();
