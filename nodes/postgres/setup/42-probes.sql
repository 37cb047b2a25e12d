-- Tells routines/nested_privileges.py as which role the statements of users' code run. A probe can also fail a
-- statement whose rows are locked, so that a handler can catch that.

-- Numbers the plans that code makes. A sequence counts them, because an exception would set back anything else.
CREATE FUNCTION pg_catalog.txstore_number_planning() RETURNS int8 SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE counter regclass := to_regclass('pg_catalog.txstore_plannings'); BEGIN
    RETURN setval(counter, (pg_get_sequence_data(counter)).last_value + 1, false);
END $$;

CREATE FUNCTION pg_catalog.txstore_planner() RETURNS bool IMMUTABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE errors jsonb := nullif(txstore_real_current_setting('txstore.lock_errors', true), '');
    number text := CASE WHEN errors IS NULL THEN 0 ELSE txstore_number_planning() END; BEGIN
    IF errors ? number THEN RAISE lock_not_available USING MESSAGE = errors ->> number; END IF;
    RAISE LOG SQLSTATE 'TX010' USING MESSAGE = quote_ident(current_user)::regrole::oid, DETAIL = number;
    RETURN true;
END $$;

CREATE FUNCTION pg_catalog.txstore_inserting() RETURNS trigger STABLE LANGUAGE plpgsql AS $$ BEGIN
    RAISE LOG SQLSTATE 'TX010' USING MESSAGE = TG_RELID;
    RETURN NULL;
END $$;
REVOKE EXECUTE ON FUNCTION txstore_inserting FROM PUBLIC;

-- The planner simplifies the expressions of a table's statistics each time that it considers a scan. An INSERT has no
-- scan, but its triggers fire only after its privileges were checked. They fire in the order of their names.
CREATE PROCEDURE pg_catalog.txstore_probe(tables oid[], numbers_plans bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET allow_system_table_mods = on AS $$ DECLARE id oid; kind "char"; BEGIN
    IF numbers_plans THEN CREATE SEQUENCE pg_catalog.txstore_plannings; END IF;
    FOR id, kind IN SELECT oid, relkind FROM pg_class WHERE oid = ANY(tables) LOOP
        EXECUTE format('CREATE STATISTICS pg_catalog.txstore_%s ON (txstore_planner()) FROM %s', id, id::regclass);
        CONTINUE WHEN kind <> 'r';
        EXECUTE format('CREATE TRIGGER " txstore" BEFORE INSERT ON %s EXECUTE FUNCTION txstore_inserting()', id::regclass);
    END LOOP;
END $$;

-- Takes a list of [statement, role, relation, AclMode], and returns those whose role lacks a privilege.
CREATE FUNCTION pg_catalog.txstore_denied(wanted json) RETURNS TABLE (statement text, relation regclass)
    STABLE LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    RETURN QUERY SELECT w ->> 0, (w ->> 2)::oid::regclass FROM json_array_elements(wanted) AS w
        JOIN (VALUES (1, 'INSERT'), (2, 'SELECT'), (4, 'UPDATE'), (8, 'DELETE')) AS p (mask, name) ON (w ->> 3)::int & mask <> 0
        WHERE NOT CASE name WHEN 'DELETE' THEN has_table_privilege((w ->> 1)::oid, (w ->> 2)::oid, name)
            ELSE has_any_column_privilege((w ->> 1)::oid, (w ->> 2)::oid, name) END;
END $$;

-- Makes a closed child table, which the planner leaves out of a scan that stays within these lookups. Each of them maps
-- columns to their values (routines/withholding.py). The keys may be secrets, so the CHECK remains only in the backend's
-- cache. If that loses it, the sentinel is in every plan.
CREATE FUNCTION pg_catalog.txstore_sentinel(target regclass, lookups jsonb) RETURNS oid LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET allow_system_table_mods = on AS $$
DECLARE name text := 'pg_catalog.txstore_sentinel_' || target::oid; sentinel oid; condition text; BEGIN
    SELECT string_agg((
        SELECT string_agg((
            SELECT '(' || string_agg(format(
                CASE jsonb_typeof(item) WHEN 'number' THEN '%I = %L::int8' ELSE '%I = %L' END, key, item #>> '{}'), ' OR ') || ')'
            FROM jsonb_array_elements(items) AS item), ' AND ')
        FROM jsonb_each(lookup) AS columns (key, items)), ' OR ')
    INTO condition FROM jsonb_array_elements(lookups) AS lookup;
    EXECUTE format('CREATE TABLE %s AS TABLE %s WITH NO DATA', name, target);
    EXECUTE format('ALTER TABLE %s ADD CHECK ((%s) IS NOT TRUE)', name, condition);
    sentinel := name::regclass;
    INSERT INTO pg_inherits VALUES (sentinel, target, 1, false);  -- INHERITS would copy constraints that are NOT VALID as valid
    UPDATE pg_class SET relhassubclass = true WHERE oid = target;
    UPDATE pg_class SET relispopulated = false WHERE oid = sentinel;
    EXECUTE format('SELECT FROM %s WHERE false', name);  -- fills the cache
    DELETE FROM pg_constraint WHERE conrelid = sentinel;
    RETURN sentinel;
END $$;

-- Stops the run, unless its arguments have the digest of the writing statement. The text of dynamic SQL may hold secrets,
-- so the digest has the key of 62-random.sql.
CREATE FUNCTION pg_catalog.txstore_stop_write() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE stack text; frames text[]; digest text; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    frames := string_to_array(stack, E'\nPL/pgSQL function ');
    digest := md5(concat(txstore_real_current_setting('session_preload_libraries'), frames[1], split_part(frames[2], E'\n', 1)));
    IF digest = ANY(TG_ARGV) THEN RETURN NULL; END IF;
    RAISE LOG SQLSTATE 'TX011' USING MESSAGE = TG_RELID, DETAIL = digest;
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'txstore_stop_write';
END $$;

-- Returns whether an error has stopped the run at a closed table. No exception handler may go on then (catalog/bodies.py).
-- The SET clause prevents inlining, so a plan shows that a handler has run.
CREATE FUNCTION pg_catalog.txstore_is_stop(message text) RETURNS bool STABLE PARALLEL SAFE LANGUAGE sql SET debug_print_plan = off
    RETURN message = ANY(nullif(txstore_real_current_setting('txstore.stops', true), '')::text[]);

-- Takes the lookups of each table by its id, and gives it a sentinel. It closes a table that has null instead, so that
-- PostgreSQL plans a scan but does not start it. `ids` lacks a materialized view that was unfilled before.
-- Each table in `writes` stops the run at any write whose digest is not listed there.
CREATE PROCEDURE pg_catalog.txstore_close_tables(tables jsonb, writes jsonb, OUT ids text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ DECLARE each record; BEGIN
    FOR each IN SELECT oid, value FROM jsonb_each(writes) JOIN pg_class ON oid = key::oid WHERE relkind = 'r' LOOP
        EXECUTE format('CREATE TRIGGER " txstore stop" BEFORE INSERT OR UPDATE OR DELETE ON %s EXECUTE FUNCTION txstore_stop_write(%s)',
            each.oid::regclass, (SELECT string_agg(quote_literal(digest), ', ') FROM jsonb_array_elements_text(each.value) AS digest));
    END LOOP;
    FOR each IN SELECT oid, relkind, value FROM jsonb_each(tables) JOIN pg_class ON oid = key::oid WHERE relispopulated LOOP
        IF each.value = 'null' OR each.relkind <> 'r' THEN
            UPDATE pg_class SET relispopulated = false WHERE oid = each.oid;
            ids := concat_ws(' ', ids, each.oid);
        ELSE
            ids := concat_ws(' ', ids, txstore_sentinel(each.oid, each.value));
        END IF;
    END LOOP;
    PERFORM txstore_real_set_config('txstore.stops', array_append(ARRAY(
        SELECT format('materialized view "%s" has not been populated', relname)
        FROM pg_class WHERE oid = ANY(string_to_array(ids, ' ')::oid[])), 'txstore_stop_write')::text, true);
END $$;

CREATE PROCEDURE pg_catalog.txstore_reopen_tables(ids oid[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    WITH sentinels AS (DELETE FROM pg_inherits WHERE inhrelid = ANY(ids) RETURNING inhrelid, inhparent)
    UPDATE pg_class SET relispopulated = true, relhassubclass = false
        WHERE oid = ANY(ARRAY(SELECT unnest(ids) EXCEPT SELECT inhrelid FROM sentinels UNION SELECT inhparent FROM sentinels));
END $$;
