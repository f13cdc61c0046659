-- True if the properties have the mark, and not for the destination of an outbox. `json_extract` returns `true` as 1.
CASE WHEN instr(properties, '"windlass-latest"') AND json_valid(CAST(properties AS TEXT)) THEN
    CAST(json_extract(CAST(properties AS TEXT), '$.headers."windlass-latest"') AS TEXT) IN ('true', '1') AND coalesce(
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-queue"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-topic"'),
        json_extract(CAST(properties AS TEXT), '$.headers."windlass-to-exchange"')
    ) IS NULL
    -- A rounded number, or a text that an old SQLite has cut at a NUL, can share its line with another key.
    AND typeof(json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')) != 'real'
    AND (NOT instr(properties, '\u0000') OR json_extract(CAST(properties AS TEXT), '$.headers."windlass-key"')
        IS json_extract(replace(CAST(properties AS TEXT), '\u0000', '\u0001'), '$.headers."windlass-key"'))
END
