-- An index and a generated column outlive what the body of their function needs.
CREATE FUNCTION halved(n int) RETURNS int IMMUTABLE RETURN n / 2
CREATE FUNCTION key_of(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.halved(n)'
CREATE TABLE owners (id int PRIMARY KEY, n int, half int GENERATED ALWAYS AS (key_of(n)) STORED)
CREATE TABLE items (id int PRIMARY KEY, n int, owner int REFERENCES owners)
INSERT INTO owners VALUES (1, 10), (2, 20), (3, 30)
INSERT INTO items VALUES (1, 10, 1), (2, 20, 2)
CREATE UNIQUE INDEX by_key ON items (key_of(n))
CREATE INDEX some_keys ON items (id) WHERE key_of(n) > 5
DROP FUNCTION halved
INSERT INTO items VALUES (3, 30, 1) -- fails
INSERT INTO owners VALUES (4, 40) -- fails
SELECT *, md5(half::text) FROM owners
SELECT indexdef FROM pg_indexes WHERE tablename = 'items'
SELECT provolatile, prosrc, probin FROM pg_proc WHERE proname = 'key_of'
ALTER TABLE items RENAME owner TO holder
ALTER TABLE owners ADD note text
DROP INDEX some_keys
-- What the body finds next may be a call that the planner makes.
CREATE FUNCTION one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'
CREATE FUNCTION halved(n int) RETURNS int IMMUTABLE RETURN n / 2 + one() - 1
INSERT INTO items VALUES (3, 11, 1) -- fails
INSERT INTO items VALUES (3, 21, 1) ON CONFLICT (key_of(n)) DO UPDATE SET holder = 3
INSERT INTO owners VALUES (4, 40)
-- Their function need not stay immutable.
CREATE OR REPLACE FUNCTION key_of(n int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n / 2; END'
INSERT INTO items VALUES (3, 11, 1) -- fails
INSERT INTO items VALUES (3, 30, 1)
UPDATE owners SET n = 50 WHERE id = 4
REINDEX TABLE items
CREATE INDEX ON items (key_of(id)) -- fails
CREATE OR REPLACE FUNCTION key_of(n int) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN n / 100; END'
UPDATE items SET holder = 4 WHERE n + length(md5(n::text)) > 0
DELETE FROM items WHERE n + length(md5(n::text)) < 60
INSERT INTO items VALUES (1, 500, 1)
TABLE items
TABLE owners
DROP TABLE items, owners
-- A function that is not declared immutable may have only constants, because PostgreSQL inlines it.
CREATE FUNCTION step() RETURNS int RETURN 10
CREATE TABLE steps (n int, next int GENERATED ALWAYS AS (n + step()) STORED)
CREATE UNIQUE INDEX ON steps ((n / step()))
INSERT INTO steps VALUES (1), (11)
INSERT INTO steps VALUES (2) -- fails
INSERT INTO steps VALUES (12), (21) ON CONFLICT ((n / step())) DO NOTHING
TABLE steps
-- A body may name a table or a view, even its own.
CREATE TABLE points (x int, y int)
CREATE VIEW lines AS SELECT 1 AS length
CREATE FUNCTION y_of(a text) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT (json_populate_record(NULL::public.points, a::json)).y'
CREATE FUNCTION doubled(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT (ROW(2 * n)::public.lines).length'
CREATE FUNCTION x_of(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT (ROW(n, 0)::public.points).x'
CREATE TABLE shapes (id int PRIMARY KEY, a text, y int GENERATED ALWAYS AS (y_of(a)) STORED, twice int GENERATED ALWAYS AS (doubled(id)) STORED)
INSERT INTO shapes VALUES (1, '{"y": 5}')
INSERT INTO points VALUES (1, 1)
CREATE UNIQUE INDEX ON shapes (y_of(a), doubled(id / 10))
CREATE UNIQUE INDEX by_x ON points (x_of(y))
INSERT INTO shapes VALUES (2, '{"y": 5}') -- fails
INSERT INTO points VALUES (2, 1) -- fails
ALTER TABLE points RENAME x TO first
ALTER TABLE points RENAME first TO x
INSERT INTO shapes VALUES (2, '{"y": 6}')
UPDATE points SET y = 2
DROP TABLE points
INSERT INTO shapes VALUES (3, '{"y": 7}') -- fails
CREATE TABLE points (y int)
-- PostgreSQL's session must forget the old type.
DISCARD PLANS -- only PostgreSQL
INSERT INTO shapes VALUES (3, '{"y": 7}')
TABLE shapes
-- A change of a table may reveal such a call too.
CREATE FUNCTION field(anyelement) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1.y'
CREATE INDEX ON points (field(points))
CREATE OR REPLACE FUNCTION field(anyelement) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1.z + public.one()'
ALTER TABLE points ADD z int
INSERT INTO points VALUES (1, 2)
CREATE OR REPLACE FUNCTION field(anyelement) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT (NULL::public.later).z + public.one()'
CREATE TABLE later (z int)
INSERT INTO points VALUES (3, 4)
CREATE DOMAIN picky AS int CHECK (VALUE > 1)
CREATE OR REPLACE FUNCTION field(anyelement) RETURNS int IMMUTABLE LANGUAGE sql AS $$SELECT cardinality('{1}'::public.picky[]) + public.one()$$
DROP TABLE points
-- Loading an index leaves no stub in the CHECK of a domain.
CREATE FUNCTION tenfold(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n * 10'
CREATE DOMAIN capped AS int CHECK (VALUE <= tenfold(1))
CREATE TABLE gauges (n int)
CREATE INDEX ON gauges ((tenfold(n)::capped))
SELECT 50::capped WHERE NULL::gauges IS NULL -- fails
