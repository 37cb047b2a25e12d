-- client/sandbox.py learns of a forbidden statement while that is already running. So PostgreSQL itself must refuse
-- whatever could outlast the connection (docs/architecture/sql.md#functions-and-triggers).

-- Until a session ends, PL/pgSQL keeps the types of variables that the first caller's search path has found.
CREATE PROCEDURE pg_catalog.txstore_recompile() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_proc SET procost = procost WHERE oid >= 16384 AND prosrc ~* 'declare';
END $$;

-- No code runs in the table cache, which has the rows of all users, and whose sessions see each other.
CREATE PROCEDURE pg_catalog.txstore_disable_routine(id regprocedure) SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS $$
    UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'), prosqlbody = NULL, provolatile = 'v',
        prosrc = 'BEGIN RAISE feature_not_supported USING MESSAGE = ''a function of a user in the table cache''; END'
    WHERE oid = id AND prokind <> 'a' $$;

CREATE FUNCTION pg_catalog.txstore_refuse_code(allows_blocks bool) RETURNS void STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE stack text COLLATE "C"; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    IF stack ~ '\n(PL/pgSQL function (?!txstore_\w+\(|inline_code_block )|SQL function "(?!txstore_))'
        OR NOT allows_blocks AND stack ~ '\nPL/pgSQL function inline_code_block ' THEN
        RAISE feature_not_supported USING MESSAGE = 'this command in a function or a DO block';
    END IF;
END $$;

-- Each procedure that works as the superuser begins with that check. Grants keep users from all but txstore_lend_role,
-- which we must call while the transaction has a user's role, and which has the check where it needs it. If the stack
-- has only the procedure's own line, no code has called it.
UPDATE pg_proc SET prosrc = format(CASE lanname WHEN 'sql' THEN 'SELECT txstore_refuse_code(false); %s'
        ELSE E'DECLARE own_stack text; BEGIN GET DIAGNOSTICS own_stack = PG_CONTEXT;'
            ' IF strpos(own_stack, chr(10)) > 0 THEN PERFORM txstore_refuse_code(false); END IF; %s\n; END' END, prosrc)
    FROM pg_language AS l WHERE l.oid = prolang AND prokind = 'p' AND prosecdef AND proname <> 'txstore_lend_role';

-- These use only the catalogs, and are analysed again in each run. The sandbox still sees the statements that call them.
UPDATE pg_proc SET proconfig = proconfig || '{debug_print_parse=off}' WHERE proname IN ('txstore_refuse_code',
    'txstore_mute', 'txstore_unmute', 'txstore_used_sequences', 'txstore_make_immediate', 'txstore_open_tables',
    'txstore_stand_in');

-- No routine of a user may pass for one of ours, or change the schema before txstore_begin_recording.
-- Tools do not see this trigger.
CREATE FUNCTION pg_catalog.txstore_check_ddl() RETURNS event_trigger LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF TG_TAG = 'REFRESH MATERIALIZED VIEW' THEN  -- it changes only rows (txstore_refresh)
        RETURN;
    ELSIF txstore_real_current_setting('log_parameter_max_length') <> '1B' THEN
        PERFORM txstore_refuse_code(true);
    ELSIF txstore_session() ->> 'temp' IS NOT NULL THEN  -- the same code may call a definer next
        PERFORM txstore_refuse_hiding(to_regnamespace(txstore_session() ->> 'temp'));
    END IF;
    IF TG_TAG !~ 'FUNCTION|PROCEDURE|ROUTINE' THEN
        RETURN;
    ELSIF EXISTS (SELECT FROM pg_proc WHERE proname LIKE 'txstore\_%' AND oid >= 16384) THEN
        RAISE feature_not_supported USING MESSAGE = 'a function whose name begins with txstore_';
    END IF;
END $$;
REVOKE EXECUTE ON FUNCTION txstore_check_ddl FROM PUBLIC;
CREATE EVENT TRIGGER txstore_check_ddl ON ddl_command_end EXECUTE FUNCTION txstore_check_ddl();
-- Code could call a routine that it has defined before catalog/bodies.py has bounded its work_mem. So the routine lacks that
-- clause for the rest of the run. The replay defines it with the clause.
CREATE FUNCTION pg_catalog.txstore_bound_memory() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF txstore_real_current_setting('log_parameter_max_length') <> '-1' THEN  -- see txstore_begin_recording
        UPDATE pg_proc SET proconfig = nullif(ARRAY(SELECT each FROM unnest(proconfig) AS each WHERE each !~ '^work_mem='), '{}')
            WHERE oid IN (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_proc'::regclass);
    END IF;
END $$;
REVOKE EXECUTE ON FUNCTION txstore_bound_memory FROM PUBLIC;
CREATE EVENT TRIGGER txstore_bound_memory ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION', 'CREATE PROCEDURE',
    'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE') EXECUTE FUNCTION txstore_bound_memory();
ALTER TABLE pg_event_trigger RENAME TO txstore_real_pg_event_trigger;
CREATE VIEW pg_catalog.pg_event_trigger AS SELECT *, tableoid, '2'::xid AS xmin FROM txstore_real_pg_event_trigger WHERE false;
GRANT SELECT ON pg_catalog.pg_event_trigger TO PUBLIC;
