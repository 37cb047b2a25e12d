-- Lets code run SET CONSTRAINTS, and so change the *modes* of constraints (routines/modes.py).

-- Turns that statement into a query that calls the next function. It returns NULL for one that it cannot read.
CREATE FUNCTION pg_catalog.txstore_without_modes(words text[]) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE name text := format('%1$s(?: \. %1$s)?', '(?:[a-z_\u0080-\U0010ffff][^ ]*|"(?:[^"]|"")+")');
    parts text[] := regexp_match(array_to_string(words, ' ') COLLATE "C",
        format('^set constraints (%1$s(?: , %1$s)*) (deferred|immediate)$', name), 'i'); BEGIN
    RETURN format('SELECT WHERE pg_catalog.txstore_set_constraints(%L, %L)',
        CASE lower(parts[1] COLLATE "C") WHEN 'all' THEN '{}' ELSE array_agg(item[1]) END, lower(parts[2] COLLATE "C") = 'deferred')
    FROM regexp_matches(parts[1] COLLATE "C", name, 'gi') AS item HAVING count(*) > 0;
END $$;

-- Runs SET CONSTRAINTS for these names, or for all if there are none, and returns false. The triggers that it fires get
-- the search path of its caller.
CREATE FUNCTION pg_catalog.txstore_set_constraints(names text[], defers bool) RETURNS bool STRICT LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE pg_catalog.txstore_modes_statement(names, defers);
    RETURN pg_catalog.txstore_note_modes(names::pg_catalog.text, pg_catalog.txstore_real_current_schemas(true)::pg_catalog.text, defers);
END $$;

CREATE FUNCTION pg_catalog.txstore_modes_statement(names text[], defers bool) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$ BEGIN
    IF coalesce(txstore_real_current_setting('txstore.table_locks', true), '') = '' THEN  -- no run of code would keep the modes
        PERFORM txstore_refuse('SET CONSTRAINTS within a schema change, an index or a generated column');
    END IF;
    RETURN format('SET CONSTRAINTS %s %s', coalesce((
        SELECT string_agg((SELECT string_agg(quote_ident(part), '.' ORDER BY n) FROM unnest(parse_ident(name)) WITH ORDINALITY AS p (part, n)), ', ')
        FROM unnest(names) AS name), 'ALL'), CASE WHEN defers THEN 'DEFERRED' ELSE 'IMMEDIATE' END);
END $$;

-- Notes the modes in a setting, which an exception sets back, and returns false. It maps the ids of foreign keys, indexes
-- and triggers to whether they are deferred, and 0 stands for all. A name means the constraints of the first of the
-- `schemas` that has any.
CREATE FUNCTION pg_catalog.txstore_note_modes(names text, schemas text, defers bool) RETURNS bool STRICT SECURITY DEFINER
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE modes jsonb := coalesce(nullif(txstore_real_current_setting('txstore.modes', true), ''), '{}');
    named oid[] := ARRAY(SELECT oid FROM (
        SELECT c.oid, rank() OVER (PARTITION BY name ORDER BY place)
        FROM unnest(names::text[]) AS name, parse_ident(name) AS parts,
            unnest(CASE cardinality(parts) WHEN 1 THEN schemas::text[] ELSE parts[:1] END) WITH ORDINALITY AS s (schema, place),
            pg_namespace AS n, pg_constraint AS c
        WHERE (nspname, connamespace, conname) = (schema, n.oid, parts[cardinality(parts)]::name)) AS found WHERE rank = 1); BEGIN
    IF defers AND EXISTS (SELECT FROM pg_constraint AS c JOIN pg_trigger ON tgconstraint = c.oid
        WHERE contype = 't' AND condeferrable AND NOT tgdeferrable AND (names = '{}' OR c.oid = ANY(named))) THEN
        PERFORM txstore_refuse('deferring a trigger that the same statement has created: create it as INITIALLY DEFERRED');
    END IF;
    modes := CASE names WHEN '{}' THEN jsonb_build_object('0', defers) ELSE modes || coalesce((
        SELECT jsonb_object_agg(CASE contype WHEN 'f' THEN c.oid WHEN 't' THEN t.oid ELSE conindid END, defers)
        FROM pg_constraint AS c LEFT JOIN pg_trigger AS t ON (tgconstraint, contype) = (c.oid, 't')
        WHERE c.oid = ANY(named) AND condeferrable), '{}') END;
    PERFORM txstore_real_set_config('txstore.modes', modes::text, true);
    IF txstore_is_replayed() AND (names = '{}' OR named <> '{}') THEN
        PERFORM txstore_checkpoint();
        INSERT INTO txstore_log VALUES (txstore_real_current_setting('txstore.checkpoints')::int - 1, 0, 'modes', NULL,
            txstore_modes_statement(ARRAY(SELECT DISTINCT format('%s.%I', connamespace::regnamespace, conname)
                FROM pg_constraint WHERE oid = ANY(named)), defers));
    END IF;
    RETURN false;
END $$;

-- Has PostgreSQL check the foreign `keys` itself, and makes the `immediate` keys, indexes and triggers so. Unlike
-- txstore_make_immediate, it leaves them deferrable. The others of the `written` tables stay deferred. If the run
-- `changes_schema`, no update may leave a needless event, because that would keep ALTER TABLE from running.
CREATE PROCEDURE pg_catalog.txstore_begin_modes(keys oid[], immediate oid[], written oid[], changes_schema bool)
    SECURITY DEFINER LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE key pg_constraint; names text[]; is_ambiguous bool; BEGIN
    FOR key IN SELECT * FROM pg_constraint WHERE oid = ANY(keys) AND (NOT convalidated OR condeferrable AND changes_schema) LOOP
        CALL txstore_spare_orphans(key);
    END LOOP;
    WITH changed AS (UPDATE pg_trigger SET tgenabled = 'O' WHERE tgconstraint = ANY(keys) AND tgargs <> 'disabled' RETURNING tgrelid)
    UPDATE pg_class SET relchecks = relchecks WHERE oid = ANY(ARRAY(TABLE changed));
    SELECT array_agg(name), bool_or(has_others) INTO names, is_ambiguous FROM (
        SELECT format('%s.%I', connamespace::regnamespace, conname) AS name, NOT bool_and(is_immediate) AS has_others
        FROM pg_constraint AS c, LATERAL (SELECT CASE contype WHEN 'f' THEN c.oid = ANY(immediate)
            WHEN 't' THEN EXISTS (SELECT FROM pg_trigger AS t WHERE tgconstraint = c.oid AND t.oid = ANY(immediate))
            ELSE conindid = ANY(immediate) END) AS modes (is_immediate)
        WHERE condeferrable AND (c.oid = ANY(keys) OR contype <> 'f' AND conrelid = ANY(written))
        GROUP BY connamespace, conname HAVING bool_or(is_immediate)) AS by_name;
    IF is_ambiguous THEN
        PERFORM txstore_refuse('SET CONSTRAINTS in code beside two constraints with one name and different modes: rename one');
    ELSIF names IS NOT NULL THEN
        EXECUTE format('SET CONSTRAINTS %s IMMEDIATE', array_to_string(names, ', '));
    END IF;
END $$;
