-- Answers what monitoring tools ask about the server itself. The embedded PostgreSQL's own figures must never show.

-- The store has no WAL, standbys, shared buffers or wraparound, so these return NULL or no rows. An error would not do:
-- a tool gives up at the first one, and PostgreSQL checks the right to call a function even if no row needs it.
DO $$ DECLARE routine record; BEGIN
    FOR routine IN SELECT oid, proretset OR proallargtypes IS NOT NULL AS has_columns FROM pg_proc
        WHERE oid < 12000 AND (oid = 'age(xid)'::regprocedure OR proname ~ ('^(mxid_age|pg_control_checkpoint|pg_current_wal_\w*lsn'
            '|pg_ls_(tmp|archive_status)dir|pg_show_replication_origin_status|pg_stat_get_(archiver|bgwriter_\w+'
            '|buf_alloc|checkpointer_\w+|db_conflict_(?!all)\w+|(xact_)?function_\w+|io|progress_info'
            '|recovery_prefetch|replication_slot|slru|subscription(_stats)?|wal(_receiver|_senders)?))$'))
    LOOP
        CALL txstore_replace(routine.oid, CASE WHEN routine.has_columns THEN 'RETURN' ELSE 'RETURN NULL' END,
            'STABLE', revokes => true);
    END LOOP;
END $$;

-- postgres-exporter 0.17 fails unless it finds a segment. No real one has this name, because timelines begin with 1.
CALL txstore_replace('pg_ls_waldir()', $$RETURN QUERY SELECT repeat('0', 24), 0::int8, NULL::timestamptz$$,
    'STABLE', revokes => true);

-- These describe the SQL server to which the client is connected (`Endpoints` in txstore/protocol/relay.py).
DO $$ DECLARE name text; field text; value text; BEGIN
    FOR name, field, value IN VALUES
        ('inet_client_addr', 'client_address', $v$nullif(split_part(%s, '%%', 1), '')::inet$v$),  -- inet has no scope
        ('inet_server_addr', 'server_address', $v$nullif(split_part(%s, '%%', 1), '')::inet$v$),
        ('inet_server_port', 'server_port', '(%s)::int'),
        ('pg_postmaster_start_time', 'server_start_ms', 'to_timestamp((%s)::float8 / 1000)')
    LOOP
        CALL txstore_replace(format('%I()', name)::regprocedure,
            'RETURN ' || format(value, format('txstore_fact(''endpoints'', %L)::json ->> %L', name, field)),
            'STABLE', revokes => true);
    END LOOP;
END $$;

-- PgHero asks for this. It is volatile, so that planning never calls it.
CALL txstore_replace('pg_stat_get_db_stat_reset_time(oid)', 'RETURN (SELECT stats_reset FROM pg_stat_database WHERE datid = $1)',
    'VOLATILE', revokes => true);
DROP PROCEDURE txstore_replace;

-- A view knows its functions by their ids, so it must be defined again.
DO $$ DECLARE view regclass; BEGIN
    FOR view IN SELECT oid FROM pg_class WHERE relkind = 'v' AND relname ~ '^pg_(stat|replication)'
        AND pg_get_viewdef(oid) ~ 'txstore_real_pg_(stat_get|show_replication)_'
    LOOP
        EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.%s AS %s', view,
            regexp_replace(pg_get_viewdef(view), 'txstore_real_(?=pg_(stat_get|show_replication)_)', '', 'g'));
    END LOOP;
END $$;
