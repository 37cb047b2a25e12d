-- Every version of a row meets the constraints.
CREATE TABLE x (id INT PRIMARY KEY, d INT4RANGE, u INT UNIQUE DEFERRABLE, EXCLUDE USING gist (d WITH &&))
INSERT INTO x VALUES (1, '[1,2)', 1), (2, '[5,6)', 2)
DO $$ BEGIN UPDATE x SET d = '[5,7)' WHERE id = 1; INSERT INTO x VALUES (1, '[1,2)') ON CONFLICT (id) DO NOTHING; END $$ -- fails
DO $$ BEGIN UPDATE x SET u = 3 - u; END $$
DO $$ BEGIN INSERT INTO x VALUES (3, NULL, 1); EXCEPTION WHEN unique_violation THEN END $$
-- Code finds the objects that its own text does not name.
CREATE SCHEMA a
CREATE TABLE t (n INT REFERENCES x)
CREATE FUNCTION put(v INT) RETURNS INT LANGUAGE plpgsql AS $$ BEGIN INSERT INTO t VALUES (v); RETURN 1; EXCEPTION WHEN foreign_key_violation THEN RETURN 0; END $$
CREATE FUNCTION put_there() RETURNS INT SET search_path = a, public LANGUAGE plpgsql AS $$ BEGIN RETURN put(1); END $$
CREATE TABLE a.t (n INT)
SELECT put_there()
TABLE a.t
CREATE FUNCTION draw(y INT) RETURNS BIGINT LANGUAGE plpgsql AS $$ BEGIN RETURN nextval('s' || y); END $$
CREATE SEQUENCE s1
SELECT draw(1)
DO $$ BEGIN EXECUTE 'SELECT p' || 'ut(9)'; END $$
DO $$ BEGIN PERFORM set_config('app.x', '1', true); CREATE TABLE made AS SELECT current_setting('app.x'); END $$
TABLE made
DO $$ BEGIN PERFORM set_config('app.x', '1', true); ALTER TABLE made ADD x text DEFAULT current_setting('app.x'); PERFORM set_config('app.x', '2', true); END $$
TABLE made
-- No change of a sequence is lost.
CREATE PROCEDURE take(BIGINT) LANGUAGE sql AS 'SELECT 1'
CALL take(setval('s1', 7))
SELECT nextval('s1')
CREATE FUNCTION rewind() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM setval('s1', 1); RETURN NULL; END $$
CREATE TABLE wide (id INT PRIMARY KEY, s TEXT)
CREATE TRIGGER rewind AFTER TRUNCATE ON wide EXECUTE FUNCTION rewind()
TRUNCATE wide
SELECT nextval('s1')
-- The store's own TRUNCATE fires no trigger.
INSERT INTO wide SELECT n, repeat('x', 1000000) FROM generate_series(1, 9) AS n
DO $$ BEGIN PERFORM md5(s) FROM wide; END $$
-- A scan of a partial index has a condition.
CREATE TABLE flags AS SELECT n, n = 40 AS f FROM generate_series(1, 50) AS n
CREATE INDEX ON flags (n) WHERE f
CREATE FUNCTION flagged() RETURNS BOOLEAN SET enable_indexscan = on SET enable_seqscan = off LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM public.flags WHERE f)'
SELECT flagged()
CREATE MATERIALIZED VIEW kept AS SELECT id, flagged() FROM x
CREATE UNIQUE INDEX ON kept (id)
REFRESH MATERIALIZED VIEW kept
TABLE kept
-- A generated column keeps the value that it has got.
CREATE FUNCTION factor(INT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN 1 + (now() IS NULL)::int; END $$
CREATE TABLE g (n INT, m NUMERIC(5, 2) GENERATED ALWAYS AS (n * factor(n) + 0.125) STORED)
INSERT INTO g VALUES (0)
INSERT INTO g VALUES (1)
ALTER TABLE g ADD k INT GENERATED ALWAYS AS (factor(n)) STORED
TABLE g
