-- Roles, owners and privileges (docs/architecture/sql.md#privileges). The role txstore loads definitions and rows. A
-- client's text runs as the client's role. The JSON has the form of txstore/protocol/roles.py.

-- Replaces the server's roles, unless it has a later version. It writes the catalogs itself, because the ids are given,
-- memberships form cycles, and the databases of idle workers may still mention a role that has to go.
COMMENT ON ROLE txstore IS '-1';
CREATE PROCEDURE pg_catalog.txstore_set_roles(version int8, roles jsonb, admin oid) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET lock_timeout = 0 AS $$ DECLARE loader oid := 'txstore'::regrole; BEGIN
    UPDATE txstore_real_pg_shdescription SET description = version
        WHERE CASE WHEN (classoid, objoid) = ('pg_authid'::regclass, loader) THEN description::int8 < version END;
    IF NOT FOUND THEN RETURN; END IF;
    -- The role txstore must still drop what a deleted role has owned.
    UPDATE pg_auth_members AS m SET member = loader WHERE member = admin
        AND roleid NOT IN (SELECT (r ->> 0)::oid FROM jsonb_array_elements(roles) AS r)
        AND NOT EXISTS (SELECT FROM pg_auth_members WHERE (roleid, member) = (m.roleid, loader));
    DELETE FROM pg_authid WHERE oid >= admin
        AND (oid, rolname::text, rolcanlogin, rolcreatedb) NOT IN (
            SELECT (r ->> 0)::oid, r ->> 1, (r -> 3)::bool, (r -> 4)::bool FROM jsonb_array_elements(roles) AS r);
    INSERT INTO pg_authid SELECT (r ->> 0)::oid, r ->> 1, false, true, false, (r -> 4)::bool, (r -> 3)::bool, false, false, -1
        FROM jsonb_array_elements(roles) AS r WHERE (r ->> 0)::oid NOT IN (SELECT oid FROM pg_authid);
    WITH wanted (role, member) AS (
            SELECT m::oid, (r ->> 0)::oid FROM jsonb_array_elements(roles) AS r, jsonb_array_elements_text(r -> 2) AS m
            UNION SELECT oid, admin FROM pg_authid WHERE oid > admin UNION SELECT admin, loader),
        gone AS (DELETE FROM pg_auth_members WHERE member >= admin AND (roleid, member) NOT IN (TABLE wanted))
    INSERT INTO pg_auth_members
        SELECT pg_nextoid('pg_auth_members', 'oid', 'pg_auth_members_oid_index'), role, member, 10, false, true, true
        FROM (TABLE wanted EXCEPT SELECT roleid, member FROM pg_auth_members) AS added;
END $$;

-- The role txstore has all privileges, and takes no grants. So tools that copy privileges must skip it, as they do a superuser.
DO $$ BEGIN EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.pg_roles AS %s WHERE rolname <> ''txstore_login''', rtrim(
    replace(pg_get_viewdef('pg_roles'), 'pg_authid.rolsuper', $r$rolsuper OR rolname = 'txstore' AS rolsuper$r$), ';')); END $$;

-- Makes txstore_login a member of this role, or ends that if it is NULL. No other session sees that membership.
-- Its made-up id and grantor keep two workers from waiting for each other. Code cannot get a role by it.
CREATE PROCEDURE pg_catalog.txstore_lend_role(role regrole) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE id oid := 5000000 + txstore_real_pg_backend_pid(); BEGIN
    IF role IS NULL THEN
        DELETE FROM pg_auth_members WHERE oid = id;
    ELSE
        PERFORM txstore_refuse_code(false);
        INSERT INTO pg_auth_members VALUES (id, role, 'txstore_login'::regrole, id, false, false, true);
    END IF;
END $$;

-- Lets txstore_login make txstore the user of its session, or ends that. One transaction must have both calls.
CREATE PROCEDURE pg_catalog.txstore_allow_authorization(allows bool) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET lock_timeout = 0 AS $$ BEGIN
    UPDATE pg_authid SET rolsuper = allows WHERE oid = 'txstore_login'::regrole;
END $$;

-- Switches the transaction to a role. Where code may run, it first returns to the login until the rollback, and that is a
-- member of the role only meanwhile. So PostgreSQL refuses each SET ROLE or SET SESSION AUTHORIZATION of users' code, and
-- RESET leaves that code without privileges.
-- With txstore.guards_code, users' code is paused whenever the role is our own (loader.py).
CREATE PROCEDURE pg_catalog.txstore_become(role regrole) LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE guards_code bool := txstore_real_current_setting('txstore.guards_code', true) = 'on'; BEGIN
    IF guards_code AND CURRENT_USER = 'txstore' THEN CALL txstore_pause_code(false); END IF;
    IF SESSION_USER = 'txstore' AND role <> 'txstore'::regrole THEN SET LOCAL SESSION AUTHORIZATION DEFAULT; END IF;
    IF SESSION_USER <> 'txstore' THEN CALL txstore_lend_role(role); END IF;
    EXECUTE format('SET LOCAL ROLE %s; SET LOCAL txstore.acts_as_owner = off', role);
    IF SESSION_USER <> 'txstore' THEN CALL txstore_lend_role(NULL); END IF;
    IF guards_code AND CURRENT_USER = 'txstore' THEN CALL txstore_pause_code(true); END IF;
END $$;

-- Switches to the client's role. It takes ids, because another worker may have renamed the roles meanwhile.
CREATE PROCEDURE pg_catalog.txstore_set_role(role regrole, session_role regrole) LANGUAGE plpgsql
    SET debug_print_parse = off AS $$ BEGIN
    EXECUTE pg_catalog.format('SET LOCAL txstore.role = %s; SET LOCAL txstore.session_role = %s',
        role::pg_catalog.oid, session_role::pg_catalog.oid);
    CALL pg_catalog.txstore_become(role);
END $$;

-- A statement that can run no code takes its role by this function instead (session/context.py).
GRANT EXECUTE ON FUNCTION set_config TO txstore;

-- Switches to the owner of a table within our own statement, and returns true. The role txstore has passed the statement's
-- checks by then, so only the code in an index or a generated column notices it.
CREATE FUNCTION pg_catalog.txstore_act_as_owner(target regclass) RETURNS bool LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$ DECLARE owner regrole; BEGIN
    IF CURRENT_USER = 'txstore' THEN
        owner := relowner FROM pg_class WHERE oid = target;
        CALL txstore_become(owner);
        SET LOCAL txstore.acts_as_owner = on;
    END IF;
    RETURN true;
END $$;

-- Until the rollback, the role may become the owner of anything, as if a superuser asked. Normally it needs CREATE on
-- the schema. The made-up grantor keeps two workers from waiting for each other.
CREATE PROCEDURE pg_catalog.txstore_let_own(new_owner name, admin oid) SECURITY DEFINER LANGUAGE sql
    SET search_path = pg_catalog, pg_temp AS $$
    INSERT INTO pg_auth_members SELECT pg_nextoid('pg_auth_members', 'oid', 'pg_auth_members_oid_index'), admin, oid,
        txstore_real_pg_backend_pid(), false, true, false
    FROM pg_authid WHERE rolname = new_owner AND NOT pg_has_role(oid, admin, 'USAGE') $$;

-- Says where the catalogs have the owner and the privileges of each kind of entry.
CREATE FUNCTION pg_catalog.txstore_class(kind text, OUT class regclass, OUT prefix text)
    IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
    CASE WHEN kind IN ('table', 'view', 'sequence') THEN class := 1259; prefix := 'rel';
    WHEN kind IN ('type', 'domain') THEN class := 1247; prefix := 'typ';
    WHEN kind IN ('function', 'procedure', 'aggregate') THEN class := 1255; prefix := 'pro';
    WHEN kind = 'schema' THEN class := 2615; prefix := 'nsp';
    WHEN kind = 'collation' THEN class := 3456; prefix := 'coll';
    WHEN kind = 'text search configuration' THEN class := 3602; prefix := 'cfg';
    WHEN kind = 'text search dictionary' THEN class := 3600; prefix := 'dict';
    WHEN kind = 'statistics' THEN class := 3381; prefix := 'stx';
    WHEN kind = 'extension' THEN class := 3079; prefix := 'ext';
    WHEN kind = 'database' THEN class := 1262; prefix := 'dat';
    END CASE;
END $$;

CREATE FUNCTION pg_catalog.txstore_acl_to_json(acl aclitem[]) RETURNS jsonb STRICT STABLE LANGUAGE plpgsql AS $$ BEGIN
    RETURN to_jsonb(ARRAY(SELECT (
        SELECT jsonb_build_array(grantee::int8, grantor::int8, string_agg(privilege_type, ','),
            concat(string_agg(privilege_type, ',') FILTER (WHERE is_grantable)))
        FROM aclexplode(ARRAY[item]) GROUP BY grantee, grantor) FROM unnest(acl) AS item));
END $$;

CREATE FUNCTION pg_catalog.txstore_has_database_privilege(who name, database text, wanted text) RETURNS bool
    STRICT STABLE LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE d record; names text[] := regexp_split_to_array(regexp_replace(upper(trim(wanted) COLLATE "C"), 'TEMP\M', 'TEMPORARY', 'g'), ' *, *');
BEGIN
    PERFORM txstore_real_has_database_privilege(who, txstore_real_current_database(), wanted);  -- for its errors
    SELECT datdba, coalesce(datacl, acldefault('d', datdba)) AS acl INTO d FROM pg_database WHERE datname = database;
    IF NOT FOUND THEN RAISE invalid_catalog_name USING MESSAGE = format('database "%s" does not exist', database); END IF;
    RETURN EXISTS (SELECT FROM unnest(d.acl) AS item, aclexplode(ARRAY[item])
        WHERE CASE WHEN grantee = 0 THEN true WHEN who <> 'public' THEN pg_has_role(who, grantee, 'USAGE') END
        AND (privilege_type = ANY(names)
            OR (is_grantable OR grantee = d.datdba) AND privilege_type || ' WITH GRANT OPTION' = ANY(names)));
END $$;

-- The id of this database is 0.
CREATE FUNCTION pg_catalog.txstore_privileges(id oid, kind text) RETURNS jsonb STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
DECLARE place record := txstore_class(kind); owner oid; acl aclitem[]; columns jsonb[] := '{}'; defaults jsonb[] := '{}'; BEGIN
    CASE place.prefix WHEN 'rel' THEN
        SELECT relowner, relacl INTO owner, acl FROM pg_class WHERE oid = id;
        columns := ARRAY(SELECT jsonb_build_array(attname, txstore_acl_to_json(attacl)) FROM pg_attribute
            WHERE attrelid = id AND attacl IS NOT NULL AND NOT attisdropped ORDER BY attnum);
    WHEN 'typ' THEN SELECT typowner, typacl INTO owner, acl FROM pg_type WHERE oid = id;
    WHEN 'pro' THEN SELECT proowner, proacl INTO owner, acl FROM pg_proc WHERE oid = id;
    WHEN 'nsp' THEN SELECT nspowner, nspacl INTO owner, acl FROM pg_namespace WHERE oid = id;
    WHEN 'dat' THEN
        SELECT datdba, datacl INTO owner, acl FROM txstore_real_pg_database WHERE datname = txstore_real_current_database();
    ELSE EXECUTE format('SELECT %sowner FROM %s WHERE oid = $1', place.prefix, place.class) INTO owner USING id;
    END CASE;
    IF kind IN ('schema', 'database') THEN
        defaults := ARRAY(SELECT jsonb_build_array(defaclrole::int8, defaclobjtype, txstore_acl_to_json(defaclacl))
            FROM pg_default_acl WHERE defaclnamespace = id ORDER BY defaclrole, defaclobjtype);
    END IF;
    RETURN jsonb_build_array(owner::int8, txstore_acl_to_json(acl), columns, defaults);
END $$;

-- Records which roles an object mentions, for DROP OWNED and REASSIGN OWNED.
CREATE PROCEDURE pg_catalog.txstore_depend(here oid, class oid, id oid, part int, owner oid, acl jsonb) LANGUAGE sql AS $$
    DELETE FROM txstore_real_pg_shdepend WHERE (dbid, classid, objid, objsubid) = (here, class, id, part);
    INSERT INTO txstore_real_pg_shdepend SELECT here, class, id, part, 'pg_authid'::regclass, role,
            CASE role WHEN owner THEN 'o' ELSE 'a' END::"char"
        FROM (SELECT r::int8::oid FROM jsonb_path_query(acl, '$[*][0, 1] ? (@ > 0)') AS r UNION SELECT owner) AS used (role)
        WHERE role >= 12000 AND (part = 0 OR role <> owner) $$;

CREATE PROCEDURE pg_catalog.txstore_set_defaults(here oid, schema oid, defaults jsonb) LANGUAGE plpgsql AS $$
DECLARE class oid := 'pg_default_acl'::regclass; id oid; each jsonb; BEGIN
    FOR id IN DELETE FROM pg_default_acl WHERE defaclnamespace = schema
        OR NOT EXISTS (SELECT FROM pg_authid WHERE oid = defaclrole) RETURNING oid  -- DROP SCHEMA could not name these
    LOOP
        DELETE FROM txstore_real_pg_shdepend WHERE (dbid, classid, objid) = (here, class, id);
        DELETE FROM pg_depend WHERE (classid, objid) = (class, id);
    END LOOP;
    FOR each IN SELECT jsonb_array_elements(defaults) LOOP
        id := pg_nextoid(class, 'oid', 'pg_default_acl_oid_index');
        INSERT INTO pg_default_acl VALUES (id, (each ->> 0)::oid, schema, each ->> 1, txstore_acl_from_json(each -> 2));
        INSERT INTO pg_depend SELECT class, id, 0, 'pg_namespace'::regclass, schema, 0, 'a' WHERE schema <> 0;
        CALL txstore_depend(here, class, id, 0, (each ->> 0)::oid, each -> 2);
    END LOOP;
END $$;

-- Gives an object this owner and these privileges, whoever may have granted them. The id of this database is 0.
-- ALTER … OWNER also covers indexes and row types, but refuses a sequence that belongs to a table.
CREATE PROCEDURE pg_catalog.txstore_set_privileges(id oid, kind text, wanted jsonb) SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE place record := txstore_class(kind); owner oid := wanted ->> 0; object record; each jsonb; number int; acl aclitem[];
    here oid := (SELECT oid FROM txstore_real_pg_database WHERE datname = txstore_real_current_database()); BEGIN
    IF kind IN ('schema', 'database') THEN CALL txstore_set_defaults(here, id, wanted -> 3); END IF;
    IF kind = 'database' THEN
        acl := txstore_acl_from_json(wanted -> 1) || makeaclitem('txstore'::regrole, owner, 'CONNECT,CREATE', false)
            || makeaclitem('txstore_login'::regrole, owner, 'CONNECT', false);
        UPDATE txstore_real_pg_database SET datdba = owner, datacl = acl
            WHERE oid = here AND (datdba, datacl) IS DISTINCT FROM (owner, acl);
        RETURN;
    ELSIF kind IN ('sequence', 'extension') THEN
        EXECUTE format('UPDATE %s SET %sowner = $1 WHERE oid = $2', place.class, place.prefix) USING owner, id;
        CALL txstore_depend(here, place.class, id, 0, owner, wanted -> 1);
    ELSE
        object := pg_identify_object(place.class, id, 0);
        EXECUTE format('ALTER %s %s OWNER TO %s', CASE object.type WHEN 'aggregate' THEN 'routine'
            WHEN 'statistics object' THEN 'statistics' ELSE object.type END, object.identity, owner::regrole);
    END IF;
    IF txstore_privileges(id, kind) = wanted THEN RETURN; END IF;
    EXECUTE format('UPDATE %s SET %sacl = $1 WHERE oid = $2', place.class, place.prefix)
        USING txstore_acl_from_json(wanted -> 1), id;
    CALL txstore_depend(here, place.class, id, 0, owner, wanted -> 1);
    UPDATE pg_attribute SET attacl = NULL WHERE attrelid = id AND attacl IS NOT NULL;
    FOR each IN SELECT jsonb_array_elements(wanted -> 2) LOOP
        UPDATE pg_attribute SET attacl = txstore_acl_from_json(each -> 1) WHERE attrelid = id AND attname = each ->> 0
            RETURNING attnum INTO STRICT number;
        CALL txstore_depend(here, place.class, id, number, owner, each -> 1);
    END LOOP;
END $$;

CREATE FUNCTION pg_catalog.txstore_extension_id(name text) RETURNS oid STABLE LANGUAGE sql
    RETURN (SELECT oid FROM pg_extension WHERE extname = (parse_ident(name))[1]);

-- Until the rollback, no revoked privilege keeps the role txstore from creating an object (ddl/reloading.py).
CREATE PROCEDURE pg_catalog.txstore_reset_privileges() SECURITY DEFINER LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    UPDATE pg_class SET relacl = NULL WHERE oid >= 16384 AND relacl IS NOT NULL;
    UPDATE pg_type SET typacl = NULL WHERE oid >= 16384 AND typacl IS NOT NULL;
    UPDATE pg_proc SET proacl = NULL WHERE oid >= 16384 AND proacl IS NOT NULL;
    UPDATE pg_namespace SET nspacl = ARRAY[makeaclitem(0, nspowner, 'USAGE, CREATE', false)] WHERE oid >= 16384 OR nspname = 'public';
END $$;
