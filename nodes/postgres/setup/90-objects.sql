-- Lists the objects whose ids are among `ids` or above `newest`. The suffix tells overloads apart, and a trigger from a
-- foreign key. Planning the query would take longer than running it.
CREATE FUNCTION pg_catalog.txstore_list_objects(ids oid[], newest oid, first_table_id oid)
    RETURNS TABLE (id oid, kind text, schema name, word name, owner oid, suffix text) STABLE LANGUAGE plpgsql
    SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $$ BEGIN RETURN QUERY
    SELECT o.*, CASE WHEN o.kind IN ('function', 'procedure', 'aggregate') THEN txstore_arguments(o.id)
        WHEN o.kind = 'trigger' THEN ' trigger' END
    FROM (SELECT * FROM txstore_objects AS o WHERE o.id = ANY(ids)
        UNION SELECT * FROM txstore_objects AS o WHERE o.id > newest AND o.id < first_table_id) AS o
    ORDER BY o.id < first_table_id, o.id;
END $$;

-- Returns a text for each table, index or sequence, which changes with any of its rows that txstore_describe or
-- txstore_privileges reads (ddl/descriptions.py). A new index or foreign key does not change that of its table.
CREATE FUNCTION pg_catalog.txstore_row_versions(ids oid[]) RETURNS TABLE (id oid, versions text) STABLE LANGUAGE plpgsql
    SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
    SET enable_hashjoin = off SET enable_mergejoin = off AS $$ BEGIN RETURN QUERY
    SELECT c.oid, concat_ws(' ', c.oid::regclass, indrelid::regclass, i.xmin, i.ctid,
        CASE relkind WHEN 'r' THEN (to_jsonb(c) - '{relhasindex, relhastriggers}'::text[])::text ELSE concat(c.xmin, c.ctid) END,
        CASE relkind WHEN 'S' THEN (SELECT concat(xmin, ctid, pg_get_sequence_data(c.oid)) FROM pg_sequence WHERE seqrelid = c.oid) END,
        (SELECT string_agg(concat(xmin, ctid), '') FROM (
            SELECT xmin, ctid FROM pg_attribute WHERE attrelid = c.oid
            UNION ALL SELECT xmin, ctid FROM pg_attribute WHERE attrelid = indrelid
                AND (attnum = ANY(indkey) OR coalesce(indexprs, indpred) IS NOT NULL)
            UNION ALL SELECT xmin, ctid FROM pg_attrdef WHERE adrelid = c.oid
            UNION ALL SELECT xmin, ctid FROM pg_description WHERE objoid = c.oid
            UNION ALL SELECT xmin, ctid FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid
            UNION ALL SELECT xmin, ctid FROM pg_depend WHERE relkind = 'r' AND refclassid = 'pg_class'::regclass
                AND refobjid = c.oid AND classid::int8 = 'pg_class'::regclass::int8  -- the cast rules out the wrong index
                AND (SELECT true FROM pg_sequence WHERE seqrelid = objid))),
        (SELECT string_agg(concat(xmin, ctid, ARRAY(SELECT description FROM pg_description WHERE objoid = k.oid)), '')
            FROM pg_constraint AS k WHERE conrelid = coalesce(indrelid, c.oid) AND CASE relkind
                WHEN 'i' THEN conindid = c.oid ELSE contype IN ('c', 'n') OR NOT conenforced END))
    FROM pg_class AS c LEFT JOIN LATERAL (SELECT xmin, ctid, indrelid, indkey, indexprs, indpred FROM pg_index
        WHERE indexrelid = c.oid OFFSET 0) AS i ON true
    WHERE c.oid = ANY(ids) AND relkind IN ('r', 'i', 'S');
END $$;

-- Lists each use of an operator or a function that is not built in, in an object's expressions (ddl/reloading.py).
-- Printing cannot name the schema of the operator behind IS DISTINCT FROM and the like, and cannot tell the overloads of
-- one schema apart.
CREATE FUNCTION pg_catalog.txstore_bindings(id oid, OUT operators oid[], OUT functions oid[]) STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off AS $$ BEGIN
    SELECT array_agg(used::oid ORDER BY used) FILTER (WHERE match[1] ~ '^op'),
        array_agg(used::oid ORDER BY used) FILTER (WHERE match[1] !~ '^op') INTO operators, functions FROM (
            SELECT adbin::text FROM pg_attrdef WHERE adrelid = id
            UNION ALL SELECT conbin::text FROM pg_constraint WHERE conrelid = id OR contypid = id
            UNION ALL SELECT concat(indexprs, indpred) FROM pg_index WHERE indexrelid = id
            UNION ALL SELECT ev_action::text FROM pg_rewrite WHERE ev_class = id
            UNION ALL SELECT stxexprs::text FROM pg_statistic_ext WHERE oid = id
            UNION ALL SELECT tgqual::text FROM pg_trigger WHERE oid = id
            UNION ALL SELECT concat(proargdefaults, prosqlbody) FROM pg_proc WHERE oid = id
            UNION ALL SELECT concat_ws(' ', ' :funcid', aggtransfn::oid, aggfinalfn::oid, aggcombinefn::oid,
                aggmtransfn::oid, aggminvtransfn::oid, aggmfinalfn::oid) FROM pg_aggregate WHERE aggfnoid = id
            UNION ALL SELECT typdefaultbin::text FROM pg_type WHERE oid = id) AS trees (tree),
        regexp_matches(tree, ' :(opno|opnos \(o|funcid|aggfnoid|winfnoid) (\d+(?: \d+)*)', 'g') AS match,
        string_to_table(match[2], ' ') AS used
        WHERE used::oid >= 16384;
END $$;
