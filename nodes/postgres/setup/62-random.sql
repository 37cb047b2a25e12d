-- Gives all runs of a statement the same random values (decision 021). `SET seed` does that only for random().

-- Holds until the rollback. It uses an idle setting that only a superuser can read, because these values become secrets.
CREATE PROCEDURE pg_catalog.txstore_set_random_key(key bytea) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE shown text; BEGIN
    shown := txstore_real_set_config('session_preload_libraries', key::text, true);
    shown := txstore_real_set_config('txstore.has_random_key', 'on', true);
END $$;

-- Anybody may call this aggregate, but not its parts. The first one reads the key as the superuser, and the second
-- runs as the caller. So a role gets only its own values, and never those that a definer will get in the next run.
-- random() serves as a counter that no exception sets back. The stack of calls keeps the functions of one owner apart.
CREATE FUNCTION pg_catalog.txstore_with_random_key(state bytea) RETURNS bytea SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE stack text; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    RETURN txstore_real_current_setting('session_preload_libraries')::bytea
        || sha256(float8send(random()) || float8send(random()) || textsend(stack));
END $$;
CREATE FUNCTION pg_catalog.txstore_hash_with_role(state bytea) RETURNS bytea STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN RETURN sha256(state || namesend(CURRENT_USER)); END $$;
REVOKE EXECUTE ON FUNCTION txstore_with_random_key, txstore_hash_with_role FROM PUBLIC;
CREATE AGGREGATE pg_catalog.txstore_keyed_hash(*) (
    STYPE = bytea, SFUNC = txstore_with_random_key, FINALFUNC = txstore_hash_with_role);

-- Returns 32 bytes that nobody can predict, or NULL if there is no key.
CREATE FUNCTION pg_catalog.txstore_random_block() RETURNS bytea LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$ BEGIN
    IF txstore_real_current_setting('txstore.has_random_key', true) IS DISTINCT FROM 'on' THEN RETURN NULL; END IF;
    RETURN (SELECT txstore_keyed_hash(*));
END $$;

-- Replaces the random bits of a UUID, and keeps its version, its variant and its time.
CREATE FUNCTION pg_catalog.txstore_repeatable_uuid(drawn uuid) RETURNS uuid STRICT LANGUAGE plpgsql AS $$
DECLARE bytes bytea := substr(txstore_random_block(), 1, 16); BEGIN
    IF bytes IS NULL THEN
        RETURN drawn;
    ELSIF uuid_extract_version(drawn) = 7 THEN
        bytes := overlay(bytes PLACING substr(uuid_send(drawn), 1, 8) FROM 1);
    ELSE
        bytes := set_byte(bytes, 6, get_byte(bytes, 6) & 0x0f | 0x40);
    END IF;
    RETURN encode(set_byte(bytes, 8, get_byte(bytes, 8) & 0x3f | 0x80), 'hex');
END $$;

-- Stands in for gen_random_bytes of pgcrypto.
CREATE FUNCTION pg_catalog.txstore_random_bytes(count int) RETURNS bytea STRICT LANGUAGE plpgsql AS $$
DECLARE bytes bytea := ''; BEGIN
    IF count NOT BETWEEN 1 AND 1024 THEN RAISE external_routine_invocation_exception USING MESSAGE = 'Length not in range'; END IF;
    WHILE length(bytes) < count LOOP
        bytes := bytes || coalesce(txstore_random_block(),
            sha256(uuid_send(txstore_real_uuidv4()) || uuid_send(txstore_real_uuidv4()) || uuid_send(txstore_real_uuidv4())));
    END LOOP;
    RETURN substr(bytes, 1, count);
END $$;

-- Replaces a plain result of array_shuffle or array_sample with as many elements that random() chooses.
CREATE FUNCTION pg_catalog.txstore_repeatable_sample(drawn anyarray, source anyarray) RETURNS anyarray LANGUAGE sql AS $$
    SELECT CASE WHEN array_ndims(drawn) = 1 AND array_lower(drawn, 1) = 1
        THEN ARRAY(SELECT element FROM (SELECT unnest(source) AS element) ORDER BY random() LIMIT cardinality(drawn)) ELSE drawn END $$;

DO $$ DECLARE routine record; call text; BEGIN
    FOR routine IN SELECT oid, proname, pronargs, prorettype::regtype FROM pg_proc
        WHERE proname IN ('gen_random_uuid', 'uuidv4', 'uuidv7', 'array_shuffle', 'array_sample')
    LOOP
        call := format('txstore_real_%s(%s)', routine.proname, (ARRAY['', '$1', '$1, $2'])[routine.pronargs + 1]);
        call := format(CASE routine.prorettype WHEN 'uuid'::regtype THEN 'txstore_repeatable_uuid(%s)'
            ELSE 'txstore_repeatable_sample(%s, $1)' END, call);
        EXECUTE format('ALTER FUNCTION %s RENAME TO txstore_real_%s', routine.oid::regprocedure, routine.proname);
        EXECUTE format('CREATE FUNCTION pg_catalog.%s(%s) RETURNS %s STRICT LANGUAGE plpgsql AS %L', routine.proname,
            pg_get_function_arguments(routine.oid), routine.prorettype, format('BEGIN RETURN %s; END', call));
    END LOOP;
END $$;
