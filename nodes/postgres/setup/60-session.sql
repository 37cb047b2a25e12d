-- Replaces the functions that change a session. The new ones only report their effects (session/effects.py), and keep
-- txstore.session up to date for the rest of the statement.

-- Returns whether a client's text is running (session/context.py). Otherwise we are loading rows or reading them back,
-- and the function in an index or a generated column must not change how we do that.
CREATE FUNCTION pg_catalog.txstore_is_in_statement() RETURNS bool STABLE LANGUAGE sql
    RETURN txstore_real_current_setting('role') NOT IN ('none', 'txstore')
        AND txstore_real_current_setting('txstore.acts_as_owner', true) IS DISTINCT FROM 'on';

-- No rollback undoes a notice, but it does undo the count. So the numbers show which effects an exception has undone.
CREATE FUNCTION pg_catalog.txstore_report(kind text, name text, value text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE number int := nullif(txstore_real_current_setting('txstore.effects', true), ''); BEGIN
    IF number IS NOT NULL AND txstore_is_in_statement() THEN
        PERFORM txstore_real_set_config('txstore.effects', (number + 1)::text, true);
        RAISE INFO SQLSTATE 'TX001' USING MESSAGE = json_build_array(number, ARRAY[kind, name, value]);
    ELSIF txstore_session() IS NOT NULL THEN
        PERFORM txstore_refuse(CASE WHEN kind = 'notify' THEN 'pg_notify' WHEN kind = 'listen' THEN 'LISTEN' WHEN kind LIKE 'set%' THEN 'set_config'
            ELSE 'an advisory lock' END || ' within a schema change, an index or a generated column');
    END IF;
END $$;

CREATE FUNCTION pg_catalog.txstore_remember(path text[], value anyelement) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    PERFORM txstore_real_set_config('txstore.session', jsonb_set(txstore_session()::jsonb, path, to_jsonb(value))::text, true);
END $$;

-- The session has the locks in `granted`, and counts its own calls in `locks`. `busy` says how many tries of a lock fail.
-- Any other lock stops the statement, with an error that WHEN OTHERS does not catch.
CREATE FUNCTION pg_catalog.txstore_advisory(function text, key text) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE session json := txstore_session(); mode text := CASE WHEN function ~ 'shared' THEN 'shared' ELSE 'exclusive' END;
    lock text := key || ' ' || mode; held int := coalesce(session -> 'locks' ->> lock, '0');
    busy int := session -> 'busy' ->> lock; BEGIN
    IF txstore_fact('pid', function) IS NULL THEN
        RETURN NULL;
    ELSIF function ~ 'unlock' THEN
        PERFORM txstore_report('unlock', key, mode);
        IF key = '' THEN PERFORM txstore_remember('{locks}', '{}'::jsonb);
        ELSIF held > 0 THEN PERFORM txstore_remember(ARRAY['locks', lock], held - 1);
        ELSE RAISE WARNING 'you don''t own a lock of type %Lock', initcap(rtrim(mode, 'd')); END IF;
        RETURN held > 0;
    ELSIF (session -> 'granted')::jsonb ? lock OR txstore_real_current_setting('txstore.dry_run', true) = 'on' THEN
        PERFORM txstore_report(CASE WHEN function ~ 'xact' THEN 'xact lock' ELSE 'lock' END, key, mode);
        IF function !~ 'xact' THEN PERFORM txstore_remember(ARRAY['locks', lock], held + 1); END IF;
        RETURN true;
    ELSIF function ~ 'try' AND busy > 0 THEN
        PERFORM txstore_remember(ARRAY['busy', lock], busy - 1);
        RETURN false;
    END IF;
    PERFORM txstore_report(CASE WHEN function ~ 'try' THEN 'try' ELSE 'wait' END, key, mode);
    RAISE assert_failure;
END $$;

CREATE FUNCTION pg_catalog.txstore_notify(channel text, payload text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    PERFORM txstore_real_pg_notify(channel, payload);  -- checks them; this transaction never commits
    PERFORM txstore_report('notify', channel, coalesce(payload, ''));
END $$;

-- Stands in for a LISTEN or an UNLISTEN of code (44-dynamic.sql), and returns false. The channel '' means all.
CREATE FUNCTION pg_catalog.txstore_listen(channel text, listens bool) RETURNS bool STRICT SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    PERFORM txstore_fact('pid', 'LISTEN');
    PERFORM txstore_report('listen', channel, CASE WHEN listens THEN 'on' END);
    RETURN false;
END $$;

-- Returns the value of a setting after RESET, or NULL if that is this server's default.
CREATE FUNCTION pg_catalog.txstore_reset_value(name text) RETURNS text STABLE LANGUAGE sql
    RETURN coalesce(txstore_session() -> 'initial' ->> name, :'default_settings'::jsonb ->> name);

-- Returns the new value. PostgreSQL checks that of a built-in setting, but keeps its own. NULL resets a setting.
CREATE FUNCTION pg_catalog.txstore_set(name text, value text, is_local bool) RETURNS text LANGUAGE plpgsql AS $$
DECLARE wanted text := coalesce(value, txstore_reset_value(name)); shown text := coalesce(wanted, ''); BEGIN
    IF name IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'SET requires parameter name';
    ELSIF txstore_is_custom(name) THEN
        IF name ~ '^pg_trgm\.' AND txstore_is_in_statement() THEN
            shown := txstore_real_set_config(name, nullif(shown, ''), true);
        END IF;
    ELSIF name IN ('bytea_output', 'default_table_access_method', 'default_tablespace', 'standard_conforming_strings', 'xmloption')
        AND wanted ILIKE txstore_real_current_setting(name) THEN
        RETURN txstore_real_current_setting(name);  -- these have only one value in the store, so nothing changes
    ELSIF value IS NULL AND name IN ('client_encoding', 'escape_string_warning', 'extra_float_digits', 'scram_iterations') THEN
        PERFORM txstore_fact('pid', 'RESET of ' || name);  -- only the session acts on these
    ELSIF txstore_fact('pid', 'set_config of ' || name) IS NOT NULL AND (txstore_is_tuning(name) OR name ~ ('^(timezone'
        '|(date|interval)style|search_path|application_name|client_min_messages|synchronous_commit'
        '|(statement|lock|idle_session|idle_in_transaction_session)_timeout|default_transaction_.*)$')) THEN
        BEGIN
            shown := txstore_real_set_config(name, wanted, true);
            RAISE no_data_found;
        EXCEPTION WHEN no_data_found THEN END;
    ELSE
        PERFORM txstore_real_current_setting(name, name ~ '\.');
        PERFORM txstore_refuse(format('this set_config of %s within a larger statement: use SET', name));
    END IF;
    PERFORM txstore_report(CASE WHEN is_local THEN 'set local' ELSE 'set' END, name, CASE WHEN value IS NOT NULL THEN shown END);
    PERFORM txstore_remember(ARRAY['settings', name], shown);
    IF txstore_session() -> 'changed' -> name IS NULL THEN PERFORM txstore_remember(ARRAY['changed', name], true); END IF;
    RETURN shown;
END $$;

DO $$ DECLARE each record; BEGIN
    FOR each IN SELECT oid, proname, pronargs, proisstrict, prorettype::regtype FROM pg_proc
        WHERE proname ~ '^(pg_(try_)?advisory_.*|pg_notify|set_config|currval|lastval)$'
    LOOP
        EXECUTE format('ALTER FUNCTION %s RENAME TO %I', each.oid::regprocedure, 'txstore_real_' || each.proname);
        CONTINUE WHEN each.proname !~ '^pg_';
        EXECUTE format('CREATE FUNCTION pg_catalog.%I(%s) RETURNS %s %s SECURITY DEFINER LANGUAGE plpgsql
            SET search_path = pg_catalog, pg_temp AS %L', each.proname, pg_get_function_arguments(each.oid), each.prorettype,
            CASE WHEN each.proisstrict THEN 'STRICT' END,
            format('BEGIN %s %s; END', CASE each.prorettype WHEN 'void'::regtype THEN 'PERFORM' ELSE 'RETURN' END,
                CASE each.proname WHEN 'pg_notify' THEN 'txstore_notify($1, $2)' ELSE format(
                    $f$txstore_advisory(%L, concat_ws(',', %s))$f$, each.proname,
                    (ARRAY['NULL', '$1', '$1, $2'])[each.pronargs + 1]) END));
    END LOOP;
END $$;

-- Returns whether a running function of a user has a SET clause for this setting, or NULL if that is uncertain, because
-- a stack has only the names of functions.
CREATE FUNCTION pg_catalog.txstore_has_clause(setting text) RETURNS bool STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE stack text COLLATE "C"; names name[]; BEGIN
    IF txstore_is_custom(setting) AND setting !~ '^pg_trgm\.' THEN RETURN false; END IF;
    GET DIAGNOSTICS stack = PG_CONTEXT;
    names := ARRAY(SELECT coalesce((parse_ident(frame[1]))[1], frame[2]) FROM regexp_matches(stack, $r$(?xn)
        ^PL/pgSQL\ function\ (?:(?:\w+|"(?:[^"]|"")+")\.)?([a-z_]\w*|"(?:[^"]|"")+")\( | ^SQL\ function\ "(.+)"\ statement\ \d+$
        $r$, 'g') AS frame);
    RETURN (SELECT CASE WHEN bool_or(all_have) THEN true WHEN bool_or(some_have) THEN NULL ELSE false END FROM (
        SELECT bool_and(has) AS all_have, bool_or(has) AS some_have FROM pg_proc, LATERAL (SELECT EXISTS (
            SELECT FROM unnest(proconfig) AS clause WHERE lower(split_part(clause, '=', 1) COLLATE "C") = setting)) AS own (has)
        WHERE proname = ANY(names) AND oid >= 16384 GROUP BY proname) AS by_name);
END $$;

-- Does the work of set_config, and returns the new value. Some settings hold here for the rest of the statement. Under a
-- SET clause, PostgreSQL ends a local value with that function, so its report counts as undone. A local search path
-- would end with this function, so the caller must set that `path`.
CREATE FUNCTION pg_catalog.txstore_set_config(text, text, bool, OUT shown text, OUT path text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE name text := lower($1 COLLATE "C"); reports text := nullif(txstore_real_current_setting('txstore.effects', true), '');
    temp regnamespace := to_regnamespace(txstore_session() ->> 'temp'); has_clause bool := false; BEGIN
    IF name IS NOT NULL AND reports IS NOT NULL AND txstore_is_in_statement() THEN has_clause := txstore_has_clause(name); END IF;
    IF $3 AND (has_clause IS NULL OR has_clause AND name = 'work_mem') THEN
        PERFORM txstore_refuse(format('this local set_config of %s beside a SET clause for it: use only one', name));
    ELSIF $3 AND has_clause THEN
        shown := coalesce($2, txstore_reset_value(name));
        IF name = 'search_path' THEN
            BEGIN
                PERFORM txstore_real_set_config(name, shown, true);  -- checks it
                RAISE no_data_found;
            EXCEPTION WHEN no_data_found THEN END;
            path := coalesce(string_agg(CASE WHEN item[1] ~ '^"' THEN item[1] ELSE quote_ident(lower(item[1] COLLATE "C")) END, ', '), '''''')
                FROM regexp_matches(txstore_with_temp_schema(shown, temp) COLLATE "C", '"(?:[^"]|"")+"|[^",\s][^,\s]*', 'g') AS item;
        ELSE
            shown := txstore_real_set_config(name, shown, true);
        END IF;
        PERFORM txstore_report('set local', name, shown), txstore_real_set_config('txstore.effects', reports, true);
        RETURN;
    END IF;
    shown := txstore_set(name, $2, $3);
    IF name = 'search_path' THEN
        PERFORM txstore_real_set_config(name, txstore_with_temp_schema(shown, temp), false);
    ELSIF name IN ('timezone', 'datestyle', 'intervalstyle') THEN
        shown := txstore_real_set_config(name, shown, false);
    ELSIF has_clause AND name <> 'work_mem' THEN  -- for current_setting, until that function ends
        PERFORM txstore_real_set_config(name, shown, true);
    END IF;
END $$;

CREATE FUNCTION pg_catalog.set_config(text, text, bool) RETURNS text LANGUAGE plpgsql
    SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE result pg_catalog.record := pg_catalog.txstore_set_config($1, $2, $3); BEGIN
    IF result.path IS NOT NULL THEN EXECUTE pg_catalog.concat('SET LOCAL search_path TO ', result.path); END IF;
    RETURN result.shown;
END $$;

-- Stands in for a RESET ALL of code (44-dynamic.sql), and returns false.
CREATE FUNCTION pg_catalog.txstore_reset_all() RETURNS bool LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ DECLARE name text; BEGIN
    FOR name IN SELECT json_object_keys(txstore_session() -> 'changed') UNION
        SELECT setting FROM (SELECT DISTINCT lower(split_part(unnest(proconfig), '=', 1) COLLATE "C") COLLATE "default"
            FROM pg_proc WHERE oid >= 16384 OFFSET 0) AS clauses (setting) WHERE txstore_has_clause(setting)
    LOOP
        PERFORM set_config(name, NULL, false);
    END LOOP;
    RETURN false;
END $$;
REVOKE EXECUTE ON FUNCTION txstore_report, txstore_remember, txstore_advisory, txstore_notify, txstore_set FROM PUBLIC;

-- The built-in functions check the privileges, and know the values that this statement has taken.
ALTER FUNCTION txstore_real_currval STABLE;
ALTER FUNCTION txstore_real_lastval STABLE;
GRANT EXECUTE ON FUNCTION txstore_real_currval, txstore_real_lastval TO PUBLIC;
CREATE FUNCTION pg_catalog.currval(regclass) RETURNS int8 STRICT LANGUAGE plpgsql SET search_path = public AS $$
DECLARE known text := txstore_session() -> 'currval' ->> $1::text; BEGIN
    RETURN txstore_real_currval($1);
EXCEPTION WHEN object_not_in_prerequisite_state THEN
    IF known IS NULL AND txstore_session() IS NOT NULL THEN RAISE; END IF;
    IF known = 'unfetched' THEN PERFORM txstore_refuse('the last value of a sequence whose query has unfetched rows'); END IF;
    RETURN known;
END $$;
CREATE FUNCTION pg_catalog.lastval() RETURNS int8 LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE known text := txstore_session() ->> 'lastval'; BEGIN
    RETURN txstore_real_lastval();
EXCEPTION WHEN object_not_in_prerequisite_state THEN
    IF known IS NULL AND txstore_session() IS NOT NULL THEN RAISE; END IF;
    IF known = 'unfetched' THEN PERFORM txstore_refuse('the last value of a sequence whose query has unfetched rows'); END IF;
    RETURN known;
END $$;
