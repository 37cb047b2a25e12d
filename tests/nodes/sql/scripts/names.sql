-- Names and values that the parser of PostgreSQL's trees, or the engine, could misread.
CREATE TABLE "x y" ("a)" INT PRIMARY KEY, "<>" INT, "{" TEXT, ":a" INT, "\" INT, "1" INT, "a]" INT, "?1" INT, _ts INT, "A]" INT)
INSERT INTO "x y" VALUES (1, 2, '?9', 4, 5, 6, 7, 8, 9, 10)
SELECT * FROM "x y" WHERE "{" = '?9' AND "?1" = 8
SELECT * FROM "x y" a JOIN "x y" b USING ("<>")
SELECT 1 AS ":constvalue 4 [", 2 AS "é	x"
SELECT 1 AS "Total amount of all the orders (in EUR, net) of a day of a week or so"
SELECT a FROM "x y" a WHERE a IS NOT NULL
SELECT '0044-03-15 BC'::date, '12000-01-01'::timestamp
SELECT ROW(1, 'a'), 'a'::"char", B'101', '1'::money, 'a b'::tsvector, ARRAY[ROW(1, 2)], '1 2'::int2vector
SELECT pg_typeof(now()), pg_typeof(current_timestamp(2)), pg_typeof(current_date), pg_typeof(localtime(1))
CREATE TABLE "T" (t INT, "select" TEXT UNIQUE)
INSERT INTO "T" VALUES (1, 'a'), (1, NULL), (1, NULL)
UPDATE "T" SET t = 2 WHERE "select" = 'a'
DELETE FROM "T" a USING "T" b WHERE a.ctid < b.ctid AND a.t = b.t
SELECT * FROM U&"\0054"
SELECT * FROM "T"
CREATE TABLE parents (id INT PRIMARY KEY, name TEXT UNIQUE)
CREATE TABLE children (id INT PRIMARY KEY, parent INT REFERENCES parents ON DELETE CASCADE, t INT)
INSERT INTO parents VALUES (1, 'a'), (2, 'b')
INSERT INTO children VALUES (1, 1, 1), (2, 2, 2)
DELETE FROM parents WHERE id = 1
SELECT * FROM children
CREATE TABLE truths (id INT PRIMARY KEY, "true" INT, "False" INT, true_ INT)
INSERT INTO truths VALUES (1, 2, 3, 4)
SELECT * FROM truths
SELECT * FROM truths a JOIN truths b USING ("true", "False")
CREATE TABLE größe (maß INT PRIMARY KEY)
INSERT INTO public.größe VALUES (1)
SELECT NULL::größe, cardinality('{}'::größe[]), maß FROM GRößE
CREATE TABLE "a""b" (a INT)
SELECT count(*) FROM "a""b"
CREATE TYPE colour AS ENUM ('red')
SELECT '{red}'::_colour::text
CREATE SEQUENCE "Odd Name"
SELECT nextval('"Odd Name"')
SELECT nextval('public."Odd Name"'), nextval(E'"Odd Name"')
CREATE TABLE copied AS EXECUTE prepared -- refused
CREATE TABLE other (j JSONB UNIQUE DEFERRABLE) -- refused
-- Each of these is the first use of its name.
CREATE TABLE amid_quotes (id int PRIMARY KEY)
SELECT '"' FROM amid_quotes WHERE '"' <> ''
CREATE TYPE naming AS (target regclass)
CREATE TABLE "In a record" (id int PRIMARY KEY)
SELECT '("\"In a record\"")'::naming::text
