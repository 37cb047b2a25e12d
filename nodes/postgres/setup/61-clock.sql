-- Lets a run read the times that the run before it has read from clock_timestamp()
-- (docs/architecture/sql.md#functions-and-triggers). txstore_begin_statement gets them in microseconds since 1970. Those
-- of the real clock follow them.

-- This table stays empty. Its scans count the readings, because no exception sets that counter back.
CREATE TABLE pg_catalog.txstore_clock ();

ALTER FUNCTION clock_timestamp RENAME TO txstore_real_clock_timestamp;

-- Returns the real time, plus that which the statement has only pretended to sleep.
CREATE FUNCTION pg_catalog.txstore_clock_time() RETURNS timestamptz LANGUAGE sql RETURN txstore_real_clock_timestamp()
    + make_interval(secs => coalesce(nullif(txstore_real_current_setting('txstore.slept_s', true), ''), '0')::float8);

-- Returns the next reading, and reports it to client/connection.py. It ends that after the first 1,000.
CREATE FUNCTION pg_catalog.txstore_read_clock() RETURNS timestamptz SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET track_counts = on SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE number int; reading text; BEGIN
    PERFORM FROM txstore_clock;
    number := pg_stat_get_xact_numscans('txstore_clock'::regclass) - txstore_real_current_setting('txstore.clock_scans')::int8;
    IF number > 1000 THEN
        reading := txstore_real_set_config('txstore.clock_scans', '', true);
        RETURN txstore_clock_time();
    END IF;
    reading := coalesce(nullif(split_part(txstore_real_current_setting('txstore.clock_readings'), ',', number), ''),
        (extract(epoch FROM txstore_clock_time()) * 1000000)::int8::text);
    RAISE INFO SQLSTATE 'TX007' USING MESSAGE = reading;
    RETURN timestamptz 'epoch' + (reading || ' microseconds')::interval;
END $$;

CREATE FUNCTION pg_catalog.clock_timestamp() RETURNS timestamptz LANGUAGE plpgsql AS $$ BEGIN
    RETURN CASE WHEN txstore_real_current_setting('txstore.clock_scans', true) <> '' THEN txstore_read_clock()
        ELSE txstore_clock_time() END;
END $$;

-- Spares the worker a wait: it only advances the clock, and the gateway waits after the run (`PostgresRuns.conclude`).
-- session/effects.py allows that by setting txstore.slept_s. A user's code really sleeps, because it may loop for ever,
-- and an exception would set the clock back.
ALTER FUNCTION pg_sleep RENAME TO txstore_real_pg_sleep;
CREATE FUNCTION pg_catalog.pg_sleep(float8) RETURNS void STRICT SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE slept_s float8 := nullif(txstore_real_current_setting('txstore.slept_s', true), ''); BEGIN
    IF slept_s IS NULL OR NOT txstore_is_in_statement() THEN
        PERFORM txstore_real_pg_sleep($1);
    ELSIF $1 > 0 AND $1 <> 'NaN' THEN
        slept_s := least(slept_s + least($1, 1e9), 1e9);
        PERFORM txstore_report('sleep', '', txstore_real_set_config('txstore.slept_s', slept_s::numeric(16, 6)::text, true));
    END IF;
END $$;
CREATE OR REPLACE FUNCTION pg_catalog.pg_sleep_for(interval) RETURNS void STRICT LANGUAGE sql
    RETURN pg_sleep(extract(epoch FROM txstore_real_clock_timestamp() + $1) - extract(epoch FROM txstore_real_clock_timestamp()));
CREATE OR REPLACE FUNCTION pg_catalog.pg_sleep_until(timestamptz) RETURNS void STRICT LANGUAGE sql
    RETURN pg_sleep(extract(epoch FROM $1) - extract(epoch FROM txstore_clock_time()));

ALTER FUNCTION timeofday RENAME TO txstore_real_timeofday;
CREATE FUNCTION pg_catalog.timeofday() RETURNS text LANGUAGE plpgsql AS $$ BEGIN
    RETURN to_char(clock_timestamp(), 'Dy Mon DD HH24:MI:SS.US YYYY TZ');
END $$;
