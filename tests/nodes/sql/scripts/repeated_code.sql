-- A repeated write by key finds the same rows as its first execution, whatever its collation.
CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)
CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'
CREATE TABLE tags (name text PRIMARY KEY, uses int DEFAULT 0)
CREATE TRIGGER pass BEFORE UPDATE ON tags FOR EACH ROW EXECUTE FUNCTION pass()
INSERT INTO tags VALUES ('a'), ('A'), ('b')
UPDATE tags SET uses = uses + 1 WHERE name = 'a' COLLATE any_case
UPDATE tags SET uses = uses + 1 WHERE name = 'a' COLLATE any_case
UPDATE tags SET uses = uses + 1 WHERE name COLLATE any_case IN ('B', 'c')
UPDATE tags SET uses = uses + 1 WHERE name COLLATE any_case IN ('B', 'c')
TABLE tags
-- A sequence advances although no dependency leads to it.
CREATE SEQUENCE late_bound
CREATE TABLE tickets (id bigint DEFAULT nextval('late_bound'::text))
CREATE TRIGGER pass BEFORE INSERT ON tickets FOR EACH ROW EXECUTE FUNCTION pass()
INSERT INTO tickets DEFAULT VALUES RETURNING id
SELECT nextval('late_bound')
INSERT INTO tickets DEFAULT VALUES RETURNING id
SELECT nextval('late_bound')
