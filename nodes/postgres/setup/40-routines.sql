-- Supports the functions, procedures, aggregates and triggers of users
-- (docs/architecture/sql.md#functions-and-triggers).

-- Returns the types of a routine's arguments, which are part of its name in the catalog, or "" for another object.
CREATE FUNCTION pg_catalog.txstore_arguments(id oid) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN coalesce((SELECT '(' || oidvectortypes(proargtypes) || ')' FROM pg_proc WHERE oid = id), '');
END $$;

CREATE FUNCTION pg_catalog.txstore_routine_name(id oid) RETURNS text STABLE LANGUAGE sql
    RETURN (SELECT format('%s.%I', pronamespace::regnamespace, proname) FROM pg_proc WHERE oid = id);

CREATE FUNCTION pg_catalog.txstore_aggregate(p pg_proc) RETURNS text STABLE LANGUAGE plpgsql AS $$
DECLARE modifies jsonb := '{"r": "READ_ONLY", "s": "SHAREABLE", "w": "READ_WRITE"}'; BEGIN RETURN (
    SELECT format('CREATE AGGREGATE %s(%s) (%s)', txstore_routine_name(p.oid),
        coalesce(nullif(pg_get_function_arguments(p.oid), ''), '*'), concat_ws(', ',
        'SFUNC = ' || txstore_routine_name(aggtransfn), 'STYPE = ' || aggtranstype::regtype,
        'SSPACE = ' || nullif(aggtransspace, 0), 'INITCOND = ' || quote_literal(agginitval),
        'FINALFUNC = ' || txstore_routine_name(aggfinalfn), CASE WHEN aggfinalextra THEN 'FINALFUNC_EXTRA' END,
        'FINALFUNC_MODIFY = ' || (modifies ->> aggfinalmodify::text),
        'COMBINEFUNC = ' || txstore_routine_name(aggcombinefn), 'MSFUNC = ' || txstore_routine_name(aggmtransfn),
        'MINVFUNC = ' || txstore_routine_name(aggminvtransfn), 'MSTYPE = ' || nullif(aggmtranstype, 0)::regtype,
        'MSSPACE = ' || nullif(aggmtransspace, 0), 'MINITCOND = ' || quote_literal(aggminitval),
        'MFINALFUNC = ' || txstore_routine_name(aggmfinalfn), CASE WHEN aggmfinalextra THEN 'MFINALFUNC_EXTRA' END,
        'MFINALFUNC_MODIFY = ' || (modifies ->> aggmfinalmodify::text),
        (SELECT format('SORTOP = OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) FROM pg_operator WHERE oid = aggsortop),
        CASE aggkind WHEN 'h' THEN 'HYPOTHETICAL' END,
        'PARALLEL = ' || CASE p.proparallel WHEN 's' THEN 'SAFE' WHEN 'r' THEN 'RESTRICTED' END))
    FROM pg_aggregate WHERE aggfnoid = p.oid); END $$;

-- `body` has what must stay as it is while an index or a generated column holds results of the function.
CREATE FUNCTION pg_catalog.txstore_describe_routine(id oid, kind text) RETURNS json STABLE LANGUAGE plpgsql AS $$
DECLARE name text := txstore_routine_name(id) || txstore_arguments(id); BEGIN RETURN (
    SELECT json_build_object('sql_name', name, 'needs', txstore_needs(id),
        'script', CASE kind WHEN 'aggregate' THEN txstore_aggregate(p)
            ELSE 'CREATE' || substr(txstore_real_pg_get_functiondef(id), length('CREATE OR REPLACE ')) END
            || txstore_comment(CASE kind WHEN 'procedure' THEN 'PROCEDURE ' ELSE 'FUNCTION ' END || name, obj_description(id, 'pg_proc')),
        'overloads', EXISTS (SELECT FROM pg_proc AS o WHERE proname = p.proname
            AND (oid < 16384 OR oid IN (SELECT m.id FROM txstore_members AS m))),
        'body', concat(provolatile, proisstrict, proconfig, prosrc, pg_get_function_sqlbody(id), pg_get_expr(proargdefaults, 0)))
    FROM pg_proc AS p WHERE oid = id); END $$;

CREATE FUNCTION pg_catalog.txstore_describe_trigger(id oid) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    SELECT json_build_object('sql_name', name, 'needs', txstore_needs(id),
        'tables', array_remove(ARRAY[tgrelid::int8, tgconstrrelid::int8], 0::int8),
        'script', concat(pg_get_triggerdef(id), '; ALTER TABLE ' || tgrelid::regclass || CASE tgenabled
                WHEN 'D' THEN ' DISABLE' WHEN 'A' THEN ' ENABLE ALWAYS' WHEN 'R' THEN ' ENABLE REPLICA' END
                || ' TRIGGER ' || quote_ident(tgname),
            txstore_comment('TRIGGER ' || name, obj_description(id, 'pg_trigger'))))
    FROM pg_trigger, format('%I ON %s', tgname, tgrelid::regclass) AS name WHERE oid = id); END $$;

-- Our own routines and queries have public in their search path. So an overload there could take the place of a
-- built-in function that they call, unless its first argument has a type that they never pass.
CREATE PROCEDURE pg_catalog.txstore_refuse_overloads() LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE name text; BEGIN
    FOR name IN SELECT proname FROM pg_proc AS p WHERE oid >= 16384 AND pronamespace = to_regnamespace('public')
        AND (pronargs = 0 OR proargtypes[0] <> ALL('{uuid, float4, money, inet}'::regtype[]::oid[]))
        AND EXISTS (SELECT FROM pg_proc WHERE proname = p.proname AND oid < 16384)
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = p.oid AND deptype = 'e')
    LOOP
        IF name ~ '^(pg_.*|count|sum|octet_length|setval|num_nulls|hash_record_extended|translate)$'
            OR EXISTS (SELECT FROM pg_proc WHERE oid BETWEEN 12000 AND 16383 AND prosrc ~ ('\m' || name || '\(')
                AND concat(proconfig) !~ 'search_path=pg_catalog')
        THEN
            RAISE feature_not_supported USING MESSAGE = format(
                'overloading the built-in function %s in the schema public: use another name or schema', name);
        END IF;
    END LOOP;
END $$;

-- Keeps the triggers of these tables from firing, or those of all tables. It moves their events out of `tgtype`.
CREATE PROCEDURE pg_catalog.txstore_mute(tables regclass[], also_internal bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    WITH muted AS (UPDATE pg_trigger SET tgtype = tgtype << 8 WHERE tgtype < 256 AND (also_internal OR NOT tgisinternal)
        AND (tables IS NULL OR tgrelid = ANY(tables)) RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE muted));
END $$;

CREATE PROCEDURE pg_catalog.txstore_unmute() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    WITH muted AS (UPDATE pg_trigger SET tgtype = tgtype >> 8 WHERE tgtype >= 256 RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE muted));
END $$;

-- The next two functions report to routines/recorder.py. This one gets each row that a statement tries to write.
CREATE FUNCTION pg_catalog.txstore_version(target int8, fields record) RETURNS bool STABLE LANGUAGE plpgsql
    SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'postgres'
    SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    RAISE LOG SQLSTATE 'TX002' USING MESSAGE = fields, DETAIL = target;
    RETURN true;
END $$;

CREATE FUNCTION pg_catalog.txstore_event() RETURNS trigger STABLE LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    RAISE LOG SQLSTATE 'TX004' USING MESSAGE = to_json(ARRAY[
        (SELECT oid::text FROM pg_trigger WHERE tgrelid = TG_RELID AND tgname = TG_NAME), current_user::text, OLD::text, NEW::text]);
    RETURN NULL;
END $$;

-- Drops the CHECKs that call txstore_version (catalog/version_checks.py).
CREATE PROCEDURE pg_catalog.txstore_drop_version_checks() LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ DECLARE target regclass; BEGIN
    FOR target IN SELECT conrelid FROM pg_constraint WHERE conname = '~txstore' AND conrelid <> 0
        AND conbin::text ~ format(':funcid %s ', 'txstore_version'::regproc::oid)
    LOOP
        EXECUTE format('ALTER TABLE %s DROP CONSTRAINT "~txstore"', target);
    END LOOP;
END $$;

-- Stands in for a trigger's REFRESH MATERIALIZED VIEW, and returns false (routines/refreshing.py). The sandbox allows
-- only the statement that it reports. A concurrent refresh would need a temporary table, and gives the same rows.
CREATE FUNCTION pg_catalog.txstore_refresh(view regclass, is_concurrent bool) RETURNS bool STRICT LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE statement text := format('REFRESH MATERIALIZED VIEW %s WITH DATA', view); relation record; BEGIN
    SELECT relname, relkind, relowner INTO relation FROM pg_class WHERE oid = view;
    IF txstore_real_current_setting('debug_print_parse') <> 'on' THEN  -- nobody would watch the view's functions
        RAISE feature_not_supported USING MESSAGE = 'txstore_refresh outside a trigger: use REFRESH MATERIALIZED VIEW';
    ELSIF NOT has_table_privilege(view, 'MAINTAIN') THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied for materialized view %s', relation.relname);
    ELSIF relation.relkind <> 'm' THEN
        RAISE feature_not_supported USING MESSAGE = format('"%s" is not a materialized view', relation.relname);
    ELSIF NOT pg_has_role(relation.relowner, 'USAGE') THEN
        PERFORM txstore_refuse('a trigger that refreshes the view of another role: use a SECURITY DEFINER function of its owner');
    END IF;
    RAISE LOG SQLSTATE 'TX013' USING MESSAGE = view::oid, DETAIL = statement;
    IF is_concurrent THEN PERFORM txstore_check_concurrent_refresh(view, true); END IF;
    EXECUTE statement;
    RETURN false;
END $$;

-- Lets COPY fill these generated columns with their stored values, or ends that. An idle field keeps their kind meanwhile.
-- A virtual column must stay NULL, because PostgreSQL changes its type without looking at the rows.
CREATE PROCEDURE pg_catalog.txstore_toggle_generated(target regclass, columns text[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_attribute SET attgenerated = attinhcount::int::"char", attinhcount = attgenerated::int
        WHERE attrelid = target AND attname = ANY(columns) AND attgenerated <> 'v';
END $$;

-- Does the same for all stored generated columns of several tables.
CREATE PROCEDURE pg_catalog.txstore_toggle_all_generated(tables regclass[]) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ DECLARE target oid; names text[]; BEGIN
    FOR target, names IN SELECT attrelid, array_agg(attname) FROM pg_attribute
        WHERE attrelid = ANY(tables) AND 's' IN (attgenerated, attinhcount::int::"char") GROUP BY attrelid
    LOOP
        CALL txstore_toggle_generated(target, names);
    END LOOP;
END $$;

-- Lists the sequences that the transaction has used. No exception releases their locks.
CREATE PROCEDURE pg_catalog.txstore_used_sequences(OUT ids text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_plan = off AS $$ BEGIN
    SELECT string_agg(DISTINCT relation::text, ' ') INTO ids FROM txstore_real_pg_lock_status()
        WHERE pid = txstore_real_pg_backend_pid() AND relation >= 16384 AND mode = 'RowExclusiveLock';
END $$;

-- PostgreSQL checks each update of a row that its transaction has inserted, as we have all. But under NOT VALID, a row
-- without a parent may change, as long as its key stays. So that check gets the condition of a made-up trigger.
CREATE PROCEDURE pg_catalog.txstore_spare_orphans(key pg_constraint) LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE (SELECT format('CREATE TRIGGER " txstore key" AFTER UPDATE ON %s FOR EACH ROW WHEN (%s) EXECUTE FUNCTION txstore_event()',
            key.conrelid::regclass, string_agg(format('OLD.%1$I::text COLLATE "C" IS DISTINCT FROM NEW.%1$I::text', attname), ' OR '))
        FROM pg_attribute WHERE attrelid = key.conrelid AND attnum = ANY(key.conkey));
    UPDATE pg_trigger SET tgqual = (SELECT tgqual FROM pg_trigger WHERE tgrelid = key.conrelid AND tgname = ' txstore key')
        WHERE tgconstraint = key.oid AND tgfoid = '"RI_FKey_check_upd"'::regproc;
    EXECUTE format('DROP TRIGGER " txstore key" ON %s', key.conrelid::regclass);
END $$;

-- Makes these triggers fire after each statement, and PostgreSQL check these foreign keys and deferrable indexes itself.
CREATE PROCEDURE pg_catalog.txstore_make_immediate(ids oid[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE key pg_constraint; BEGIN
    FOR key IN SELECT * FROM pg_constraint WHERE oid = ANY(ids) AND contype = 'f' AND NOT convalidated LOOP
        CALL txstore_spare_orphans(key);
    END LOOP;
    WITH changed AS (UPDATE pg_trigger SET tgdeferrable = false, tginitdeferred = false,
        tgenabled = CASE WHEN tgisinternal AND tgargs <> 'disabled' THEN 'O' ELSE tgenabled END
        WHERE oid = ANY(ids) OR tgconstraint = ANY(ids) OR tgconstrindid = ANY(ids) RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE changed));
END $$;

-- Makes the session forget its plans for the foreign keys of these tables, so that it reports them again.
CREATE PROCEDURE pg_catalog.txstore_forget_key_plans(tables oid[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(tables);
END $$;

-- Reports the pending events of these deferred triggers, instead of running their functions.
CREATE PROCEDURE pg_catalog.txstore_capture_events(ids oid[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    WITH changed AS (UPDATE pg_trigger SET tgfoid = 'txstore_event'::regproc WHERE oid = ANY(ids) RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE changed));
    EXECUTE format('SET CONSTRAINTS %s IMMEDIATE', (SELECT string_agg(format('%s.%I', connamespace::regnamespace, conname), ',')
        FROM pg_constraint WHERE oid = ANY(ARRAY(SELECT tgconstraint FROM pg_trigger WHERE oid = ANY(ids)))));
END $$;

-- Lets anybody write any row to the tables without its indexes, or ends that. The rows must be deleted by then.
CREATE PROCEDURE pg_catalog.txstore_open_tables(tables regclass[], opens bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_index SET indisready = NOT opens WHERE indrelid = ANY(tables) AND indislive;
    UPDATE pg_attribute SET attidentity = translate(attidentity::text, 'aA', 'Aa')
        WHERE attrelid = ANY(tables) AND attidentity IN ('a', 'A');
    UPDATE pg_class SET relacl = CASE WHEN opens THEN coalesce(relacl, acldefault('r', relowner))
        || makeaclitem(0, relowner, 'SELECT, INSERT, UPDATE, DELETE', false) ELSE relacl[:cardinality(relacl) - 1] END
        WHERE oid = ANY(tables);
END $$;

-- Creates a deferred trigger with the name, the function and the arguments of another one. Its constraint is txstore_ID.
CREATE PROCEDURE pg_catalog.txstore_stand_in(id oid) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE t pg_trigger; BEGIN
    SELECT * INTO t FROM pg_trigger WHERE oid = id;
    EXECUTE format('CREATE CONSTRAINT TRIGGER txstore_%1$s AFTER INSERT OR UPDATE OR DELETE ON %2$s INITIALLY DEFERRED FOR EACH ROW
        WHEN (txstore_real_current_setting(''txstore.event'') = %1$L) EXECUTE FUNCTION txstore_event()', id, t.tgrelid::regclass);
    UPDATE pg_trigger SET tgname = 'txstore_original_' || id WHERE oid = id;
    UPDATE pg_trigger SET tgname = t.tgname, tgfoid = t.tgfoid, tgnargs = t.tgnargs, tgargs = t.tgargs
        WHERE tgrelid = t.tgrelid AND tgname = 'txstore_' || id;
END $$;

-- Makes captured events pending again, for stand-ins. Each row is inserted, updated and deleted, and one of these counts.
-- PostgreSQL will run the function as the role that has done that. Generated columns keep the values that they had.
CREATE PROCEDURE pg_catalog.txstore_queue_events(ids oid[], events json) LANGUAGE plpgsql
    SET search_path = public AS $$
DECLARE tables regclass[] := ARRAY(SELECT DISTINCT tgrelid FROM pg_trigger WHERE oid = ANY(ids));
    rules oid[] := ARRAY(SELECT oid FROM pg_constraint WHERE oid = ANY(txstore_rules(tables, '{}')) AND contype <> 'n');
    id oid; e record; place tid; marking text := 'SET LOCAL txstore.event = %s'; BEGIN
    CALL txstore_suspend(rules);
    CALL txstore_mute(tables, true);
    FOREACH id IN ARRAY ids LOOP CALL txstore_stand_in(id); END LOOP;
    CALL txstore_open_tables(tables, true);
    CALL txstore_toggle_all_generated(tables);
    FOR e IN SELECT t.oid, (pg_identify_object('pg_class'::regclass, tgrelid, 0)).identity AS target,  -- with its schema
            j ->> 1 AS role, j ->> 2 AS old, j ->> 3 AS new, (
            SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
            WHERE attrelid = tgrelid AND attnum > 0 AND NOT attisdropped AND attgenerated = '') AS columns
        FROM json_array_elements(events) WITH ORDINALITY AS a (j, n) JOIN pg_trigger AS t ON t.oid = (j ->> 0)::oid ORDER BY n
    LOOP
        IF e.role <> CURRENT_USER THEN CALL txstore_become(quote_ident(e.role)::regrole); END IF;
        EXECUTE format(marking, CASE WHEN e.old IS NULL THEN e.oid ELSE 0 END);
        EXECUTE format('INSERT INTO %1$s (%2$s) SELECT %2$s FROM CAST($1 AS %1$s) RETURNING ctid', e.target, e.columns)
            INTO place USING coalesce(e.old, e.new);
        IF e.old IS NOT NULL AND e.new IS NOT NULL THEN
            EXECUTE format(marking, e.oid);
            EXECUTE format('UPDATE %1$s SET (%2$s) = (SELECT %2$s FROM CAST($1 AS %1$s) AS r) WHERE ctid = $2 RETURNING ctid',
                e.target, e.columns) INTO place USING e.new, place;
        END IF;
        EXECUTE format(marking, CASE WHEN e.new IS NULL THEN e.oid ELSE 0 END);
        EXECUTE format('DELETE FROM %s WHERE ctid = $1', e.target) USING place;
    END LOOP;
    CALL txstore_become('txstore');
    EXECUTE format(marking, 0);
    CALL txstore_toggle_all_generated(tables);
    CALL txstore_open_tables(tables, false);
    CALL txstore_resume_constraints();
END $$;

-- It would show the names of our cursors (execution/external.py).
REVOKE EXECUTE ON FUNCTION txstore_real_pg_cursor FROM PUBLIC;
