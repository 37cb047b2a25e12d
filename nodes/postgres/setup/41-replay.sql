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
CREATE FUNCTION pg_catalog.txstore_styles() RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    RETURN (SELECT string_agg(coalesce(nullif(txstore_real_current_setting(name, true), ''), initial), ' ') FROM unnest(
        '{pg_trgm.similarity_threshold, pg_trgm.word_similarity_threshold, pg_trgm.strict_word_similarity_threshold,
            timezone, datestyle, intervalstyle}'::text[], '{0.3, 0.6, 0.5}'::text[]) AS s (name, initial));
END $$;

-- Turns a SET of one setting into set_config, which reaches the session, or refuses it. The sandbox refuses any other SET.
CREATE FUNCTION pg_catalog.txstore_without_set(statement text) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE item text := $r$(?:(?!default\M)[a-z_][\w$]*|\d+(?:\.\d+)?|"(?:[^"]|"")+"|'(?:[^']|'')*')$r$;
    parts text[] := regexp_match(statement COLLATE "C", format(
        '^\s*set\s+(?:session\s+|(local)\s+)?([a-z_][\w.]*)\M\s*(?:=|to\M)\s*(%1$s(?:\s*,\s*%1$s)*)[\s;]*$', item), 'i'); BEGIN
    IF parts IS NULL THEN RETURN statement; END IF;
    RETURN format('SELECT pg_catalog.set_config(%L, %L, %L)', parts[2], (
        SELECT string_agg(CASE lower(parts[2] COLLATE "C") WHEN 'search_path' THEN quote_ident(value) ELSE value END, ', ' ORDER BY n)
        FROM regexp_matches(parts[3] COLLATE "C", item, 'gi') WITH ORDINALITY AS m (word, n), LATERAL (SELECT CASE
            WHEN word[1] ~ '^''' THEN replace(left(substr(word[1], 2), -1), '''''', '''') WHEN word[1] ~ '^\d' THEN word[1]
            ELSE (parse_ident(word[1]))[1] END) AS v (value)), parts[1] IS NOT NULL);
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
DECLARE recorded pg_catalog.text := pg_catalog.txstore_without_invalidation(statement);
    executed pg_catalog.text := pg_catalog.txstore_without_concurrently(
        pg_catalog.txstore_without_lock(pg_catalog.txstore_without_set(recorded))); BEGIN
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
