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
