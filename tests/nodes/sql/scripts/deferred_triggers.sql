CREATE TABLE leg (id INT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, entry INT, amount INT, twice INT GENERATED ALWAYS AS (2 * amount) STORED)
CREATE TABLE log (id SERIAL PRIMARY KEY, what TEXT)
CREATE FUNCTION balanced() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO log (what) VALUES (concat_ws(' ', TG_NAME, TG_OP, TG_ARGV[0], OLD, NEW)); IF (SELECT sum(amount) FROM leg WHERE entry = coalesce(NEW.entry, OLD.entry)) <> 0 THEN RAISE check_violation; END IF; RETURN NULL; END $$
CREATE CONSTRAINT TRIGGER balanced AFTER INSERT OR UPDATE OF amount OR DELETE ON leg INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balanced('x')
INSERT INTO leg (entry, amount) VALUES (1, 5) -- fails
INSERT INTO leg (entry, amount) VALUES (1, 5), (1, -5)
BEGIN
INSERT INTO leg (entry, amount) VALUES (2, 5)
UPDATE leg SET amount = 6 WHERE entry = 2
SAVEPOINT a
INSERT INTO leg (entry, amount) VALUES (3, 1)
SET CONSTRAINTS balanced IMMEDIATE -- fails
ROLLBACK TO a
INSERT INTO leg (entry, amount) VALUES (2, -6)
SAVEPOINT b
SET CONSTRAINTS ALL IMMEDIATE
TABLE log
INSERT INTO leg (entry, amount) VALUES (4, 1) -- fails
ROLLBACK TO b
DELETE FROM leg WHERE entry = 1
UPDATE leg SET entry = entry
COMMIT
BEGIN
DELETE FROM leg WHERE amount = 6
COMMIT -- fails
-- A deferred trigger may defer further ones.
CREATE FUNCTION mirror() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO leg (entry, amount) VALUES (9, 1); INSERT INTO leg (entry, amount) VALUES (9, -1); RETURN NULL; END $$
BEGIN
CREATE CONSTRAINT TRIGGER mirror AFTER INSERT ON leg DEFERRABLE FOR EACH ROW WHEN (NEW.entry = 8) EXECUTE FUNCTION mirror()
INSERT INTO leg (entry, amount) VALUES (8, 0)
SET CONSTRAINTS mirror DEFERRED
INSERT INTO leg (entry, amount) VALUES (8, 0)
TABLE leg
COMMIT
TABLE leg
TABLE log
