-- Gives all runs of a statement the same random values (decision 021). `SET seed` does that only for random().

-- Holds until the rollback. It uses an idle setting that only a superuser can read, because these values become secrets.
CREATE PROCEDURE pg_catalog.txstore_set_random_key(key bytea) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE shown text; BEGIN
    shown := txstore_real_set_config('session_preload_libraries', key::text, true);
END $$;

-- Returns 32 bytes that nobody can predict without that key, or NULL if there is none. random() serves as a counter
-- that no exception sets back.
CREATE FUNCTION pg_catalog.txstore_random_block() RETURNS bytea SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE key text := txstore_real_current_setting('session_preload_libraries'); BEGIN
    IF NOT starts_with(key, '\x') THEN RETURN NULL; END IF;
    RETURN sha256(key::bytea || float8send(random()) || float8send(random()));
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

-- Fills the result of array_shuffle or array_sample with other elements, which random() chooses.
CREATE FUNCTION pg_catalog.txstore_repeatable_sample(drawn anyarray, source anyarray) RETURNS anyarray LANGUAGE plpgsql AS $$
DECLARE position int := array_lower(drawn, 1); chosen int; BEGIN
    IF position IS NULL THEN RETURN drawn; END IF;
    FOR chosen IN SELECT * FROM generate_subscripts(source, 1) ORDER BY random() LIMIT array_length(drawn, 1) LOOP
        IF array_ndims(source) = 1 THEN
            drawn[position] := source[chosen];
        ELSE
            drawn[position:position] := source[chosen:chosen];
        END IF;
        position := position + 1;
    END LOOP;
    RETURN drawn;
END $$;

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
