-- Lets code change the schema (routines/replay.py). Before and after each of its DDL statements, a checkpoint compares
-- the tables and the sequences with those at the last one, and logs the differences.

-- This table stays empty. Its scans count the recorded statements, because no exception sets that counter back.
CREATE TABLE pg_catalog.txstore_records ();
-- These two have the state at the last checkpoint. A table's `version` counts its writes, or is NULL if that is unknown:
-- a TRUNCATE resets the counts, and so may the end of any exception block around it. So it sets `was_rewritten`.
CREATE TABLE pg_catalog.txstore_seen (id oid PRIMARY KEY, storage oid, version text, shape text,
    has_rows bool DEFAULT false, was_rewritten bool DEFAULT false);
CREATE TABLE pg_catalog.txstore_seen_rows (id oid, key text COLLATE "C", fields text COLLATE "C");
CREATE INDEX txstore_seen_rows_id ON pg_catalog.txstore_seen_rows (id);
-- This is the log, whose kinds routines/checkpoints.py explains. An exception undoes it together with the changes.
CREATE TABLE pg_catalog.txstore_log (checkpoint int, id oid, kind text, old text, new text);
-- Without that, the members of pg_write_all_data could forge the log.
ALTER TABLE txstore_seen ENABLE ROW LEVEL SECURITY;
ALTER TABLE txstore_seen_rows ENABLE ROW LEVEL SECURITY;
ALTER TABLE txstore_log ENABLE ROW LEVEL SECURITY;

-- Holds until the rollback. 95-sandbox.sql learns `allows_ddl` from an idle setting that only a superuser can change.
CREATE PROCEDURE pg_catalog.txstore_begin_recording(allows_ddl bool, compares bool, failures jsonb) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    PERFORM txstore_real_set_config('log_parameter_max_length', allows_ddl::int::text, true),
        txstore_real_set_config('txstore.failures', failures::text, true),
        txstore_real_set_config('txstore.record_scans', pg_stat_get_xact_numscans('txstore_records'::regclass)::text, true);
    IF compares THEN
        TRUNCATE txstore_seen, txstore_seen_rows, txstore_log;  -- so the rollback leaves no dead rows
        INSERT INTO txstore_seen (id, storage) SELECT oid, relfilenode FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'm', 'S')
            UNION ALL SELECT oid, 0 FROM pg_trigger WHERE tgdeferrable UNION ALL VALUES (0::oid, 0::oid);
        PERFORM txstore_real_set_config('track_counts', 'on', true), txstore_real_set_config('txstore.checkpoints', '0', true);
        PERFORM txstore_checkpoint();
    END IF;
END $$;

-- Returns whether this run expects a schema change, and so has checkpoints.
CREATE FUNCTION pg_catalog.txstore_is_replayed() RETURNS bool STABLE LANGUAGE sql
    RETURN coalesce(txstore_real_current_setting('txstore.checkpoints', true), '') <> '';

-- Brings txstore_seen_rows up to date for one table. It logs the differences for a `checkpoint` other than 0. Rows are
-- paired by the values of the columns `keys`, or else of all, and by a number unless these are `unique`.
-- The planner would run the functions of users in the table's indexes and statistics, so it must not see these.
CREATE FUNCTION pg_catalog.txstore_compare_rows(target pg_class, keys text, is_unique bool, checkpoint int) RETURNS void
    LANGUAGE plpgsql SET constraint_exclusion = off AS $$
DECLARE key text := format($k$format('%%s', ROW(%s))$k$, coalesce(keys, 't.*')); BEGIN
    UPDATE pg_statistic_ext SET stxrelid = 0 WHERE stxrelid = target.oid;
    UPDATE pg_class SET relhasindex = false, relispopulated = true WHERE oid = target.oid;
    EXECUTE format($f$WITH changed AS (
            SELECT place, key, old.fields AS old, new.fields AS new
            FROM (SELECT ctid AS place, key, fields FROM txstore_seen_rows WHERE id = $1) AS old
            FULL JOIN (SELECT %s COLLATE "C" AS key, format('%%s', ROW(t.*)) COLLATE "C" AS fields FROM ONLY %s AS t) AS new USING (key)
            WHERE old.fields IS DISTINCT FROM new.fields),
        forgotten AS (DELETE FROM txstore_seen_rows WHERE ctid = ANY(ARRAY(SELECT place FROM changed WHERE place IS NOT NULL))),
        remembered AS (INSERT INTO txstore_seen_rows SELECT $1, key, new FROM changed WHERE new IS NOT NULL)
        INSERT INTO txstore_log SELECT $2, $1, 'row', old, new FROM changed WHERE $2 > 0$f$,
        CASE WHEN is_unique THEN key ELSE format('concat(%1$s, row_number() OVER (PARTITION BY %1$s COLLATE "C"))', key) END,
        target.oid::regclass) USING target.oid, checkpoint;
    UPDATE pg_statistic_ext SET stxrelid = target.oid WHERE stxrelid = 0;
    UPDATE pg_class SET relhasindex = target.relhasindex, relispopulated = target.relispopulated WHERE oid = target.oid;
END $$;

-- Logs what has happened to a table since it was `seen`, and returns its new state. `reprints` says that the texts of its
-- values may have changed. A rewritten table is logged whole. So is one without a key that has lost many rows, because the
-- store would have to search for each of them. Its rows keep their hidden keys if they may be orphans.
CREATE FUNCTION pg_catalog.txstore_compare_table(target pg_class, seen txstore_seen, version text, reprints bool, number int)
    RETURNS txstore_seen LANGUAGE plpgsql AS $$
DECLARE primary_key int2[] := conkey FROM pg_constraint WHERE conrelid = target.oid AND contype = 'p' AND NOT condeferrable;
    keys text; shape text; is_whole bool; is_reshaped bool; is_written bool := (version = seen.version) IS NOT TRUE; BEGIN
    SELECT string_agg(format('t.%I', attname), ', ' ORDER BY attnum) FILTER (WHERE attnum = ANY(coalesce(primary_key,
            ARRAY(SELECT unnest(conkey) FROM pg_constraint WHERE conrelid = target.oid AND contype = 'f' AND NOT convalidated)))),
        string_agg(concat(attnum, ' ', atttypid, ' ', attgenerated, (
            SELECT adbin FROM pg_attrdef WHERE (adrelid, adnum, attgenerated) = (attrelid, attnum, 'v'))), ',' ORDER BY attnum)
    INTO keys, shape FROM pg_attribute WHERE attrelid = target.oid AND attnum > 0 AND NOT attisdropped;
    shape := concat(shape, primary_key, keys);
    is_whole := (seen.storage <> target.relfilenode) IS TRUE;
    is_reshaped := (seen.has_rows AND shape <> seen.shape) IS TRUE AND NOT is_whole;
    IF seen.id IS NULL AND target.relkind = 'r' THEN
        INSERT INTO txstore_log SELECT number, target.oid, 'created', NULL, format('CREATE TABLE %s (%s)', target.oid::regclass,
            string_agg(concat(quote_ident(attname), ' ', format_type(atttypid, atttypmod),
                ' COLLATE ' || nullif(attcollation, 0)::regcollation), ', ' ORDER BY attnum))
        FROM pg_attribute WHERE attrelid = target.oid AND attnum > 0;
    END IF;
    IF is_whole THEN
        RAISE LOG SQLSTATE 'TX003' USING MESSAGE = target.oid, DETAIL = seen.has_rows;
        INSERT INTO txstore_log VALUES (number, target.oid, 'rewritten');
        DELETE FROM txstore_seen_rows WHERE id = target.oid;
    ELSIF is_reshaped AND version <> seen.version THEN
        PERFORM txstore_refuse('a write to a table during its own ALTER TABLE');
    END IF;
    IF (is_whole OR is_written) AND NOT is_reshaped AND (seen.has_rows OR version IS DISTINCT FROM 'empty') THEN
        PERFORM txstore_compare_rows(target, keys, primary_key IS NOT NULL, number);
    END IF;
    IF is_reshaped OR seen.has_rows AND reprints THEN
        PERFORM txstore_compare_rows(target, keys, primary_key IS NOT NULL, 0);
    END IF;
    IF is_written AND keys IS NULL AND seen.has_rows AND NOT EXISTS (SELECT FROM pg_constraint WHERE confrelid = target.oid) THEN
        IF 1000 < count(old) FROM txstore_log WHERE (checkpoint, id) = (number, target.oid) THEN
            DELETE FROM txstore_log WHERE (checkpoint, id) = (number, target.oid);
            INSERT INTO txstore_log SELECT number, id, 'row', NULL, fields FROM txstore_seen_rows WHERE id = target.oid
                UNION ALL VALUES (number, target.oid, 'replaced', NULL::text, NULL::text);
        END IF;
    END IF;
    RETURN ROW(target.oid, target.relfilenode, version, shape, EXISTS (SELECT FROM txstore_seen_rows WHERE id = target.oid),
        is_whole OR seen.was_rewritten IS TRUE);
END $$;

-- Logs the changes since the last call, and returns how many rows new tables have got. Code may call it at any time.
CREATE FUNCTION pg_catalog.txstore_checkpoint() RETURNS int8 SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off
    SET TimeZone = 'UTC' SET DateStyle = 'ISO, MDY' SET IntervalStyle = 'postgres'
    SET enable_indexscan = on SET enable_seqscan = on SET plan_cache_mode = auto AS $$
DECLARE number int := nullif(txstore_real_current_setting('txstore.checkpoints', true), ''); each record; state txstore_seen;
    labels text; reprints bool; new_rows int8 := 0; BEGIN
    RAISE LOG SQLSTATE 'TX003';
    IF number IS NULL THEN RETURN 0; END IF;
    PERFORM txstore_real_set_config('txstore.checkpoints', (number + 1)::text, true);
    labels := md5(coalesce(string_agg(enumlabel, ',' ORDER BY oid), '')) FROM pg_enum;
    UPDATE txstore_seen SET version = labels WHERE id = 0 AND version IS DISTINCT FROM labels;
    reprints := FOUND;
    FOR each IN SELECT * FROM (
        SELECT c AS relation, s AS seen, CASE WHEN relkind = 'S' THEN pg_get_sequence_data(c.oid)::text
            WHEN txstore_real_pg_relation_size(c.oid) = 0 THEN 'empty'
            WHEN was_rewritten IS NOT TRUE THEN (pg_stat_get_xact_tuples_inserted(c.oid) + pg_stat_get_xact_tuples_updated(c.oid)
                + pg_stat_get_xact_tuples_deleted(c.oid))::text END AS version
        FROM pg_class AS c LEFT JOIN txstore_seen AS s ON id = c.oid WHERE relkind IN ('r', 'm', 'S') AND c.oid = ANY(ARRAY(
            SELECT relation FROM txstore_real_pg_lock_status() WHERE pid = txstore_real_pg_backend_pid() AND relation >= 16384
                AND mode IN ('RowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))) OFFSET 0) AS locked
        WHERE (seen).has_rows OR (((seen).storage, (seen).version) = ((relation).relfilenode, version)) IS NOT TRUE
    LOOP
        IF (each.relation).relkind <> 'S' THEN
            state := txstore_compare_table(each.relation, each.seen, each.version, reprints, number);
        ELSE
            state := ROW((each.relation).oid, (each.relation).relfilenode, each.version, NULL, false, false);
            IF (each.seen).storage <> state.storage THEN RAISE LOG SQLSTATE 'TX003' USING MESSAGE = state.id; END IF;
            INSERT INTO txstore_log SELECT number, state.id, 'sequence', NULL, state.version FROM pg_sequence WHERE seqrelid = state.id
                AND number > 0 AND state.version <> coalesce((each.seen).version, format('(%s,f)', seqstart));
        END IF;
        IF (each.seen).id IS NULL THEN
            new_rows := new_rows + count(*) FROM txstore_seen_rows WHERE id = state.id;
        END IF;
        CONTINUE WHEN state IS NOT DISTINCT FROM each.seen AND state.version IS NOT NULL;
        DELETE FROM txstore_seen WHERE id = state.id;
        INSERT INTO txstore_seen SELECT state.*;
        -- The log names a relation as it is called now.
        INSERT INTO txstore_log SELECT number, state.id, 'name', (each.relation).relowner,
            json_build_array(nspname, (each.relation).relname) FROM pg_namespace WHERE oid = (each.relation).relnamespace;
    END LOOP;
    -- The run has deferred all constraints, but that must not hold for the triggers that its code creates.
    WITH changed AS (UPDATE pg_trigger SET tgdeferrable = false WHERE tgdeferrable AND NOT tginitdeferred AND NOT tgisinternal
        AND NOT EXISTS (SELECT FROM txstore_seen WHERE id = pg_trigger.oid) RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE changed));
    DISCARD PLANS;  -- a cached CREATE TABLE AS would not be reported
    RETURN new_rows;
END $$;

-- Notes that a trigger is about to truncate this table. That may keep its storage, so each checkpoint compares its rows.
CREATE FUNCTION pg_catalog.txstore_note_truncation(target int8) RETURNS void SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    IF txstore_is_replayed() THEN UPDATE txstore_seen SET version = NULL, was_rewritten = true WHERE id = target::oid; END IF;
END $$;

-- Returns the log after a last checkpoint.
CREATE FUNCTION pg_catalog.txstore_read_log() RETURNS SETOF txstore_log SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ BEGIN
    PERFORM txstore_checkpoint();
    RETURN QUERY SELECT * FROM txstore_log WHERE checkpoint > 0
        ORDER BY checkpoint, kind IN ('ddl', 'modes'), kind <> 'created', id,
            array_position('{name, sequence, rewritten, replaced, row}'::text[], kind);
END $$;

-- Returns the value that `lastval` has got from this transaction, if any.
CREATE FUNCTION pg_catalog.txstore_last_draw() RETURNS int8 STABLE SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    RETURN txstore_real_lastval(); EXCEPTION WHEN object_not_in_prerequisite_state THEN RETURN NULL;
END $$;

-- Logs a DDL statement, and returns its number, or NULL unless the run records. It raises the error of the statement if
-- its replay has failed (`ReplayFailure` in routines/replay.py).
CREATE FUNCTION pg_catalog.txstore_log_ddl(statement text) RETURNS int8 SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET track_counts = on SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE failures jsonb := nullif(txstore_real_current_setting('txstore.failures', true), ''); failure jsonb; number int8; BEGIN
    IF failures IS NULL THEN RETURN NULL; END IF;
    PERFORM FROM txstore_records;
    number := pg_stat_get_xact_numscans('txstore_records'::regclass) - txstore_real_current_setting('txstore.record_scans')::int8;
    failure := value FROM jsonb_array_elements(failures) WHERE value -> 0 = jsonb_build_array(number, md5(statement));
    IF failure IS NOT NULL THEN
        RAISE USING ERRCODE = failure ->> 1, MESSAGE = failure ->> 2, DETAIL = coalesce(failure #>> '{3, more}', ''),
            TABLE = coalesce(failure #>> '{3, table}', ''), COLUMN = coalesce(failure #>> '{3, column}', ''),
            CONSTRAINT = coalesce(failure #>> '{3, constraint}', '');
    ELSIF txstore_is_replayed() THEN
        PERFORM txstore_checkpoint();
        INSERT INTO txstore_log VALUES (txstore_real_current_setting('txstore.checkpoints')::int - 1, 0, 'ddl', NULL, number);
    END IF;
    RETURN number;
END $$;

-- Returns those settings of a SET clause that can change what a statement means, apart from the search path.
CREATE FUNCTION pg_catalog.txstore_styles() RETURNS json STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    RETURN (SELECT json_object_agg(name, coalesce(nullif(txstore_real_current_setting(name, true), ''), initial)) FROM unnest(
        '{pg_trgm.similarity_threshold, pg_trgm.word_similarity_threshold, pg_trgm.strict_word_similarity_threshold,
            timezone, datestyle, intervalstyle, default_text_search_config, check_function_bodies}'::text[], '{0.3, 0.6, 0.5}'::text[]) AS s (name, initial));
END $$;

-- A concurrent refresh needs a temporary table, which this server allows to nobody. The replay checks its conditions.
CREATE FUNCTION pg_catalog.txstore_without_concurrently(statement text) RETURNS text IMMUTABLE LANGUAGE sql
    RETURN regexp_replace(statement COLLATE "C", '^(\s*refresh\s+materialized\s+view\s+)concurrently\M', '\1', 'i');

-- Rails checks its fixtures by marking each foreign key as NOT VALID in the catalog, and validating it in the same text.
-- This leaves out the first half, which nobody may run. It is needless, because a valid key has no orphans here.
CREATE FUNCTION pg_catalog.txstore_without_invalidation(statement text) RETURNS text IMMUTABLE LANGUAGE sql
    RETURN regexp_replace(statement COLLATE "C", $r$(?x)
        ^UPDATE\ (?:pg_catalog\.)?pg_constraint\ SET\ convalidated=false\ WHERE\ conname\ =\ '[^']+'
        (?:\ AND\ (?:connamespace::regnamespace|conrelid::regclass)\ =\ '[^']+'::reg(?:namespace|class))+
        ;\ (?=ALTER\ TABLE\ [^;]+\ VALIDATE\ CONSTRAINT\ [^;]+;$)$r$, '');

-- Comes before a DDL statement, of which `executed` runs in its place. It has the role and the search path of its caller.
CREATE FUNCTION pg_catalog.txstore_record(statement text, executed text) RETURNS bool STRICT LANGUAGE plpgsql AS $$
DECLARE number pg_catalog.int8 := pg_catalog.txstore_log_ddl(statement); BEGIN
    IF number IS NOT NULL THEN
        RAISE LOG SQLSTATE 'TX003' USING MESSAGE = pg_catalog.json_build_array(number, statement, executed,
            CURRENT_USER, pg_catalog.txstore_real_current_setting('search_path'), pg_catalog.txstore_styles(),
            pg_catalog.txstore_session() OPERATOR(pg_catalog.->) 'settings'::pg_catalog.text);
    END IF;
    RETURN false;
END $$;

-- Runs the DDL of a function in SQL, or a TRUNCATE that `is_adapted`, with the role and the search path of its caller.
-- Without a user's routine in the stack, the sandbox would take the statement for ours. The block is a subtransaction,
-- in which TRUNCATE gives even a new table other storage, so that the next checkpoint notices it.
CREATE FUNCTION pg_catalog.txstore_run_ddl(statement text, is_adapted bool DEFAULT false) RETURNS bool STRICT LANGUAGE plpgsql AS $$
DECLARE stack pg_catalog.text COLLATE pg_catalog."C"; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    IF stack OPERATOR(pg_catalog.!~) '\n(SQL function "(?!txstore_).{1,63}" statement|PL/pgSQL function (?!txstore_))'
        OR NOT pg_catalog.txstore_real_current_setting('debug_print_parse')::pg_catalog.bool THEN
        RAISE feature_not_supported USING MESSAGE = 'txstore_run_ddl outside a function: send the statement itself';
    END IF;
    EXECUTE CASE WHEN is_adapted THEN statement ELSE pg_catalog.txstore_adapted(statement) END;
    RETURN false;
EXCEPTION WHEN SQLSTATE 'TX003' THEN RAISE;
END $$;

-- Follows a DISABLE or ENABLE TRIGGER ALL of code, so that the rest of the run has the keys that the replay will have.
CREATE FUNCTION pg_catalog.txstore_switch_in_code(target int8, disables bool) RETURNS bool STRICT SECURITY DEFINER
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    IF NOT txstore_is_replayed() THEN RETURN false; END IF;
    IF NOT pg_has_role(txstore_real_current_setting('role'), 'postgres', 'USAGE') THEN
        PERFORM txstore_refuse('DISABLE or ENABLE TRIGGER ALL in a SECURITY DEFINER function for a caller who may not do that');
    END IF;
    CALL txstore_switch_keys(target::oid, disables);
    RETURN false;
END $$;

-- Code that copies a function must not get these calls.
ALTER FUNCTION pg_get_functiondef RENAME TO txstore_real_pg_get_functiondef;
CREATE FUNCTION pg_catalog.pg_get_functiondef(oid) RETURNS text STABLE STRICT LANGUAGE sql RETURN (
    SELECT string_agg(part, '' ORDER BY n) FROM regexp_split_to_table(txstore_real_pg_get_functiondef($1), '/\*txstore\*/| ?\$txstore\$ ?')
        WITH ORDINALITY AS p (part, n) WHERE n % 2 = 1);

-- Until the rollback, the routines with these ids have these bodies. No code may run meanwhile.
CREATE PROCEDURE pg_catalog.txstore_show_bodies(bodies json) SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS $$ UPDATE pg_proc SET prosrc = value FROM json_each_text(bodies) WHERE oid = key::oid $$;

-- A query may call it for each object, and each custom plan would be reported.
ALTER FUNCTION obj_description(oid, name) SET plan_cache_mode = force_generic_plan;
