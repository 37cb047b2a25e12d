-- A trigger refreshes materialized views within its statement.
CREATE TABLE edge (child int, parent int, PRIMARY KEY (child, parent))
CREATE TABLE label (id int PRIMARY KEY, name text)
CREATE TABLE log (n serial PRIMARY KEY, seen text)
INSERT INTO label VALUES (1, 'one'), (2, 'two'), (3, 'three')
CREATE MATERIALIZED VIEW counts AS SELECT parent, count(*) AS n FROM edge GROUP BY 1
CREATE UNIQUE INDEX ON counts (parent)
CREATE MATERIALIZED VIEW "Parents" AS SELECT parent, 100 / parent AS share FROM edge
CREATE INDEX ON "Parents" (share)
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN REFRESH MATERIALIZED VIEW CONCURRENTLY counts; BEGIN REFRESH MATERIALIZED VIEW public."Parents" WITH DATA; EXCEPTION WHEN division_by_zero THEN END; INSERT INTO log (seen) SELECT string_agg(name || n, ' ' ORDER BY id) FROM counts JOIN label ON id = parent; RETURN NEW; END $$
SELECT pg_get_functiondef('keep'::regproc)
CREATE TRIGGER kept AFTER INSERT OR UPDATE OR DELETE ON edge FOR EACH ROW EXECUTE FUNCTION keep()
INSERT INTO edge VALUES (2, 1)
INSERT INTO edge VALUES (3, 1), (4, 2), (5, 1)
SELECT * FROM counts ORDER BY 1
UPDATE edge SET parent = 3 WHERE child = 3
INSERT INTO edge VALUES (6, 0)
SELECT * FROM "Parents" WHERE share = 100
SELECT * FROM "Parents" ORDER BY 1
INSERT INTO edge VALUES (2, 1) -- fails
BEGIN
DELETE FROM edge WHERE parent < 2
SELECT * FROM counts ORDER BY 1
ROLLBACK
SELECT * FROM counts ORDER BY 1
-- Before the write, the view gets the rows so far.
CREATE OR REPLACE TRIGGER kept BEFORE INSERT ON edge FOR EACH ROW EXECUTE FUNCTION keep()
INSERT INTO edge VALUES (7, 2), (8, 2)
SELECT * FROM counts ORDER BY 1
SELECT * FROM log ORDER BY n
DELETE FROM counts -- fails
DROP INDEX counts_parent_idx
INSERT INTO edge VALUES (9, 2) -- fails
CREATE OR REPLACE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF NEW.child = 10 THEN REFRESH MATERIALIZED VIEW counts WITH NO DATA; ELSE REFRESH MATERIALIZED VIEW counts; END IF; RETURN NEW; END $$
INSERT INTO edge VALUES (10, 2)
TABLE counts -- fails
REFRESH MATERIALIZED VIEW counts WITH NO DATA
INSERT INTO edge VALUES (11, 2) -- refused
