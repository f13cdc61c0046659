-- Reserves up to `wanted` evenly spaced calls of a shared limit, at most `horizon` ahead. All times are microseconds. Only
-- processes of version 0.1.3 call it.
CREATE OR REPLACE FUNCTION windlass.reserve(
    limit_name text, wanted bigint, spacing bigint, horizon bigint, OUT moment bigint, OUT first_slot bigint, OUT calls bigint
) LANGUAGE plpgsql AS $$
DECLARE
    previous bigint;
BEGIN
    INSERT INTO windlass.limits VALUES (limit_name, 0) ON CONFLICT DO NOTHING;
    SELECT last_slot INTO previous FROM windlass.limits WHERE name = limit_name FOR UPDATE;
    moment := extract(epoch FROM clock_timestamp()) * 1000000;
    -- A later slot means that the clock was set back.
    previous := least(previous, moment + horizon);
    first_slot := greatest(moment, previous + spacing);
    calls := least(wanted, (moment + horizon + spacing - first_slot) / spacing);
    IF calls > 0 THEN
        previous := first_slot + (calls - 1) * spacing;
    END IF;
    UPDATE windlass.limits SET last_slot = previous WHERE name = limit_name AND last_slot <> previous;
END
$$;
