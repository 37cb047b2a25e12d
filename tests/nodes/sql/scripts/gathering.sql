-- Statements for which a careless rule would gather too few rows.
CREATE TABLE a (id INT PRIMARY KEY, v VARCHAR(5), n INT)
CREATE TABLE b (id INT PRIMARY KEY, v VARCHAR(5))
INSERT INTO a SELECT g, 'x' || g, nullif(g % 4, 0) FROM generate_series(1, 30) g
INSERT INTO b VALUES (1, 'x1  '), (2, 'x2'), (3, NULL)
SELECT * FROM a JOIN b ON a.v::bpchar = b.v::bpchar WHERE b.id = 1
SELECT a.v FROM a LEFT JOIN b USING (id) ORDER BY a.v USING ~>~ LIMIT 1
SELECT x FROM (SELECT id AS x FROM a WHERE false LIMIT 0) AS none ORDER BY x LIMIT 1
SELECT id, (SELECT count(*) FROM a WHERE coalesce(n, extract(year FROM now())::int) = b.id) FROM b
SELECT * FROM a WHERE id NOT IN (SELECT n FROM a WHERE id < 5)
SELECT * FROM b JOIN (SELECT * FROM a ORDER BY id DESC LIMIT 29) AS most USING (id) WHERE b.id = 1
SELECT * FROM b JOIN (SELECT id, rank() OVER (ORDER BY id) FROM a) AS ranked USING (id) WHERE b.id = 2
SELECT * FROM b JOIN (SELECT DISTINCT ON (n) id, n FROM a ORDER BY n, id DESC) AS lasts USING (id) WHERE b.id = 2
SELECT n FROM a ORDER BY n FETCH FIRST 1 ROW WITH TIES
WITH RECURSIVE up AS (SELECT 30 AS id UNION SELECT n FROM a JOIN up USING (id)) SELECT * FROM up
-- A shard must not report an invalid pattern in a row for which PostgreSQL never evaluates the LIKE.
INSERT INTO b VALUES (4, '\')
SELECT id FROM b WHERE v ~ '^x' AND 'x2' LIKE v
SELECT id FROM b WHERE v ~ '^x' AND 'X2' NOT ILIKE v
-- A write that needs several pages must draw its random rows only once.
CREATE TABLE many (id INT PRIMARY KEY, chosen BOOLEAN, drawn FLOAT8)
INSERT INTO many SELECT generate_series(1, 3600)
UPDATE many SET drawn = (SELECT random())
SELECT count(DISTINCT drawn) FROM many
-- The cast of an array keeps its elements.
SELECT a.id FROM a JOIN b USING (id) WHERE a.v = ANY (ARRAY(SELECT v FROM b)) ORDER BY 1
-- The lookups of a loop are merged into one scan.
CREATE TABLE grid (x INT, y INT, n INT, PRIMARY KEY (x, y))
INSERT INTO grid SELECT x, y, 10 * x + y FROM generate_series(1, 12) AS x, generate_series(1, 3) AS y
DO $$ BEGIN FOR i IN 1..12 LOOP EXECUTE format('UPDATE grid SET n = -n WHERE x = %s AND y = %s AND n > %s', i, 1 + i % 3, 70 - i); END LOOP; END $$
SELECT * FROM grid ORDER BY x, y
