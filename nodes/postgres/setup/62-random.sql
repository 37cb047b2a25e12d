-- Gives all runs of a statement the same random values (docs/architecture/sql.md#functions-and-triggers). `SET seed`
-- does that only for random().
-- txstore_begin_statement puts their key into an idle setting that only a superuser can read, because they become secrets.

-- Anybody may call this aggregate, but not its parts. The first one reads the key as the superuser, and the second
-- runs as the caller. So a role gets only its own values, and never those that a definer will get in the next run.
-- random() serves as a counter that no exception sets back. The stack of calls keeps the functions of one owner apart.
-- Where the caller could remember a definer's values from an earlier run, each run has another salt for them.
CREATE FUNCTION pg_catalog.txstore_with_random_key(state bytea) RETURNS bytea SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ DECLARE stack text; BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    RETURN txstore_real_current_setting('session_preload_libraries')::bytea
        || sha256(float8send(random()) || float8send(random()) || textsend(stack));
END $$;
CREATE FUNCTION pg_catalog.txstore_hash_with_role(state bytea) RETURNS bytea STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE is_caller bool := CURRENT_USER = pg_get_userbyid(nullif(txstore_real_current_setting('txstore.role', true), '')::oid);
    salt text := CASE WHEN NOT is_caller THEN txstore_real_current_setting('txstore.salt', true) END; BEGIN
    RETURN sha256(state || namesend(CURRENT_USER) || textsend(coalesce(salt, '')));
END $$;
REVOKE EXECUTE ON FUNCTION txstore_with_random_key, txstore_hash_with_role FROM PUBLIC;
CREATE AGGREGATE pg_catalog.txstore_keyed_hash(*) (
    STYPE = bytea, SFUNC = txstore_with_random_key, FINALFUNC = txstore_hash_with_role);

-- Returns 32 bytes that nobody can predict, or NULL if there is no key.
CREATE FUNCTION pg_catalog.txstore_random_block() RETURNS bytea LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$ BEGIN
    IF txstore_real_current_setting('txstore.has_random_key', true) IS DISTINCT FROM 'on' THEN RETURN NULL; END IF;
    RETURN (SELECT txstore_keyed_hash(*));
END $$;

-- Replaces the random bits of a UUID, and keeps its version and its variant. One of version 7 gets the time of 61-clock.sql.
CREATE FUNCTION pg_catalog.txstore_repeatable_uuid(drawn uuid, shift interval DEFAULT '0') RETURNS uuid STRICT LANGUAGE plpgsql AS $$
DECLARE bytes bytea := substr(txstore_random_block(), 1, 16); time_us int8; BEGIN
    IF bytes IS NULL THEN
        RETURN drawn;
    ELSIF uuid_extract_version(drawn) = 7 THEN  -- RFC 9562: milliseconds, the version, and 12 bits of a millisecond
        time_us := extract(epoch FROM clock_timestamp() + shift) * 1000000;
        bytes := overlay(bytes PLACING int8send((time_us / 1000 << 16) | 0x7000 | (time_us % 1000 * 4096 / 1000)) FROM 1);
    ELSE
        bytes := set_byte(bytes, 6, get_byte(bytes, 6) & 0x0f | 0x40);
    END IF;
    RETURN encode(set_byte(bytes, 8, get_byte(bytes, 8) & 0x3f | 0x80), 'hex');
END $$;

-- Stands in for uuid_generate_v1 and uuid_generate_v1mc of uuid-ossp. The node's address is a random multicast one.
CREATE FUNCTION pg_catalog.txstore_uuidv1() RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE ticks int8 := extract(epoch FROM clock_timestamp() - '1582-10-15 00:00+00') * 10000000;
    stamp bytea := int8send(ticks | (1::int8 << 60)); rest bytea := substr(uuid_send(uuidv4()), 9); BEGIN
    RETURN encode(substr(stamp, 5) || substr(stamp, 3, 2) || substr(stamp, 1, 2) || set_bit(rest, 16, 1), 'hex');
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

-- Replaces the result of array_shuffle or array_sample with as many elements or slices that random() chooses.
CREATE FUNCTION pg_catalog.txstore_repeatable_sample(drawn anyarray, source anyarray) RETURNS anyarray LANGUAGE plpgsql AS $$
DECLARE place int := array_lower(drawn, 1); chosen int; BEGIN
    IF array_ndims(drawn) = 1 AND place = 1 THEN
        RETURN ARRAY(SELECT element FROM (SELECT unnest(source) AS element) ORDER BY random() LIMIT cardinality(drawn));
    END IF;
    FOR chosen IN SELECT generate_subscripts(source, 1) ORDER BY random() LIMIT coalesce(array_length(drawn, 1), 0) LOOP
        drawn[place:place] := source[chosen:chosen];
        place := place + 1;
    END LOOP;
    RETURN drawn;
END $$;

DO $$ DECLARE routine record; call text; BEGIN
    FOR routine IN SELECT oid, proname, pronargs, prorettype::regtype FROM pg_proc
        WHERE proname IN ('gen_random_uuid', 'uuidv4', 'uuidv7', 'array_shuffle', 'array_sample')
    LOOP
        call := format('txstore_real_%s(%s)', routine.proname, (ARRAY['', '$1', '$1, $2'])[routine.pronargs + 1]);
        call := format('txstore_repeatable_%s(%s%s)', CASE routine.prorettype WHEN 'uuid'::regtype THEN 'uuid' ELSE 'sample' END,
            call, CASE WHEN routine.pronargs > 0 THEN ', $1' END);
        EXECUTE format('ALTER FUNCTION %s RENAME TO txstore_real_%s', routine.oid::regprocedure, routine.proname);
        EXECUTE format('CREATE FUNCTION pg_catalog.%s(%s) RETURNS %s STRICT LANGUAGE plpgsql AS %L', routine.proname,
            pg_get_function_arguments(routine.oid), routine.prorettype, format('BEGIN RETURN %s; END', call));
    END LOOP;
END $$;
