-- Lets a run read the times that the run before it has read from clock_timestamp()
-- (docs/architecture/sql.md#functions-and-triggers). txstore_begin_statement gets them in microseconds since 1970. Those
-- of the real clock follow them.

-- These tables stay empty. Their scans serve as counters that no exception sets back: of the readings, and of the
-- seconds and milliseconds that statements have only pretended to sleep.
CREATE TABLE pg_catalog.txstore_clock ();
CREATE TABLE pg_catalog.txstore_slept_s ();
CREATE TABLE pg_catalog.txstore_slept_ms ();

CREATE FUNCTION pg_catalog.txstore_sleep_scans() RETURNS int8[] LANGUAGE sql RETURN ARRAY[
    pg_stat_get_xact_numscans('txstore_slept_s'::regclass), pg_stat_get_xact_numscans('txstore_slept_ms'::regclass)];

-- Returns the two counters since txstore_begin_statement, or NULL if the statement must really sleep.
CREATE FUNCTION pg_catalog.txstore_slept(OUT s int8, OUT ms int8) LANGUAGE plpgsql AS $$
DECLARE first int8[] := nullif(txstore_real_current_setting('txstore.sleep_scans', true), ''); BEGIN
    s := (txstore_sleep_scans())[1] - first[1];
    ms := (txstore_sleep_scans())[2] - first[2];
END $$;

ALTER FUNCTION clock_timestamp RENAME TO txstore_real_clock_timestamp;

-- Returns the real time, plus that which the statement has only pretended to sleep.
CREATE FUNCTION pg_catalog.txstore_clock_time() RETURNS timestamptz SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE slept record := txstore_slept(); BEGIN
    RETURN txstore_real_clock_timestamp() + make_interval(secs => coalesce(slept.s + slept.ms / 1000.0, 0));
END $$;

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
-- Code that may be in an endless loop really sleeps: once the counters are high, or after it has tried a lock in vain.
ALTER FUNCTION pg_sleep RENAME TO txstore_real_pg_sleep;
CREATE FUNCTION pg_catalog.pg_sleep(float8) RETURNS void STRICT SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET track_counts = on SET debug_print_parse = off SET debug_print_plan = off
    SET plan_cache_mode = force_generic_plan AS $$
DECLARE max_scans CONSTANT int := 50000; slept record := txstore_slept(); wanted_ms int8; BEGIN
    IF slept.s IS NULL OR slept.s + slept.ms >= max_scans OR NOT txstore_is_in_statement()
        OR txstore_session()::jsonb -> 'busy' <> '{}'
    THEN
        PERFORM txstore_real_pg_sleep($1);
    ELSIF $1 > 0 AND $1 <> 'NaN' THEN
        wanted_ms := ceil(least($1, 1e9)::numeric * 1000);
        PERFORM (SELECT step FROM txstore_slept_s) FROM generate_series(1, least(wanted_ms / 1000, max_scans)) step;
        PERFORM (SELECT step FROM txstore_slept_ms) FROM generate_series(1, wanted_ms % 1000) step;
        PERFORM txstore_report('sleep', '', (slept.s + (slept.ms + wanted_ms) / 1000.0)::numeric(16, 6)::text);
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
