-- `require_queue` and `remove_replaced` now cover delayed messages, which needs no change to a table.

-- Only processes of 0.1.3 call it.
DROP FUNCTION IF EXISTS windlass.reserve(text, bigint, bigint, bigint);
