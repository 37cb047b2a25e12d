-- 0.4.0.tar.xz has the data and a backup of a node of 0.4.0 that has run these lines one by one.
-- 0.5.0.tar.xz has the same after that node has run 0.5.0.
CREATE DATABASE old
CREATE DATABASE doubled
\connect old
CREATE FUNCTION is_small(n int) RETURNS bool IMMUTABLE RETURN n < 10
CREATE DOMAIN small AS int CHECK (public.is_small(VALUE))
CREATE TYPE pair AS (n small, note text)
CREATE TABLE sized (id int PRIMARY KEY, n small, p pair, is_listed bool GENERATED ALWAYS AS (n = ANY('{1,2}'::small[])) STORED)
CREATE UNIQUE INDEX sized_n ON sized (n) WHERE n = ANY('[0:1]={1,3}'::small[])
CREATE UNIQUE INDEX sized_p ON sized ((p = ANY('{"(1,\"it''s ü\")","(2,)"}'::pair[]))) WHERE id > 10
INSERT INTO sized VALUES (1, 1, NULL), (11, 5, (1, 'it''s ü'))
CREATE FUNCTION measure(anyelement) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN length($1::text); END'
CREATE TABLE tagged (id int PRIMARY KEY, tags int[] CHECK (array_upper(tags, 1) < 9), n int, size int GENERATED ALWAYS AS (array_upper(tags, 1)) STORED)
CREATE UNIQUE INDEX tagged_size ON tagged (array_upper(tags, 1))
CREATE UNIQUE INDEX tagged_n ON tagged (measure(n))
CREATE VIEW sizes AS SELECT id, array_upper(tags, 1), measure(n) FROM tagged
INSERT INTO tagged VALUES (1, '{1}', 1)
GRANT CREATE ON SCHEMA public TO txstore_writer
SET ROLE txstore_writer
CREATE FUNCTION array_upper(int[], int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN -1; END'
CREATE FUNCTION measure(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN -1; END'
RESET ROLE
CREATE VIEW later AS SELECT array_upper('{1}'::int[], 1), measure(1)
INSERT INTO tagged VALUES (2, '{1,2}', 22) RETURNING array_upper(tags, 1), measure(n)
\connect doubled
CREATE TABLE tagged (id int PRIMARY KEY, tags int[])
CREATE UNIQUE INDEX doubled_size ON tagged (array_upper(tags, 1))
INSERT INTO tagged VALUES (1, '{1}')
CREATE FUNCTION array_upper(int[], int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN -1; END'
INSERT INTO tagged VALUES (2, '{2}') RETURNING array_upper(tags, 1)
CREATE TABLE spans (id int PRIMARY KEY, tags int[], CONSTRAINT "One size" EXCLUDE (array_lower(tags, 1) WITH =))
CREATE UNIQUE INDEX spans_tags ON spans (tags)
CREATE UNIQUE INDEX spans_first ON spans (array_lower(tags, 1))
INSERT INTO spans VALUES (1, '{1}')
CREATE FUNCTION array_lower(int[], int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN -1; END'
INSERT INTO spans VALUES (2, '{2}') RETURNING array_lower(tags, 1)
\connect txstore
CREATE DATABASE rivals
\connect rivals
CREATE EXTENSION hstore
CREATE TABLE items (id int PRIMARY KEY)
INSERT INTO items VALUES (1)
CREATE VIEW packed AS SELECT hstore(items) -> 'id' AS id FROM items
CREATE FUNCTION array_upper(n int) RETURNS int RETURN n + 1
CREATE VIEW mixed AS SELECT array_upper(ARRAY[id], 1) AS one, array_upper(id) AS two FROM items
CREATE DOMAIN small AS int CHECK (VALUE < 10)
CREATE VIEW shape AS SELECT ARRAY[1]::small[] AS sizes
CREATE TABLE shapes (id int PRIMARY KEY)
CREATE INDEX shapes_known ON shapes (id) WHERE ROW(ARRAY[id]::small[])::shape = '({1})'::shape
GRANT CREATE ON SCHEMA public TO txstore_writer
SET ROLE txstore_writer
CREATE FUNCTION hstore(items) RETURNS hstore LANGUAGE plpgsql AS 'BEGIN RETURN ''id=>-1''; END'
CREATE FUNCTION array_upper(int[], int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN -1; END'
RESET ROLE
