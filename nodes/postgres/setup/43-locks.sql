-- Passes LOCK TABLE on to the store (routines/locking.py).

-- Reports a granted lock as an effect, which an exception undoes. Only a run of code has such locks.
CREATE FUNCTION pg_catalog.txstore_note_table_lock(key text) RETURNS void STRICT SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    IF nullif(txstore_real_current_setting('txstore.table_locks', true), '')::jsonb -> key = 'true' THEN
        PERFORM txstore_report('table lock', key, NULL);
    END IF;
END $$;

-- Has PostgreSQL check the lock as the caller, and returns false. At the first table that the transaction has not locked
-- yet, it stops the run with an error that WHEN OTHERS does not catch. A table that the code has created has a low id.
CREATE FUNCTION pg_catalog.txstore_lock_table(target regclass, mode text, nowait bool) RETURNS bool STRICT LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE locks jsonb := nullif(txstore_real_current_setting('txstore.table_locks', true), '');
    relation record; is_granted bool; BEGIN
    IF locks IS NULL OR mode !~ '^((access |row )?(share|exclusive)|share (update|row) exclusive)$' THEN
        PERFORM txstore_refuse('LOCK TABLE within a schema change, an index or a generated column');
    END IF;
    EXECUTE format('LOCK TABLE %s IN %s MODE', target, mode);
    FOR relation IN WITH RECURSIVE locked (id) AS (SELECT target::oid UNION
            SELECT used[1]::oid FROM locked JOIN pg_class AS c ON (c.oid, relkind) = (id, 'v') JOIN pg_rewrite ON ev_class = id,
                regexp_matches(ev_action, ' :relid (\d+) :inh \w+ :relkind [rv] ', 'g') AS used)
        SELECT id, relname FROM locked JOIN pg_class ON oid = id WHERE id >= 1 << 30 AND relkind = 'r' ORDER BY id
    LOOP
        is_granted := locks ->> concat(relation.id, ' ', mode);
        IF nowait AND NOT is_granted THEN
            RAISE lock_not_available USING MESSAGE = format('could not obtain lock on relation "%s"', relation.relname);
        ELSIF is_granted IS NOT TRUE THEN
            RAISE LOG SQLSTATE 'TX006' USING MESSAGE = json_build_array(relation.id, mode, nowait);
            RAISE assert_failure;
        END IF;
        PERFORM txstore_note_table_lock(concat(relation.id, ' ', mode));
    END LOOP;
    RETURN false;
END $$;

-- Turns LOCK TABLE into a query that calls that function. It returns any other text as it is.
CREATE FUNCTION pg_catalog.txstore_without_lock(statement text) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE word text := $r$(?:(?!(?:table|only|in)\M)[a-z_\u0080-\U0010ffff][\w$\u0080-\U0010ffff]*|"(?:[^"]|"")+")$r$;
    name text := format('%1$s(?:\s*\.\s*%1$s)*', word);
    parts text[] := regexp_match(statement COLLATE "C", format(
        '^\s*lock\M\s*(?:table\M\s*)?(%1$s(?:\s*,\s*%1$s)*)(?:\s*\min\s+([a-z\s]*[a-z])\s+mode)?(\s*\mnowait)?[\s;]*$',
        format('(?:only\M\s*)?%s(?:\s*\*)?', name)), 'i');
    mode text := coalesce(regexp_replace(lower(parts[2] COLLATE "C"), '\s+', ' ', 'g'), 'access exclusive'); BEGIN
    IF parts IS NULL THEN RETURN statement; END IF;
    RETURN 'SELECT WHERE ' || (
        SELECT string_agg(format('txstore_lock_table(%L, %L, %L)', item[1], mode, parts[3] IS NOT NULL), ' OR ' ORDER BY number)
        FROM regexp_matches(parts[1] COLLATE "C", format('(?:only\M\s*)?(%s)', name), 'gi') WITH ORDINALITY AS m (item, number));
END $$;
