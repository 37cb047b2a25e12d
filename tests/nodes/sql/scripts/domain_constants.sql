-- An index or a generated column may have a constant array or record with a domain.
CREATE FUNCTION is_small(n int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n < 9; END'
CREATE DOMAIN small AS int NOT NULL CHECK (is_small(VALUE))
CREATE TYPE "a pair" AS (one small, word text)
CREATE FUNCTION plus(n int, pair "a pair") RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n + pair.one; END'
CREATE TABLE items (id int PRIMARY KEY, n int, more int GENERATED ALWAYS AS (n + ('[0:1]={5,6}'::small[])[0]) STORED)
INSERT INTO items VALUES (1, 1), (2, 2), (3, 2)
CREATE INDEX ON items ((n + cardinality('{9}'::small[]))) -- fails
CREATE UNIQUE INDEX ON items (n) WHERE id = ANY ('{1,2,4,5,6}'::small[])
CREATE UNIQUE INDEX ON items (plus(id, '(7,"it''s \\ ''(1,a)''::small[]")'))
CREATE INDEX ON items ((('{"(8,a)","(1,b)"}'::"a pair"[])[n]))
INSERT INTO items VALUES (4, 1) -- fails
INSERT INTO items VALUES (7, 1), (4, 4)
-- The constants stay, although their domain no longer takes them.
ALTER DOMAIN small ADD CHECK (VALUE < 3)
UPDATE items SET n = 5 WHERE id = 4
INSERT INTO items VALUES (5, 5) -- fails
DO $$ BEGIN INSERT INTO items VALUES (5, 4), (6, 4) ON CONFLICT DO NOTHING; END $$
DELETE FROM items WHERE id = 1
ALTER DOMAIN small RENAME TO tiny
ALTER TYPE "a pair" RENAME TO pair
ALTER TABLE items ADD note text
INSERT INTO items VALUES (6, 1)
REINDEX TABLE items
INSERT INTO items VALUES (1, 1) -- fails
SELECT 5::tiny::int -- fails
SELECT indexdef FROM pg_indexes WHERE tablename = 'items'
TABLE items
-- A plain write needs no code.
CREATE DOMAIN positive AS int CHECK (VALUE > 0)
CREATE TABLE plain (id int PRIMARY KEY, n int)
CREATE UNIQUE INDEX ON plain (n) WHERE id = ANY ('{1,2}'::positive[])
ALTER DOMAIN positive ADD CHECK (VALUE > 1)
INSERT INTO plain VALUES (1, 1)
INSERT INTO plain VALUES (3, 1)
INSERT INTO plain VALUES (2, 1) -- fails
UPDATE plain SET n = 2 WHERE id = 1
INSERT INTO plain VALUES (2, 1)
TABLE plain
