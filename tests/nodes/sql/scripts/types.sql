-- Column types, defaults, identity columns and sequences.
CREATE TYPE mood AS ENUM ('sad', 'fine')
CREATE DOMAIN price AS NUMERIC(6,2) CHECK (VALUE > 0)
CREATE TYPE pair AS (a INT, b TEXT)
CREATE TABLE t (id INT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, s SMALLINT, r REAL, d FLOAT8, n NUMERIC, v VARCHAR(3), c CHAR(3), da DATE, ti TIME, ts TIMESTAMP, tz TIMESTAMPTZ, i INTERVAL, j JSONB, a INT[], ta TEXT[], ip INET, b BYTEA, u UUID, bo BOOLEAN, m mood, p price, pa pair, ra INT4RANGE)
INSERT INTO t (s, r, d, n, v, c, da, ti, ts, tz, i, j, a, ta, ip, b, u, bo, m, p, pa, ra) VALUES (1, 0.1, 0.1, 1.50, 'a', 'a', '2020-02-29', '12:00:01.5', '2020-01-01 01:02:03', '2020-01-01 01:02:03+02', '1 day 2 hours', '{"a": [1, null, "x"]}', '{{1,2},{3,NULL}}', ARRAY['a "b"', E'c\\d\te', 'NULL', NULL, ''], '10.0.0.1', '\x00ff', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', true, 'fine', 9.999, (1, 'x y'), '[1,5)') RETURNING *
INSERT INTO t (r, d, n, da, ts, tz, ti) VALUES ('NaN', '-0', 'NaN', 'infinity', '-infinity', 'infinity', '24:00'), ('-inf', 'inf', '-inf', '0001-01-01', '9999-12-31 23:59:59.999999', '1969-12-31 23:59:59.5Z', '00:00') RETURNING id
INSERT INTO t DEFAULT VALUES RETURNING id
SELECT * FROM t ORDER BY id
SELECT t.* FROM t JOIN t AS u USING (id) ORDER BY id
SELECT n + 1, n * 0, abs(n), sum(n) FROM t GROUP BY n ORDER BY n
SELECT id FROM t WHERE da > '2000-01-01' AND n >= 1.5 ORDER BY id
UPDATE t SET v = 'abcd' WHERE id = 1 -- fails
UPDATE t SET v = 'abc  ', s = s + 1 WHERE id = 1 RETURNING v, s
UPDATE t SET s = s + 32767 WHERE id = 1 -- fails
UPDATE t SET p = 0 -- fails
UPDATE t SET j = jsonb_set(j, '{b}', '2') WHERE j ? 'a' RETURNING j
INSERT INTO t (id) VALUES (9) -- fails
ALTER TYPE mood ADD VALUE 'glad'
UPDATE t SET m = 'glad' WHERE m IS NULL
SELECT m, count(*) FROM t GROUP BY m ORDER BY m
CREATE SEQUENCE s START 10 INCREMENT 5
SELECT nextval('s'), nextval('s')
SELECT nextval('s') FROM generate_series(1, 3)
SELECT setval('s', 100)
SELECT nextval('s')
ALTER SEQUENCE s RESTART
SELECT nextval('s')
CREATE TABLE g (id SERIAL PRIMARY KEY, a INT DEFAULT 2 * 3, b INT GENERATED ALWAYS AS (a + 1) STORED, c TEXT DEFAULT upper('x') || nextval('s'), n NUMERIC(4,1) DEFAULT 1.25, at TIMESTAMPTZ DEFAULT current_timestamp CHECK (at <= now()))
INSERT INTO g (a) VALUES (1), (DEFAULT) RETURNING id, a, b, c, n
INSERT INTO g (a) SELECT generate_series(1, 3) RETURNING id, c
UPDATE g SET a = 10 WHERE id = 2 RETURNING b
SELECT setval(pg_get_serial_sequence('g', 'id'), 1, false)
INSERT INTO g (a) VALUES (1) -- fails
SELECT id, a, b, c, n FROM g ORDER BY id
CREATE TABLE heap (a INT, b TEXT)
INSERT INTO heap VALUES (1, 'x'), (1, 'x'), (2, NULL), (NULL, E'\\N\n')
UPDATE heap SET a = a + 1 WHERE b = 'x'
DELETE FROM heap h USING g WHERE g.id = h.a AND h.b IS NULL
SELECT * FROM heap
CREATE TABLE prices (p NUMERIC PRIMARY KEY, j JSONB UNIQUE, i INTERVAL UNIQUE, m mood UNIQUE)
INSERT INTO prices VALUES (1.0, '{"a": 1.0}', '1 day', 'sad')
INSERT INTO prices (p) VALUES (1.00) -- fails
INSERT INTO prices (p, j) VALUES (2, '{"a": 1}') -- fails
INSERT INTO prices (p, i) VALUES (2, '24 hours') -- fails
INSERT INTO prices (p, m) VALUES (2, 'sad') -- fails
INSERT INTO prices (p) VALUES (2), (3)
SELECT * FROM prices WHERE p = 1
