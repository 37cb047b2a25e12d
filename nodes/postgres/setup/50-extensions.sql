-- Extensions, collations, and the configurations and dictionaries of text search (docs/architecture/sql.md#values).

-- Returns the extensions that the store supports (client/builds.py).
CREATE FUNCTION pg_catalog.txstore_extensions() RETURNS name[] IMMUTABLE LANGUAGE sql
    RETURN :'extensions'::name[];

-- Makes exactly these extensions trusted. Django offers bloom, which PostgreSQL reserves for superusers. Any other is then
-- refused by its name, before its script can run into something else. server/process.py puts the copies first on the path.
DO $$ DECLARE source text := (SELECT setting || '/extension' FROM pg_config WHERE name = 'SHAREDIR'); extension name; BEGIN
    FOR extension IN SELECT DISTINCT name FROM txstore_real_pg_available_extension_versions()
        WHERE trusted <> (name = ANY(txstore_extensions()))
    LOOP
        EXECUTE format('COPY (SELECT WHERE false) TO PROGRAM %L', format('mkdir -p extension && cp %1$L/%2$L--* extension'
            ' && (cat %1$L/%2$L.control && echo && echo trusted = %3$s) > extension/%2$L.control',
            source, extension, (extension = ANY(txstore_extensions()))::text));
    END LOOP;
END $$;

-- Until its library is loaded, only a superuser may create or call a function that sets one of its thresholds.
DO $$ BEGIN
    IF 'pg_trgm' IN (SELECT name FROM txstore_real_pg_available_extensions()) THEN
        ALTER ROLE txstore SET session_preload_libraries = pg_trgm;
        ALTER ROLE txstore_login SET session_preload_libraries = pg_trgm;
        -- Inverted indexes call show_trgm by this name, which needs no privilege on the schema of the extension.
        CREATE FUNCTION pg_catalog.txstore_trigrams(text) RETURNS text[] IMMUTABLE STRICT PARALLEL SAFE LANGUAGE c
            AS '$libdir/pg_trgm', 'show_trgm';
    END IF;
END $$;

-- Returns the SQL for the printed tree of an expression (planning/expressions.py). The second argument must be 0.
CREATE FUNCTION pg_catalog.txstore_deparse(text, oid) RETURNS text STABLE STRICT LANGUAGE internal AS 'pg_get_expr';

DO $$ DECLARE name text; BEGIN
    FOREACH name IN ARRAY '{pg_available_extensions, pg_available_extension_versions}'::text[] LOOP
        EXECUTE format('CREATE OR REPLACE FUNCTION pg_catalog.%1$s(%2$s) RETURNS SETOF record STABLE LANGUAGE sql
            AS $b$SELECT DISTINCT ON (1, 2) * FROM txstore_real_%1$s() WHERE name = ANY(txstore_extensions())$b$',
            name, pg_get_function_arguments(name::regproc));
    END LOOP;
END $$;

-- Returns the id of an extension's type in every database. Its array has the next one. Add new names at the end.
CREATE FUNCTION pg_catalog.txstore_extension_type_id(type name) RETURNS int8 IMMUTABLE LANGUAGE sql
    RETURN 2147480000 + 2 * array_position('{citext, hstore, ltree, lquery, ltxtquery}'::name[], type);

-- Gives the types of a new extension these ids. A function whose body is a tree has to be analysed again.
CREATE PROCEDURE pg_catalog.txstore_renumber_extension(extension text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE members oid[] := ARRAY(SELECT objid FROM pg_depend JOIN pg_extension AS e ON refobjid = e.oid
        WHERE refclassid = e.tableoid AND deptype = 'e' AND extname = extension);
    bodies text[] := ARRAY(SELECT txstore_real_pg_get_functiondef(oid) FROM pg_proc
        WHERE oid = ANY(members) AND prosqlbody IS NOT NULL);
    type record; key record; body text; BEGIN
    FOR type IN SELECT oid, typarray, id FROM pg_type, txstore_extension_type_id(typname) AS id
        WHERE oid = ANY(members) AND id IS NOT NULL
    LOOP
        CALL txstore_renumber(type.oid, type.id);
        FOR key IN SELECT fktable, fkcols[1] AS name, is_array FROM pg_get_catalog_foreign_keys()
            WHERE pktable = 'pg_type'::regclass AND fktable::text ~ '^pg_(proc|operator|opclass|amop|amproc|cast|aggregate)$'
        LOOP
            EXECUTE format(CASE WHEN NOT key.is_array
                THEN 'UPDATE %s SET %2$I = CASE %2$I WHEN $1 THEN $2 ELSE $4 END WHERE %2$I IN ($1, $3)'
                ELSE 'UPDATE %s SET %2$I = %3$s WHERE oid >= 16384 AND %2$I::oid[] && ARRAY[$1, $3]' END,
                key.fktable, key.name, format(
                    CASE key.name WHEN 'proargtypes' THEN 'array_to_string(%s, '' '')::oidvector' ELSE '%s' END,
                    format('array_replace(array_replace(%I::oid[], $1, $2), $3, $4)', key.name)))
            USING type.oid, type.id::oid, type.typarray, (type.id + 1)::oid;
        END LOOP;
    END LOOP;
    FOREACH body IN ARRAY bodies LOOP EXECUTE body; END LOOP;
END $$;

-- Creates an extension of the catalog. One that this build lacks gets no members, so that other statements go on.
CREATE PROCEDURE pg_catalog.txstore_load_extension(extension text, script text) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF extension IN (SELECT name FROM pg_available_extensions) THEN
        EXECUTE script;
        CALL txstore_renumber_extension(extension);
        UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'sql'), probin = NULL,
            prosrc = $b$SELECT pg_catalog.set_config('pg_trgm.similarity_threshold', $1::text, false)::real$b$
            WHERE proname = 'set_limit' AND probin ~ 'pg_trgm';  -- the client's session must learn of the new value
        UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'), probin = NULL,  -- see 62-random.sql
            prosrc = format('BEGIN RETURN pg_catalog.%s; END', CASE WHEN proname ~ '_v1' THEN 'txstore_uuidv1()'
                WHEN pronargs = 0 THEN 'uuidv4()' ELSE 'txstore_random_bytes($1)' END)
            WHERE proname ~ '^(gen_random_(uuid|bytes)|uuid_generate_v(1|1mc|4))$' AND probin IS NOT NULL;
    ELSE
        WITH new AS (INSERT INTO pg_extension SELECT pg_nextoid('pg_extension', 'oid', 'pg_extension_oid_index'), extension,
            10, substring(script, ' SCHEMA (.*?); COMMENT ON')::regnamespace, false, 'missing'
            RETURNING tableoid, oid, extnamespace)
        INSERT INTO pg_depend SELECT tableoid, oid, 0, 'pg_namespace'::regclass, extnamespace, 0, 'n' FROM new;
    END IF;
END $$;

CREATE VIEW pg_catalog.txstore_members (class, id, extension) AS SELECT classid, objid, refobjid FROM pg_depend
    WHERE refclassid = 'pg_extension'::regclass AND refobjid >= 16384 AND deptype = 'e';
GRANT SELECT ON pg_catalog.txstore_members TO txstore;

-- Qualifies the name of a function or an operator that is not built in, so that the planners do not take it for one.
CREATE FUNCTION pg_catalog.txstore_qualified(object oid, name name) RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF object < 16384 THEN RETURN name; END IF;
    RETURN concat((SELECT extname FROM txstore_members JOIN pg_extension ON oid = extension WHERE id = object), '.', name);
END $$;

-- Adds the objects of this file to txstore_objects, and leaves out the members of extensions.
DO $$ BEGIN EXECUTE format($v$CREATE OR REPLACE VIEW pg_catalog.txstore_objects AS SELECT * FROM (
    (%s) UNION ALL SELECT id, kind, nspname, word, 0 FROM (
        SELECT oid, 'extension', extnamespace, extname FROM pg_extension WHERE oid >= 16384
        UNION ALL SELECT oid, 'collation', collnamespace, collname FROM pg_collation WHERE oid >= 16384
        UNION ALL SELECT oid, 'text search configuration', cfgnamespace, cfgname FROM pg_ts_config WHERE oid >= 16384
        UNION ALL SELECT oid, 'text search dictionary', dictnamespace, dictname FROM pg_ts_dict WHERE oid >= 16384
    ) AS o (id, kind, namespace, word) JOIN pg_namespace ON pg_namespace.oid = namespace)
    WHERE id NOT IN (SELECT id FROM txstore_members)$v$,
    rtrim(pg_get_viewdef('txstore_objects'), ';'));
END $$;

-- Describes a collation for nodes/sql/values/collations.py.
CREATE FUNCTION pg_catalog.txstore_collation(id oid) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    SELECT json_strip_nulls(json_build_object(
        'provider', CASE provider WHEN 'b' THEN 'builtin' WHEN 'i' THEN 'icu' ELSE 'libc' END,
        'locale', coalesce(locale, sorting), 'ctype', CASE provider WHEN 'c' THEN ctype END, 'rules', rules,
        'is_deterministic', is_deterministic,
        'version', CASE WHEN NOT is_deterministic THEN pg_collation_actual_version(id) END))
    FROM (SELECT collprovider, colllocale, collcollate, collctype, collicurules, collisdeterministic
            FROM pg_collation WHERE oid = id AND collprovider <> 'd'
        UNION ALL SELECT datlocprovider, datlocale, datcollate, datctype, daticurules, true
            FROM txstore_real_pg_database WHERE id = 100 AND datname = txstore_real_current_database()
    ) AS c (provider, locale, sorting, ctype, rules, is_deterministic)); END $$;

-- Returns whether a value has a part, at any depth, that is a CITEXT or has a nondeterministic collation.
CREATE FUNCTION pg_catalog.txstore_is_folded(type oid, collation_id oid) RETURNS bool STABLE LANGUAGE plpgsql AS $$ BEGIN
    IF greatest(type, collation_id) < 16384 THEN RETURN false; END IF;
    RETURN EXISTS (SELECT FROM pg_collation WHERE oid = collation_id AND NOT collisdeterministic)
        OR EXISTS (SELECT FROM pg_type WHERE oid = pg_basetype(type) AND (typtype = 'b' AND typname = 'citext'
            OR txstore_is_folded(typelem, 0) OR (SELECT bool_or(txstore_is_folded(atttypid, attcollation))
                FROM pg_attribute WHERE attrelid = typrelid)));
END $$;

-- Says how an index compares its key number `n`: as a type under a collation, and whether by that type's equality.
CREATE FUNCTION pg_catalog.txstore_comparison(index pg_index, n int, operators oid[]) RETURNS json STABLE LANGUAGE plpgsql
AS $$ BEGIN RETURN json_build_object('collation', index.indcollation[n - 1],
    'type', (SELECT opcintype FROM pg_opclass WHERE oid = index.indclass[n - 1]),
    'is_equality', operators IS NULL OR EXISTS (SELECT FROM pg_amop JOIN pg_opclass ON opcfamily = amopfamily
        WHERE amopopr = operators[n] AND amopmethod = 403 AND amopstrategy = 3 AND opcdefault));  -- of a B-tree
END $$;

-- Does the same for each column of a foreign key.
CREATE FUNCTION pg_catalog.txstore_comparisons(key pg_constraint) RETURNS json STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (
    SELECT json_agg(json_build_object('collation', attcollation, 'type', (SELECT oprleft FROM pg_operator WHERE oid = equals),
        'has_folded_part', txstore_is_folded(atttypid, attcollation)) ORDER BY n)
    FROM unnest(key.confkey, key.conpfeqop) WITH ORDINALITY AS k (number, equals, n)
        JOIN pg_attribute ON attrelid = key.confrelid AND attnum = number); END $$;

-- Continues txstore_describe for the kinds of this file.
CREATE FUNCTION pg_catalog.txstore_describe_auxiliary(id oid, kind text) RETURNS json STABLE LANGUAGE plpgsql AS $$
DECLARE class regclass := CASE kind WHEN 'text search configuration' THEN 'pg_ts_config'
        WHEN 'text search dictionary' THEN 'pg_ts_dict' ELSE 'pg_' || kind END;
    sql_name text := (pg_identify_object(class, id, 0)).identity; definition text; refused text; BEGIN
IF kind = 'extension' THEN
    SELECT 'SCHEMA ' || extnamespace::regnamespace, CASE
        WHEN extname <> ALL(txstore_extensions())
            THEN format('the extension %s: pg_available_extensions lists the supported ones', sql_name)
        WHEN extnamespace < 16384 AND extnamespace::regnamespace::text <> 'public'  -- our routines would see its operators
            THEN format('an extension in the schema %s: choose another one', extnamespace::regnamespace)
        WHEN extversion <> 'missing' AND extversion <> default_version THEN 'an older VERSION of an extension' END
    INTO definition, refused FROM pg_extension LEFT JOIN pg_available_extensions AS a ON a.name = extname WHERE oid = id;
ELSIF kind = 'collation' THEN
    SELECT '(' || concat_ws(', ', 'provider = ' || (txstore_collation(id) ->> 'provider'),
        'locale = ' || quote_literal(colllocale), 'lc_collate = ' || quote_literal(collcollate),
        'lc_ctype = ' || quote_literal(collctype), 'rules = ' || quote_literal(collicurules),
        'deterministic = ' || collisdeterministic) || ')' INTO definition FROM pg_collation WHERE oid = id;
ELSIF class = 'pg_ts_dict'::regclass THEN
    SELECT format('(TEMPLATE = %s%s)', (pg_identify_object('pg_ts_template'::regclass, dicttemplate, 0)).identity,
        ', ' || dictinitoption) INTO definition FROM pg_ts_dict WHERE oid = id;
ELSE
    SELECT concat('(PARSER = pg_catalog.default)', string_agg(format('; ALTER %s %s ADD MAPPING FOR %I WITH %s',
        upper(kind COLLATE "C"), sql_name, alias, dictionaries), '' ORDER BY tokid)) INTO definition
    FROM ts_token_type('default') JOIN (SELECT maptokentype, string_agg(mapdict::regdictionary::text, ', ' ORDER BY mapseqno)
        FROM pg_ts_config_map WHERE mapcfg = id GROUP BY 1) AS m (tokid, dictionaries) USING (tokid);
END IF;
RETURN json_build_object('sql_name', sql_name, 'refused', coalesce(refused, ''),
    'members', ARRAY(SELECT proname FROM pg_depend JOIN pg_proc AS p ON p.oid = objid
        WHERE refclassid = class AND refobjid = id AND deptype = 'e'
            AND NOT EXISTS (SELECT FROM pg_proc WHERE proname = p.proname AND oid < 16384) ORDER BY 1),
    'needs', ARRAY(SELECT refobjid::int8 FROM pg_depend WHERE classid = class AND objid = id ORDER BY 1),
    'script', format('CREATE %1$s %2$s %3$s; COMMENT ON %1$s %2$s IS %4$L', upper(kind COLLATE "C"), sql_name, definition,
        obj_description(id, class::text::name)));
END $$;
