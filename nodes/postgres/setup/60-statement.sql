-- Sets what a statement sees of the clock, of its session and of random values, until the rollback. It also begins the
-- counting of effects (60-session.sql). In a dry run, every advisory lock counts as free. A statement that may be
-- repeated has a `random_key` (62-random.sql) and `clock_readings` (61-clock.sql).
CREATE PROCEDURE pg_catalog.txstore_begin_statement(now text, statement_time text, session text, seed text, is_dry_run bool,
        plan_cache_mode text, random_key bytea, clock_readings text)
    SECURITY DEFINER LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE shown text; BEGIN
    shown := txstore_real_set_config('txstore.now', now, true)
        || txstore_real_set_config('txstore.statement_time', statement_time, true)
        || txstore_real_set_config('txstore.session', session, true)
        || txstore_real_set_config('txstore.effects', '0', true)
        || txstore_real_set_config('seed', seed, true)
        || txstore_real_set_config('plan_cache_mode', plan_cache_mode, true);
    IF is_dry_run THEN shown := txstore_real_set_config('txstore.dry_run', 'on', true); END IF;
    IF random_key IS NOT NULL THEN
        shown := txstore_real_set_config('session_preload_libraries', random_key::text, true)
            || txstore_real_set_config('txstore.has_random_key', 'on', true)
            || txstore_real_set_config('txstore.clock_readings', clock_readings, true)
            || txstore_real_set_config('txstore.clock_scans', pg_stat_get_xact_numscans('txstore_clock'::regclass)::text, true);
    END IF;
    DISCARD SEQUENCES;
END $$;

-- Does the work of many SET LOCAL in one command, with its caller's rights. Each item of `settings` has a name and a
-- value, which is null for the default.
CREATE PROCEDURE pg_catalog.txstore_set_local(settings jsonb) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    FOR at IN 0 .. jsonb_array_length(settings) - 1 LOOP
        EXECUTE format('SET LOCAL %I TO %s', settings -> at ->> 0, coalesce(quote_literal(settings -> at ->> 1), 'DEFAULT'));
    END LOOP;
END $$;

-- Makes the session forget the plans within the users' routines of these names, each cut off at a double quote. They come
-- as a JSON array.
CREATE PROCEDURE pg_catalog.txstore_forget_plans(names text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off AS $$ DECLARE listed jsonb := names; BEGIN
    UPDATE pg_proc SET procost = procost WHERE oid >= 16384 AND listed ? split_part(proname, '"', 1);
END $$;

-- A kept row (catalog/kept_rows.py) still has the `xmax` of an earlier run that has locked or changed it. That is the id
-- of a subtransaction or of a multixact. This notes the next id of each kind, before a run begins.
CREATE PROCEDURE pg_catalog.txstore_note_lockers() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    PERFORM txstore_real_set_config('txstore.next_lockers',
        format('{%s, %s}', pg_snapshot_xmax(pg_current_snapshot())::xid, 1 + txstore_real_mxid_age('1')), true);
END $$;

-- Returns whether an `xmax` is from an earlier run. Multixacts are rare, so their ids are below that of the transaction.
-- If they are not, it returns false, which at worst locks more rows.
CREATE FUNCTION pg_catalog.txstore_is_earlier_locker(locker xid) RETURNS bool STABLE SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE next int8[] := nullif(txstore_real_current_setting('txstore.next_lockers', true), ''); id int8; own int8; BEGIN
    IF next IS NULL THEN RETURN false; END IF;
    id := locker::text;
    own := pg_current_xact_id()::xid::text;
    RETURN txstore_real_mxid_age('1') < own AND id < CASE WHEN id >= own THEN next[1] ELSE next[2] END;
END $$;

-- Returns whether an `xmax` names only subtransactions that were rolled back, so that its row is free again. It tells
-- the two kinds of ids apart in the same way.
CREATE FUNCTION pg_catalog.txstore_is_aborted_locker(locker xid) RETURNS bool STABLE SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE id int8 := locker::text; own int8 := pg_current_xact_id()::xid::text; members xid[] := ARRAY[locker];
    epoch int8 := pg_current_xact_id()::text::int8 - own; multixacts int8 := txstore_real_mxid_age('1'); BEGIN
    IF id = 0 OR multixacts >= own OR id > multixacts AND id < own THEN RETURN false; END IF;
    IF id < own THEN members := ARRAY(SELECT xid FROM pg_get_multixact_members(locker)); END IF;
    RETURN (SELECT bool_and(member::text::int8 > own AND pg_xact_status((epoch + member::text::int8)::text::xid8) = 'aborted')
        FROM unnest(members) AS member);
END $$;

-- It would show the texts of other roles, and the names of our prepared statements (client/prepared.py).
REVOKE EXECUTE ON FUNCTION txstore_real_pg_prepared_statement FROM PUBLIC;
