-- A change of an index's function rebuilds the index. PostgreSQL leaves that to the user.
CREATE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n'
CREATE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.inner_key(n)'
CREATE TABLE items (id int PRIMARY KEY, n int)
CREATE TABLE parts (item int REFERENCES items)
CREATE UNIQUE INDEX by_key ON items (outer_key(n))
INSERT INTO items VALUES (1, 21), (2, 22), (3, 23)
INSERT INTO parts VALUES (3)
CREATE OR REPLACE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n % 10'
DROP INDEX by_key; CREATE UNIQUE INDEX by_key ON items (outer_key(n)) -- only PostgreSQL
INSERT INTO items VALUES (4, 11) -- fails
BEGIN
CREATE OR REPLACE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n + 1; END'
ROLLBACK
CREATE OR REPLACE FUNCTION outer_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.inner_key(n) * 2'
DROP INDEX by_key; CREATE UNIQUE INDEX by_key ON items (outer_key(n)) -- only PostgreSQL
SELECT id FROM items WHERE outer_key(n) = 4
DELETE FROM items WHERE id = 1
INSERT INTO items VALUES (4, 11)
INSERT INTO items VALUES (5, 12) -- fails
DELETE FROM items WHERE id = 3 -- fails
-- The index must still load, without running any code.
CREATE FUNCTION one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'
CREATE OR REPLACE FUNCTION inner_key(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n + public.one()' -- refused
CREATE OR REPLACE FUNCTION outer_key(n int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n; END' -- refused
DROP FUNCTION inner_key -- refused
SELECT * FROM items
-- A generated column keeps its values, also for a deferred trigger, and in rows that differ in nothing else.
CREATE FUNCTION gross(n int) RETURNS int IMMUTABLE RETURN 2 * n
CREATE TABLE bills (n int, note text, gross int GENERATED ALWAYS AS (gross(n)) STORED, next int GENERATED ALWAYS AS (n + 1))
INSERT INTO bills VALUES (1)
CREATE OR REPLACE FUNCTION gross(n int) RETURNS int IMMUTABLE RETURN 3 * n
INSERT INTO bills VALUES (1)
CREATE OR REPLACE FUNCTION gross(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n * (4 + (now() IS NULL)::int); END'
INSERT INTO bills VALUES (1)
CREATE OR REPLACE FUNCTION gross(n int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n; END' -- refused
CREATE FUNCTION array_agg(name) RETURNS int RETURN 1
CREATE FUNCTION note_bill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO items VALUES (100 + OLD.gross, OLD.gross + 3); RETURN NULL; END $$
CREATE CONSTRAINT TRIGGER noted AFTER UPDATE OR DELETE ON bills INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_bill()
UPDATE bills SET note = 'old' WHERE gross + length(md5(n::text)) = 34
DELETE FROM bills WHERE gross + length(md5(n::text)) = 35
SELECT * FROM bills
SELECT * FROM items
-- A new overload may take over a call in the body.
CREATE FUNCTION folded(n bigint) RETURNS int IMMUTABLE RETURN 1
CREATE FUNCTION by_body(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.folded(n)'
CREATE TABLE single (n int)
CREATE UNIQUE INDEX single_key ON single (by_body(n))
INSERT INTO single VALUES (5)
CREATE FUNCTION folded(n int) RETURNS int IMMUTABLE RETURN n
DROP INDEX single_key; CREATE UNIQUE INDEX single_key ON single (by_body(n)) -- only PostgreSQL
INSERT INTO single VALUES (1)
INSERT INTO single VALUES (5) -- fails
