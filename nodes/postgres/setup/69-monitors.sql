-- Answers what monitoring tools ask about the server itself. The embedded PostgreSQL's own figures must never show.

-- Puts a function with this body in the place of a built-in one, which nobody may call any longer.
CREATE PROCEDURE pg_catalog.txstore_supersede(target regprocedure, body text) LANGUAGE plpgsql AS $$
DECLARE name text := (SELECT proname FROM pg_proc WHERE oid = target);
    -- Some functions have an input and a column of the same name, which PL/pgSQL does not allow.
    arguments text := regexp_replace(pg_get_function_arguments(target), '^(slot_name|subid) ', '');
BEGIN
    EXECUTE format('REVOKE EXECUTE ON FUNCTION %1$s FROM PUBLIC, pg_monitor; ALTER FUNCTION %1$s RENAME TO %2$I',
        target, 'txstore_real_' || name);
    EXECUTE format('CREATE FUNCTION pg_catalog.%I(%s) RETURNS %s STABLE LANGUAGE plpgsql AS %L',
        name, arguments, pg_get_function_result(target), 'BEGIN ' || body || '; END');
END $$;

-- The store has no WAL, standbys, shared buffers or wraparound, so these return NULL or no rows. An error would not do:
-- a tool gives up at the first one, and PostgreSQL checks the right to call a function even if no row needs it.
DO $$ DECLARE routine record; BEGIN
    FOR routine IN SELECT oid, proretset OR proallargtypes IS NOT NULL AS has_columns FROM pg_proc
        WHERE oid < 12000 AND (oid = 'age(xid)'::regprocedure OR proname ~ ('^(mxid_age|pg_control_checkpoint|pg_current_wal_\w*lsn'
            '|pg_ls_(tmp|archive_status)dir|pg_show_replication_origin_status|pg_stat_get_(archiver|bgwriter_\w+'
            '|buf_alloc|checkpointer_\w+|db_conflict_(?!all)\w+|(xact_)?function_\w+|io|progress_info'
            '|recovery_prefetch|replication_slot|slru|subscription(_stats)?|wal(_receiver|_senders)?))$'))
    LOOP
        CALL txstore_supersede(routine.oid, CASE WHEN routine.has_columns THEN 'RETURN' ELSE 'RETURN NULL' END);
    END LOOP;
END $$;

-- postgres-exporter 0.17 fails unless it finds a segment. No real one has this name, because timelines begin with 1.
CALL txstore_supersede('pg_ls_waldir()', $$RETURN QUERY SELECT repeat('0', 24), 0::int8, NULL::timestamptz$$);

-- These describe the SQL server to which the client is connected (`Endpoints` in txstore/protocol/relay.py).
DO $$ DECLARE name text; field text; value text; BEGIN
    FOR name, field, value IN VALUES
        ('inet_client_addr', 'client_address', $v$nullif(split_part(%s, '%%', 1), '')::inet$v$),  -- inet has no scope
        ('inet_server_addr', 'server_address', $v$nullif(split_part(%s, '%%', 1), '')::inet$v$),
        ('inet_server_port', 'server_port', '(%s)::int'),
        ('pg_postmaster_start_time', 'server_start_ms', 'to_timestamp((%s)::float8 / 1000)')
    LOOP
        CALL txstore_supersede(format('%I()', name)::regprocedure,
            'RETURN ' || format(value, format('txstore_fact(''endpoints'', %L)::json ->> %L', name, field)));
    END LOOP;
END $$;

-- PgHero asks for this. It is volatile, so that planning never calls it.
CALL txstore_supersede('pg_stat_get_db_stat_reset_time(oid)', 'RETURN (SELECT stats_reset FROM pg_stat_database WHERE datid = $1)');
ALTER FUNCTION pg_stat_get_db_stat_reset_time VOLATILE;
DROP PROCEDURE txstore_supersede;

-- A view knows its functions by their ids, so it must be defined again.
DO $$ DECLARE view regclass; BEGIN
    FOR view IN SELECT oid FROM pg_class WHERE relkind = 'v' AND relname ~ '^pg_(stat|replication)'
        AND pg_get_viewdef(oid) ~ 'txstore_real_pg_(stat_get|show_replication)_'
    LOOP
        EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.%s AS %s', view,
            regexp_replace(pg_get_viewdef(view), 'txstore_real_(?=pg_(stat_get|show_replication)_)', '', 'g'));
    END LOOP;
END $$;
