-- Routines and triggers are entries of the catalog.
CREATE TABLE t (id INT PRIMARY KEY, v INT, at TIMESTAMPTZ)
INSERT INTO t VALUES (1, 1), (2, 2)
CREATE FUNCTION twice(a INT) RETURNS INT IMMUTABLE RETURN 2 * a
CREATE FUNCTION twice(a TEXT, b TEXT DEFAULT 'x') RETURNS TEXT LANGUAGE sql BEGIN ATOMIC SELECT 1; SELECT CASE WHEN true THEN a || a END; END
CREATE FUNCTION twice(a INT) RETURNS INT RETURN 1 -- fails
CREATE FUNCTION broken() RETURNS INT LANGUAGE sql AS $$SELECT a FROM nowhere$$ -- fails
CREATE FUNCTION rows_of() RETURNS SETOF t LANGUAGE sql AS $$TABLE t$$
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.at := CURRENT_TIMESTAMP; RAISE 'fired'; END $$
CREATE PROCEDURE p(INOUT a INT, OUT b TEXT) LANGUAGE plpgsql SET search_path = public AS $$ BEGIN END $$
CREATE AGGREGATE total(INT) (SFUNC = int4pl, STYPE = INT, INITCOND = '0', FINALFUNC = twice)
CREATE AGGREGATE tally(*) (SFUNC = int8inc, STYPE = INT8, INITCOND = '0')
CREATE TRIGGER stamp BEFORE INSERT OR UPDATE OF v ON t FOR EACH ROW WHEN (twice(NEW.v) > 0) EXECUTE FUNCTION stamp('a')
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t DEFERRABLE FOR EACH ROW EXECUTE FUNCTION stamp()
COMMENT ON TRIGGER stamp ON t IS 'a trigger'
COMMENT ON AGGREGATE tally(*) IS 'an aggregate'
ALTER FUNCTION stamp RENAME TO stamped
ALTER TRIGGER stamp ON t RENAME TO early
ALTER TABLE t DISABLE TRIGGER late
-- Neither loading rows nor a pass fires a trigger.
SELECT a.id FROM t AS a JOIN t AS b USING (id) WHERE md5(a.v::text) > ''
CREATE UNIQUE INDEX doubled ON t (twice(v))
ALTER TABLE t ADD w INT GENERATED ALWAYS AS (twice(v)) STORED, ADD CHECK (twice(v) < 10)
ALTER TABLE t ADD CHECK (twice(v) < 3) -- fails
ALTER TABLE t RENAME v TO value
TABLE t
SELECT pg_get_triggerdef(oid), tgenabled, obj_description(oid) FROM pg_trigger WHERE NOT tgisinternal
SELECT oid::regprocedure::text, prokind, proconfig, obj_description(oid) FROM pg_proc WHERE pronamespace = 'public'::regnamespace
CREATE OR REPLACE FUNCTION twice(a INT) RETURNS INT IMMUTABLE RETURN 3 * a
CREATE FUNCTION txstore_mine() RETURNS INT RETURN 1 -- refused
ALTER FUNCTION rows_of RENAME TO txstore_mine -- refused
ALTER FUNCTION rows_of SET debug_print_parse = off -- refused
CREATE FUNCTION format(TEXT, REGCLASS) RETURNS TEXT RETURN 'x' -- refused
DROP FUNCTION stamped -- fails
DROP TRIGGER late ON t
DROP FUNCTION twice(INT) CASCADE
INSERT INTO t VALUES (3, 30) RETURNING *
DROP TABLE t CASCADE
SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace
