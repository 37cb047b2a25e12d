-- A later statement of the code does not mend a foreign key.
CREATE TABLE tree (id INT PRIMARY KEY, parent INT REFERENCES tree)
DO $$ BEGIN INSERT INTO tree VALUES (2, 1); INSERT INTO tree VALUES (1, NULL); END $$ -- fails
DO $$ BEGIN INSERT INTO tree VALUES (2, 1), (1, NULL); END $$
DO $$ BEGIN INSERT INTO tree VALUES (3, 2); INSERT INTO tree VALUES (4, 3); END $$
DO $$ BEGIN FOR n IN 3..4 LOOP DELETE FROM tree WHERE id = n; END LOOP; END $$ -- fails
DO $$ BEGIN DELETE FROM tree WHERE id > 2; END $$
CREATE TABLE leaves (id INT PRIMARY KEY, tree INT REFERENCES tree)
INSERT INTO leaves VALUES (1, 1)
DO $$ BEGIN UPDATE leaves SET tree = 9; UPDATE leaves SET tree = 1; END $$ -- fails
DO $$ BEGIN UPDATE leaves SET tree = 2; UPDATE leaves SET tree = 1; END $$
-- Results and defaults use the transaction's clock.
CREATE FUNCTION stamp() RETURNS TIMESTAMPTZ LANGUAGE plpgsql AS $$BEGIN RETURN 'now'; END$$
CREATE FUNCTION stamps() RETURNS SETOF TIMESTAMP LANGUAGE plpgsql AS $$DECLARE t CONSTANT timestamp(6) := 'now'; BEGIN RETURN NEXT t; RETURN NEXT 'now'; END$$
CREATE FUNCTION word() RETURNS TEXT LANGUAGE plpgsql AS $$DECLARE date text; BEGIN date := 'now'; IF date = 'now' THEN RETURN 'now'; END IF; END$$
SELECT stamp() = now(), stamps() = localtimestamp, word(), pg_get_functiondef('stamps'::regproc)
CREATE PROCEDURE make() LANGUAGE plpgsql AS $$BEGIN CREATE TABLE made (); END$$
SELECT prosrc FROM pg_proc WHERE proname IN ('make', 'stamp')
-- An overload outdates the known plans.
SELECT sqrt(id) FROM leaves
CREATE FUNCTION sqrt(INT) RETURNS INT RETURN 7
SELECT sqrt(id) FROM leaves
SELECT cbrt(id) FROM leaves
DO $$ BEGIN CREATE FUNCTION cbrt(INT) RETURNS INT RETURN 8; CREATE FUNCTION sin(INT) RETURNS INT RETURN 9; UPDATE leaves SET id = abs(id); END $$
SELECT cbrt(id) FROM leaves
-- An index outlives changes of what the body of its function needs.
CREATE FUNCTION by_row(a INT) RETURNS INT IMMUTABLE LANGUAGE sql AS $$SELECT (ROW(a, a)::public.tree).parent$$
CREATE INDEX ON leaves (by_row(id))
CREATE TYPE pair AS (one INT, two INT)
CREATE FUNCTION is_small(a INT) RETURNS BOOL IMMUTABLE RETURN a < 9
CREATE DOMAIN small AS INT CHECK (is_small(VALUE))
CREATE FUNCTION by_pair(a INT) RETURNS INT IMMUTABLE LANGUAGE sql AS $$SELECT (ROW(a, a)::public.pair).one::public.small$$
CREATE INDEX ON leaves (by_pair(id))
ALTER TYPE pair RENAME ATTRIBUTE one TO first
ALTER TYPE pair RENAME ATTRIBUTE first TO one
ALTER TYPE pair RENAME ATTRIBUTE two TO second
CREATE OR REPLACE FUNCTION is_small(a INT) RETURNS BOOL IMMUTABLE RETURN a < 99
SELECT rank() OVER (), * FROM leaves
DROP TABLE leaves
