-- Supports the functions, procedures, aggregates and triggers of users (docs/architecture/8-sql.md).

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

-- `frozen` has what must stay as it is while an index or a generated column holds results of the function.
CREATE FUNCTION pg_catalog.txstore_describe_routine(id oid, kind text) RETURNS json STABLE LANGUAGE plpgsql AS $$
DECLARE name text := txstore_routine_name(id) || txstore_arguments(id); BEGIN RETURN (
    SELECT json_build_object('sql_name', name, 'needs', txstore_needs(id),
        'script', CASE kind WHEN 'aggregate' THEN txstore_aggregate(p)
            ELSE 'CREATE' || substr(pg_get_functiondef(id), length('CREATE OR REPLACE ')) END
            || txstore_comment('ROUTINE ' || name, obj_description(id, 'pg_proc')),
        'frozen', CASE WHEN EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_proc'::regclass AND refobjid = id
            AND (classid = 'pg_class'::regclass OR EXISTS (SELECT FROM pg_attrdef AS d JOIN pg_attribute
                ON (attrelid, attnum) = (adrelid, adnum) WHERE d.oid = objid AND attgenerated <> '')))
            THEN concat(provolatile, proisstrict, prosrc, pg_get_function_sqlbody(id)) ELSE '' END)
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
            OR EXISTS (SELECT FROM pg_proc WHERE oid BETWEEN 12000 AND 16383 AND prosrc ~ ('\m' || name || '\('))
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
