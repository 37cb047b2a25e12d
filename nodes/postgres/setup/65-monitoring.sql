-- What monitors need besides 63-statistics.sql: pg_stat_database, pg_stat_statements, the signals, and the predefined
-- roles for these (docs/architecture/sql.md#statistics-views).

DO $$ DECLARE columns text; BEGIN
    SELECT string_agg(format('%I %s', attname, atttypid::regtype), ', ' ORDER BY attnum) INTO columns
        FROM pg_attribute WHERE attrelid = 'pg_stat_database'::regclass AND attnum > 0;
    -- PostgreSQL also has a row with the id 0 for the shared catalogs. Nothing is counted there.
    EXECUTE format($view$CREATE OR REPLACE VIEW pg_catalog.pg_stat_database AS SELECT shown.*
        FROM (SELECT 0::oid AS oid, NULL::name AS datname UNION ALL SELECT oid, datname FROM pg_database) AS d
            LEFT JOIN jsonb_array_elements(txstore_cluster_rows('databases', 'pg_stat_database')) AS item
                ON (item ->> 'datname')::name = d.datname
            LEFT JOIN (SELECT datid, count(*) FROM pg_stat_get_activity(NULL) GROUP BY datid) AS sessions ON datid = d.oid,
            jsonb_to_record(coalesce(item, '{}') || jsonb_build_object(
                'datid', d.oid, 'datname', d.datname, 'numbackends', coalesce(sessions.count, 0))) AS shown (%s)$view$, columns);
END $$;

-- Has the session carry out an effect with its role's rights, once the statement has succeeded. A user's code may belong
-- to a weaker role, so session/effects.py refuses these effects in a statement that may not read the cluster's rows.
CREATE FUNCTION pg_catalog.txstore_ask_session(kind text, name text, value text, asker text) RETURNS void SECURITY DEFINER
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF txstore_fact('pid', asker) IS NULL OR NOT txstore_is_in_statement()
        OR txstore_real_current_setting('txstore.may_read_rows', true) IS DISTINCT FROM 'on' THEN
        PERFORM txstore_refuse(asker || ' in a definition, a materialized view, or a statement that runs a function'
            ' or a trigger of a user: call it in a plain query');
    ELSIF kind IN ('cancel', 'terminate', 'reset statements') THEN
        PERFORM txstore_report(kind, name, value);
    END IF;
END $$;

ALTER FUNCTION pg_cancel_backend RENAME TO txstore_real_pg_cancel_backend;
ALTER FUNCTION pg_terminate_backend RENAME TO txstore_real_pg_terminate_backend;
CREATE FUNCTION pg_catalog.pg_cancel_backend(int) RETURNS bool STRICT LANGUAGE sql AS $$
    SELECT txstore_ask_session('cancel', $1::text, NULL, 'pg_cancel_backend');
    SELECT EXISTS (SELECT FROM pg_stat_get_activity($1)) $$;
CREATE FUNCTION pg_catalog.pg_terminate_backend(pid int, timeout int8 DEFAULT 0) RETURNS bool STRICT LANGUAGE sql AS $$
    SELECT txstore_refuse('pg_terminate_backend with a timeout: leave it out, and watch pg_stat_activity') WHERE $2 <> 0;
    SELECT txstore_ask_session('terminate', $1::text, NULL, 'pg_terminate_backend');
    SELECT EXISTS (SELECT FROM pg_stat_get_activity($1)) $$;

-- The real pg_stat_statements would count the work of this server. So we write an extension of that name whose functions
-- read the cluster's rows. server/process.py puts it first on the path.
DO $$ DECLARE columns text; script text; BEGIN
    columns := 'userid oid, dbid oid, toplevel bool, queryid int8, query text, plans int8, total_plan_time float8,
        min_plan_time float8, max_plan_time float8, mean_plan_time float8, stddev_plan_time float8, calls int8,
        total_exec_time float8, min_exec_time float8, max_exec_time float8, mean_exec_time float8, stddev_exec_time float8,
        rows int8, shared_blks_hit int8, shared_blks_read int8, shared_blks_dirtied int8, shared_blks_written int8,
        local_blks_hit int8, local_blks_read int8, local_blks_dirtied int8, local_blks_written int8, temp_blks_read int8,
        temp_blks_written int8, shared_blk_read_time float8, shared_blk_write_time float8, local_blk_read_time float8,
        local_blk_write_time float8, temp_blk_read_time float8, temp_blk_write_time float8, wal_records int8, wal_fpi int8,
        wal_bytes numeric, wal_buffers_full int8, jit_functions int8, jit_generation_time float8, jit_inlining_count int8,
        jit_inlining_time float8, jit_optimization_count int8, jit_optimization_time float8, jit_emission_count int8,
        jit_emission_time float8, jit_deform_count int8, jit_deform_time float8, parallel_workers_to_launch int8,
        parallel_workers_launched int8, stats_since timestamptz, minmax_stats_since timestamptz';
    script := format($script$
        CREATE FUNCTION pg_stat_statements(showtext bool, OUT %2$s) RETURNS SETOF record STRICT LANGUAGE sql
            SET search_path = pg_catalog, pg_temp AS $body$
            SELECT shown.* FROM jsonb_array_elements(txstore_cluster_rows('statements', 'pg_stat_statements')) AS item
                JOIN (SELECT datname, oid FROM pg_database OFFSET 0) AS d ON d.datname = (item ->> 'datname')::name,
                jsonb_to_record(CASE WHEN $1 THEN item ELSE item - 'query' END || jsonb_build_object('dbid', d.oid))
                    AS shown (%1$s) $body$;
        CREATE FUNCTION pg_stat_statements_info(OUT dealloc int8, OUT stats_reset timestamptz) LANGUAGE sql
            SET search_path = pg_catalog, pg_temp AS $body$
            SELECT * FROM jsonb_to_recordset(txstore_cluster_rows('statements_info', 'pg_stat_statements_info'))
                AS shown (dealloc int8, stats_reset timestamptz) $body$;
        CREATE FUNCTION pg_stat_statements_reset(
                userid oid DEFAULT 0, dbid oid DEFAULT 0, queryid int8 DEFAULT 0, minmax_only bool DEFAULT false)
            RETURNS timestamptz STRICT LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $body$
            SELECT txstore_refuse('pg_stat_statements_reset with minmax_only: reset all figures') WHERE $4;
            SELECT txstore_ask_session('reset statements', concat($1, ',', $3), name, 'pg_stat_statements_reset')
                FROM (SELECT datname::text FROM pg_database WHERE oid = $2 UNION ALL SELECT NULL WHERE $2 = 0) AS d (name);
            SELECT statement_timestamp() $body$;
        CREATE VIEW pg_stat_statements AS SELECT * FROM pg_stat_statements(true);
        CREATE VIEW pg_stat_statements_info AS SELECT * FROM pg_stat_statements_info();
        GRANT SELECT ON pg_stat_statements, pg_stat_statements_info TO PUBLIC;
        $script$, columns, replace(columns, ',', ', OUT '));
    EXECUTE format('COPY (SELECT %L) TO PROGRAM %L', regexp_replace(script, '\s+', ' ', 'g'),
        'mkdir -p extension && rm -f extension/pg_stat_statements* && cat > extension/pg_stat_statements--1.12.sql');
    COPY (VALUES ('comment = ''track planning and execution statistics of all SQL statements executed'''),
        ('default_version = ''1.12'''), ('relocatable = true'), ('trusted = true'))
        TO PROGRAM 'cat > extension/pg_stat_statements.control';
END $$;

-- Users can be members of these roles, which only the sessions and the SQL servers heed. Here they must open nothing:
-- neither files nor memory, nor the settings, one of which has the key for random values.
REVOKE pg_read_all_settings, pg_stat_scan_tables FROM pg_monitor;
DO $$ DECLARE granted record; BEGIN
    FOR granted IN SELECT * FROM (
            SELECT tableoid, oid, 'FUNCTION ' || oid::regprocedure, grantee FROM pg_proc, aclexplode(proacl)
            UNION SELECT tableoid, oid, oid::regclass::text, grantee FROM pg_class, aclexplode(relacl)
        ) AS entry (class, id, object, grantee) WHERE grantee IN ('pg_monitor'::regrole, 'pg_read_all_stats'::regrole)
    LOOP
        EXECUTE format('REVOKE ALL ON %s FROM %s', granted.object, granted.grantee::regrole);
        DELETE FROM pg_init_privs WHERE (classoid, objoid) = (granted.class, granted.id);  -- 99-last.sql records them anew
    END LOOP;
END $$;
