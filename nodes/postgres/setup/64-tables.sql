-- Gives the size functions, the statistics of tables and the estimates in pg_class the figures of the shards
-- (docs/architecture/sql.md#statistics-views). monitoring/server/pgwire/table_views.py describes the sets `sizes` and
-- `tables`.

-- Returns a set, or NULL in a statement that may not have one. So code that lists tables still runs.
-- For the key of a relation, it may return only the part of the set that has this key (session/effects.py).
CREATE FUNCTION pg_catalog.txstore_figures(name text, asker text, key text DEFAULT NULL) RETURNS jsonb LANGUAGE plpgsql AS $$ BEGIN
    IF txstore_real_current_setting('txstore.may_read_rows', true) = 'on' AND txstore_is_in_statement()
        AND txstore_session() -> 'pid' IS NOT NULL THEN
        RETURN coalesce(nullif(txstore_real_current_setting(
            'txstore.part_' || name || '_' || split_part(key, '/', 1)::int8 % :'figure_parts', true), '')::jsonb,
            txstore_cluster_rows(name, asker));
    END IF;
    RETURN NULL;
END $$;
-- A user can call it, but not txstore_is_in_statement.
ALTER FUNCTION txstore_figures SECURITY DEFINER SET search_path = pg_catalog, pg_temp;

-- Lists the relations with their keys in these sets. An index has another id in each embedded database.
CREATE VIEW pg_catalog.txstore_relations AS
    SELECT c.oid, c.relkind, coalesce(indrelid::text || '/' || c.relname::text, c.oid::text) COLLATE "C" AS key
    FROM pg_class AS c LEFT JOIN pg_index ON indexrelid = c.oid;
GRANT SELECT ON pg_catalog.txstore_relations TO PUBLIC;

-- These functions are volatile, so that planning never calls them. The figure is an expression of `figures`.
DO $$ DECLARE target regprocedure; set_name text; figure text; function_name name; BEGIN
    FOR target, set_name, figure IN VALUES
        ('pg_relation_size(regclass)', 'sizes', $f$(figures -> 'bytes')::int8$f$),
        ('pg_table_size(regclass)', 'sizes', $f$(figures -> 'table_bytes')::int8$f$),
        ('pg_indexes_size(regclass)', 'sizes', $f$(figures -> 'index_bytes')::int8$f$),
        ('pg_total_relation_size(regclass)', 'sizes', $f$(figures -> 'table_bytes')::int8 + (figures -> 'index_bytes')::int8$f$),
        ('pg_stat_get_live_tuples(oid)', 'sizes', $f$(figures -> 'rows')::int8$f$),
        ('pg_stat_get_numscans(oid)', 'tables', $f$coalesce(figures ->> 'seq_scan', figures ->> 'idx_scan')::int8$f$),
        ('pg_stat_get_tuples_returned(oid)', 'tables', $f$(figures ->> 'seq_tup_read')::int8$f$),
        ('pg_stat_get_tuples_inserted(oid)', 'tables', $f$(figures ->> 'n_tup_ins')::int8$f$),
        ('pg_stat_get_tuples_updated(oid)', 'tables', $f$(figures ->> 'n_tup_upd')::int8$f$),
        ('pg_stat_get_tuples_deleted(oid)', 'tables', $f$(figures ->> 'n_tup_del')::int8$f$)
    LOOP
        function_name := proname FROM pg_proc WHERE oid = target;
        CALL txstore_replace(target, format($body$
            DECLARE figures jsonb; kind "char"; BEGIN
                SELECT txstore_figures(%L, %L, key) -> key, relkind INTO figures, kind FROM txstore_relations WHERE oid = $1;
                RETURN CASE WHEN kind IN ('v', 'c') THEN 0 ELSE %s END;
            END$body$, set_name, function_name, figure), 'VOLATILE STRICT', revokes => true);
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO txstore', target);
    END LOOP;

    FOR target IN SELECT oid FROM pg_proc WHERE oid < 12000 AND proname ~ '^pg_(relation|database|tablespace)_size$' LOOP
        EXECUTE format('ALTER FUNCTION %s RENAME TO %I', target, (SELECT 'txstore_real_' || proname FROM pg_proc WHERE oid = target));
        EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', target);
    END LOOP;
END $$;

CREATE FUNCTION pg_catalog.pg_relation_size(regclass, text) RETURNS int8 STRICT LANGUAGE plpgsql AS $$ BEGIN
    IF $2 NOT IN ('main', 'fsm', 'vm', 'init') THEN
        RAISE invalid_parameter_value USING MESSAGE = 'invalid fork name', HINT = 'Valid fork names are "main", "fsm", "vm", and "init".';
    END IF;
    RETURN pg_relation_size($1) * ($2 = 'main')::int;
END $$;

CREATE FUNCTION pg_catalog.pg_database_size(name) RETURNS int8 STRICT LANGUAGE plpgsql AS $$
DECLARE sizes jsonb := txstore_figures('sizes', 'pg_database_size') -> 'databases'; BEGIN
    IF NOT EXISTS (SELECT FROM pg_database WHERE datname = $1) THEN
        RAISE invalid_catalog_name USING MESSAGE = format('database "%s" does not exist', $1);
    ELSIF NOT sizes ? $1::text THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied for database %s', $1);
    END IF;
    RETURN sizes ->> $1::text;
END $$;

CREATE FUNCTION pg_catalog.pg_database_size(oid) RETURNS int8 STRICT LANGUAGE plpgsql AS $$
DECLARE database name := datname FROM pg_database WHERE oid = $1; BEGIN
    IF database IS NULL THEN
        RAISE undefined_object USING MESSAGE = format('database with OID %s does not exist', $1);
    END IF;
    RETURN pg_database_size(database);
END $$;

-- All data is in pg_default, and PostgreSQL tells everybody the size of the current database's tablespace.
CREATE FUNCTION pg_catalog.pg_tablespace_size(name) RETURNS int8 STRICT LANGUAGE plpgsql AS $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_tablespace WHERE spcname = $1) THEN
        RAISE undefined_object USING MESSAGE = format('tablespace "%s" does not exist', $1);
    END IF;
    RETURN CASE $1 WHEN 'pg_default' THEN txstore_figures('sizes', 'pg_tablespace_size') ->> 'total' END;
END $$;

CREATE FUNCTION pg_catalog.pg_tablespace_size(oid) RETURNS int8 STRICT LANGUAGE plpgsql AS $$
DECLARE tablespace name := spcname FROM pg_tablespace WHERE oid = $1; BEGIN
    IF tablespace IS NULL THEN
        RAISE undefined_object USING MESSAGE = format('tablespace with OID %s does not exist', $1);
    END IF;
    RETURN pg_tablespace_size(tablespace);
END $$;

-- The views keep their columns. Those that do not name the relation come from the set `tables`, or are NULL. The views
-- for `user` and `sys` select from these.
DO $$ DECLARE
    tables text := $q$SELECT c.oid AS relid, nspname AS schemaname, relname, c.oid::text AS key
        FROM pg_class AS c LEFT JOIN pg_namespace AS n ON n.oid = relnamespace WHERE relkind = ANY(%L)$q$;
    indexes text := $q$SELECT indrelid AS relid, indexrelid, nspname AS schemaname, c.relname, i.relname AS indexrelname, key
        FROM pg_index JOIN pg_class AS c ON c.oid = indrelid JOIN pg_class AS i ON i.oid = indexrelid
            JOIN txstore_relations AS r ON r.oid = indexrelid LEFT JOIN pg_namespace AS n ON n.oid = c.relnamespace$q$;
    view name; relations text; names text; figure_columns text;
BEGIN
    FOR view, relations IN VALUES ('pg_stat_all_tables', format(tables, '{r,t,m,p}')), ('pg_stat_all_indexes', indexes),
        ('pg_statio_all_tables', format(tables, '{r,t,m}')), ('pg_statio_all_indexes', indexes),
        ('pg_statio_all_sequences', format(tables, '{S}'))
    LOOP
        SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum),
            string_agg(format('%I %s', attname, atttypid::regtype), ', ') FILTER (WHERE atttypid::regtype NOT IN ('oid', 'name'))
        INTO names, figure_columns FROM pg_attribute WHERE attrelid = view::text::regclass AND attnum > 0;
        EXECUTE format($q$CREATE OR REPLACE VIEW pg_catalog.%I AS SELECT %s FROM %s AS figures, (%s) AS relations,
            jsonb_to_record(coalesce(figures -> key, '{}')) AS shown (%s)$q$, view, names,
            -- A shard has no buffers, so pg_statio needs nothing from the cluster.
            CASE WHEN view ~ '^pg_statio' THEN 'CAST(NULL AS jsonb)' ELSE format('txstore_figures(''tables'', %L)', view) END,
            relations, figure_columns);
    END LOOP;
END $$;

-- Puts the estimates into pg_class, until the rollback. A view in place of that catalog would slow down all tools.
CREATE PROCEDURE pg_catalog.txstore_show_estimates() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE sizes jsonb := txstore_real_current_setting('txstore.rows_sizes'); BEGIN
    UPDATE pg_class AS c SET reltuples = (sizes -> key -> 'rows')::float4, relpages = ceil((sizes -> key -> 'bytes')::numeric / 8192)
    FROM txstore_relations AS r WHERE r.oid = c.oid AND c.oid >= 16384 AND sizes -> key ? 'rows';
END $$;
