-- Takes the steps of `Reservation::apply`, which explains them. `OFFSET 0` makes the planner compute each step once.
WITH stored AS (
    SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS moment,
        coalesce(max(last_slot) FILTER (WHERE name = $1), 0) AS stored_slot,
        coalesce(max(last_slot) FILTER (WHERE name = $2), 0) AS paused_until,
        coalesce(max(last_slot) FILTER (WHERE name = $3), 0) AS last_interval,
        coalesce(max(last_slot) FILTER (WHERE name = $4 AND $7 > 0), 0) AS stored_spent,
        $5 AS calls, $6 AS spacing, $7 AS extra, $8 AS refund_length, $9 AS refund_end, $10 AS ahead
    FROM windlass.limits WHERE name IN ($1, $2, $3, $4)
), granted AS (
    SELECT * FROM stored,
    LATERAL (
        SELECT least(stored_slot, moment + ahead) AS previous,
            CASE WHEN stored_slot <= moment AND (extra > 0 OR stored_slot + spacing <= refund_end)
                THEN least(greatest(refund_end - moment, 0), refund_length) ELSE 0 END AS refund,
            CASE WHEN paused_until > moment THEN 0 ELSE calls END AS wanted
        OFFSET 0
    ) AS request,
    LATERAL (
        SELECT greatest(least((moment - (previous + spacing - refund)) / spacing, stored_spent), 0) AS refilled OFFSET 0
    ) AS refill,
    LATERAL (
        SELECT stored_spent - refilled AS spent, previous + spacing - refund + refilled * spacing AS next_slot OFFSET 0
    ) AS after_refill,
    LATERAL (
        SELECT CASE WHEN spent > 0 THEN next_slot ELSE greatest(moment, next_slot) END AS first_slot,
            greatest(least(wanted, extra - spent), 0) AS at_once
        OFFSET 0
    ) AS burst,
    LATERAL (SELECT least(wanted - at_once, (moment + ahead + spacing - first_slot) / spacing) AS spaced OFFSET 0) AS slots,
    LATERAL (SELECT at_once + spaced > 0 OR refund > 0 AS moves) AS outcome
), written AS (
    INSERT INTO windlass.limits
    SELECT name, value FROM granted, LATERAL (VALUES
        ($1, previous, NOT moves AND previous <> stored_slot),
        ($1, first_slot + (spaced - 1) * spacing, moves),
        ($3, spacing, at_once + spaced > 0 AND spacing <> last_interval),
        ($4, spent + at_once, moves AND spent + at_once <> stored_spent)
    ) AS rows (name, value, has_changed)
    WHERE has_changed
    ON CONFLICT (name) DO UPDATE SET last_slot = excluded.last_slot
)
SELECT moment, first_slot, spaced, at_once, paused_until, last_interval FROM granted
