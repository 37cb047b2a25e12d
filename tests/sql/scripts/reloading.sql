-- No change may leave an object that an embedded database cannot create again, or a row that it cannot load.
CREATE EXTENSION hstore SCHEMA pg_catalog -- refused
CREATE FUNCTION plus(a INT, b INT DEFAULT 1) RETURNS INT IMMUTABLE RETURN a + b
CREATE TABLE t (id SERIAL PRIMARY KEY, n INT GENERATED ALWAYS AS IDENTITY, a INT DEFAULT plus(1) CHECK (plus(a) > 0), w TEXT)
CREATE FUNCTION plus(a INT) RETURNS INT RETURN a -- refused
CREATE FUNCTION plus(a TEXT) RETURNS TEXT RETURN a
CREATE INDEX ON t (plus(a))
CREATE OR REPLACE FUNCTION plus(a INT, b INT DEFAULT 2) RETURNS INT IMMUTABLE RETURN a + b -- refused
CREATE EXTENSION unaccent
CREATE SCHEMA tools
CREATE TYPE tools.mood AS ENUM ('Sad', 'glad')
CREATE FUNCTION tools.same(a TEXT) RETURNS TEXT IMMUTABLE RETURN a
CREATE FUNCTION plain(TEXT) RETURNS TEXT IMMUTABLE LANGUAGE sql AS $$SELECT tools.same(public.unaccent('public.unaccent', $1)) || 'Sad'::tools.mood$$
CREATE INDEX plainly ON t (plain(w))
DROP EXTENSION unaccent -- refused
DROP TYPE tools.mood -- refused
ALTER SCHEMA tools RENAME TO others -- refused
ALTER TYPE tools.mood RENAME VALUE 'Sad' TO 'blue' -- refused
ALTER TYPE tools.mood RENAME VALUE 'glad' TO 'happy'
CREATE FUNCTION tools.same(a TEXT, b INT DEFAULT 0) RETURNS TEXT RETURN a -- refused
CREATE FUNCTION field(t) RETURNS INT IMMUTABLE LANGUAGE sql AS $$SELECT $1.a$$
CREATE INDEX ON t (id) WHERE field(t) > 0
ALTER TABLE t RENAME a TO b -- refused
CREATE FUNCTION tools.again(a TEXT) RETURNS TEXT IMMUTABLE SET search_path = tools LANGUAGE plpgsql AS $$BEGIN RETURN same(a); END$$
CREATE TABLE g (a TEXT, b TEXT GENERATED ALWAYS AS (a || tools.again('a')) STORED) -- refused
CREATE INDEX ON t (a) WHERE a > plus(1) -- refused
CREATE TABLE g (a TEXT, b TEXT GENERATED ALWAYS AS (tools.again(a)) STORED)
INSERT INTO g VALUES ('x')
SELECT rank() OVER (), * FROM g
DROP INDEX plainly
DROP EXTENSION unaccent
-- Dropping a type costs a new connection, which has not used the extension yet.
CREATE EXTENSION pg_trgm
CREATE FUNCTION strictly() RETURNS INT SET pg_trgm.similarity_threshold = 0.5 RETURN 1
DROP SCHEMA tools CASCADE
SELECT strictly()
SELECT proname FROM pg_proc WHERE proname IN ('plus', 'field', 'strictly')
DROP EXTENSION pg_trgm
