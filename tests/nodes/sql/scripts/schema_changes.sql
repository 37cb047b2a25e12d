-- Schema changes of tables that have rows.
CREATE TABLE t (id INT PRIMARY KEY, a INT, b TEXT)
INSERT INTO t SELECT g, g % 10, 'b' || g FROM generate_series(1, 3000) g
ALTER TABLE t ADD COLUMN c NUMERIC(5,2) NOT NULL DEFAULT 1.5, ADD COLUMN j JSONB DEFAULT '{"a": 1}'
ALTER TABLE t ADD COLUMN d INT NOT NULL -- fails
ALTER TABLE t ALTER c SET DEFAULT 2
INSERT INTO t (id, b) VALUES (0, 'zero')
SELECT * FROM t WHERE id < 2
ALTER TABLE t ALTER a SET NOT NULL -- fails
ALTER TABLE t ADD CHECK (id > 0) -- fails
ALTER TABLE t ADD CONSTRAINT small CHECK (a < 10)
UPDATE t SET a = 10 WHERE id = 1 -- fails
ALTER TABLE t DROP CONSTRAINT small
UPDATE t SET a = 10 WHERE id = 1
CREATE UNIQUE INDEX ON t (a) -- fails
INSERT INTO t (id, a) VALUES (-1, 1)
ALTER TABLE t ADD UNIQUE (b)
CREATE INDEX CONCURRENTLY by_a ON t (a, id)
INSERT INTO t (id, b) VALUES (-2, 'b2999') -- fails
SELECT count(*) FROM t WHERE a = 3
ALTER TABLE t RENAME a TO "A b"
ALTER TABLE t ADD COLUMN a TEXT DEFAULT 'new'
ALTER TABLE t DROP COLUMN j
SELECT * FROM t WHERE "A b" = 3 AND id < 20
ALTER TABLE t RENAME TO u
SELECT * FROM t -- fails
UPDATE u SET b = 'seven' WHERE b = 'b7' RETURNING *
ALTER TABLE u ALTER b TYPE VARCHAR(3) -- fails
ALTER TABLE u ALTER b TYPE VARCHAR(10)
ALTER TABLE u ALTER "A b" TYPE TEXT USING 'n' || "A b", ALTER id TYPE BIGINT
SELECT * FROM u WHERE "A b" = 'n3' AND id < 20
ALTER TABLE u ADD COLUMN n SERIAL
INSERT INTO u (id) VALUES (-5) RETURNING n
SELECT count(DISTINCT n) FROM u
ALTER TABLE u DROP CONSTRAINT t_pkey
INSERT INTO u (id) VALUES (1)
ALTER TABLE u ADD CONSTRAINT u_key PRIMARY KEY (id) -- fails
DELETE FROM u WHERE id = 1 AND b IS NULL
CREATE INDEX ON u (lower(a))
ALTER TABLE u ADD PRIMARY KEY (id)
SELECT id, b FROM u WHERE id = 1 OR b = 'b9'
CREATE TABLE v (id INT PRIMARY KEY, u BIGINT)
INSERT INTO v VALUES (1, 1), (2, 5000)
ALTER TABLE v ADD FOREIGN KEY (u) REFERENCES u -- fails
DELETE FROM v WHERE id = 2
ALTER TABLE v ADD FOREIGN KEY (u) REFERENCES u
ALTER TABLE v ADD COLUMN w BIGINT REFERENCES u
DELETE FROM u WHERE id = 1 -- fails
DROP INDEX by_a
COMMENT ON TABLE u IS 'it''s u'
COMMENT ON COLUMN u.b IS 'b'
SELECT obj_description('u'::regclass), col_description('u'::regclass, 3)
SELECT indexdef FROM pg_indexes WHERE tablename = 'u'
CREATE SCHEMA shop
ALTER TABLE v SET SCHEMA shop
CREATE TABLE v (x INT)
SELECT * FROM shop.v
INSERT INTO shop.v VALUES (3, 7777) -- fails
DROP TABLE u -- fails
DROP SCHEMA shop CASCADE
DROP TABLE u, v
DROP TABLE IF EXISTS u
CREATE TABLE u ("_ts" INT PRIMARY KEY, a INT, "A" INT)
INSERT INTO u VALUES (1, 2, 3) RETURNING *
CREATE TABLE IF NOT EXISTS u (a INT)
CREATE TABLE u_pkey (a INT) -- fails
-- pg_dump gives a sequence its owner before the owner uses it.
CREATE TABLE owner_first (id INT NOT NULL)
CREATE SEQUENCE owned_first
ALTER SEQUENCE owned_first OWNED BY owner_first.id
INSERT INTO owner_first VALUES (1)
SELECT pg_get_serial_sequence('owner_first', 'id')
ALTER SEQUENCE owned_first OWNED BY NONE
ALTER SEQUENCE owned_first OWNED BY owner_first.id
DROP SEQUENCE owned_first
SELECT * FROM owner_first
CREATE SEQUENCE owned_first OWNED BY owner_first.id
DROP TABLE owner_first
SELECT nextval('owned_first') -- fails
-- An index belongs only to its table, although it needs a type or another table.
CREATE TYPE weather AS ENUM ('sun', 'rain')
CREATE TABLE spots (x int, y int)
CREATE TABLE days (id int PRIMARY KEY, sky weather, x int)
CREATE INDEX ON days (x) WHERE sky <> 'rain'
CREATE UNIQUE INDEX ON days (x) WHERE sky = 'rain'
CREATE INDEX ON days (x) WHERE ROW(x, id)::spots IS NOT NULL
INSERT INTO days VALUES (1, 'sun', 1), (2, 'rain', 1)
INSERT INTO spots VALUES (1, 2)
INSERT INTO days VALUES (3, 'rain', 1) -- fails
SELECT id FROM days WHERE x = 1 AND sky <> 'rain'
SELECT * FROM spots WHERE x = 1
DROP TABLE spots -- fails
DROP TABLE spots CASCADE
ALTER TYPE weather ADD VALUE 'snow'
INSERT INTO days VALUES (4, 'snow', 1)
SELECT id FROM days WHERE x = 1 AND sky <> 'rain'
DROP TABLE days
-- PostgreSQL would not record that these need the table, so an embedded database could not create them again.
CREATE TABLE pointed (id int)
CREATE VIEW pointer AS SELECT '{pointed}'::regclass[]::text AS x -- refused
CREATE TABLE pointer (x text DEFAULT '{pointed}'::regclass[]::text) -- refused
CREATE VIEW pointer AS SELECT ARRAY['pointed'::regclass]::text AS x
DROP TABLE pointed -- fails
