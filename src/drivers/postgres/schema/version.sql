EXECUTE format('CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS %L', 'SELECT ' || latest_version);
