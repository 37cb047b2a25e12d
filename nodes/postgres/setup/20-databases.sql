-- The catalogs show the store's databases, which 10-base.sql reads from txstore_databases.

CREATE PROCEDURE pg_catalog.txstore_list_databases(listed jsonb) LANGUAGE plpgsql AS $$ BEGIN
    IF listed IS DISTINCT FROM (SELECT jsonb_agg(facts ORDER BY number) FROM txstore_databases) THEN
        DELETE FROM txstore_databases;
        INSERT INTO txstore_databases SELECT * FROM jsonb_array_elements(listed) WITH ORDINALITY;
    END IF;
END $$;

CREATE OR REPLACE FUNCTION pg_catalog.shobj_description(oid, name) RETURNS text STABLE STRICT LANGUAGE sql
    RETURN (SELECT facts ->> 'comment' FROM txstore_databases WHERE $2 = 'pg_database' AND facts ->> 'oid' = $1::text);

ALTER TABLE pg_db_role_setting RENAME TO txstore_real_pg_db_role_setting;
CREATE VIEW pg_catalog.pg_db_role_setting AS
    SELECT oid AS setdatabase, key::oid AS setrole, ARRAY(SELECT jsonb_array_elements_text(value)) AS setconfig
    FROM txstore_databases, jsonb_to_record(facts) AS d (oid oid, settings jsonb), jsonb_each(settings);
ALTER TABLE pg_shdescription RENAME TO txstore_real_pg_shdescription;
CREATE VIEW pg_catalog.pg_shdescription AS SELECT oid AS objoid, 'pg_database'::regclass::oid AS classoid, comment AS description
    FROM txstore_databases, jsonb_to_record(facts) AS d (oid oid, comment text) WHERE comment IS NOT NULL;
GRANT SELECT ON pg_catalog.pg_db_role_setting, pg_catalog.pg_shdescription TO PUBLIC;
