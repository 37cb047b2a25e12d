-- No change may leave an object that an embedded database cannot create again, or a row that it cannot load.
CREATE EXTENSION hstore SCHEMA pg_catalog -- refused
CREATE FUNCTION plus(a INT, b INT DEFAULT 1) RETURNS INT IMMUTABLE RETURN a + b
CREATE TABLE t (id SERIAL PRIMARY KEY, n INT GENERATED ALWAYS AS IDENTITY, a INT DEFAULT plus(1) CHECK (plus(a) > 0), w TEXT)
CREATE FUNCTION plus(a INT) RETURNS INT RETURN a -- refused
CREATE FUNCTION plus(a TEXT) RETURNS TEXT RETURN a
CREATE INDEX ON t (plus(a))
CREATE OR REPLACE FUNCTION plus(a INT, b INT DEFAULT 2) RETURNS INT IMMUTABLE RETURN a + b
CREATE EXTENSION unaccent
CREATE SCHEMA tools
CREATE TYPE tools.mood AS ENUM ('Sad', 'glad')
CREATE FUNCTION tools.same(a TEXT) RETURNS TEXT IMMUTABLE RETURN a
CREATE FUNCTION plain(TEXT) RETURNS TEXT IMMUTABLE LANGUAGE sql AS $$SELECT tools.same(public.unaccent('public.unaccent', $1)) || 'Sad'::tools.mood$$
CREATE INDEX plainly ON t (plain(w))
ALTER SCHEMA tools RENAME TO others
ALTER SCHEMA others RENAME TO tools
ALTER TYPE tools.mood RENAME VALUE 'Sad' TO 'blue'
ALTER TYPE tools.mood RENAME VALUE 'blue' TO 'Sad'
ALTER TYPE tools.mood RENAME VALUE 'glad' TO 'happy'
CREATE FUNCTION tools.same(a TEXT, b INT DEFAULT 0) RETURNS TEXT RETURN a
DROP FUNCTION tools.same(TEXT, INT)
CREATE FUNCTION field(t) RETURNS INT IMMUTABLE LANGUAGE sql AS $$SELECT $1.a$$
CREATE INDEX ON t (id) WHERE field(t) > 0
ALTER TABLE t RENAME a TO b
ALTER TABLE t RENAME b TO a
CREATE FUNCTION tools.again(a TEXT) RETURNS TEXT IMMUTABLE SET search_path = tools LANGUAGE plpgsql AS $$BEGIN RETURN same(a); END$$
CREATE TABLE folded (a TEXT, b TEXT GENERATED ALWAYS AS (a || tools.again('a')) STORED)
INSERT INTO folded VALUES ('x') RETURNING b
CREATE TABLE g (a TEXT, b TEXT GENERATED ALWAYS AS (tools.again(a)) STORED)
INSERT INTO g VALUES ('x')
SELECT rank() OVER (), * FROM g
DROP EXTENSION unaccent
DROP TYPE tools.mood
DROP INDEX plainly
-- Dropping a type costs a new connection, which has not used the extension yet.
CREATE EXTENSION pg_trgm
CREATE FUNCTION strictly() RETURNS INT SET pg_trgm.similarity_threshold = 0.5 RETURN 1
DROP SCHEMA tools CASCADE
SELECT strictly()
SELECT proname FROM pg_proc WHERE proname IN ('plus', 'field', 'strictly')
DROP EXTENSION pg_trgm
-- PostgreSQL checks the condition of a trigger only when it creates that.
CREATE TABLE item (id INT PRIMARY KEY, net INT)
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RETURN NEW; END$$
CREATE TRIGGER touch BEFORE UPDATE ON item FOR EACH ROW WHEN (OLD.* IS DISTINCT FROM NEW.*) EXECUTE FUNCTION touch()
ALTER TABLE item ADD gross INT GENERATED ALWAYS AS (net * 2) STORED -- refused
ALTER TABLE item ADD gross INT
-- This id is printed as abs, which has several overloads.
ALTER TABLE item ADD w TEXT DEFAULT '1397'::regproc::text -- refused
ALTER TABLE item ADD CHECK (net <> '1397'::regproc::int) -- refused
CREATE INDEX ON item (id) WHERE net <> '1397'::regproc::int -- refused
CREATE DOMAIN odd AS INT CHECK (VALUE <> '1397'::regproc::int) -- refused
CREATE FUNCTION odd(a INT DEFAULT '1397'::regproc::int) RETURNS INT RETURN a -- refused
CREATE FUNCTION odd() RETURNS INT RETURN '1397'::regproc::int -- refused
DROP TABLE item
-- The CHECK of a domain cannot end the trial of a definition early.
CREATE FUNCTION gate(n INT) RETURNS BOOL LANGUAGE plpgsql AS $$BEGIN IF pg_has_role('pg_maintain', 'USAGE') THEN RAISE insufficient_privilege; END IF; RETURN true; END$$
CREATE DOMAIN gated AS INT CHECK (gate(VALUE))
CREATE VIEW bad AS SELECT '{1}'::gated[]::text AS a, '1397'::regproc::int AS b -- refused
-- The second function takes what the first one returns.
CREATE FUNCTION total(OUT n INT) RETURN 1
CREATE FUNCTION total(a INT, OUT n INT) RETURN a
COMMENT ON FUNCTION total(INT) IS 'the second'
SELECT total(), total(2)
DROP FUNCTION total(INT)
SELECT total()
-- Looking for words such as today does not change the search path of a CHECK.
CREATE FUNCTION is_note(t TEXT) RETURNS BOOL LANGUAGE plpgsql AS $$BEGIN RETURN total() = 1; END$$
CREATE DOMAIN note AS TEXT CHECK (is_note(VALUE))
SELECT '{call me today}'::note[]::text
ALTER DOMAIN note DROP CONSTRAINT note_check
CREATE FUNCTION doubled(n int) RETURNS int IMMUTABLE RETURN 2 * n
CREATE TABLE mixed (id int PRIMARY KEY, v int GENERATED ALWAYS AS (id + 1) VIRTUAL, s int GENERATED ALWAYS AS (doubled(id)) STORED, n int)
INSERT INTO mixed (id, n) VALUES (1, 111)
ALTER TABLE mixed ALTER v TYPE bigint
UPDATE mixed SET id = 2 RETURNING old.*, new.*
-- An index follows its whole row.
CREATE TABLE whole (id int PRIMARY KEY, a int)
CREATE UNIQUE INDEX ON whole (a) WHERE whole IS NOT NULL
INSERT INTO whole VALUES (1, 1)
ALTER TABLE whole ADD b int
DELETE FROM whole
INSERT INTO whole VALUES (2, 1, 1)
ALTER TABLE whole RENAME b TO c
ALTER TABLE whole DROP c
INSERT INTO whole VALUES (3, 1) -- fails
-- A handler cannot hide a refusal while stored rows are converted.
CREATE FUNCTION notifies() RETURNS bool LANGUAGE plpgsql AS $$BEGIN PERFORM pg_notify('a', ''); RETURN true; EXCEPTION WHEN OTHERS THEN RETURN false; END$$
ALTER TABLE whole ADD has_notified bool DEFAULT notifies() -- refused
