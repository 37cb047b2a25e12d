-- The objects of CREATE STATISTICS. The store keeps their definitions for migrations and dumps, and never computes them.

CREATE FUNCTION pg_catalog.txstore_statistics_id(name text) RETURNS oid STABLE LANGUAGE sql
    RETURN (pg_get_object_address('statistics object', parse_ident(name), '{}')).objid;

-- Continues txstore_describe. The planner simplifies these expressions in the queries of all roles, so they must have no
-- code of a user.
CREATE FUNCTION pg_catalog.txstore_describe_statistics(id oid) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    SELECT json_build_object('sql_name', name,
        'needs', ARRAY(SELECT refobjid::int8 FROM pg_depend WHERE classid = s.tableoid AND objid = id ORDER BY 1),
        'refused', CASE WHEN EXISTS (SELECT FROM pg_depend WHERE classid = s.tableoid AND objid = id AND refobjid >= 16384
                AND refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_type'::regclass))
            THEN 'statistics on an expression with a function, an operator or a type that is not built in' ELSE '' END,
        'script', concat(pg_get_statisticsobjdef(id), '; ALTER STATISTICS ' || name || ' SET STATISTICS ' || stxstattarget,
            txstore_comment('STATISTICS ' || name, obj_description(id, 'pg_statistic_ext'))))
    FROM pg_statistic_ext AS s, format('%s.%I', stxnamespace::regnamespace, stxname) AS name WHERE oid = id); END $$;

-- Detaches the statistics objects from a table, or attaches them again. ANALYZE would evaluate their expressions, which may
-- fail for a row, and so fail the statement that has loaded it.
CREATE PROCEDURE pg_catalog.txstore_toggle_statistics(target regclass) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_statistic_ext SET stxrelid = CASE stxrelid WHEN 0 THEN target::oid ELSE 0 END WHERE stxrelid IN (0, target::oid);
END $$;
