-- The key in the properties of a message. In an outbox, each destination has its own keys.
CASE WHEN json_valid(CAST(properties AS TEXT)) THEN coalesce(
    CASE WHEN instr(properties, '"windlass-to-') THEN coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) || '/' || coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-order-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"'),
        json_extract(CAST(properties AS TEXT), '$.headers."MessageGroupId"')
    ) END,
    json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
) END
