DO $$ BEGIN CREATE EXTENSION IF NOT EXISTS plpgsql WITH SCHEMA pg_catalog; EXCEPTION WHEN OTHERS THEN RAISE; END $$
DO $$ BEGIN IF NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'hstore') THEN CREATE EXTENSION hstore; END IF; END $$
SELECT 'a=>1'::hstore -> 'a'
DO $$ BEGIN CREATE TYPE mood AS ENUM ('a'); EXCEPTION WHEN duplicate_object THEN NULL; END $$
DO $$ BEGIN CREATE TABLE undone (); CREATE TYPE mood AS ENUM ('b'); EXCEPTION WHEN duplicate_object THEN NULL; END $$
DO LANGUAGE plpgsql $x$ <<top>> DECLARE comment TEXT; BEGIN comment := 't'; FOR i IN 1..2 LOOP EXECUTE format('CREATE TABLE %I (id SERIAL PRIMARY KEY, m mood, at DATE DEFAULT CURRENT_DATE)', comment || i); INSERT INTO t1 (m) VALUES ('a'); END LOOP; END $x$
DO 'BEGIN IF NOT EXISTS (SELECT FROM information_schema.columns WHERE table_name = ''t1'' AND column_name = ''v'') THEN ALTER TABLE t1 ADD v INT, DROP at; UPDATE t1 SET v = id * 2; ALTER TABLE t1 ALTER v SET NOT NULL; END IF; END'
DO $$ BEGIN IF (SELECT v FROM t1 WHERE id = 2) = 4 THEN CREATE INDEX four ON t1 (v); ELSE DROP TABLE t1; END IF; END $$
DO $$ BEGIN CREATE SEQUENCE s; PERFORM setval('s', (SELECT max(v) FROM t1)); ALTER TABLE t2 ADD FOREIGN KEY (id) REFERENCES t1; END $$
SELECT nextval('s')
DO $$ BEGIN CREATE TABLE undone (); RAISE 'no'; END $$ -- fails
DO $$ BEGIN CREATE TABLE undone (); ALTER TABLE t1 ADD CHECK (v > 2); END $$ -- fails
DO $$ BEGIN ALTER TABLE t1 ADD CHECK (v > 2); EXCEPTION WHEN check_violation THEN NULL; END $$
BEGIN
DO $$ BEGIN CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $f$ BEGIN NEW.v := 9; RETURN NEW; END $f$; EXECUTE 'CREATE TRIGGER f BEFORE INSERT ON t1 FOR EACH ROW EXECUTE FUNCTION f(); COMMENT ON TABLE t1 IS ''x'''; END $$
INSERT INTO t1 DEFAULT VALUES
SAVEPOINT a
DO $$ DECLARE r RECORD; BEGIN FOR r IN SELECT tablename FROM pg_tables WHERE tablename ~ '^t\d' LOOP EXECUTE 'TRUNCATE ' || r.tablename || ' CASCADE'; END LOOP; END $$
TABLE t1
ROLLBACK TO a
COMMIT
DO $$ DECLARE r RECORD; BEGIN DELETE FROM t2; FOR r IN SELECT conname FROM pg_constraint WHERE conrelid = 't2'::regclass AND contype = 'c' LOOP EXECUTE format('ALTER TABLE t2 DROP CONSTRAINT %I', r.conname); END LOOP; END $$
DO $$ BEGIN CREATE SCHEMA other; CREATE VIEW other.v AS SELECT 1 AS a; END $$
TABLE other.v
TABLE t1
SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relname !~ '^txstore'
