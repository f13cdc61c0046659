-- Finds the tables to alter. Version 1 has a foreign key, which belongs to both.
alters_queues := NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = 'windlass.queues'::regclass AND attname = 'is_converting'
) OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = 'windlass.messages'::regclass AND conname = 'messages_queue_fkey');
triggers := ARRAY(
    SELECT tgname FROM pg_trigger
    WHERE tgrelid IN ('windlass.messages'::regclass, 'windlass.queues'::regclass) AND starts_with(tgname, 'windlass_')
);
alters_messages := cardinality(triggers) < 12;
