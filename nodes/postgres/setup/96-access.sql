-- Decides which of our routines a user can call, and keeps a user's search path out of them
-- (docs/explanation/security.md). A new routine is closed unless it is listed here.

-- A validator compiles any routine under its caller's search path, and the session keeps the result.
REVOKE EXECUTE ON FUNCTION plpgsql_validator, fmgr_sql_validator, fmgr_c_validator, fmgr_internal_validator FROM PUBLIC;

DO $$ DECLARE routine regprocedure; BEGIN
    FOR routine IN SELECT oid FROM pg_proc WHERE proname ~ '^txstore_(?!real_)' AND substr(proname, length('txstore_') + 1) NOT IN (
        -- The replaced built-in functions, casts and views call these.
        'acl_from_json', 'all_settings', 'datemultirange', 'extensions', 'fact', 'has_database_privilege', 'is_custom', 'is_tuning',
        'refuse', 'session', 'setting', 'shares_setting', 'shown_schemas', 'time_words', 'tsmultirange', 'tstzmultirange', 'write_out',
        'write_out_built_in', 'keyed_hash', 'random_block', 'random_bytes', 'repeatable_sample', 'repeatable_uuid', 'is_soft_error',
        'read_date', 'read_time', 'read_timetz', 'read_timestamp', 'read_timestamptz', 'cluster_rows', 'read_clock', 'uuidv1',
        'figures', 'clock_time',
        'ask_session',
        -- These procedures end a client's role, and refuse to run within code.
        'become', 'lend_role',
        -- These come right before and after a client's statement, and refuse that too.
        'forget_plans', 'used_sequences',
        -- This one can do no more than SET.
        'set_local',
        -- We add calls of these to the statements, the code and the tables of users.
        'check_concurrent_refresh', 'fingerprint', 'checkpoint', 'planner', 'record', 'refuse_code', 'styles', 'version', 'without_set',
        'refresh', 'trigrams', 'adapted', 'adapted_statement', 'tokens', 'with_calls', 'run_command', 'call_for',
        'log_ddl', 'is_replayed', 'listen', 'plain_token', 'run_ddl', 'switch_in_code', 'without_all_triggers',
        'truncate', 'truncation', 'without_truncate', 'note_truncation', 'unescaped', 'reset_all', 'set_config', 'has_clause',
        'without_modes', 'set_constraints', 'modes_statement', 'note_modes', 'note_table_lock',
        'is_stop', 'lock_table', 'number_planning', 'refuse_hiding', 'without_concurrently', 'without_invalidation', 'without_lock')
        AND has_function_privilege('public', oid, 'EXECUTE')
    LOOP
        EXECUTE format('REVOKE EXECUTE ON ROUTINE %1$s FROM PUBLIC; GRANT EXECUTE ON ROUTINE %1$s TO txstore', routine);
    END LOOP;

    -- Otherwise a caller could give now() a body of their own within another role's SECURITY DEFINER function.
    -- The exceptions must see the caller's path, so they qualify all their names. txstore_write_out has a wrapper instead.
    FOR routine IN SELECT p.oid FROM pg_proc AS p JOIN pg_language AS l ON l.oid = prolang
        WHERE p.oid >= 12000 AND pronamespace = 'pg_catalog'::regnamespace AND lanname IN ('sql', 'plpgsql')
            AND prosqlbody IS NULL AND concat(proconfig) !~ 'search_path' AND has_function_privilege('public', p.oid, 'EXECUTE')
            AND proname NOT IN ('current_schema', 'current_schemas', 'current_setting', 'pg_show_all_settings', 'txstore_record',
                'txstore_run_command', 'txstore_run_ddl', 'txstore_truncate', 'txstore_version', 'txstore_set_constraints', 'set_config',
                'txstore_write_out', 'pg_input_error_info', 'pg_input_is_valid')
    LOOP
        EXECUTE format('ALTER ROUTINE %s SET search_path = pg_catalog, pg_temp', routine);
    END LOOP;
END $$;

-- Statistics have samples of the rows that a statement has loaded, which the function in any index could read.
DO $$ DECLARE view name; BEGIN
    FOREACH view IN ARRAY '{pg_stats, pg_stats_ext, pg_stats_ext_exprs}'::name[] LOOP
        EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.%I WITH (security_barrier) AS SELECT * FROM (%s) WHERE false',
            view, rtrim(pg_get_viewdef(view::regclass), ';'));
    END LOOP;
END $$;
