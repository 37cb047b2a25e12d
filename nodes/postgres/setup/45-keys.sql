-- Loads the indexes that call users' routines, and computes their keys (`prepare_keys_sql` in loader.py). No user can call these.

-- The rows that we load have the transaction's own id as their xmin. Code runs after a savepoint, so its rows have another.
CREATE PROCEDURE pg_catalog.txstore_prepare_keys(times text[], skips_loaded bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    PERFORM txstore_real_set_config('txstore.writers_times', nullif(times, '{UTC, "ISO, MDY", postgres}')::text, true),
        txstore_real_set_config('txstore.loader', CASE WHEN skips_loaded THEN pg_current_xact_id()::xid::text END, true);
END $$;

-- Switches to the time zone and the styles of the writer, or back to those of stored texts.
CREATE FUNCTION pg_catalog.txstore_switch_times(to_writers bool) RETURNS bool SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE times text[] := nullif(txstore_real_current_setting('txstore.writers_times', true), ''); BEGIN
    IF times IS NOT NULL THEN
        PERFORM txstore_real_set_config(name, CASE WHEN to_writers THEN writers ELSE stored END, true)
        FROM unnest('{timezone, datestyle, intervalstyle}'::text[], times, '{UTC, "ISO, MDY", postgres}'::text[]) AS s (name, writers, stored);
    END IF;
    RETURN true;
END $$;

CREATE PROCEDURE pg_catalog.txstore_use_writers_times(uses bool) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN PERFORM txstore_switch_times(uses); END $$;

-- These two enclose the computing of one key. The first returns whether the row with this xmin needs it.
CREATE FUNCTION pg_catalog.txstore_begin_key(writer xid) RETURNS bool SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    RETURN writer::text IS DISTINCT FROM txstore_real_current_setting('txstore.loader', true) AND txstore_switch_times(true);
END $$;

CREATE FUNCTION pg_catalog.txstore_end_key(key anyelement) RETURNS anyelement SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    RETURN CASE WHEN txstore_switch_times(false) THEN key END;
END $$;

-- An open index and the CHECK of a domain keep the bodies that they have inlined, and the results of calls with constants,
-- even after their functions have changed. This makes them forget these now, and again at a rollback.
CREATE PROCEDURE pg_catalog.txstore_forget_inlined() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_class SET relchecks = relchecks WHERE oid IN (SELECT indexrelid FROM pg_index WHERE concat(indexprs, indpred) ~ ':funcid \d{5}');
    UPDATE pg_constraint SET conenforced = conenforced WHERE contypid >= 16384 AND conbin::text ~ ':funcid \d{5}';
END $$;

-- Keeps the planner from running users' code, or ends that. It would call immutable functions with constants, and run parts
-- of the CHECK of any domain that it meets, as in an index or in a body that it inlines. So these functions and CHECKs get
-- unknown kinds, whether or not they are suspended too. An index keeps its planned expressions, and must forget them.
CREATE PROCEDURE pg_catalog.txstore_pause_code(pauses bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off
    SET enable_indexscan = on SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$ DECLARE has_changed bool; BEGIN
    UPDATE pg_constraint SET contype = CASE WHEN pauses THEN '~' WHEN conenforced THEN 'c' ELSE '-' END
        WHERE contypid >= 16384 AND CASE WHEN pauses THEN contype IN ('c', '-') ELSE contype = '~' END;
    has_changed := FOUND;
    UPDATE pg_proc SET provolatile = CASE WHEN pauses THEN 'I' ELSE 'i' END
        WHERE oid >= 16384 AND provolatile::text = CASE WHEN pauses THEN 'i' ELSE 'I' END
            AND prolang IN (SELECT oid FROM pg_language WHERE lanname IN ('sql', 'plpgsql'))
            AND oid NOT IN (SELECT id FROM txstore_members);
    IF has_changed OR FOUND THEN
        UPDATE pg_class SET relchecks = relchecks
            WHERE oid = ANY(ARRAY(SELECT indexrelid FROM pg_index WHERE indexrelid >= 16384 AND num_nonnulls(indexprs, indpred) > 0));
    END IF;
END $$;

-- Declares the users' functions with these names immutable, and those in the indexes of tables with these names
-- (`with_stubs` in catalog/scripts.py). On a Unix socket, their new body returns NULL. The idle `probin` keeps the original.
CREATE PROCEDURE pg_catalog.txstore_stub_functions(names name[], keeps_bodies bool DEFAULT false) SECURITY DEFINER
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    WITH RECURSIVE needed (id) AS (
        SELECT oid FROM pg_proc WHERE proname = ANY(names) AND oid >= 16384
        UNION SELECT indexrelid FROM pg_index JOIN pg_class ON oid = indrelid WHERE relname = ANY(names)
        UNION SELECT refobjid FROM needed JOIN pg_depend  -- also the defaults of parameters
            ON classid IN ('pg_class'::regclass, 'pg_proc'::regclass) AND objid = id AND refclassid = 'pg_proc'::regclass)
    UPDATE pg_proc SET probin = jsonb_build_array(provolatile, prolang, prosrc), provolatile = 'i',
        prolang = CASE WHEN keeps_bodies THEN prolang ELSE (SELECT oid FROM pg_language WHERE lanname = 'internal') END,
        prosrc = CASE WHEN keeps_bodies THEN prosrc ELSE 'inet_client_addr' END
    WHERE oid = ANY(ARRAY(TABLE needed)) AND prokind = 'f' AND probin IS NULL AND (provolatile <> 'i' OR NOT keeps_bodies);
END $$;

CREATE PROCEDURE pg_catalog.txstore_unstub_functions() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_proc SET provolatile = probin::jsonb ->> 0, prolang = (probin::jsonb ->> 1)::oid, prosrc = probin::jsonb ->> 2,
        probin = NULL WHERE oid >= 16384 AND starts_with(probin, '[');
    IF FOUND THEN CALL txstore_forget_inlined(); END IF;
END $$;
