-- Changes of types, domains and schemas reach the rows and the plans of the tables that use them.
CREATE SCHEMA s
CREATE TYPE s.mood AS ENUM ('sad', 'ok')
CREATE DOMAIN feeling AS s.mood
CREATE TYPE pair AS (m s.mood, n int)
CREATE DOMAIN amount AS int
CREATE TABLE s.moods (m s.mood PRIMARY KEY, n serial)
CREATE TABLE t (id int PRIMARY KEY, m s.mood DEFAULT 'sad' REFERENCES s.moods, many s.mood[], a amount)
CREATE TABLE u (id int PRIMARY KEY, f feeling, p pair)
CREATE UNIQUE INDEX one ON t (a) WHERE m = 'sad'
CREATE VIEW v AS SELECT id, (p).n FROM u WHERE (p).m = 'sad'
INSERT INTO s.moods VALUES ('sad'), ('ok')
INSERT INTO t VALUES (1, 'sad', '{ok,sad}', 5), (2, 'ok', NULL, NULL)
INSERT INTO u VALUES (1, 'sad', '(sad,1)')
ALTER TYPE s.mood RENAME VALUE 'sad' TO 'so blue'
SELECT * FROM t JOIN s.moods USING (m) LEFT JOIN u USING (id) LEFT JOIN v USING (id)
INSERT INTO t (id, a) VALUES (3, 5) -- fails
INSERT INTO s.moods VALUES ('so blue', 0) -- fails
DELETE FROM s.moods WHERE m = 'so blue' -- fails
ALTER TYPE pair RENAME ATTRIBUTE n TO number
ALTER TYPE pair ADD ATTRIBUTE more int -- refused
ALTER SCHEMA s RENAME TO "New-s"
ALTER SCHEMA public RENAME TO s -- refused
TABLE s.moods -- fails
SELECT m::text, nextval('"New-s".moods_n_seq') FROM "New-s".moods WHERE n = 1
ALTER TYPE "New-s".mood SET SCHEMA public
UPDATE u SET f = 'ok' RETURNING f::text, pg_typeof((p).m)::text, (p).number
TABLE v
-- Domains
INSERT INTO t (id, m) VALUES (3, 'ok') RETURNING a
ALTER DOMAIN amount SET DEFAULT 7
ALTER DOMAIN amount SET NOT NULL -- fails
DELETE FROM t WHERE a IS NULL
INSERT INTO t (id, m) VALUES (3, 'ok') RETURNING a
ALTER DOMAIN amount ADD CHECK (VALUE > 5) -- fails
UPDATE t SET a = 0 WHERE id = 3
UPDATE t SET a = 1 WHERE id = 3
ALTER DOMAIN amount ADD CONSTRAINT positive CHECK (VALUE > 0)
UPDATE t SET a = 0 WHERE id = 3 -- fails
ALTER DOMAIN amount SET NOT NULL
ALTER DOMAIN amount RENAME TO quantity
UPDATE t SET a = NULL -- fails
ALTER DOMAIN quantity DROP CONSTRAINT positive
UPDATE t SET a = 0 WHERE id = 3
-- A migration replaces an enum.
CREATE TYPE state AS ENUM ('a', 'b', 'c')
ALTER TABLE u ADD s state DEFAULT 'b'
BEGIN
ALTER TYPE state RENAME VALUE 'b' TO 'd'
SAVEPOINT s
ALTER TYPE state RENAME VALUE 'd' TO 'e'
ROLLBACK TO s
ALTER TYPE state RENAME TO old_state
CREATE TYPE state AS ENUM ('d', 'a')
ALTER TABLE u ALTER s DROP DEFAULT, ALTER s TYPE state USING s::text::state
DROP TYPE old_state
COMMIT
SELECT s, s < 'a' FROM u
-- These change no rows.
REINDEX TABLE CONCURRENTLY t
REINDEX INDEX one
REINDEX INDEX missing -- fails
REINDEX SCHEMA public -- refused
ALTER TABLE t REPLICA IDENTITY FULL
ALTER TABLE u REPLICA IDENTITY USING INDEX u_pkey
SELECT relname, relreplident::text FROM pg_class WHERE relname IN ('t', 'u')
