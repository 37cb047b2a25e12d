-- Prepares the database from which each worker's database is copied (server/process.py).
-- Our own objects are in pg_catalog, so that tools do not show them. Those that change something are procedures:
-- a user's statement can call any function, but no procedure of ours (client/sandbox.py).

-- The first role loads definitions and rows. The second has no privileges, and is the login where code may run (30-roles.sql).
CREATE ROLE txstore LOGIN IN ROLE pg_maintain;
CREATE ROLE txstore_login LOGIN;

-- Puts a function with this body in the place of a built-in one, which gets the prefix txstore_real_. Changing the
-- built-in one would have no effect, because PostgreSQL finds its code by its id. If it `revokes`, nobody may call the
-- built-in one any longer. 69-monitors.sql is the last to use this procedure, and drops it.
CREATE PROCEDURE pg_catalog.txstore_replace(
    target regprocedure, body text, attributes text DEFAULT 'STABLE STRICT', revokes bool DEFAULT false) LANGUAGE plpgsql AS $$
DECLARE name text := (SELECT proname FROM pg_proc WHERE oid = target);
    -- Some functions have an input and a column of the same name, which PL/pgSQL does not allow.
    arguments text := regexp_replace(pg_get_function_arguments(target), '^(slot_name|subid) ', '');
BEGIN
    IF revokes THEN
        EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC, pg_monitor', target);
    ELSE
        EXECUTE format('ALTER FUNCTION %s STABLE', target);
    END IF;
    EXECUTE format('ALTER FUNCTION %s RENAME TO %I', target, 'txstore_real_' || name);
    EXECUTE format('CREATE FUNCTION pg_catalog.%I(%s) RETURNS %s %s LANGUAGE plpgsql AS %L',
        name, arguments, pg_get_function_result(target), attributes, 'BEGIN ' || body || '; END');
END $$;

-- The sizes in pg_class count the rows that were loaded, also those that a view hides. Until the rollback, they are
-- those of new relations. The planner then goes by the files.
CREATE PROCEDURE pg_catalog.txstore_hide_sizes() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_class SET relpages = pages, reltuples = tuples, relallvisible = 0, relallfrozen = 0
    FROM (VALUES ('r'::"char", 0, -1), ('m', 0, -1), ('t', 0, -1), ('i', 1, 0)) AS fresh (kind, pages, tuples)
    WHERE oid >= 16384 AND relkind = kind AND (relpages, reltuples) <> (pages, tuples);
END $$;

-- These functions could run hidden statements, change the session, affect other sessions, or keep state in the server.
-- The second group would describe this server instead of the store. client/connection.py reports both as not supported.
DO $$ DECLARE each regprocedure; BEGIN
    FOR each IN SELECT oid FROM pg_proc WHERE proname ~ ('^(set_config|currval|lastval|lo_.*|loread|lowrite|ts_stat'
        '|ts_rewrite|(query|table|cursor|schema|database)_to_xml.*|pg_(try_)?advisory_.*|pg_notify|pg_export_snapshot'
        '|pg_(cancel|terminate)_backend|pg_logical_.*|pg_(restore|clear)_attribute_stats|pg_restore_relation_stats'
        '|brin_.*summarize.*|gin_clean_pending_list|pg_nextoid|setseed)$')
        OR oid = 'age(xid)'::regprocedure OR provolatile <> 'i' AND proname ~ ('^(txid_.*|mxid_age|pg_current_.*'
        '|pg_xact_.*|pg_last_committed_xact|pg_get_multixact_members|pg_stat_(?!get_live_tuples).*|pg_lock_status'
        '|.*_blocking_pids|pg_isolation_.*|inet_(client|server)_.*|system_user|current_query|currtid2|pg_control_.*'
        '|pg_(postmaster_start|conf_load)_time|pg_listening_channels|pg_notification_queue_usage|.*_wal_summar.*'
        '|pg_relation_file.*|pg_filenode_relation|pg_column_(compression|toast_chunk_id)|pg_get_loaded_modules'
        '|pg_tablespace_databases|.*_replication_slot(_advance)?)$')
    LOOP EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', each); END LOOP;
END $$;

-- Returns whether a setting is one of nodes/pgwire/tuning.py.
CREATE FUNCTION pg_catalog.txstore_is_tuning(name text) RETURNS bool IMMUTABLE LANGUAGE sql
    RETURN lower(name COLLATE "C") = ANY(:'tuning_settings'::text[]);

-- Returns whether a setting of this server holds for the store too. The last three lines have what monitors ask for: this
-- server's memory, and features that are off in both. Paths, addresses and the like must never be among them.
CREATE FUNCTION pg_catalog.txstore_shares_setting(name text) RETURNS bool IMMUTABLE LANGUAGE sql
    RETURN txstore_is_tuning(name) OR name ~* ('^(server_.*|max_(function_args|identifier_length|index_keys|prepared_transactions)|block_size'
        '|integer_datetimes|in_hot_standby|is_superuser|lc_.*|timezone.*|(date|interval)style|search_path|bytea_output'
        '|default_text_search_config|standard_conforming_strings|backslash_quote|array_nulls|transform_null_equals'
        '|quote_all_identifiers|xml.*|password_encryption|scram_iterations|session_replication_role'
        '|shared_buffers|autovacuum|archive_mode|wal_level|max_wal_senders|max_worker_processes|logging_collector'
        '|autovacuum_max_workers|max_logical_replication_workers|max_replication_slots'
        '|track_(commit_timestamp|functions|io_timing|wal_io_timing))$');

-- Returns whether a setting is an application's own, such as app.tenant.
CREATE FUNCTION pg_catalog.txstore_is_custom(name text) RETURNS bool IMMUTABLE LANGUAGE sql
    RETURN name ~* '^(?!(txstore|plpgsql|auto_explain)\.)[a-z_][a-z0-9_$]*(\.[a-z_][a-z0-9_$]*)+$';

-- Lists the store's databases, each with its columns of pg_database and a few more (catalog/databases.py).
CREATE TABLE pg_catalog.txstore_databases (facts jsonb, number int8);
ALTER TABLE pg_catalog.txstore_databases OWNER TO txstore;
GRANT SELECT ON pg_catalog.txstore_databases TO PUBLIC;

-- The client's session comes with each statement. It is NULL while PostgreSQL plans, and while rows are filled in.
CREATE FUNCTION pg_catalog.txstore_session() RETURNS json STABLE LANGUAGE sql
    RETURN nullif(current_setting('txstore.session', true), '')::json;

-- Refuses something that PostgreSQL has. A handler may catch the error, but client/sandbox.py still gets the report.
CREATE FUNCTION pg_catalog.txstore_refuse(feature text) RETURNS void STABLE LANGUAGE plpgsql AS $$ BEGIN
    RAISE LOG SQLSTATE 'TX005' USING MESSAGE = feature;
    RAISE feature_not_supported USING MESSAGE = feature;
END $$;

CREATE FUNCTION pg_catalog.txstore_fact(key text, asker text) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF txstore_session() -> key IS NULL AND txstore_session() IS NOT NULL THEN
        PERFORM txstore_refuse(asker || ' outside a session of PostgreSQL''s protocol');
    END IF;
    RETURN txstore_session() ->> key;
END $$;

-- The next three functions do the work of built-in ones that show the search path, and so cannot have a fixed one.
CREATE FUNCTION pg_catalog.txstore_shown_schemas(schemas name[], with_implicit bool) RETURNS name[] STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN ARRAY(SELECT s FROM unnest(schemas) AS s
        WHERE with_implicit OR s !~ '^pg_temp' OR txstore_session() -> 'settings' ->> 'search_path' ~ 'pg_temp');
END $$;

CREATE FUNCTION pg_catalog.txstore_setting(text, bool, callers_path text) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF txstore_is_custom($1) AND txstore_real_current_setting($1, true) <> '' THEN  -- a function has set it
        RETURN txstore_real_current_setting($1);
    ELSIF txstore_has_clause(lower($1 COLLATE "C")) THEN
        RETURN CASE lower($1 COLLATE "C") WHEN 'search_path' THEN callers_path ELSE txstore_real_current_setting($1) END;
    ELSIF txstore_session() -> 'settings' -> lower($1 COLLATE "C") IS NOT NULL THEN
        RETURN txstore_session() -> 'settings' ->> lower($1 COLLATE "C");
    ELSIF txstore_is_custom($1) THEN
        IF $2 OR txstore_session() IS NULL THEN RETURN NULL; END IF;
        RAISE undefined_object USING MESSAGE = format('unrecognized configuration parameter "%s"', $1);
    ELSIF lower($1 COLLATE "C") = 'search_path' THEN
        RETURN callers_path;
    ELSIF txstore_session() IS NULL OR txstore_shares_setting($1) THEN
        RETURN txstore_real_current_setting($1, $2);
    ELSIF ($1 !~* '^txstore\.' OR txstore_session() -> 'settings' -> 'transaction_isolation' IS NOT NULL)  -- all came
        AND txstore_real_current_setting($1, $2) IS NULL THEN
        RETURN NULL;
    END IF;
    PERFORM txstore_refuse(format('the setting %s here; see docs/reference/sql.md', $1));
END $$;

CREATE FUNCTION pg_catalog.txstore_all_settings(callers_path text) RETURNS SETOF pg_settings STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN QUERY WITH known AS MATERIALIZED (
        SELECT ROW(s.*)::pg_settings AS s, own, initial FROM txstore_real_pg_show_all_settings() AS s,
            jsonb_object_field_text((SELECT txstore_session()::jsonb -> 'settings'), lower(s.name COLLATE "C")) AS own,
            jsonb_object_field_text((SELECT txstore_session()::jsonb -> 'initial'), lower(s.name COLLATE "C")) AS initial
        WHERE own IS NOT NULL OR txstore_shares_setting(s.name))
    SELECT shown.* FROM known,
        coalesce(own, CASE (s).name WHEN 'search_path' THEN callers_path END, (s).setting) AS value,
        -- This server's own value must not show as that after a RESET, where the store has another.
        coalesce(initial, CASE
            WHEN (s).context NOT IN ('user', 'superuser') THEN value
            WHEN (s).name = 'synchronous_commit' THEN 'on'
            WHEN (s).name = 'search_path' THEN '"$user", public'
            WHEN (s).name = 'statement_timeout' THEN '0'
            ELSE (s).reset_val END) AS after_reset,
        json_populate_record(s, (
            SELECT json_object_agg(field, CASE
                WHEN written ~ '^\d+ *[a-z]+$' AND (s).unit = 'ms' THEN (extract(epoch FROM written::interval) * 1000)::int8::text
                WHEN written ~ '^\d+ *.B$' AND (s).unit = 'kB' THEN (pg_size_bytes(written) / 1024)::text
                WHEN written ~ '^\d+ *.B$' AND (s).unit = '8kB' THEN (pg_size_bytes(written) / 8192)::text
                ELSE written END)
            FROM (VALUES ('setting', value), ('reset_val', after_reset), ('sourcefile', NULL), ('sourceline', NULL))
                AS fields (field, written))) AS shown;
END $$;

DO $$ DECLARE name text; each record; BEGIN
    CALL txstore_replace('current_database()',
        $b$RETURN (SELECT facts ->> 'datname' FROM txstore_databases WHERE (facts -> 'is_current')::bool)$b$);
    CALL txstore_replace('pg_my_temp_schema()', $b$RETURN coalesce(to_regnamespace(txstore_session() ->> 'temp')::oid, 0)$b$);
    CALL txstore_replace('pg_is_other_temp_schema(oid)',
        $b$RETURN $1::regnamespace::text LIKE 'pg\_temp%' AND $1 <> pg_my_temp_schema()$b$);
    CALL txstore_replace('current_schemas(bool)',
        'RETURN pg_catalog.txstore_shown_schemas(pg_catalog.txstore_real_current_schemas($1), $1)');
    CALL txstore_replace('"current_schema"()', 'RETURN (pg_catalog.current_schemas(false))[1]');
    CALL txstore_replace('pg_backend_pid()', $b$RETURN txstore_fact('pid', 'pg_backend_pid')$b$);
    CALL txstore_replace('pg_client_encoding()', $b$RETURN current_setting('client_encoding')$b$);
    -- A pass computes defaults as the role txstore. These settings come from txstore_set_role.
    FOREACH name IN ARRAY '{current_user, getpgusername}'::text[] LOOP
        CALL txstore_replace(format('%I()', name)::regprocedure, $b$RETURN coalesce(nullif(CURRENT_USER, 'txstore'),
            pg_get_userbyid(nullif(txstore_real_current_setting('txstore.role', true), '')::oid))$b$);
    END LOOP;
    CALL txstore_replace('"session_user"()',
        $b$RETURN pg_get_userbyid(nullif(txstore_real_current_setting('txstore.session_role', true), '')::oid)$b$);
    FOREACH name IN ARRAY '{pg_cursor, pg_prepared_statement}'::text[] LOOP
        CALL txstore_replace(format('%I()', name)::regprocedure, format($b$PERFORM txstore_refuse(
            '%ss, unless a SELECT in an SQL session names it')$b$, name));
    END LOOP;
    CALL txstore_replace('pg_available_extensions()', 'RETURN');
    CALL txstore_replace('pg_available_extension_versions()', 'RETURN');
    CALL txstore_replace('current_setting(text)', 'RETURN pg_catalog.current_setting($1, false)');
    CALL txstore_replace('current_setting(text, bool)', $b$RETURN pg_catalog.txstore_setting($1, $2,
        pg_catalog.txstore_real_current_setting('search_path'))$b$);
    CALL txstore_replace('pg_show_all_settings()', $b$RETURN QUERY SELECT * FROM pg_catalog.txstore_all_settings(
        pg_catalog.txstore_real_current_setting('search_path'))$b$);
    FOR each IN SELECT oid, proargtypes AS types, pronargs AS n FROM pg_proc WHERE proname = 'has_database_privilege' LOOP
        CALL txstore_replace(each.oid, format('RETURN txstore_has_database_privilege(%s, %s, $%s)',
            CASE WHEN each.n = 2 THEN 'CURRENT_USER' WHEN each.types[0] = 'oid'::regtype THEN 'pg_get_userbyid($1)' ELSE '$1' END,
            format(CASE each.types[each.n - 2] WHEN 'text'::regtype THEN '$%s'
                ELSE '(SELECT datname::text FROM pg_database WHERE oid = $%s)' END, each.n - 1), each.n));
    END LOOP;
END $$;
CREATE FUNCTION pg_catalog."user"() RETURNS name STABLE LANGUAGE sql RETURN "current_user"();
CREATE FUNCTION pg_catalog."current_role"() RETURNS name STABLE LANGUAGE sql RETURN "current_user"();
CREATE FUNCTION pg_catalog."current_catalog"() RETURNS name STABLE LANGUAGE sql RETURN current_database();

-- One item has all that a grantor gives a grantee. Only its text can say which privileges are grantable.
CREATE FUNCTION pg_catalog.txstore_acl_from_json(acl jsonb) RETURNS aclitem[] STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF acl = '[]' THEN RETURN acldefault('c', 0); END IF;  -- an empty ACL must still have one dimension
    RETURN CASE WHEN acl <> 'null' THEN ARRAY(SELECT CASE g ->> 3 WHEN '' THEN makeaclitem(grantee, grantor, g ->> 2, false)
        ELSE format('%s=%s%s/%s', grantee::regrole, substring(makeaclitem(0, 10, g ->> 2, false)::text, '=(.*)/'),
            substring(makeaclitem(0, 10, g ->> 3, true)::text, '=(.*)/'), grantor::regrole)::aclitem END
        FROM jsonb_array_elements(acl) AS g, CAST(g ->> 0 AS oid) AS grantee, CAST(g ->> 1 AS oid) AS grantor) END;
END $$;

-- The catalogs show the store's databases, and the system's views use the new functions.
ALTER TABLE pg_database RENAME TO txstore_real_pg_database;
CREATE VIEW pg_catalog.pg_database AS SELECT shown.*, d.tableoid
    FROM txstore_real_pg_database AS d, txstore_databases, jsonb_populate_record(d,
        facts || jsonb_build_object('datacl', txstore_acl_from_json(facts -> 'acl'))) AS shown
    WHERE d.datname = txstore_real_current_database();
GRANT SELECT ON pg_catalog.pg_database TO PUBLIC;
DO $$ DECLARE view regclass; old text; new text; BEGIN
    FOR view, old IN SELECT oid, pg_get_viewdef(oid) FROM pg_class WHERE relkind = 'v' AND relname <> 'pg_database' LOOP
        new := replace(old, 'txstore_real_', '');
        CONTINUE WHEN new = old;
        EXECUTE format('CREATE OR REPLACE VIEW %s AS %s', (pg_identify_object('pg_class'::regclass, view, 0)).identity, new);
    END LOOP;
END $$;

-- Tools look for an object's owner under the id that pg_database shows. The other embedded databases are only copies.
ALTER TABLE pg_shdepend RENAME TO txstore_real_pg_shdepend;
CREATE VIEW pg_catalog.pg_shdepend AS SELECT d.oid AS dbid, classid, objid, objsubid, refclassid, refobjid, deptype, s.tableoid
    FROM txstore_real_pg_shdepend AS s JOIN txstore_real_pg_database AS here ON here.oid = s.dbid, pg_database AS d
    WHERE here.datname = txstore_real_current_database() AND d.datname = current_database() AND refobjid <> to_regrole('txstore');
GRANT SELECT ON pg_catalog.pg_shdepend TO PUBLIC;

-- The clock shows the time of txstore's transaction. It is NULL while stored rows are filled in, so that a CHECK which
-- they once passed cannot refuse them now.
DO $$ DECLARE name text; type text; BEGIN
    FOREACH name IN ARRAY '{now, transaction_timestamp}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION %I RENAME TO %I', name, 'txstore_real_' || name);
    END LOOP;
    FOR name, type IN VALUES ('now', 'timestamptz'), ('transaction_timestamp', 'timestamptz'),
        ('current_timestamp', 'timestamptz'), ('current_date', 'date'),
        ('current_time', 'timetz'), ('localtimestamp', 'timestamp'), ('localtime', 'time')
    LOOP
        EXECUTE format($f$CREATE FUNCTION pg_catalog.%I() RETURNS %s STABLE LANGUAGE plpgsql AS
            'BEGIN RETURN timestamptz_in(textout(nullif(txstore_real_current_setting(''txstore.now'', true), '''')), 0, -1);
            END'$f$, name, type);
        CONTINUE WHEN name !~ '^(current_time|localtime)';
        EXECUTE format('CREATE FUNCTION pg_catalog.%1$I(int) RETURNS %2$s STABLE LANGUAGE sql RETURN %2$I(%1$I(), least($1, 6))',
            name, type);
    END LOOP;
END $$;
CALL txstore_replace('statement_timestamp()',
    $$RETURN CASE WHEN now() IS NOT NULL THEN txstore_real_current_setting('txstore.statement_time')::timestamptz END$$);
CALL txstore_replace('age(timestamp)', 'RETURN age(now()::date::timestamp, $1)');
CALL txstore_replace('age(timestamptz)', 'RETURN age(now()::date::timestamptz, $1)');

-- Writes out 'now', 'today' and the like by that clock. A date has no hyphens, because after a time they mean a zone.
CREATE FUNCTION pg_catalog.txstore_time_words() RETURNS text IMMUTABLE LANGUAGE sql
    RETURN '(?i)\m(?:now|today|tomorrow|yesterday)\M(?:\(\))?';
CREATE FUNCTION pg_catalog.txstore_write_out(value text) RETURNS text STABLE LANGUAGE plpgsql SET DateStyle = 'ISO' AS $$
DECLARE word pg_catalog.text; days int; BEGIN
    FOR word, days IN VALUES ('now', NULL), ('yesterday', -1), ('today', 0), ('tomorrow', 1) LOOP
        value := regexp_replace(value, '\m' || word || '\M(\(\))?',
            coalesce(to_char(now()::date + days, 'YYYYMMDD'), now()::text), 'gi');
    END LOOP;
    RETURN value;
END $$;

-- Does that only where `type` reads such a word as a time, which shows in the error that another word causes there.
CREATE FUNCTION pg_catalog.txstore_write_out(value text, type regtype) RETURNS text STABLE LANGUAGE plpgsql AS $$
DECLARE words pg_catalog.text := txstore_time_words(); at int := 0; word pg_catalog.text; BEGIN
    IF now() IS NULL THEN
        RETURN NULL;
    ELSIF type::oid < 16384 AND EXISTS (SELECT FROM pg_cast WHERE castsource = 'text'::regtype AND casttarget = type) THEN  -- see below
        RETURN CASE WHEN (txstore_real_pg_input_error_info(value, type::text)).sql_error_code = '22007' THEN value
            ELSE txstore_write_out(value) END;
    ELSIF txstore_real_pg_input_is_valid(regexp_replace(value, words, 'x', 'g'), type::text) THEN
        RETURN value;
    END IF;
    LOOP
        at := regexp_instr(value, words, at + 1);
        EXIT WHEN at = 0;
        word := regexp_substr(value, words, at);
        IF (txstore_real_pg_input_error_info(overlay(value PLACING 'x' FROM at), type::text)).sql_error_code = '22007' THEN
            value := overlay(value PLACING txstore_write_out(word) FROM at FOR length(word));
        END IF;
    END LOOP;
    RETURN value;
END $$;

-- Gives it a fixed search path, which would not suit the CHECK of a user's domain.
CREATE FUNCTION pg_catalog.txstore_write_out_built_in(value text, type regtype) RETURNS text STABLE LANGUAGE sql
    SET search_path = pg_catalog, pg_temp RETURN txstore_write_out(value, type);

-- The casts from texts to times do it too. Each body is analysed before its cast exists, and so has the built-in one.
-- A function has the name of its type, so that `date(word)` stays a cast.
DO $$ DECLARE type regtype; name text; source text; BEGIN
    FOR type, name IN SELECT oid, CASE typtype WHEN 'm' THEN 'txstore_' ELSE '' END || typname FROM pg_type
        WHERE typname ~ '^_?(date|time(stamp)?(tz)?|(date|ts|tstz)(multi)?range)$'
    LOOP
        EXECUTE format('CREATE FUNCTION pg_catalog.%1$I(text) RETURNS %2$s STABLE LANGUAGE sql
            RETURN CASE WHEN $1 ~ txstore_time_words() THEN txstore_write_out_built_in($1, %2$L) ELSE $1 END::%2$s', name, type);
        FOREACH source IN ARRAY '{text, varchar}'::text[] LOOP
            EXECUTE format('CREATE CAST (%s AS %s) WITH FUNCTION %I(text)', source, type, name);
        END LOOP;
        EXECUTE format('CREATE FUNCTION pg_catalog.%1$I(bpchar) RETURNS %2$s STABLE LANGUAGE sql RETURN $1::text::%2$s;
            CREATE CAST (bpchar AS %2$s) WITH FUNCTION %1$I(bpchar)', name, type);
    END LOOP;
END $$;

-- PL/pgSQL, json_to_record and others convert texts without a cast. So these input functions can replace the built-in
-- ones (planning/time_input.py). CREATE FUNCTION would refuse their first argument.
DO $$ DECLARE type name; options text; BEGIN
    FOREACH type IN ARRAY '{date, time, timetz, timestamp, timestamptz}'::name[] LOOP
        options := CASE WHEN type <> 'date' THEN ', 0, typmod' END;
        EXECUTE format($f$CREATE FUNCTION pg_catalog.txstore_read_%1$s(value text, typmod int) RETURNS %1$s STABLE LANGUAGE plpgsql
            AS $b$ DECLARE result %1$s; BEGIN
                result := %1$s_in(textout(value)%2$s);
                IF value ~* 'now|day|tomorrow' AND now() IS NOT NULL THEN
                    result := %1$s_in(textout(txstore_write_out(value))%2$s);
                END IF;
                RETURN result;
            EXCEPTION WHEN data_exception THEN
                RAISE LOG SQLSTATE 'TX012';
                RAISE;
            END $b$ $f$, type, options);
        EXECUTE format('CREATE FUNCTION pg_catalog.txstore_%1$s_in(text, oid, int) RETURNS %1$s STABLE STRICT LANGUAGE sql
            SET debug_print_parse = off SET debug_print_plan = off AS $b$SELECT NULL::%1$s$b$', type);
        UPDATE pg_proc SET proargtypes = (SELECT proargtypes FROM pg_proc WHERE proname = 'time_in'),
                prosrc = format('SELECT pg_catalog.txstore_read_%s(pg_catalog.textin($1), $3)', type)
            WHERE proname = format('txstore_%s_in', type);
    END LOOP;
END $$;

-- Holds until the rollback. They are slower, and raise an error where the built-in ones may only report it.
CREATE PROCEDURE pg_catalog.txstore_replace_time_input() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    UPDATE pg_type SET typinput = format('txstore_%s_in', typname)::regproc
    WHERE oid = ANY('{date, time, timetz, timestamp, timestamptz}'::regtype[]);
END $$;

-- So the tests of a text catch that error, unless it comes from the CHECK of a domain. They must see the caller's search
-- path, and so qualify their names. The built-in function would take a plain variable for a constant, and keep its type.
ALTER FUNCTION pg_input_error_info RENAME TO txstore_real_pg_input_error_info;
ALTER FUNCTION pg_input_is_valid RENAME TO txstore_real_pg_input_is_valid;
CREATE FUNCTION pg_catalog.pg_input_error_info(value text, type_name text,
        OUT message text, OUT detail text, OUT hint text, OUT sql_error_code text) STABLE STRICT LANGUAGE plpgsql AS $$
DECLARE info pg_catalog.record; stack pg_catalog.text; BEGIN
    info := pg_catalog.txstore_real_pg_input_error_info(value, pg_catalog.concat(type_name));
    message := info.message; detail := info.detail; hint := info.hint; sql_error_code := info.sql_error_code;
EXCEPTION WHEN data_exception THEN
    GET STACKED DIAGNOSTICS message = MESSAGE_TEXT, detail = PG_EXCEPTION_DETAIL, hint = PG_EXCEPTION_HINT,
        sql_error_code = RETURNED_SQLSTATE, stack = PG_EXCEPTION_CONTEXT;
    IF NOT pg_catalog.txstore_is_soft_error(stack, value, pg_catalog.regtype(type_name)) THEN RAISE; END IF;
    IF pg_catalog.texteq(detail, '') THEN detail := NULL; END IF;
    IF pg_catalog.texteq(hint, '') THEN hint := NULL; END IF;
END $$;
CREATE FUNCTION pg_catalog.pg_input_is_valid(text, text) RETURNS bool STABLE STRICT LANGUAGE plpgsql AS $$ BEGIN
    RETURN (pg_catalog.pg_input_error_info($1, $2)).message IS NULL;
END $$;
CREATE FUNCTION pg_catalog.txstore_is_soft_error(stack text, value text, type regtype) RETURNS bool STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN stack ~ '^(PL/pgSQL assignment [^\n]*\n)?PL/pgSQL function txstore_read_(date|time)' AND NOT EXISTS (
        SELECT FROM pg_type WHERE oid = type AND CASE typtype WHEN 'd' THEN pg_input_is_valid(value, typbasetype::regtype::text) END);
END $$;

CREATE TABLE pg_catalog.txstore_loaded (name text PRIMARY KEY, entry jsonb NOT NULL);
ALTER TABLE pg_catalog.txstore_loaded OWNER TO txstore;

-- Lists the cached tables (execution/table_cache.py). `changes` counts rows since the last VACUUM.
CREATE TABLE pg_catalog.txstore_cached (
    relation regclass, id int8 PRIMARY KEY, version int8, changed_ts int8, pages int8, changes int8);
ALTER TABLE pg_catalog.txstore_cached OWNER TO txstore;

-- Returns how many rows and index entries of a cached table this backend has read, and counts until the transaction ends.
CREATE FUNCTION pg_catalog.txstore_rows_read(cached regclass) RETURNS int8 SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$ BEGIN
    SET LOCAL track_counts = on;
    RETURN (SELECT sum(pg_stat_get_xact_tuples_returned(id) + pg_stat_get_xact_tuples_fetched(id))
        FROM (SELECT cached::oid UNION ALL SELECT indexrelid FROM pg_index WHERE indrelid = cached) AS relations (id));
END $$;

-- Takes over a database, unless the session of a worker that was killed is still working in it.
-- Every routine with SECURITY DEFINER fixes its search path, because a user's type could take the place of a function.
CREATE PROCEDURE pg_catalog.txstore_claim(OUT is_claimed bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' AS $$ BEGIN
    PERFORM txstore_real_pg_terminate_backend(pid) FROM txstore_real_pg_stat_get_activity(NULL)
        JOIN txstore_real_pg_database AS d ON d.oid = datid
        WHERE datname = txstore_real_current_database() AND pid <> txstore_real_pg_backend_pid()
            AND usesysid IN ('txstore'::regrole, 'txstore_login'::regrole);
    PERFORM txstore_real_pg_advisory_lock(0);
    is_claimed := true;
EXCEPTION WHEN lock_not_available THEN is_claimed := false;
END $$;

-- txstore checks foreign keys, because this database lacks most rows. PostgreSQL only carries out their actions.
CREATE PROCEDURE pg_catalog.txstore_disable_fk_checks() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE each record; BEGIN
    FOR each IN SELECT tgrelid::regclass, tgname FROM pg_trigger
        WHERE tgisinternal AND tgenabled <> 'D' AND tgfoid::regproc::text ~ 'RI_FKey_(check|noaction)'
    LOOP EXECUTE format('ALTER TABLE %s DISABLE TRIGGER %I', each.tgrelid, each.tgname); END LOOP;
END $$;

-- Disables or enables the triggers of one key on one of its sides (ddl/key_triggers.py). `tgenabled` cannot tell who has
-- disabled a trigger, so `tgargs` does. PostgreSQL does not read that for a trigger without arguments.
-- Code leaves the check of children to its replay, because PostgreSQL would take the loaded orphans for new rows.
CREATE FUNCTION pg_catalog.txstore_switch_side(id oid, is_child_side bool, disables bool) RETURNS void
    SECURITY DEFINER LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    WITH changed AS (
        UPDATE pg_trigger SET tgenabled = CASE WHEN disables OR is_child_side AND txstore_is_replayed() THEN 'D' ELSE 'O' END,
            tgargs = CASE WHEN disables THEN 'disabled' ELSE '' END::bytea
        WHERE tgconstraint = id AND (tgargs = 'disabled') <> disables
            AND starts_with(tgname, 'RI_ConstraintTrigger_c_') = is_child_side RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE changed));
    UPDATE pg_constraint SET convalidated = false WHERE oid = id AND convalidated AND disables;
END $$;

CREATE PROCEDURE pg_catalog.txstore_switch_key(child regclass, key name, is_child_side bool, disables bool)
    SECURITY DEFINER LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    PERFORM txstore_switch_side(oid, is_child_side, disables) FROM pg_constraint WHERE conrelid = child AND conname = key;
END $$;

CREATE PROCEDURE pg_catalog.txstore_switch_keys(target oid, disables bool) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE key pg_constraint; BEGIN
    FOR key IN SELECT * FROM pg_constraint WHERE contype = 'f' AND target IN (conrelid, confrelid) LOOP
        IF key.conrelid = target THEN PERFORM txstore_switch_side(key.oid, true, disables); END IF;
        IF key.confrelid = target THEN PERFORM txstore_switch_side(key.oid, false, disables); END IF;
    END LOOP;
END $$;

-- Foreign keys act in the order of their triggers' names. That must follow their `entry` ids, not the order of loading.
CREATE PROCEDURE pg_catalog.txstore_order_actions(child regclass, key name, entry int8) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE each record; BEGIN
    FOR each IN SELECT oid, tgrelid::regclass, tgname FROM pg_trigger WHERE starts_with(tgname, 'RI_ConstraintTrigger_a_')
        AND tgconstraint = (SELECT oid FROM pg_constraint WHERE conrelid = child AND conname = key)
    LOOP EXECUTE format('ALTER TRIGGER %I ON %s RENAME TO "RI_ConstraintTrigger_a_%s_%s"',
        each.tgname, each.tgrelid, lpad(entry::text, 20, '0'), each.oid); END LOOP;
END $$;

-- Keeps ALTER TABLE from checking the existing foreign keys again.
CREATE PROCEDURE pg_catalog.txstore_invalidate_fks() SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS
    $$ UPDATE pg_constraint SET convalidated = false WHERE contype = 'f' AND oid >= 16384 $$;

-- PostgreSQL accepts some foreign keys with a generic operator that it cannot check, such as one on varchar(3)[].
-- No worker could load them, or even drop them. So this adds such `keys` once more, as a worker will.
CREATE PROCEDURE pg_catalog.txstore_try_foreign_keys(keys oid[]) LANGUAGE plpgsql AS $$ DECLARE each record; BEGIN
    FOR each IN SELECT oid, conname, conrelid::regclass FROM pg_constraint WHERE oid = ANY(keys) AND EXISTS (
        SELECT FROM pg_operator AS o JOIN pg_type AS t ON t.oid = oprleft WHERE o.oid = ANY(conpfeqop) AND typtype = 'p')
    LOOP BEGIN
        EXECUTE format('ALTER TABLE %s ADD %s', each.conrelid,
            regexp_replace(pg_get_constraintdef(each.oid), ' NOT VALID$', ''));
    EXCEPTION WHEN syntax_error_or_access_rule_violation THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'the foreign key %I, whose types PostgreSQL cannot compare: leave out their length or precision', each.conname);
    END; END LOOP;
END $$;

-- Lets the comments and the dependencies of an object follow its new id. `class` is the catalog that has the object.
CREATE PROCEDURE pg_catalog.txstore_move_references(class regclass, was oid, becomes oid) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE here oid := (SELECT oid FROM txstore_real_pg_database WHERE datname = txstore_real_current_database()); BEGIN
    UPDATE pg_description SET objoid = becomes WHERE (classoid, objoid) = (class, was);
    UPDATE pg_depend SET objid = becomes WHERE (classid, objid) = (class, was);
    UPDATE pg_depend SET refobjid = becomes WHERE (refclassid, refobjid) = (class, was);
    UPDATE txstore_real_pg_shdepend SET objid = becomes WHERE (dbid, classid, objid) = (here, class, was);
END $$;

-- Gives a new type the object id `id`, and its array the next one. Nothing uses them yet.
CREATE PROCEDURE pg_catalog.txstore_renumber(target regtype, id int8) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE was oid; becomes oid; BEGIN
    FOR was, becomes IN VALUES (target::oid, id), ((SELECT typarray FROM pg_type WHERE oid = target), id + 1) LOOP
        UPDATE pg_type SET oid = becomes WHERE oid = was;
        UPDATE pg_enum SET enumtypid = becomes WHERE enumtypid = was;
        UPDATE pg_constraint SET contypid = becomes WHERE contypid = was;
        CALL txstore_move_references('pg_type', was, becomes);
    END LOOP;
    UPDATE pg_type SET typarray = id + 1 WHERE oid = id::oid;
    UPDATE pg_type SET typelem = id WHERE oid = (id + 1)::oid;
    UPDATE pg_class SET reltype = id WHERE oid = (SELECT typrelid FROM pg_type WHERE oid = id::oid);
END $$;

-- Does the same for the row type of a new table or view, unless the tree of one of its own expressions has the old id.
CREATE PROCEDURE pg_catalog.txstore_renumber_row(target regclass, id int8) LANGUAGE plpgsql AS $$
DECLARE type pg_type := (SELECT t FROM pg_class AS c JOIN pg_type AS t ON t.oid = reltype WHERE c.oid = target); BEGIN
    PERFORM FROM (SELECT conbin FROM pg_constraint WHERE conrelid = target
        UNION ALL SELECT adbin FROM pg_attrdef WHERE adrelid = target) AS own (tree)
        WHERE tree ~ format(' (%s|%s) ', type.oid, type.typarray);
    IF NOT FOUND THEN CALL txstore_renumber(type.oid, id); END IF;
END $$;

CREATE FUNCTION pg_catalog.txstore_as_tree(text) RETURNS pg_node_tree IMMUTABLE STRICT LANGUAGE internal AS 'textsend';

-- Replaces a constant such as 'name'::regclass in a tree, which has its bytes with or without signs.
CREATE FUNCTION pg_catalog.txstore_with_new_id(tree text, was oid, becomes oid) RETURNS pg_node_tree STRICT LANGUAGE plpgsql AS $$
DECLARE old text := '(:consttype 2205 [^}]*\[)'; new text := '\1'; byte int; BEGIN
    FOR at IN REVERSE 3..0 LOOP
        byte := get_byte(oidsend(was), at);
        old := format('%s (?:%s|%s)', old, byte, byte - 256);
        new := format('%s %s', new, get_byte(oidsend(becomes), at));
    END LOOP;
    RETURN txstore_as_tree(CASE WHEN strpos(tree, ':consttype 2205 ') = 0 THEN tree ELSE regexp_replace(tree, old || ' ', new || ' ', 'g') END);
END $$;

-- Gives a new table the object id that it has on all nodes, because applications store such ids, and lock by them.
-- A session cannot lose a relation that it has just created. So the old id remains as an empty view, which is dropped.
CREATE PROCEDURE pg_catalog.txstore_renumber_table(target regclass, becomes oid) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
    SET debug_print_parse = off AS $$
DECLARE was oid := target; renumbered pg_class; BEGIN
    WITH columns AS (UPDATE pg_attribute SET attrelid = becomes WHERE attrelid = was)
    UPDATE pg_class SET relname = 'txstore_renumbered', relnamespace = 'pg_catalog'::regnamespace, relkind = 'v', relam = 0,
        relfilenode = 0, relnatts = 0, relchecks = 0, reltype = 0, reltoastrelid = 0, relhasrules = false, relhasindex = false
        WHERE oid = was RETURNING OLD.* INTO renumbered;
    renumbered.oid := becomes;
    INSERT INTO pg_class SELECT renumbered.*;
    UPDATE pg_type SET typrelid = becomes WHERE oid = renumbered.reltype;
    UPDATE pg_attrdef SET adrelid = becomes, adbin = txstore_with_new_id(adbin, was, becomes) WHERE adrelid = was;
    UPDATE pg_constraint SET conrelid = becomes, conbin = txstore_with_new_id(conbin, was, becomes) WHERE conrelid = was;
    UPDATE pg_index SET indrelid = becomes WHERE indrelid = was;
    UPDATE pg_rewrite SET ev_class = becomes WHERE ev_class = was;
    CALL txstore_move_references('pg_class', was, becomes);
    DROP VIEW txstore_renumbered;
END $$;

-- Does the same for a new schema, which is still empty. pgAdmin finds everything in it by that id.
CREATE PROCEDURE pg_catalog.txstore_renumber_schema(target regnamespace, becomes oid) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_namespace SET oid = becomes WHERE oid = target;
    CALL txstore_move_references('pg_namespace', target, becomes);
END $$;

-- Returns the ids of all that may refuse a stored row of these tables: their CHECKs and indexes, each NOT NULL that is
-- NOT VALID, and the constraints of all domains but the `spared` ones.
CREATE FUNCTION pg_catalog.txstore_rules(tables regclass[], spared regtype[]) RETURNS oid[] STABLE LANGUAGE sql
    RETURN ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = ANY(tables)
        UNION ALL SELECT oid FROM pg_constraint WHERE conrelid = ANY(tables)
            AND (contype = 'c' OR contype = 'n' AND NOT convalidated)
        UNION ALL SELECT oid FROM pg_constraint WHERE conrelid = 0 AND oid >= 16384 AND contypid <> ALL(spared));

-- Suspends such rules, and the triggers of users, until `txstore_resume` or the rollback. A domain ignores `conenforced`, but skips a constraint of
-- an unknown kind. An update of pg_class makes the session read a table's definition again.
CREATE PROCEDURE pg_catalog.txstore_suspend(ids oid[]) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    CALL txstore_mute(NULL, false);
    UPDATE pg_constraint SET conenforced = false,
        contype = CASE WHEN conrelid = 0 AND contype = 'c' THEN '-' ELSE contype END WHERE oid = ANY(ids);
    UPDATE pg_type SET typnotnull = false WHERE oid IN (SELECT contypid FROM pg_constraint WHERE oid = ANY(ids));
    UPDATE pg_attribute SET attnotnull = false
        WHERE (attrelid, attnum) IN (SELECT conrelid, conkey[1] FROM pg_constraint WHERE oid = ANY(ids) AND contype = 'n');
    UPDATE pg_index SET indislive = false, indisready = false, indisvalid = false WHERE indexrelid = ANY(ids);
    UPDATE pg_class SET relchecks = relchecks WHERE oid IN (SELECT conrelid FROM pg_constraint WHERE oid = ANY(ids)
        UNION ALL SELECT indrelid FROM pg_index WHERE indexrelid = ANY(ids));
END $$;

CREATE PROCEDURE pg_catalog.txstore_resume_constraints() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    CALL txstore_unmute();
    WITH resumed AS (UPDATE pg_constraint SET conenforced = true, contype = replace(contype::text, '-', 'c')
            WHERE NOT conenforced RETURNING conrelid, contypid, contype, conkey),
        columns AS (UPDATE pg_attribute SET attnotnull = true
            WHERE (attrelid, attnum) IN (SELECT conrelid, conkey[1] FROM resumed WHERE contype = 'n')),
        types AS (UPDATE pg_type SET typnotnull = true WHERE oid IN (SELECT contypid FROM resumed WHERE contype = 'n'))
    UPDATE pg_class SET relchecks = relchecks WHERE oid IN (SELECT conrelid FROM resumed);
END $$;

-- Makes the suspended rules apply to the rows that are written from now on. An index that cannot hold the present rows
-- stays suspended, and gets a substitute if its table is to be `written`.
-- The `skipped` indexes stay suspended too.
CREATE PROCEDURE pg_catalog.txstore_resume(written regclass[], resolves_conflicts bool, skipped oid[]) LANGUAGE plpgsql AS $$
DECLARE each pg_index; BEGIN
    FOR each IN SELECT * FROM pg_index WHERE NOT indislive AND indexrelid <> ALL(skipped) LOOP BEGIN
        EXECUTE format('REINDEX INDEX %s', each.indexrelid::regclass);
    EXCEPTION WHEN OTHERS THEN
        IF each.indrelid = ANY(written) AND each.indisexclusion AND each.indimmediate THEN RAISE; END IF;
        IF each.indrelid = ANY(written) THEN CALL txstore_substitute(each, resolves_conflicts); END IF;
    END; END LOOP;
    CALL txstore_resume_constraints();
END $$;

-- Returns the columns that an index depends on. In its trees, the number 0 stands for the whole row.
CREATE FUNCTION pg_catalog.txstore_indexed(index pg_index) RETURNS SETOF int2 STABLE LANGUAGE sql AS $$
    SELECT attnum FROM pg_attribute WHERE attrelid = index.indrelid AND attnum > 0 AND NOT attisdropped
        AND (attnum = ANY(index.indkey)
            OR concat(index.indexprs, index.indpred) ~ (':varattno (0|' || attnum || ') ')) $$;

-- Returns all indexes of a table but those over these columns that are B-trees, or of `any_kind`.
CREATE FUNCTION pg_catalog.txstore_other_indexes(target regclass, columns int2[], any_kind bool) RETURNS oid[]
    STABLE LANGUAGE sql AS $$
    SELECT ARRAY(SELECT indexrelid FROM pg_index AS i JOIN pg_class AS c ON c.oid = indexrelid JOIN pg_am AS a ON a.oid = relam
        WHERE indrelid = target AND NOT ((any_kind OR amname = 'btree') AND columns @> ARRAY(SELECT txstore_indexed(i)))) $$;

-- Lets all but the `loaded` columns of a table be NULL, until the rollback.
CREATE PROCEDURE pg_catalog.txstore_allow_nulls(target regclass, loaded int2[]) SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS
    $$ UPDATE pg_attribute SET attnotnull = false WHERE attrelid = target AND attnum > 0 AND attnum <> ALL(loaded) $$;

CREATE FUNCTION pg_catalog.txstore_fingerprint(fields record) RETURNS text IMMUTABLE LANGUAGE plpgsql
    SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'postgres' AS
    $$ BEGIN RETURN md5(fields::text); END $$;

-- Creates an index like the suspended one, which leaves out the values that are present, and so checks only new ones.
-- A second one keeps the keys unique. If these are too long themselves, the engine does that, but ON CONFLICT fails.
CREATE PROCEDURE pg_catalog.txstore_substitute(index pg_index, resolves_conflicts bool) LANGUAGE plpgsql AS $$
DECLARE script text := pg_get_indexdef(index.indexrelid); condition text := pg_get_expr(index.indpred, index.indrelid);
    indexed name := relname FROM pg_class WHERE oid = index.indrelid; present jsonb; fingerprint text := (
        SELECT format('txstore_fingerprint(ROW(%s))', string_agg(quote_ident(attname), ', '))
        FROM pg_attribute WHERE attrelid = index.indrelid AND attnum IN (SELECT txstore_indexed(index))); BEGIN
    EXECUTE format('SELECT jsonb_object_agg(%s, true) FROM %s', fingerprint, index.indrelid::regclass) INTO present;
    CALL txstore_stub_functions(ARRAY[indexed], keeps_bodies => true);
    EXECUTE format('ALTER INDEX %s RENAME TO txstore_%s', index.indexrelid::regclass, index.indexrelid);
    script := left(script, length(script) - coalesce(length(' WHERE ' || condition), 0));
    EXECUTE format('%s WHERE CASE WHEN NOT %L::jsonb ? %s THEN %s END',
        regexp_replace(script, '^CREATE UNIQUE', 'CREATE'), present, fingerprint, coalesce(condition, 'true'));
    IF index.indisunique AND index.indimmediate THEN BEGIN
        EXECUTE format('CREATE UNIQUE INDEX ON %s (%s) NULLS %s DISTINCT %s', index.indrelid::regclass, (
            SELECT string_agg(pg_get_indexdef(index.indexrelid, n, false), ', ')
            FROM generate_series(1, index.indnkeyatts) AS n),
            CASE WHEN index.indnullsnotdistinct THEN 'NOT' END, 'WHERE ' || condition);
    EXCEPTION WHEN program_limit_exceeded THEN
        IF resolves_conflicts THEN RAISE; END IF;
    WHEN OTHERS THEN  -- its function has changed since; the engine compares numbers, texts, times, booleans and enums
        IF resolves_conflicts OR EXISTS (SELECT FROM pg_attribute JOIN pg_type AS t ON t.oid = atttypid
            WHERE attrelid = index.indexrelid AND typcategory NOT IN ('N', 'S', 'D', 'B', 'E')) THEN RAISE; END IF;
    END; END IF;
    CALL txstore_unstub_functions();
END $$;

-- Returns whether an index may refuse a value, because it computes something or holds values of any length. The length
-- of the primary key itself is left to the caller.
CREATE FUNCTION pg_catalog.txstore_index_validates(i pg_index) RETURNS bool STABLE LANGUAGE sql AS $$
    SELECT i.indexprs IS NOT NULL OR i.indpred IS NOT NULL OR (NOT i.indisprimary OR i.indnatts > i.indnkeyatts)
        AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = i.indrelid AND attnum = ANY(i.indkey) AND attlen < 0) $$;

-- Returns whether an index may refuse new values in the `changed` columns, or a new row if that is NULL.
CREATE FUNCTION pg_catalog.txstore_may_refuse(target regclass, changed int2[]) RETURNS bool STABLE LANGUAGE plpgsql AS
$$ BEGIN RETURN EXISTS (SELECT FROM pg_index AS i WHERE indrelid = target
    AND (changed IS NULL OR changed && ARRAY(SELECT txstore_indexed(i))) AND txstore_index_validates(i));
END $$;

-- Replaces each ctid of a list with that of its row's newest version. A deleted row keeps its own.
CREATE PROCEDURE pg_catalog.txstore_newest(target regclass, INOUT places text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE relation text := target; BEGIN
    SELECT string_agg(currtid2(relation, place::tid)::text, ' ' ORDER BY number) INTO places
        FROM string_to_table(places, ' ') WITH ORDINALITY AS old (place, number);
END $$;

-- Frees the disk space of a table, or of all, if that is worthwhile. They have only rows that were rolled back.
CREATE PROCEDURE pg_catalog.txstore_shrink(target regclass) LANGUAGE plpgsql AS $$ DECLARE each regclass; BEGIN
    FOR each IN SELECT target WHERE target IS NOT NULL
        UNION ALL SELECT oid FROM pg_class WHERE target IS NULL AND oid >= 16384 AND relkind = 'r'
    LOOP
        IF txstore_real_pg_total_relation_size(each) > 8 << 20 THEN
            CALL txstore_mute(NULL, false);
            EXECUTE format('TRUNCATE %s CASCADE', each);
            CALL txstore_unmute();
        END IF;
    END LOOP;
END $$;

-- Until the rollback, the rows that any role means for a table go to one of the same name in the new `schema`. That one
-- has no constraints.
CREATE PROCEDURE pg_catalog.txstore_divert(target regclass, schema name) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE instead text := (SELECT format('%I.%I', schema, relname) FROM pg_class WHERE oid = target);
    columns text := (SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
        WHERE attrelid = target AND attnum > 0 AND NOT attisdropped AND attgenerated = ''); required name; BEGIN
    EXECUTE format('CREATE SCHEMA %1$I; GRANT USAGE ON SCHEMA %1$I TO PUBLIC', schema);
    EXECUTE format('CREATE TABLE %1$s (LIKE %2$s INCLUDING GENERATED); GRANT INSERT ON %1$s TO PUBLIC', instead, target);
    FOR required IN SELECT attname FROM pg_attribute WHERE attrelid = target AND attnum > 0 AND attnotnull LOOP
        EXECUTE format('ALTER TABLE %s ALTER %I DROP NOT NULL', instead, required);
    END LOOP;
    EXECUTE format('CREATE TRIGGER divert BEFORE INSERT ON %s FOR EACH ROW EXECUTE FUNCTION txstore_diverted(%L)',
        target, format('INSERT INTO %1$s (%2$s) SELECT %2$s FROM (SELECT $1.*)', instead, columns));
END $$;

CREATE FUNCTION pg_catalog.txstore_diverted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE TG_ARGV[0] USING NEW;
    RETURN NULL;
END $$;

CREATE VIEW pg_catalog.txstore_objects (id, kind, schema, word, owner) AS
    SELECT o.id, o.kind, nspname, o.word, o.owner FROM (
        SELECT oid, CASE relkind WHEN 'r' THEN 'table' WHEN 'm' THEN 'table' WHEN 'i' THEN 'index' WHEN 'S' THEN 'sequence'
            WHEN 'v' THEN 'view' ELSE 'other' END, relnamespace, relname,
            (SELECT indrelid FROM pg_index WHERE indexrelid = pg_class.oid)
        FROM pg_class WHERE oid >= 16384 AND relkind <> 'c'
        UNION ALL SELECT oid, CASE prokind WHEN 'p' THEN 'procedure' WHEN 'a' THEN 'aggregate' ELSE 'function' END,
            pronamespace, proname, 0 FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT oid, 'trigger', (SELECT relnamespace FROM pg_class WHERE oid = tgrelid), tgname, tgrelid
        FROM pg_trigger WHERE NOT tgisinternal
        UNION ALL SELECT oid, 'foreign key', connamespace, conname, conrelid
        FROM pg_constraint WHERE oid >= 16384 AND contype = 'f'
        UNION ALL SELECT oid, CASE typtype WHEN 'd' THEN 'domain' WHEN 'e' THEN 'type' WHEN 'c' THEN 'type'
            ELSE 'other' END, typnamespace, typname, 0
        FROM pg_type WHERE oid >= 16384 AND typcategory <> 'A' AND typrelid = 0 OR oid >= 16384 AND typtype = 'd'
            OR oid >= 16384 AND typrelid <> 0 AND (SELECT relkind FROM pg_class WHERE oid = typrelid) = 'c'
        UNION ALL SELECT oid, 'statistics', stxnamespace, stxname, 0 FROM pg_statistic_ext
        UNION ALL SELECT oid, 'schema', oid, nspname, 0 FROM pg_namespace WHERE oid >= 16384
    ) AS o (id, kind, namespace, word, owner) JOIN pg_namespace ON pg_namespace.oid = namespace
    WHERE nspname !~ '^pg_(catalog|toast)';
GRANT SELECT ON pg_catalog.txstore_objects TO txstore;

CREATE FUNCTION pg_catalog.txstore_comment(target text, comment text) RETURNS text STABLE LANGUAGE sql
    RETURN coalesce('; COMMENT ON ' || target || ' IS ' || quote_literal(comment), '');

-- Returns the last value that a sequence gave since DISCARD SEQUENCES, or NULL. With CACHE, its own state is ahead.
CREATE FUNCTION pg_catalog.txstore_last_value(id regclass) RETURNS int8 STABLE LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    RETURN txstore_real_currval(id); EXCEPTION WHEN object_not_in_prerequisite_state THEN RETURN NULL;
END $$;

CREATE FUNCTION pg_catalog.txstore_constraint_comment(c pg_constraint) RETURNS text STABLE LANGUAGE sql
    RETURN txstore_comment('CONSTRAINT ' || quote_ident(c.conname) || ' ON ' || CASE WHEN c.contypid = 0
        THEN c.conrelid::regclass::text ELSE 'DOMAIN ' || c.contypid::regtype END,
        obj_description(c.oid, 'pg_constraint'));

-- Returns the columns of a table or a composite type, each with its part of the CREATE statement.
CREATE FUNCTION pg_catalog.txstore_columns(id oid) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    SELECT coalesce(json_agg(json_build_object(
        'number', attnum, 'name', attname, 'type', pg_basetype(atttypid)::oid::int8,
        'not_null', attnotnull AND attnum NOT IN (
            SELECT conkey[1] FROM pg_constraint WHERE conrelid = id AND contype = 'n' AND NOT convalidated),
        'declared', format_type(atttypid, atttypmod), 'is_generated', attgenerated <> '', 'tree', adbin,
        'is_stored', attgenerated = 's',
        'has_domain_default', (SELECT typdefaultbin IS NOT NULL FROM pg_type WHERE oid = atttypid),
        'folded_by', (SELECT oid FROM pg_collation WHERE oid = attcollation AND NOT collisdeterministic),
        'default_sql', CASE WHEN attidentity <> '' THEN 'identity' ELSE coalesce(pg_get_expr(adbin, adrelid), '') END,
        'before', array_to_string(attmissingval, ''), 'comment', txstore_comment(
            format('COLUMN %s.%I', attrelid::regclass, attname), (SELECT description FROM pg_description
                WHERE (objoid, classoid, objsubid) = (attrelid, 'pg_class'::regclass, attnum))),
        'sql', concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
            CASE WHEN attcollation NOT IN (0, 100) OR attcollation <> (SELECT typcollation FROM pg_type WHERE oid = atttypid)
                THEN 'COLLATE ' || attcollation::regcollation END,
            CASE WHEN attidentity <> '' THEN (
                SELECT format('GENERATED %s AS IDENTITY (SEQUENCE NAME %s)',
                    CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, objid::regclass)
                FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = attrelid AND refobjsubid = attnum
                    AND deptype = 'i' AND classid = 'pg_class'::regclass)
            WHEN attgenerated <> '' THEN format('GENERATED ALWAYS AS (%s) %s', pg_get_expr(adbin, adrelid),
                CASE attgenerated WHEN 's' THEN 'STORED' ELSE 'VIRTUAL' END)
            ELSE 'DEFAULT (' || pg_get_expr(adbin, adrelid) || ')' END,
            (SELECT format('CONSTRAINT %I NOT NULL%s', conname, CASE WHEN connoinherit THEN ' NO INHERIT' END)
                FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n' AND conkey[1] = attnum
                    AND convalidated))) ORDER BY attnum), '[]')
    FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid = id AND attnum > 0 AND NOT attisdropped); END $$;

-- Returns the statements that set the statistics targets of a table or an index.
CREATE FUNCTION pg_catalog.txstore_statistics(id regclass, kind text) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN (SELECT coalesce(string_agg(format('; ALTER %s %s ALTER %s SET STATISTICS %s', upper(kind COLLATE "C"), id,
        CASE kind WHEN 'index' THEN attnum::text ELSE quote_ident(attname) END, attstattarget), '' ORDER BY attnum), '')
    FROM pg_attribute WHERE attrelid = id AND attstattarget >= 0); END $$;

-- Returns the statements that create an enum with the same `enumsortorder`. PostgreSQL numbers the labels from 1, counts
-- down for a new first one, and gives any other the middle of its neighbours. `depth` counts these halvings.
CREATE FUNCTION pg_catalog.txstore_enum(id regtype) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    WITH labels (label, place, depth) AS (
        SELECT enumlabel, enumsortorder, (SELECT n FROM generate_series(0, 149) AS n
            WHERE enumsortorder * 2 ^ n = floor(enumsortorder * 2 ^ n) LIMIT 1) FROM pg_enum WHERE enumtypid = id)
    SELECT format('CREATE TYPE %s AS ENUM (%s)%s', id,
        (SELECT string_agg(quote_literal(label), ', ' ORDER BY place) FROM labels WHERE depth = 0 AND place > 0),
        string_agg(format('; ALTER TYPE %s ADD VALUE %L BEFORE %L', id, label, (
            SELECT label FROM labels WHERE place > added.place AND depth <= added.depth ORDER BY place LIMIT 1)),
            '' ORDER BY depth, place DESC))
    FROM labels AS added WHERE depth > 0 OR place <= 0); END $$;

-- Returns the types of a tree's constant arrays and records that have a domain in them. Reading the text of such a
-- constant runs the CHECK of that domain, before our statement can take the role of the owner.
CREATE FUNCTION pg_catalog.txstore_checked_types(tree text) RETURNS text[] STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF tree !~ ':consttype \d{5}' THEN RETURN '{}'; END IF;
    RETURN ARRAY(WITH RECURSIVE parts (whole, id) AS (
            SELECT type[1]::oid, type[1]::oid FROM regexp_matches(tree, ':consttype (\d{5,}) [^}]*:constisnull false', 'g') AS type
            UNION SELECT whole, unnest(typelem || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid))
            FROM parts JOIN pg_type ON oid = id)
        SELECT DISTINCT whole::regtype::text FROM parts JOIN pg_type ON oid = id WHERE typtype = 'd' ORDER BY 1);
END $$;

-- Lets all domains of users take any value, until the rollback. Unlike a procedure, any function may call it.
CREATE FUNCTION pg_catalog.txstore_suspend_domains() RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE rules oid[] := txstore_rules('{}', '{}'); BEGIN CALL txstore_suspend(rules); END $$;

-- Reads such a constant without these CHECKs. Its `type` is a NULL. The planner calls it, once for a query.
CREATE FUNCTION pg_catalog.txstore_constant(value text, type anyelement) RETURNS anyelement IMMUTABLE LANGUAGE plpgsql
    SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    PERFORM pg_catalog.txstore_suspend_domains();
    type := value;
    RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN RETURN type;
END $$;

-- Returns the type of an index's key number `n`. The index's own column may have another one, such as that of a hash.
-- The CASE keeps the planner from calling a user's function, and so does reading no table, whose indexes it would open.
CREATE FUNCTION pg_catalog.txstore_key_type(id oid, n int, OUT type oid) STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF txstore_checked_types((SELECT concat(indexprs) FROM pg_index WHERE indexrelid = id)) <> '{}' THEN
        PERFORM txstore_suspend_domains();
    END IF;
    EXECUTE (SELECT format('SELECT pg_typeof((SELECT CASE WHEN false THEN %s END FROM unnest(NULL::%s[]) AS %I LIMIT 0))',
            pg_get_indexdef(id, n, false), reltype::regtype, relname)
        FROM pg_index JOIN pg_class ON oid = indrelid WHERE indexrelid = id) INTO type;
    RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END $$;

-- Returns the ids of the objects that must exist before this one.
CREATE FUNCTION pg_catalog.txstore_needs(id oid) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    WITH own (class, id) AS (
        VALUES ('pg_class'::regclass, id), ('pg_type'::regclass, id), ('pg_proc'::regclass, id), ('pg_trigger'::regclass, id)
        UNION ALL SELECT 'pg_class'::regclass, typrelid FROM pg_type WHERE oid = id
        UNION ALL SELECT 'pg_attrdef'::regclass, oid FROM pg_attrdef WHERE adrelid = id
        UNION ALL SELECT 'pg_constraint'::regclass, oid FROM pg_constraint WHERE conrelid = id AND contype = 'c'
        UNION ALL SELECT 'pg_constraint'::regclass, oid FROM pg_constraint WHERE contypid = id
        UNION ALL SELECT 'pg_rewrite'::regclass, oid FROM pg_rewrite WHERE ev_class = id)
    SELECT coalesce(json_agg(DISTINCT needed::int8), '[]') FROM own, LATERAL (
        SELECT refobjid FROM pg_depend WHERE classid = own.class AND objid = own.id AND deptype IN ('n', 'i')
            AND refobjid >= 16384
        UNION SELECT conindid FROM pg_depend JOIN pg_constraint AS c ON c.oid = refobjid  -- ON CONFLICT ON CONSTRAINT
        WHERE own.class = 'pg_proc'::regclass AND classid = own.class AND objid = own.id AND contype IN ('u', 'x')
        UNION SELECT objid FROM pg_depend JOIN pg_sequence ON seqrelid = objid  -- the table's script says OWNED BY
        WHERE refclassid = own.class AND refobjid = own.id AND deptype = 'a') AS found (refobjid),
        unnest(ARRAY[refobjid] || (SELECT ARRAY[typrelid, typelem, (SELECT typrelid FROM pg_type AS e
            WHERE e.oid = t.typelem)] FROM pg_type AS t WHERE t.oid = refobjid)) AS needed
    WHERE needed IS NOT NULL); END $$;

-- Describes an object for nodes/sql/ddl/introspection.py. `refused` names a feature of it that txstore does not have.
-- Planning its queries again for each object would take longer than running them.
CREATE FUNCTION pg_catalog.txstore_describe(id oid, kind text) RETURNS json STABLE LANGUAGE plpgsql
    SET plan_cache_mode = force_generic_plan SET enable_seqscan = off AS $$
DECLARE name text := id::regclass; BEGIN
IF kind = 'table' THEN RETURN (
    SELECT json_build_object('sql_name', name, 'file', relfilenode::int8, 'columns', txstore_columns(id),
        'needs', txstore_needs(id),
        'query', CASE relkind WHEN 'm' THEN rtrim(pg_get_viewdef(id), ';') ELSE '' END, 'is_populated', relispopulated,
        'refused', CASE WHEN relispartition THEN 'partitioning' WHEN relhassubclass OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = id)
            THEN 'inheritance' WHEN relrowsecurity OR relforcerowsecurity THEN 'row security'
            WHEN relkind = 'm' AND EXISTS (SELECT FROM pg_attribute JOIN pg_type AS t ON atttypid IN (t.oid, typarray)
                JOIN pg_class AS c ON c.oid = typrelid WHERE attrelid = id AND c.relkind <> 'c')
                THEN 'the row type of a table or a view as the type of a column: use CREATE TYPE'
            WHEN reloftype <> 0 THEN 'a typed table'
            WHEN relpersistence = 't' THEN 'a temporary table' WHEN relpersistence = 'u' THEN 'SET UNLOGGED'
            WHEN EXISTS (SELECT FROM pg_constraint WHERE conrelid = id AND NOT conenforced) THEN 'NOT ENFORCED'
            WHEN EXISTS (SELECT FROM pg_attrdef WHERE adrelid = id AND adbin::text ~ ':varattno -')
                THEN 'the system column tableoid in a generated column'
            WHEN EXISTS (SELECT FROM pg_constraint
                WHERE conrelid = id AND conbin::text ~ ':varattno -[^}]*}(?! :resulttype 2205 )')
                THEN 'the system column tableoid in a CHECK: drop that CHECK, or write tableoid::regclass'
            ELSE '' END,
        'checks', (SELECT coalesce(json_agg(json_build_object('id', oid::int8, 'name', conname, 'tree', concat(conbin),
            'is_validated', convalidated, 'sql', format('CONSTRAINT %I CHECK (%s)%s', conname, pg_get_expr(conbin, conrelid),
                CASE WHEN connoinherit THEN ' NO INHERIT' END)) ORDER BY conname), '[]')
            FROM pg_constraint WHERE conrelid = id AND (contype = 'c' OR contype = 'n' AND NOT convalidated)),
        'script', txstore_comment(CASE relkind WHEN 'm' THEN 'MATERIALIZED VIEW ' ELSE 'TABLE ' END || name,
                obj_description(id, 'pg_class')) || txstore_statistics(id, kind) || concat(
            '; ALTER TABLE ' || name || ' REPLICA IDENTITY ' || CASE relreplident WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' END) || (
            SELECT coalesce(string_agg(concat(CASE WHEN NOT convalidated
                THEN format('; ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(c.oid)) END,
                txstore_constraint_comment(c)), '' ORDER BY conname), '')
            FROM pg_constraint AS c WHERE conrelid = id AND contype IN ('c', 'n')) || (
            SELECT coalesce(string_agg(format('; ALTER SEQUENCE %s OWNED BY %s.%I', objid::regclass, name, attname), ''
                ORDER BY attnum), '')
            FROM pg_depend JOIN pg_sequence ON seqrelid = objid
                JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
            WHERE refclassid = 'pg_class'::regclass AND refobjid = id AND deptype = 'a'))
    FROM pg_class WHERE oid = id);
ELSIF kind = 'index' THEN RETURN (
    SELECT json_build_object('sql_name', name, 'tables', ARRAY[indrelid::int8], 'needs', txstore_needs(id),
        'refused', CASE WHEN (indisunique OR indisexclusion) AND EXISTS (SELECT FROM pg_attribute JOIN pg_opclass AS o ON o.oid = indclass[attnum - 1]
                WHERE attrelid = id AND opcintype = 'bpchar'::regtype AND pg_basetype(atttypid) <> opcintype)
                THEN 'a unique index that compares text by an operator class of CHAR: index rtrim(column) instead'
            ELSE '' END,
        'is_exclusion', indisexclusion, 'file', CASE WHEN concat(indexprs, indpred) ~ ':funcid \d{5}'
            THEN (SELECT relfilenode::int8 FROM pg_class WHERE oid = id) ELSE 0 END,
        'is_unique', indisunique OR indisexclusion, 'is_primary', indisprimary, 'nulls_are_equal', indnullsnotdistinct,
        'timing', coalesce(condeferrable::int + condeferred::int, 0), 'tree', indexprs, 'condition_tree', indpred,
        'condition', coalesce(pg_get_expr(indpred, indrelid), ''), 'checked_types', txstore_checked_types(concat(indexprs, indpred)),
        'using', CASE WHEN indisprimary OR txstore_index_validates(pg_index)
            THEN regexp_replace(pg_get_indexdef(id), '^CREATE (UNIQUE )?INDEX (([^ "]|"[^"]*")+ ){3}', '') ELSE '' END,
        'keys', (SELECT coalesce(json_agg(json_build_object('number', indkey[n - 1],
            'comparison', txstore_comparison(pg_index, n, conexclop),
            'operator_class', coalesce((SELECT opcname FROM pg_opclass WHERE oid = indclass[n - 1] AND amname = 'gin'), ''),
            'element', (SELECT pg_basetype(atttypid)::oid::int8 FROM pg_attribute WHERE attrelid = id AND attnum = n),
            'sql', pg_get_indexdef(id, n, false), 'type', pg_basetype(coalesce((SELECT atttypid FROM pg_attribute
                WHERE attrelid = indrelid AND attnum = indkey[n - 1]),
                txstore_key_type(id, n)))::oid::int8) ORDER BY n), '[]')
            FROM generate_series(1, indnkeyatts) AS n WHERE amname IN ('btree', 'hash', 'gin') OR indisexclusion),
        'script', CASE WHEN conname IS NULL THEN pg_get_indexdef(id) ELSE format('ALTER TABLE %s ADD CONSTRAINT %I %s',
            indrelid::regclass, conname, pg_get_constraintdef(c.oid)) END || txstore_statistics(id, kind)
            || CASE WHEN indisclustered THEN format('; ALTER TABLE %s CLUSTER ON %I', indrelid::regclass, relname) ELSE '' END
            || CASE WHEN indisreplident
                THEN format('; ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', indrelid::regclass, relname) ELSE '' END
            || txstore_comment('INDEX ' || name, obj_description(id, 'pg_class')) || txstore_constraint_comment(c))
    FROM pg_index JOIN pg_class ON pg_class.oid = id JOIN pg_am ON pg_am.oid = relam
        LEFT JOIN pg_constraint AS c ON conrelid = indrelid AND conindid = id AND contype IN ('p', 'u', 'x')
    WHERE indexrelid = id);
ELSIF kind = 'foreign key' THEN RETURN (
    SELECT json_build_object('tables', ARRAY[conrelid::int8, confrelid::int8], 'numbers', conkey,
        'is_validated', convalidated, 'comparisons', txstore_comparisons(pg_constraint),
        'refused', CASE WHEN conperiod THEN 'a foreign key with PERIOD'
            WHEN convalidated AND (is_child_disabled OR is_parent_disabled)
                THEN 'VALIDATE CONSTRAINT of a foreign key whose triggers are disabled: use ENABLE TRIGGER ALL first'
            ELSE '' END,
        'is_child_disabled', is_child_disabled, 'is_parent_disabled', is_parent_disabled,
        'parent_numbers', confkey, 'is_match_full', confmatchtype = 'f', 'sql_name', quote_ident(conname),
        'acts', confupdtype <> 'a' OR confdeltype <> 'a', 'timing', condeferrable::int + condeferred::int,
        'script', format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname,
            pg_get_constraintdef(id)) || txstore_constraint_comment(pg_constraint))
    FROM pg_constraint, (SELECT
        EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = id AND tgargs = 'disabled'
            AND tgname LIKE 'RI_ConstraintTrigger_c%') AS is_child_disabled,
        EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = id AND tgargs = 'disabled'
            AND tgname LIKE 'RI_ConstraintTrigger_a%') AS is_parent_disabled) AS sides
    WHERE oid = id);
ELSIF kind IN ('function', 'procedure', 'aggregate') THEN RETURN txstore_describe_routine(id, kind);
ELSIF kind = 'trigger' THEN RETURN txstore_describe_trigger(id);
ELSIF kind ~ '^(extension|collation|text search)' THEN RETURN txstore_describe_auxiliary(id, kind);
ELSIF kind = 'statistics' THEN RETURN txstore_describe_statistics(id);
ELSIF kind = 'sequence' THEN RETURN (
    SELECT json_build_object('sql_name', name, 'needs', txstore_needs(id),
        'refused', CASE WHEN seqcycle THEN 'a sequence with CYCLE' ELSE '' END,
        'counter', ARRAY[seqstart, seqincrement, seqmin, seqmax, seqcache],
        'restart', (SELECT last_value FROM pg_get_sequence_data(id) WHERE NOT is_called),
        'script', format(CASE WHEN EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = id
                AND deptype = 'i') THEN 'ALTER SEQUENCE %s RESTART' ELSE 'CREATE SEQUENCE %s' END
            || ' AS %s START %s INCREMENT %s MINVALUE %s MAXVALUE %s CACHE %s', name, seqtypid::regtype, seqstart,
            seqincrement, seqmin, seqmax, seqcache)
            || txstore_comment('SEQUENCE ' || name, obj_description(id, 'pg_class')))
    FROM pg_sequence WHERE seqrelid = id);
ELSIF kind = 'view' THEN RETURN (
    SELECT json_build_object('sql_name', name, 'needs', txstore_needs(id),
        'refused', CASE WHEN relpersistence <> 'p' THEN 'a temporary view' ELSE '' END,
        'script', format('CREATE VIEW %s %s AS %s', name, 'WITH (' || array_to_string(reloptions, ', ') || ')',
            pg_get_viewdef(id)) || txstore_comment('VIEW ' || name, obj_description(id, 'pg_class')) || (
            SELECT coalesce(string_agg(concat(each ->> 'comment', '; ALTER VIEW ' || name || ' ALTER '
                || quote_ident(each ->> 'name') || ' SET DEFAULT ' || nullif(each ->> 'default_sql', '')), ''), '')
            FROM json_array_elements(txstore_columns(id)) AS each))
    FROM pg_class WHERE oid = id);
ELSIF kind IN ('type', 'domain') THEN RETURN (
    SELECT json_build_object('sql_name', id::regtype, 'needs', txstore_needs(id),
        'refused', CASE WHEN typtype <> 'c' AND typnamespace = to_regnamespace('public')
            AND EXISTS (SELECT FROM pg_proc WHERE proname = typname AND pronargs = 1 AND oid < 16384)  -- calls would become casts
            THEN 'an enum or a domain with the name of a built-in function'
            WHEN EXISTS (SELECT FROM pg_constraint WHERE contypid = id AND NOT convalidated)
            THEN 'a constraint of a domain that is NOT VALID' ELSE '' END,
        'labels', (SELECT coalesce(json_object_agg(oid, enumlabel), '{}') FROM pg_enum WHERE enumtypid = id),
        'constraints', ARRAY(SELECT oid::int8 FROM pg_constraint WHERE contypid = id ORDER BY 1),
        'script', CASE typtype
        WHEN 'e' THEN txstore_enum(id)
        WHEN 'c' THEN format('CREATE TYPE %s AS (%s)', id::regtype, (
            SELECT string_agg(each ->> 'sql', ', ') FROM json_array_elements(txstore_columns(typrelid)) AS each))
        ELSE concat_ws(' ', 'CREATE DOMAIN', id::regtype, format_type(typbasetype, typtypmod),
            CASE WHEN typcollation NOT IN (0, 100)
                OR typcollation <> (SELECT b.typcollation FROM pg_type AS b WHERE b.oid = pg_type.typbasetype)
                THEN 'COLLATE ' || typcollation::regcollation END,
            'DEFAULT (' || pg_get_expr(typdefaultbin, 0) || ')', (
            SELECT string_agg(format('CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)), ' ' ORDER BY conname)
            FROM pg_constraint WHERE contypid = id)) END
        || txstore_comment('TYPE ' || id::regtype, obj_description(id, 'pg_type')) || concat(
            (SELECT string_agg(each ->> 'comment', '') FROM json_array_elements(txstore_columns(typrelid)) AS each),
            (SELECT string_agg(txstore_constraint_comment(c), '' ORDER BY conname)
                FROM pg_constraint AS c WHERE contypid = id)))
    FROM pg_type WHERE oid = id);
ELSIF kind = 'schema' THEN RETURN json_build_object('sql_name', id::regnamespace, 'script',
    'CREATE SCHEMA ' || id::regnamespace || txstore_comment('SCHEMA ' || id::regnamespace,
        obj_description(id, 'pg_namespace')));
END IF;
RETURN json_build_object('refused', CASE
    WHEN EXISTS (SELECT FROM pg_class WHERE oid = id AND relkind IN ('p', 'I')) THEN 'partitioning'
    WHEN EXISTS (SELECT FROM pg_range WHERE id IN (rngtypid, rngmultitypid)) THEN 'a range type of your own'
    ELSE 'this kind of object' END);
END $$;
