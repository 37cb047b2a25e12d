-- Lists the objects whose ids are among `ids` or above `newest`. The suffix tells overloads apart, and a trigger from a
-- foreign key. Planning the query would take longer than running it.
CREATE FUNCTION pg_catalog.txstore_list_objects(ids oid[], newest oid)
    RETURNS TABLE (id oid, kind text, schema name, word name, owner oid, suffix text) STABLE LANGUAGE plpgsql
    SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $$ BEGIN RETURN QUERY
    SELECT o.*, CASE WHEN o.kind IN ('function', 'procedure', 'aggregate') THEN txstore_arguments(o.id)
        WHEN o.kind = 'trigger' THEN ' trigger' END
    FROM (SELECT * FROM txstore_objects AS o WHERE o.id = ANY(ids)
        UNION SELECT * FROM txstore_objects AS o WHERE o.id > newest) AS o ORDER BY o.id;
END $$;
