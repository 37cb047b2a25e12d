CREATE TABLE log (id SERIAL PRIMARY KEY, what TEXT)
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE format('INSERT INTO public.log (what) VALUES (%L)', TG_TABLE_NAME); RETURN NEW; END $$
CREATE FUNCTION add_audit(t regclass) RETURNS TEXT LANGUAGE plpgsql AS $$ BEGIN EXECUTE format('CREATE TRIGGER audit AFTER INSERT ON %s FOR EACH ROW EXECUTE FUNCTION public.audit()', t); RETURN 'audited ' || t; END $$
CREATE PROCEDURE make(name TEXT, INOUT n BIGINT DEFAULT 0) LANGUAGE plpgsql AS $$ BEGIN EXECUTE format('CREATE TABLE %I (a INT)', name); PERFORM public.add_audit(name::regclass); EXECUTE format('INSERT INTO %I VALUES (1), (2)', name); n := 2; END $$
CREATE FUNCTION run(sql TEXT) RETURNS INT LANGUAGE plpgsql AS $$ BEGIN EXECUTE sql; RETURN 1; EXCEPTION WHEN duplicate_table THEN RETURN 0; END $$
CALL make('a')
CALL make('a') -- fails
SELECT n, run(format('CREATE TABLE %I (a INT)', n)) FROM unnest('{a,b,c,b}'::text[]) AS n
SELECT add_audit('b')
INSERT INTO b VALUES (1)
SELECT run('CREATE TABLE undone ()'), run('SELECT 1 / 0') -- fails
SELECT run('CREATE TABLE undone (); CREATE TABLE a ()')
EXPLAIN SELECT run('DROP TABLE a')
BEGIN
SELECT run('DROP TABLE a')
ROLLBACK
TABLE a
-- Each statement has its own search path.
CREATE FUNCTION elsewhere() RETURNS void LANGUAGE plpgsql SET search_path = other, pg_temp AS $$ DECLARE n BIGINT; BEGIN CREATE SCHEMA other; CALL public.make('a', n); TRUNCATE a; INSERT INTO a VALUES (7); CREATE TABLE b AS TABLE a; END $$
SELECT elsewhere(), run('CREATE TABLE d ()')
TABLE other.b
SELECT pg_get_functiondef('elsewhere'::regproc), pg_get_functiondef('run'::regproc), pg_get_functiondef(0)
ALTER FUNCTION elsewhere RENAME TO moved
SELECT run(replace(pg_get_functiondef('run'::regproc), 'public.run', 'other.run'))
SELECT other.run('DROP TABLE d')
-- Each write happens once, even if its plan was cached.
CREATE FUNCTION note() RETURNS INT LANGUAGE plpgsql AS $$ BEGIN INSERT INTO c VALUES (1); RETURN 1; END $$
DO $$ BEGIN CREATE TABLE e (); FOR i IN 1..2 LOOP PERFORM note(); END LOOP; PERFORM 1 + note(); PERFORM run('SELECT note()'); END $$
DO $$ DECLARE n INT; BEGIN CREATE TABLE f (); PERFORM note(); n := note(); END $$
TABLE c
INSERT INTO c VALUES (run('CREATE TABLE g ()')), (run('CREATE TABLE g ()'))
SELECT run('INSERT INTO c VALUES (run(''CREATE TABLE h ()''))')
TABLE c
CREATE TABLE undone AS SELECT run('CREATE TABLE undone2 ()') -- refused
SELECT run('CREATE TEMP TABLE undone ()') -- refused
CREATE FUNCTION zoned() RETURNS INT SET timezone = 'Asia/Tokyo' RETURN run('CREATE TABLE eastern ()')
SELECT zoned()
SELECT what FROM log ORDER BY id
SELECT schemaname, tablename FROM pg_tables WHERE schemaname IN ('public', 'other') AND tablename !~ '^txstore'
