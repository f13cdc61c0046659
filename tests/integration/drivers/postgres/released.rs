//! The statements with which the release of [format 2](crate::support::stored) publishes and consumes.

pub(crate) const SCHEMA: &str = include_str!("format-2.sql");

/// Version 2 of the schema, which has triggers and no exclusive queues.
pub(crate) const SCHEMA_2: &str = include_str!("schema-2.sql");

/// Version 3 of the schema, which 0.1.2 creates, and the inbox.
pub(crate) const SCHEMA_3: &str = include_str!("format-4.sql");

/// Version 4 of the schema, which 0.1.3 creates.
pub(crate) const SCHEMA_4: &str = include_str!("format-5.sql");

/// Version 5 of the schema, which 0.1.4 creates.
pub(crate) const SCHEMA_5: &str = include_str!("format-6.sql");

/// Version 6 of the schema, which 0.2.0 creates.
pub(crate) const SCHEMA_6: &str = include_str!("format-7.sql");

pub(crate) const INSERT: &str = "
INSERT INTO windlass.messages (queue, body, id, properties, due_at)
SELECT unnest($1), unnest($2), unnest($3), unnest($4)::json, now() + make_interval(secs => unnest($5))";

pub(crate) const FETCH: &str = "
WITH ready AS MATERIALIZED (
    SELECT number, sum(size) OVER (ORDER BY due_at, number ROWS UNBOUNDED PRECEDING) - size AS bytes_before FROM (
        SELECT number, due_at, octet_length(body) + coalesce(octet_length(properties::text), 0) AS size
        FROM windlass.messages WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
        ORDER BY due_at, number LIMIT $2 FOR UPDATE SKIP LOCKED
    ) AS due
), leased AS (
    UPDATE windlass.messages AS message SET
        leased_until = now() + make_interval(secs => $3), unsettled = unsettled + 1,
        delivery = CASE delivery WHEN 0 THEN (random() * 1000000000)::int ELSE delivery + 1 END
    FROM ready WHERE message.number = ready.number AND bytes_before < $4 RETURNING message.*
)
SELECT number, delivery, attempt, unsettled - 1 AS unsettled, id, body, properties::text
FROM windlass.queues LEFT JOIN leased ON true WHERE name = $1 ORDER BY due_at, number";

pub(crate) const ACK: &str = "
DELETE FROM windlass.messages WHERE number = ANY(ARRAY(
    SELECT free.number FROM unnest($1, $2) AS acked (number, delivery), LATERAL (
        SELECT number FROM windlass.messages WHERE number = acked.number AND delivery = acked.delivery
        FOR UPDATE SKIP LOCKED
    ) AS free
)) RETURNING number, delivery";

pub(crate) const SETTLE: &str = "
WITH settled AS MATERIALIZED (
    SELECT * FROM json_to_recordset($1::json) AS settled (
        number bigint, delivery int, remove bool, lease float8, delay float8, attempt int, queue text, properties text
    )
), free AS MATERIALIZED (
    SELECT settled.* FROM windlass.messages AS message JOIN settled USING (number, delivery)
    FOR UPDATE OF message SKIP LOCKED
), removed AS (
    DELETE FROM windlass.messages AS message USING free WHERE message.number = free.number AND remove
), changed AS (
    UPDATE windlass.messages AS message SET
        leased_until = coalesce(now() + make_interval(secs => lease), '-infinity'),
        due_at = coalesce(now() + make_interval(secs => delay), due_at),
        attempt = coalesce(free.attempt, message.attempt),
        queue = coalesce(free.queue, message.queue),
        properties = coalesce(free.properties::json, message.properties),
        delivery = message.delivery + (lease IS NULL)::int,
        unsettled = CASE
            WHEN lease IS NOT NULL THEN unsettled
            WHEN delay IS NOT NULL THEN 0
            ELSE unsettled - (leased_until > now())::int
        END
    FROM free WHERE message.number = free.number AND remove IS NULL
)
SELECT number, settled.delivery, message.delivery = settled.delivery AS locked
FROM settled LEFT JOIN windlass.messages AS message USING (number)
WHERE (number, settled.delivery) NOT IN (SELECT number, delivery FROM free)";
