-- Supports materialized views and temporary schemas (planning/creation.py, docs/architecture/sql.md#effects).

-- Only a table takes rows. So a materialized view passes for one while it is filled.
CREATE PROCEDURE pg_catalog.txstore_as_table(view regclass, is_table bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_class SET relkind = CASE WHEN is_table THEN 'r' ELSE 'm' END, relhasrules = NOT is_table WHERE oid = view;
END $$;

-- Until the rollback, its owner may write this materialized view.
CREATE PROCEDURE pg_catalog.txstore_refill(view regclass) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_class SET relkind = 'r', relhasrules = false, relacl = NULL WHERE relkind = 'm' AND oid = view;
END $$;

CREATE PROCEDURE pg_catalog.txstore_populate(view regclass) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN UPDATE pg_class SET relispopulated = true WHERE oid = view; END $$;

CREATE FUNCTION pg_catalog.txstore_check_concurrent_refresh(view regclass, with_data bool) RETURNS void
    STABLE LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF (SELECT relkind <> 'm' FROM pg_class WHERE oid = view) THEN
        RETURN;
    ELSIF (SELECT NOT relispopulated FROM pg_class WHERE oid = view) THEN
        RAISE feature_not_supported USING MESSAGE = 'CONCURRENTLY cannot be used when the materialized view is not populated';
    ELSIF NOT with_data THEN
        RAISE syntax_error USING MESSAGE = 'CONCURRENTLY and WITH NO DATA options cannot be used together';
    ELSIF NOT EXISTS (SELECT FROM pg_index WHERE indrelid = view AND indisunique AND indpred IS NULL AND indexprs IS NULL) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = format('cannot refresh materialized view "%s" concurrently', view),
            HINT = 'Create a unique index with no WHERE clause on one or more columns of the materialized view.';
    END IF;
END $$;

-- CREATE SCHEMA refuses its name. Any role of its session may use it, and planning/creation.py keeps other sessions
-- out.
CREATE PROCEDURE pg_catalog.txstore_create_temp_schema(name name) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET allow_system_table_mods = on AS $$ BEGIN
    IF to_regnamespace(name) IS NULL THEN
        EXECUTE format('CREATE SCHEMA %1$I AUTHORIZATION postgres; GRANT ALL ON SCHEMA %1$I TO PUBLIC', name);
    END IF;
END $$;

-- Until the rollback, the catalogs call these relations temporary. PostgreSQL then refuses to read them.
CREATE PROCEDURE pg_catalog.txstore_show_temporary() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE schema oid; BEGIN
    FOR schema IN SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_temp\d' LOOP
        UPDATE pg_class SET relpersistence = 't' WHERE relnamespace = schema;
    END LOOP;
END $$;

-- Gives our temporary schema the place that PostgreSQL's own would have in this search path, or the last one if code
-- may create objects (routines/run.py).
CREATE FUNCTION pg_catalog.txstore_with_temp_schema(path text, schema regnamespace) RETURNS text STABLE LANGUAGE plpgsql AS $$
DECLARE item text := '(^|,)\s*("pg_temp"|[pP][gG]_[tT][eE][mM][pP])\s*(?=,|$)'; BEGIN
    IF schema IS NULL THEN RETURN path; END IF;
    IF path COLLATE "C" ~ item THEN RETURN regexp_replace(path COLLATE "C", item, '\1' || schema); END IF;
    IF txstore_real_current_setting('txstore.puts_temp_last', true) = 'on' THEN
        RETURN concat_ws(', ', nullif(trim(path), ''), schema);
    END IF;
    RETURN concat_ws(', ', schema, nullif(trim(path), ''));
END $$;

-- Code for which the temporary schema came last must not have given another object the name of a temporary one.
CREATE PROCEDURE pg_catalog.txstore_refuse_namesakes(schema name) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE hidden name; BEGIN
    FOR hidden IN SELECT name FROM (SELECT relname, relnamespace FROM pg_class WHERE oid >= 16384 AND relkind <> 'i'
            UNION SELECT typname, typnamespace FROM pg_type WHERE oid >= 16384 AND typelem = 0) AS objects (name, id)
        WHERE id = to_regnamespace(schema) OR id::regnamespace::text !~ '^pg_'
        GROUP BY name HAVING count(*) > 1 AND bool_or(id = to_regnamespace(schema))
    LOOP
        PERFORM txstore_refuse(format('code that makes a temporary object hide "%s": drop that first', hidden));
    END LOOP;
END $$;

-- PostgreSQL looks only for relations and types in its own temporary schema, and definers rely on that.
-- So nothing else in ours may take the place of another object. A call such as uuid(text) may be a cast.
CREATE FUNCTION pg_catalog.txstore_refuse_hiding(schema oid) RETURNS void STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE functions name[] := ARRAY(SELECT proname FROM pg_proc WHERE oid >= 16384 AND pronamespace = schema);
    types name[] := ARRAY(SELECT typname FROM pg_type WHERE oid >= 16384 AND typnamespace = schema AND typrelid = 0);
    hidden name; BEGIN
    FOR hidden IN SELECT proname FROM pg_proc WHERE proname = ANY(functions || types) AND pronamespace::regnamespace::text !~ '^pg_temp'
        UNION ALL SELECT typname FROM pg_type WHERE typname = ANY(functions) AND typrelid = 0
        UNION ALL SELECT oprname FROM pg_operator WHERE oid >= 16384 AND oprnamespace = schema
    LOOP
        RAISE feature_not_supported USING MESSAGE = format('a temporary function or type named like the function %I: rename it', hidden);
    END LOOP;
    FOR hidden IN WITH objects (class, id, name, home) AS NOT MATERIALIZED (
            SELECT tableoid, oid, collname, collnamespace FROM pg_collation
            UNION ALL SELECT tableoid, oid, cfgname, cfgnamespace FROM pg_ts_config
            UNION ALL SELECT tableoid, oid, dictname, dictnamespace FROM pg_ts_dict)
        SELECT name FROM objects WHERE id >= 16384 AND home = schema
            AND (class, name) IN (SELECT class, name FROM objects WHERE home::regnamespace::text !~ '^pg_temp')
    LOOP
        RAISE feature_not_supported USING MESSAGE = format('a temporary collation or text search object named like %I: rename it', hidden);
    END LOOP;
END $$;

-- Until the rollback, routines with a search path of their own find the temporary schema too.
CREATE PROCEDURE pg_catalog.txstore_search_temp_schema(name name) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE schema oid := to_regnamespace(name); BEGIN
    PERFORM txstore_refuse_hiding(schema);
    UPDATE pg_proc SET proconfig = ARRAY(SELECT CASE WHEN NOT starts_with(each, 'search_path=') THEN each
            ELSE 'search_path=' || txstore_with_temp_schema(substr(each, length('search_path=') + 1), schema) END FROM unnest(proconfig) AS each)
        WHERE oid >= 16384 AND pronamespace <> 'pg_catalog'::regnamespace AND proconfig IS NOT NULL;
END $$;
