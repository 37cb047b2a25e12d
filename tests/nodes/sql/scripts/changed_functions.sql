-- An index keeps its keys when its function changes, until a REINDEX.
CREATE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n'
CREATE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.inner_key(n); END'
CREATE TABLE items (id int PRIMARY KEY, n int)
CREATE TABLE parts (item int REFERENCES items)
CREATE UNIQUE INDEX by_key ON items (outer_key(n))
INSERT INTO items VALUES (1, 21), (2, 22), (3, 23)
INSERT INTO parts VALUES (3)
CREATE OR REPLACE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n % 10'
INSERT INTO items VALUES (4, 11)
REINDEX INDEX by_key -- fails
DELETE FROM items WHERE id = 4
REINDEX TABLE items
INSERT INTO items VALUES (4, 11) -- fails
BEGIN
CREATE OR REPLACE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n + 1; END'
ROLLBACK
CREATE OR REPLACE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.inner_key(n) * 2'
REINDEX INDEX by_key
SELECT id FROM items WHERE outer_key(n) = 4
DELETE FROM items WHERE id = 1
INSERT INTO items VALUES (4, 11)
INSERT INTO items VALUES (5, 12) -- fails
DELETE FROM items WHERE id = 3 -- fails
-- Opening the index may run code.
CREATE FUNCTION one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'
CREATE OR REPLACE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n + public.one()'
SELECT * FROM items
-- A generated column keeps its values, also for a deferred trigger, and in rows that differ in nothing else.
CREATE FUNCTION gross(n int) RETURNS int IMMUTABLE RETURN 2 * n
CREATE TABLE bills (n int, note text, gross int GENERATED ALWAYS AS (gross(n)) STORED, next int GENERATED ALWAYS AS (n + 1))
INSERT INTO bills VALUES (1)
CREATE OR REPLACE FUNCTION gross(n int) RETURNS int IMMUTABLE RETURN 3 * n
INSERT INTO bills VALUES (1)
CREATE OR REPLACE FUNCTION gross(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n * (4 + (now() IS NULL)::int); END'
INSERT INTO bills VALUES (1)
CREATE FUNCTION array_agg(name) RETURNS int RETURN 1
CREATE FUNCTION note_bill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO items VALUES (100 + OLD.gross, OLD.gross + 3); RETURN NULL; END $$
CREATE CONSTRAINT TRIGGER noted AFTER UPDATE OR DELETE ON bills INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_bill()
UPDATE bills SET note = 'old' WHERE gross + length(md5(n::text)) = 34
DELETE FROM bills WHERE gross + length(md5(n::text)) = 35
SELECT * FROM bills
SELECT * FROM items
-- A new overload may take over a call in the body.
CREATE FUNCTION folded(n bigint) RETURNS int IMMUTABLE RETURN 1
CREATE FUNCTION by_body(n int) RETURNS int IMMUTABLE SET jit = off LANGUAGE sql AS 'SELECT public.folded(n)'
CREATE TABLE single (n int)
CREATE UNIQUE INDEX single_key ON single (by_body(n))
INSERT INTO single VALUES (5)
CREATE FUNCTION folded(n int) RETURNS int IMMUTABLE RETURN n
REINDEX INDEX single_key
INSERT INTO single VALUES (1)
INSERT INTO single VALUES (5) -- fails
-- A row takes its entries along, whatever their function returns by now.
CREATE FUNCTION shifted(n int) RETURNS int IMMUTABLE RETURN n
CREATE FUNCTION place(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.shifted(n); END'
CREATE TABLE seats (hall int, id int, n int, note text, PRIMARY KEY (hall, id))
CREATE UNIQUE INDEX ON seats (place(n)) WHERE place(n) < 100
CREATE INDEX ON seats (note, place(n))
CREATE INDEX ON seats USING gin ((ARRAY[place(n)]))
INSERT INTO seats SELECT 1, n, n, 'old' FROM generate_series(1, 8) AS n
CREATE OR REPLACE FUNCTION shifted(n int) RETURNS int IMMUTABLE RETURN n + 100
DELETE FROM seats WHERE id IN (1, 2)
UPDATE seats SET n = 50, note = 'new' WHERE id = 3
UPDATE seats SET id = 40 WHERE id = 4
INSERT INTO seats VALUES (1, 1, -99, 'old'), (1, 2, -98), (2, 3, -97), (2, 4, -96) -- fails
INSERT INTO seats (hall, id, n) VALUES (1, 1, -99), (1, 2, -98), (2, 3, -97), (2, 4, -96)
INSERT INTO seats VALUES (2, 5, -95) -- fails
SELECT count(*) FROM seats WHERE note = 'old'
ALTER FUNCTION shifted RENAME TO other
DELETE FROM seats WHERE id = 5
DROP FUNCTION other
DELETE FROM seats WHERE n + length(md5(note)) = 38
INSERT INTO seats VALUES (2, 5, 5) -- fails
CREATE OR REPLACE FUNCTION place(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'DECLARE same public.seats; BEGIN RETURN n; END'
BEGIN
INSERT INTO seats VALUES (2, 5, 5), (2, 6, 6)
DELETE FROM seats WHERE id = 5
INSERT INTO seats VALUES (3, 5, 5)
COMMIT
SELECT * FROM seats
-- The writer's time zone and clock decide.
CREATE FUNCTION day_of(at timestamptz) RETURNS date IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN at; END'
CREATE FUNCTION is_coming(at timestamptz) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN at > now(); END'
CREATE TABLE visits (at timestamptz, times int DEFAULT 1)
CREATE UNIQUE INDEX ON visits (day_of(at)) WHERE is_coming(at)
INSERT INTO visits VALUES ('2000-01-01 10:00Z'), ('2000-01-01 11:00Z'), ('2126-01-01 23:00Z')
INSERT INTO visits VALUES ('2126-01-01 01:00Z') -- fails
