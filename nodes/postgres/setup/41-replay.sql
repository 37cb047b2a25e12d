-- Lets code change the schema (routines/replay.py). catalog/bodies.py adds the calls of these functions.

-- This table stays empty. Its scans count the recorded statements, because no exception sets that counter back.
CREATE TABLE pg_catalog.txstore_records ();

-- Holds until the rollback. 95-sandbox.sql learns `allows_ddl` from an idle setting that only a superuser can change.
CREATE PROCEDURE pg_catalog.txstore_begin_recording(allows_ddl bool, replans bool, failures jsonb) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    PERFORM txstore_real_set_config('log_parameter_max_length', allows_ddl::int::text, true),
        txstore_real_set_config('txstore.recorded', '0', true), txstore_real_set_config('txstore.replans', replans::text, true),
        txstore_real_set_config('txstore.failures', nullif(failures, '[]')::text, true),
        txstore_real_set_config('txstore.record_scans', pg_stat_get_xact_numscans('txstore_records'::regclass)::text, true);
END $$;

-- Counts a recorded statement, and raises its error if its replay has failed (`ReplayFailure` in routines/replay.py).
CREATE FUNCTION pg_catalog.txstore_fail_again(statement text) RETURNS bool STABLE SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET track_counts = on SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE failures jsonb := nullif(txstore_real_current_setting('txstore.failures', true), ''); failure jsonb; BEGIN
    IF failures IS NULL THEN RETURN false; END IF;
    PERFORM FROM txstore_records;
    failure := value FROM jsonb_array_elements(failures) WHERE value -> 0 = jsonb_build_array(
        pg_stat_get_xact_numscans('txstore_records'::regclass) - txstore_real_current_setting('txstore.record_scans')::int8, md5(statement));
    IF failure IS NULL THEN RETURN false; END IF;
    RAISE USING ERRCODE = failure ->> 1, MESSAGE = failure ->> 2, DETAIL = coalesce(failure #>> '{3, more}', ''),
        TABLE = coalesce(failure #>> '{3, table}', ''), COLUMN = coalesce(failure #>> '{3, column}', ''),
        CONSTRAINT = coalesce(failure #>> '{3, constraint}', '');
END $$;

CREATE FUNCTION pg_catalog.txstore_discard_plans() RETURNS void LANGUAGE plpgsql AS $$ BEGIN DISCARD PLANS; END $$;
REVOKE EXECUTE ON FUNCTION txstore_discard_plans FROM PUBLIC;

-- Comes before and after each recorded statement. An exception undoes the count, but not the report.
-- A cached plan would write without a report.
CREATE FUNCTION pg_catalog.txstore_mark() RETURNS bool STABLE SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE number int := nullif(txstore_real_current_setting('txstore.recorded', true), ''); BEGIN
    IF number IS NULL THEN RETURN false; END IF;
    RAISE LOG SQLSTATE 'TX003' USING MESSAGE = number;
    number := txstore_real_set_config('txstore.recorded', (number + 1)::text, true);
    IF txstore_real_current_setting('txstore.replans')::bool THEN PERFORM txstore_discard_plans(); END IF;
    RETURN true;
END $$;

-- Returns those settings of a SET clause that can change what a statement means, apart from the search path.
CREATE FUNCTION pg_catalog.txstore_styles() RETURNS json STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    RETURN (SELECT json_object_agg(name, coalesce(nullif(txstore_real_current_setting(name, true), ''), initial)) FROM unnest(
        '{pg_trgm.similarity_threshold, pg_trgm.word_similarity_threshold, pg_trgm.strict_word_similarity_threshold,
            timezone, datestyle, intervalstyle}'::text[], '{0.3, 0.6, 0.5}'::text[]) AS s (name, initial));
END $$;

-- A concurrent refresh needs a temporary table, which this server allows to nobody. The replay checks its conditions.
CREATE FUNCTION pg_catalog.txstore_without_concurrently(statement text) RETURNS text IMMUTABLE LANGUAGE sql
    RETURN regexp_replace(statement COLLATE "C", '^(\s*refresh\s+materialized\s+view\s+)concurrently\M', '\1', 'i');

-- Rails checks its fixtures by marking each foreign key as NOT VALID in the catalog, and validating it in the same text.
-- This leaves out the first half, which nobody may run. It is needless, because a valid key has no orphans here.
CREATE FUNCTION pg_catalog.txstore_without_invalidation(statement text) RETURNS text IMMUTABLE LANGUAGE sql
    RETURN regexp_replace(statement COLLATE "C", $r$(?x)
        ^UPDATE\ (?:pg_catalog\.)?pg_constraint\ SET\ convalidated=false\ WHERE\ conname\ =\ '[^']+'
        (?:\ AND\ (?:connamespace::regnamespace|conrelid::regclass)\ =\ '[^']+'::reg(?:namespace|class))+
        ;\ (?=ALTER\ TABLE\ [^;]+\ VALIDATE\ CONSTRAINT\ [^;]+;$)$r$, '');

-- Gets a statement before it runs, and returns what to run. It has the role and the search path of its caller.
CREATE FUNCTION pg_catalog.txstore_record(statement text, returns_rows bool DEFAULT false) RETURNS text STABLE STRICT LANGUAGE plpgsql AS $$
DECLARE recorded pg_catalog.text := pg_catalog.txstore_adapted(pg_catalog.txstore_without_invalidation(statement), true);
    executed pg_catalog.text := pg_catalog.txstore_without_concurrently(pg_catalog.txstore_adapted(recorded)); BEGIN
    IF pg_catalog.txstore_mark() THEN
        RAISE LOG SQLSTATE 'TX003' USING MESSAGE = pg_catalog.json_build_array(recorded, executed,
            CURRENT_USER, pg_catalog.txstore_real_current_setting('search_path'), pg_catalog.txstore_styles(), returns_rows);
        IF pg_catalog.txstore_fail_again(recorded) THEN END IF;
    END IF;
    RETURN executed;
END $$;

-- Returns whether this run expects a schema change. Its writes then never count, because they will be replayed.
CREATE FUNCTION pg_catalog.txstore_is_replayed() RETURNS bool STABLE LANGUAGE sql
    RETURN txstore_real_current_setting('txstore.replans', true) IS NOT DISTINCT FROM 'true';

-- Reports an expression for the value that a name has in the recorded statement (catalog/variables.py), and returns it.
-- The cast of a value runs the CHECKs of its domains. So a SECURITY DEFINER function reports none that its caller may own.
CREATE FUNCTION pg_catalog.txstore_value(name text, value anycompatible) RETURNS anycompatible STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET DateStyle = 'ISO' SET IntervalStyle = 'postgres' AS $$ DECLARE type text; BEGIN
    IF txstore_is_replayed() THEN
        type := txstore_cast_type(pg_typeof(value));
    END IF;
    IF type IS NOT NULL THEN
        RAISE LOG SQLSTATE 'TX003' USING MESSAGE = json_build_array(name, format('CAST(%L AS %s)', value, type), CURRENT_USER);
    END IF;
    RETURN value;
END $$;

CREATE FUNCTION pg_catalog.txstore_cast_type(id oid) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN RETURN (
    SELECT format('%s.%I%s', typnamespace::regnamespace, typname, CASE WHEN typarray = id THEN '[]' END) FROM pg_type
    WHERE oid = coalesce((SELECT e.oid FROM pg_type AS a JOIN pg_type AS e ON (e.oid, e.typarray) = (a.typelem, id) WHERE a.oid = id), id)
        AND (oid < 16384 OR typtype IN ('b', 'e') OR CURRENT_USER = txstore_real_current_setting('role')
            OR pg_has_role(typowner, CURRENT_USER, 'USAGE')));
END $$;

-- Records and runs the DDL of a function in SQL, with the role and the search path of its caller. Without that function
-- in the stack, the sandbox would take the statement for ours.
CREATE FUNCTION pg_catalog.txstore_run_ddl(statement text) RETURNS bool STRICT LANGUAGE plpgsql AS $$
DECLARE stack pg_catalog.text COLLATE pg_catalog."C"; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    IF stack OPERATOR(pg_catalog.!~) '\nSQL function "(?!txstore_).{1,63}" statement'
        OR NOT pg_catalog.txstore_real_current_setting('debug_print_parse')::pg_catalog.bool THEN
        RAISE feature_not_supported USING MESSAGE = 'txstore_run_ddl outside a function: send the statement itself';
    END IF;
    EXECUTE pg_catalog.txstore_record(statement);
    RETURN pg_catalog.txstore_mark() IS NULL;
END $$;

-- Follows a DISABLE or ENABLE TRIGGER ALL of code, so that the rest of the run has the keys that the replay will have.
CREATE FUNCTION pg_catalog.txstore_switch_in_code(target int8, disables bool) RETURNS bool STRICT SECURITY DEFINER
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    IF NOT txstore_is_replayed() THEN RETURN false; END IF;
    IF NOT pg_has_role(txstore_real_current_setting('role'), 'postgres', 'USAGE') THEN
        PERFORM txstore_refuse('DISABLE or ENABLE TRIGGER ALL in a SECURITY DEFINER function for a caller who may not do that');
    END IF;
    CALL txstore_switch_keys(target::oid, disables);
    RETURN false;
END $$;

-- Code that copies a function must not get these calls.
ALTER FUNCTION pg_get_functiondef RENAME TO txstore_real_pg_get_functiondef;
CREATE FUNCTION pg_catalog.pg_get_functiondef(oid) RETURNS text STABLE STRICT LANGUAGE sql RETURN (
    SELECT string_agg(part, '' ORDER BY n) FROM regexp_split_to_table(txstore_real_pg_get_functiondef($1), '/\*txstore\*/| ?\$txstore\$ ?')
        WITH ORDINALITY AS p (part, n) WHERE n % 2 = 1);

-- Until the rollback, the routines with these ids have these bodies. No code may run meanwhile.
CREATE PROCEDURE pg_catalog.txstore_show_bodies(bodies json) SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS $$ UPDATE pg_proc SET prosrc = value FROM json_each_text(bodies) WHERE oid = key::oid $$;

-- A query may call it for each object, and each custom plan would be reported.
ALTER FUNCTION obj_description(oid, name) SET plan_cache_mode = force_generic_plan;
