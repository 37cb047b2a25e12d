-- Gives the statistics views and functions the rows of the whole cluster (docs/architecture/sql.md#statistics-views).

-- Returns a set of rows (txstore/protocol/statistics_views.py). If the statement has not brought it, this stops the
-- statement as a missing advisory lock does, and the session runs it again with the rows.
CREATE FUNCTION pg_catalog.txstore_cluster_rows(name text, asker text) RETURNS jsonb SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE brought text := nullif(txstore_real_current_setting('txstore.rows_' || name, true), ''); BEGIN
    IF txstore_fact('pid', asker) IS NULL THEN
        RETURN NULL;  -- stored rows are being filled in, and a CHECK that they once passed must not refuse them
    ELSIF txstore_real_current_setting('txstore.may_read_rows', true) IS DISTINCT FROM 'on' OR NOT txstore_is_in_statement() THEN
        PERFORM txstore_refuse(asker || ' in a definition, a materialized view, or a statement that runs a function'
            ' or a trigger of a user: read it in a plain query');
    ELSIF brought IS NOT NULL THEN
        RETURN brought;
    END IF;
    PERFORM txstore_report('needs rows', name, NULL);
    RAISE assert_failure;
END $$;

-- Puts a function in the place of a built-in one that returns records. The new one returns the rows of a set that meet
-- the condition. It is volatile, so that planning never calls it.
CREATE PROCEDURE pg_catalog.txstore_serve(target regprocedure, set_name text, asker text, condition text)
    LANGUAGE plpgsql AS $$
DECLARE function pg_proc := (SELECT p FROM pg_proc AS p WHERE oid = target); columns text; view regclass; BEGIN
    SELECT string_agg(format('%I %s', name, type::regtype), ', ' ORDER BY position) INTO columns
        FROM unnest(function.proargnames, function.proallargtypes, function.proargmodes)
            WITH ORDINALITY AS argument (name, type, mode, position) WHERE mode = 'o';
    EXECUTE format('ALTER FUNCTION %s RENAME TO %I', target, 'txstore_real_' || function.proname);
    EXECUTE format('CREATE FUNCTION pg_catalog.%I(%s) RETURNS SETOF record ROWS 100 LANGUAGE sql AS %L',
        function.proname, pg_get_function_arguments(target), format($body$
            SELECT shown.* FROM jsonb_array_elements(txstore_cluster_rows(%L, %L)) AS item
                LEFT JOIN (SELECT datname, oid FROM pg_database OFFSET 0) AS d ON d.datname = (item ->> 'datname')::name,
                jsonb_to_record(item || jsonb_build_object('datid', d.oid, 'database', d.oid)) AS shown (%s)
            WHERE %s$body$, set_name, asker, columns, condition));
    FOR view IN SELECT oid FROM pg_class WHERE relkind = 'v' AND pg_get_viewdef(oid) ~ ('txstore_real_' || function.proname)
    LOOP
        EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.%s AS %s', view,
            replace(pg_get_viewdef(view), 'txstore_real_' || function.proname, function.proname));
    END LOOP;
END $$;
CALL txstore_serve('pg_stat_get_activity(int)', 'activity', 'pg_stat_activity', '$1 IS NULL OR shown.pid = $1');
CALL txstore_serve('pg_lock_status()', 'locks', 'pg_locks', 'true');
DROP PROCEDURE txstore_serve;

ALTER FUNCTION pg_blocking_pids RENAME TO txstore_real_pg_blocking_pids;
CREATE FUNCTION pg_catalog.pg_blocking_pids(int) RETURNS int[] STRICT LANGUAGE sql AS $$
    SELECT ARRAY(SELECT blocker FROM jsonb_to_recordset(waits) AS wait (pid int, blocker int) WHERE pid = $1)
    FROM txstore_cluster_rows('blockers', 'pg_blocking_pids') AS waits WHERE waits IS NOT NULL $$;

-- Each statement gets new rows, so there is nothing to clear.
ALTER FUNCTION pg_stat_clear_snapshot RENAME TO txstore_real_pg_stat_clear_snapshot;
CREATE FUNCTION pg_catalog.pg_stat_clear_snapshot() RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
