-- These changes leave the table loaded (nodes/postgres/catalog/altering.py).
CREATE TABLE small (id INT PRIMARY KEY, a TEXT DEFAULT 'x), (' NOT NULL, parent INT REFERENCES small ON DELETE CASCADE)
CREATE INDEX small_a ON small (a)
INSERT INTO small (id, parent) VALUES (1, NULL), (2, 1), (3, NULL)
DELETE FROM small WHERE id = 3
SELECT column_name, column_default, is_nullable, data_type FROM information_schema.columns WHERE table_name = 'small' ORDER BY ordinal_position
ALTER TABLE small ADD "DEFAULT (" NUMERIC(5, 2) DEFAULT 1.5 NOT NULL CHECK ("DEFAULT (" > 0), ADD b INT[] DEFAULT ARRAY[1, 2]
ALTER TABLE small ALTER a DROP DEFAULT, ALTER parent SET DEFAULT 2
SELECT column_name, column_default, is_nullable, data_type FROM information_schema.columns WHERE table_name = 'small' ORDER BY ordinal_position
INSERT INTO small (id) VALUES (4) -- fails
INSERT INTO small VALUES (4, 'y', 1, -1) -- fails
INSERT INTO small (id, a) VALUES (4, 'y') RETURNING small::text
ALTER TABLE small DROP CONSTRAINT small_parent_fkey
DROP INDEX small_a
DELETE FROM small WHERE id = 1
SELECT small::text FROM small ORDER BY id
SELECT conname, pg_get_constraintdef(oid), obj_description(oid, 'pg_constraint') FROM pg_constraint WHERE conrelid = 'small'::regclass ORDER BY 1
SELECT pg_get_indexdef(indexrelid), obj_description(indexrelid, 'pg_class'), indisclustered FROM pg_index WHERE indrelid = 'small'::regclass ORDER BY 1
BEGIN
ALTER TABLE small ADD c INT
SELECT small::text FROM small ORDER BY id
ROLLBACK
SELECT small::text FROM small ORDER BY id
-- No cached description may hide these changes (nodes/postgres/ddl/descriptions.py).
CREATE TYPE size AS ENUM ('s', 'm')
CREATE SEQUENCE small_numbers
ALTER TABLE small ADD s size DEFAULT 's', ADD n BIGINT, ADD CONSTRAINT once UNIQUE (a)
ALTER TABLE small ALTER n SET DEFAULT nextval('small_numbers')
CREATE INDEX small_lower ON small (lower(a)) WHERE s = 's'
COMMENT ON CONSTRAINT once ON small IS 'one'
COMMENT ON CONSTRAINT small_a_not_null ON small IS 'two'
COMMENT ON INDEX small_lower IS 'three'
ALTER TABLE small CLUSTER ON once
ALTER TABLE small RENAME a TO renamed
ALTER TYPE size RENAME VALUE 's' TO 'xs'
ALTER SEQUENCE small_numbers RENAME TO small_counter
ALTER SEQUENCE small_counter OWNED BY small.n
SELECT column_name, column_default, is_nullable, data_type FROM information_schema.columns WHERE table_name = 'small' ORDER BY ordinal_position
SELECT conname, pg_get_constraintdef(oid), obj_description(oid, 'pg_constraint') FROM pg_constraint WHERE conrelid = 'small'::regclass ORDER BY 1
SELECT pg_get_indexdef(indexrelid), obj_description(indexrelid, 'pg_class'), indisclustered FROM pg_index WHERE indrelid = 'small'::regclass ORDER BY 1
SELECT pg_get_serial_sequence('small', 'n')
-- Planning looks up a name that the text does not have.
CREATE TABLE unnamed (id INT)
SELECT relname FROM pg_class WHERE oid = ('unn' || 'amed')::regclass
-- Foreign keys act in the order of their creation, even if only one of them was loaded again.
CREATE TABLE owners (id INT PRIMARY KEY)
CREATE TABLE owned (id INT CONSTRAINT older REFERENCES owners ON DELETE CASCADE, CONSTRAINT "Newer" FOREIGN KEY (id) REFERENCES owners ON DELETE SET NULL)
INSERT INTO owners VALUES (1), (2), (3), (4)
INSERT INTO owned TABLE owners
DELETE FROM owners WHERE id = 1
COMMENT ON CONSTRAINT older ON owned IS 'x'
DELETE FROM owners WHERE id = 2
TABLE owned
BEGIN
ALTER TABLE owned DROP CONSTRAINT older
DELETE FROM owners WHERE id = 3
ROLLBACK
DELETE FROM owners WHERE id = 3
TABLE owned
ALTER TABLE owned DROP CONSTRAINT older, ADD CONSTRAINT older FOREIGN KEY (id) REFERENCES owners ON DELETE CASCADE
DELETE FROM owners WHERE id = 4
TABLE owned
