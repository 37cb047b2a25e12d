-- Lets code change the schema (routines/replay.py). catalog/bodies.py adds the calls of these functions.

-- Holds until the rollback. 95-sandbox.sql learns `allows_ddl` from an idle setting that only a superuser can change.
CREATE PROCEDURE pg_catalog.txstore_begin_recording(allows_ddl bool, replans bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    PERFORM txstore_real_set_config('log_parameter_max_length', allows_ddl::int::text, true),
        txstore_real_set_config('txstore.recorded', '0', true), txstore_real_set_config('txstore.replans', replans::text, true);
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
CREATE FUNCTION pg_catalog.txstore_record(statement text) RETURNS text STABLE STRICT LANGUAGE plpgsql AS $$
DECLARE recorded pg_catalog.text := pg_catalog.txstore_adapted(pg_catalog.txstore_without_invalidation(statement), true);
    executed pg_catalog.text := pg_catalog.txstore_without_concurrently(pg_catalog.txstore_adapted(recorded)); BEGIN
    IF pg_catalog.txstore_mark() THEN
        RAISE LOG SQLSTATE 'TX003' USING MESSAGE = pg_catalog.json_build_array(recorded, executed,
            CURRENT_USER, pg_catalog.txstore_real_current_setting('search_path'), pg_catalog.txstore_styles());
    END IF;
    RETURN executed;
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
