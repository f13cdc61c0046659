-- Gives the views for publishing the column `priority`. Their triggers go with them, and `1_tables.sql` creates them all again.
DROP VIEW windlass_publish_once;
DROP VIEW windlass_publish;
{SCHEMA}
