-- The columns that the tables of 0.1.2 lack. `1_tables.sql` describes them. Adding one rewrites no row.
ALTER TABLE windlass_queues ADD max_per_key INTEGER;
ALTER TABLE windlass_queues ADD converting INTEGER;
ALTER TABLE windlass_messages ADD stored_at INTEGER;
ALTER TABLE windlass_messages ADD message_key TEXT;
ALTER TABLE windlass_messages ADD turn INTEGER;
