-- Lets a run read the times that the run before it has read from clock_timestamp()
-- (docs/architecture/sql.md#functions-and-triggers). txstore_begin_statement gets them in microseconds since 1970. Those
-- of the real clock follow them.

-- This table stays empty. Its scans count the readings, because no exception sets that counter back.
CREATE TABLE pg_catalog.txstore_clock ();

-- Returns the next reading, and reports it to client/connection.py. It ends that after the first 1,000.
CREATE FUNCTION pg_catalog.txstore_read_clock() RETURNS timestamptz SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET track_counts = on SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE number int; reading text; BEGIN
    PERFORM FROM txstore_clock;
    number := pg_stat_get_xact_numscans('txstore_clock'::regclass) - txstore_real_current_setting('txstore.clock_scans')::int8;
    IF number > 1000 THEN
        reading := txstore_real_set_config('txstore.clock_scans', '', true);
        RETURN txstore_real_clock_timestamp();
    END IF;
    reading := coalesce(nullif(split_part(txstore_real_current_setting('txstore.clock_readings'), ',', number), ''),
        (extract(epoch FROM txstore_real_clock_timestamp()) * 1000000)::int8::text);
    RAISE INFO SQLSTATE 'TX007' USING MESSAGE = reading;
    RETURN timestamptz 'epoch' + (reading || ' microseconds')::interval;
END $$;

ALTER FUNCTION clock_timestamp RENAME TO txstore_real_clock_timestamp;
CREATE FUNCTION pg_catalog.clock_timestamp() RETURNS timestamptz LANGUAGE plpgsql AS $$ BEGIN
    RETURN CASE WHEN txstore_real_current_setting('txstore.clock_scans', true) <> '' THEN txstore_read_clock()
        ELSE txstore_real_clock_timestamp() END;
END $$;

ALTER FUNCTION timeofday RENAME TO txstore_real_timeofday;
CREATE FUNCTION pg_catalog.timeofday() RETURNS text LANGUAGE plpgsql AS $$ BEGIN
    RETURN to_char(clock_timestamp(), 'Dy Mon DD HH24:MI:SS.US YYYY TZ');
END $$;
