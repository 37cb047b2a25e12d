-- SET CONSTRAINTS in code checks keys and fires triggers at its own place, and its modes outlast the statement.
CREATE TABLE parent (id int PRIMARY KEY, place int UNIQUE DEFERRABLE)
CREATE TABLE child (id int PRIMARY KEY, parent int CONSTRAINT has_parent REFERENCES parent DEFERRABLE, note text)
CREATE TABLE late (id int PRIMARY KEY, parent int REFERENCES parent INITIALLY DEFERRED)
INSERT INTO parent VALUES (1, 1), (2, 2)
DO $$ BEGIN INSERT INTO child VALUES (1, 3); INSERT INTO parent VALUES (3); END $$ -- fails
DO $$ BEGIN SET CONSTRAINTS ALL DEFERRED; INSERT INTO child VALUES (1, 3); INSERT INTO parent VALUES (3); END $$
DO $$ BEGIN INSERT INTO child VALUES (2, 4); SET CONSTRAINTS ALL DEFERRED; INSERT INTO parent VALUES (4); END $$ -- fails
DO $$ BEGIN SET CONSTRAINTS has_parent DEFERRED; INSERT INTO child VALUES (2, 4); END $$ -- fails
DO $$ BEGIN INSERT INTO late VALUES (1, 4); SET CONSTRAINTS ALL IMMEDIATE; INSERT INTO parent VALUES (4); END $$ -- fails
DO $$ BEGIN SET CONSTRAINTS public."parent_place_key" DEFERRED; UPDATE parent SET place = 2 WHERE id = 1; UPDATE parent SET place = 1 WHERE id = 2; SET CONSTRAINTS ALL IMMEDIATE; END $$
DO $$ BEGIN UPDATE parent SET place = 1 WHERE id = 1; SET CONSTRAINTS ALL DEFERRED; UPDATE parent SET place = 2 WHERE id = 2; END $$ -- fails
DO $$ BEGIN SET CONSTRAINTS parent_pkey DEFERRED; END $$ -- fails
DO $$ BEGIN SET CONSTRAINTS missing IMMEDIATE; END $$ -- fails
-- A handler catches the error of the check, and undoes the modes of its block.
CREATE FUNCTION try_child(key int, wanted int) RETURNS text LANGUAGE plpgsql AS $$ BEGIN SET CONSTRAINTS ALL DEFERRED; INSERT INTO child VALUES (key, wanted); EXECUTE 'SET CONSTRAINTS has_parent IMMEDIATE'; RETURN 'added'; EXCEPTION WHEN foreign_key_violation THEN RETURN 'orphan'; END $$
SELECT try_child(2, 2), try_child(3, 9)
BEGIN
SELECT try_child(4, 9)
INSERT INTO child VALUES (4, 9) -- fails
ROLLBACK
CREATE FUNCTION defer_key() RETURNS int LANGUAGE sql AS 'SET CONSTRAINTS has_parent DEFERRED; SELECT 1'
BEGIN
SELECT defer_key()
INSERT INTO child VALUES (4, 4)
INSERT INTO parent VALUES (4)
INSERT INTO late VALUES (1, 4)
DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; END $$
SAVEPOINT checked
INSERT INTO late VALUES (2, 9) -- fails
ROLLBACK TO checked
COMMIT
BEGIN
DO $$ BEGIN SET CONSTRAINTS ALL DEFERRED; DELETE FROM parent WHERE id = 3; END $$
COMMIT -- fails
BEGIN
INSERT INTO late VALUES (2, 9)
DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; END $$ -- refused
ROLLBACK
-- Deferred triggers.
CREATE TABLE log (place serial, note text)
CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO log (note) VALUES (NEW.note); RETURN NULL; END $$
CREATE CONSTRAINT TRIGGER noted AFTER UPDATE ON child DEFERRABLE FOR EACH ROW EXECUTE FUNCTION noted()
CREATE PROCEDURE edit(text) LANGUAGE sql AS $$UPDATE child SET note = $1 WHERE id = 1; INSERT INTO log (note) VALUES ('after ' || $1)$$
DO $$ BEGIN CALL edit('a'); SET CONSTRAINTS noted DEFERRED; CALL edit('b'); SET CONSTRAINTS noted IMMEDIATE; CALL edit('c'); SET CONSTRAINTS ALL DEFERRED; CALL edit('d'); CALL edit('e'); END $$
SELECT * FROM log ORDER BY place
-- A migration must get rid of pending checks before it alters their table.
DO $$ BEGIN INSERT INTO late VALUES (2, 5); INSERT INTO parent VALUES (5); SET CONSTRAINTS ALL IMMEDIATE; ALTER TABLE late ADD n int; UPDATE late SET n = id; ALTER TABLE late ALTER n SET NOT NULL; SET CONSTRAINTS late_parent_fkey DEFERRED; INSERT INTO late VALUES (3, 6, 0); INSERT INTO parent VALUES (6); END $$
DO $$ BEGIN CREATE TABLE extra (parent int REFERENCES parent INITIALLY DEFERRED); INSERT INTO extra VALUES (7); SET CONSTRAINTS ALL IMMEDIATE; INSERT INTO parent VALUES (7); END $$ -- fails
TABLE parent
TABLE child
TABLE late
