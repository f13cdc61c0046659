-- Gives each function that publishes the argument `priority`, which sets the header `windlass-priority`.
--
-- A new argument would mean dropping the function, with its grants, and while it runs. So each one has a twin. Two functions
-- that differ only in a default would make each call ambiguous, so the queue of a twin is a `varchar`.

-- Returns the properties with this priority. All other values keep their text, which `jsonb` would change or refuse.
CREATE OR REPLACE FUNCTION windlass.with_priority(properties text, priority float8) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    -- Stands for the start of each Unicode escape, at which the operators for JSON can fail.
    placeholder text := E'\\n' || gen_random_uuid();
    readable json;
    headers text;
    others text;
BEGIN
    IF priority IS NULL THEN
        RETURN properties;
    ELSIF priority NOT BETWEEN 0 AND 255 OR priority <> round(priority) THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('priority %s is out of range; use a whole number from 0 to 255', priority);
    END IF;
    readable := replace(nullif(properties, 'null'), E'\\u', placeholder);
    SELECT string_agg(to_json(key)::text || ':' || value::text || ',', '') INTO headers
    FROM json_each((readable ->> 'headers')::json) WHERE key <> 'windlass-priority';
    SELECT string_agg(to_json(key)::text || ':' || value::text || ',', '') INTO others
    FROM json_each(readable) WHERE key <> 'headers';
    RETURN replace(format('{%s"headers":{%s"windlass-priority":%s}}', others, headers, priority::int), placeholder, E'\\u');
END
$$;

CREATE OR REPLACE FUNCTION windlass.publish(
    queue varchar, body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0,
    priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish($1::text, $2, $3, windlass.with_priority($4, $6), $5)';

CREATE OR REPLACE FUNCTION windlass.publish_once(
    queue varchar, key text, window_seconds float8,
    body bytea, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0, priority int DEFAULT NULL
) RETURNS bool LANGUAGE sql AS 'SELECT windlass.publish_once($1::text, $2, $3, $4, $5, windlass.with_priority($6, $8), $7)';

CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, id text DEFAULT NULL, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0,
    priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, $3, windlass.with_priority($4, $6), $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, id anyelement, properties text DEFAULT NULL, delay_seconds float8 DEFAULT 0,
    priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, $3::text, windlass.with_priority($4, $6), $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, id anyelement, properties jsonb, delay_seconds float8 DEFAULT 0,
    priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, $3::text, windlass.with_priority($4::text, $6), $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, id text, properties jsonb, delay_seconds float8 DEFAULT 0, priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, $3, windlass.with_priority($4::text, $6), $5)';
-- With an `int` in the fifth place, this one would take the calls of the others whose delay is an integer.
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, properties jsonb, delay_seconds float8 DEFAULT 0, priority float8 DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, NULL::text, windlass.with_priority($3::text, $5), $4)';
-- Without these two, it would also take the calls with five arguments whose id is a `jsonb`.
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue text, body anycompatible, id jsonb, properties text, delay_seconds float8
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1, $2, $3::text, $4, $5)';
CREATE OR REPLACE FUNCTION windlass.publish_value(
    queue varchar, body anycompatible, id jsonb, properties text, delay_seconds float8, priority int DEFAULT NULL
) RETURNS void LANGUAGE sql AS 'SELECT windlass.publish_value($1::text, $2, $3::text, windlass.with_priority($4, $6), $5)';

-- A call whose queue is a `varchar` now reaches a twin. So whoever could publish can call them, also where new functions
-- are not public.
DECLARE
    routine regprocedure;
    publisher text;
BEGIN
    FOR routine, publisher IN
        SELECT added.oid, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_proc AS added, pg_proc AS original, aclexplode(coalesce(original.proacl, acldefault('f', original.proowner)))
        WHERE original.oid = 'windlass.publish(text, bytea, text, text, float8)'::regprocedure
            AND added.pronamespace = original.pronamespace AND added.oid <> ALL(earlier_functions)
            AND added.proname IN ('with_priority', 'publish', 'publish_once', 'publish_value') AND added.proacl IS NOT NULL
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', routine, publisher);
    END LOOP;
END;
