-- Finds the tables to alter. Version 1 has a foreign key, which belongs to both.
alters_queues := NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = 'windlass.queues'::regclass AND attname = 'is_converting'
) OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = 'windlass.messages'::regclass AND conname = 'messages_queue_fkey');
triggers := ARRAY(
    SELECT tgname FROM pg_trigger
    WHERE tgrelid IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND starts_with(tgname, 'windlass_')
);
alters_notes := NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = to_regclass('windlass.notes') AND attname = 'written_by'
);
-- A statement trigger would miss a delete from a single partition, and a row that moves to another one.
is_partitioned := (SELECT relkind = 'p' FROM pg_class WHERE oid = 'windlass.messages'::regclass);
replaces_delete_trigger := EXISTS (
    SELECT FROM pg_trigger
    WHERE tgrelid = 'windlass.messages'::regclass AND tgname = 'windlass_turn_delete' AND (tgoldtable IS NULL) <> is_partitioned
);
-- The lock on the messages also keeps their triggers away from the notes.
alters_messages := cardinality(triggers) < 12 OR alters_notes OR replaces_delete_trigger;
