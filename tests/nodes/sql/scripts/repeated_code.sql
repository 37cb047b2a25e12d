-- A worker keeps CHECKs, plans and analyses from one run of code to the next. No later statement may notice them.
CREATE TABLE doc (id int PRIMARY KEY, code int UNIQUE, edits int DEFAULT 0, title text)
CREATE TABLE note (id int PRIMARY KEY, doc int REFERENCES doc ON DELETE CASCADE, body text, spare int)
INSERT INTO doc SELECT n, n FROM generate_series(1, 9) AS n
INSERT INTO note SELECT n, n, 'new' FROM generate_series(1, 9) AS n
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF NEW.body <> 'quiet' THEN UPDATE doc SET edits = edits + 1, code = coalesce(NEW.spare, code) WHERE id = NEW.doc; END IF; RETURN NULL; END $$
CREATE TRIGGER touch AFTER UPDATE ON note FOR EACH ROW EXECUTE FUNCTION touch()
CREATE FUNCTION all_edits() RETURNS int8 LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT sum(edits) FROM doc); END $$
UPDATE note SET body = 'a', spare = 11, doc = 1 WHERE id = 1
UPDATE note SET body = 'a', spare = 12, doc = 2 WHERE id = 2
UPDATE note SET body = 'a', spare = 13, doc = 3 WHERE id = 3
UPDATE note SET body = 'a', spare = 14, doc = 4 WHERE id = 4
UPDATE note SET body = 'a', spare = 15, doc = 5 WHERE id = 5
-- These executions differ from those before them.
UPDATE note SET body = 'a', spare = 16, doc = 7 WHERE id = 6
UPDATE note SET body = 'a', spare = 11, doc = 8 WHERE id = 8 -- fails
UPDATE note SET body = 'quiet', spare = 11, doc = 8 WHERE id = 8
UPDATE note SET body = 'a', spare = 19, doc = 9 WHERE id = 99
SELECT * FROM doc ORDER BY id
-- A nested statement without parameters is reported in each run.
SELECT all_edits()
UPDATE doc SET edits = edits + 10 WHERE id IN (SELECT max(doc) FROM note)
SELECT all_edits()
SELECT conname FROM pg_constraint WHERE conrelid IN ('doc'::regclass, 'note'::regclass) AND contype = 'c'
UPDATE note SET body = 'b' WHERE id = 1
SELECT id, (SELECT sum(relchecks) FROM pg_class WHERE relname IN ('doc', 'note')) FROM doc WHERE id = 1
UPDATE note SET body = 'c' WHERE id = 1
DO $$ BEGIN ASSERT NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = 'doc'::regclass AND contype = 'c'); END $$
UPDATE note SET body = 'd' WHERE id = 1
CREATE TABLE copied (LIKE doc INCLUDING ALL)
SELECT conname FROM pg_constraint WHERE conrelid = 'copied'::regclass AND contype = 'c'
UPDATE note SET body = 'e' WHERE id = 1
ALTER TABLE doc DROP title, ADD rank int DEFAULT 3, ALTER edits TYPE int8
UPDATE note SET body = 'f', spare = 12 WHERE id = 1 -- fails
UPDATE note SET body = 'f' WHERE id = 1
CREATE UNIQUE INDEX ON doc ((code % 100))
UPDATE note SET body = 'g', spare = 112 WHERE id = 1 -- fails
DELETE FROM doc WHERE id = 2
UPDATE note SET body = 'g', spare = 112 WHERE id = 1
SELECT * FROM doc ORDER BY id
SELECT * FROM note ORDER BY id
