-- Code that changes the schema stores exactly the rows that it has seen: random values, new ids, and any rows of a LIMIT.
CREATE TABLE items (id serial PRIMARY KEY, code text UNIQUE, n int CHECK (n >= 0))
CREATE TABLE seen (what text, value text)
INSERT INTO items (code, n) SELECT 'c' || n, n FROM generate_series(1, 20) AS n
DO $$ DECLARE key int; drawn text; BEGIN CREATE TABLE made (); INSERT INTO items (code) VALUES (gen_random_uuid()) RETURNING id, code INTO key, drawn; INSERT INTO seen VALUES (key, drawn); END $$
SELECT id FROM items JOIN seen ON (what, value) = (id::text, code)
SELECT nextval('items_id_seq')
DO $$ BEGIN CREATE TABLE chosen AS SELECT id, random() AS x FROM items LIMIT 3; INSERT INTO seen SELECT 'chosen', concat(id, x) FROM chosen; END $$
SELECT count(*) FROM chosen JOIN seen ON value = concat(id, x)
DO $$ BEGIN ALTER TABLE items ADD token uuid DEFAULT gen_random_uuid(), ADD number serial; INSERT INTO seen SELECT 'filled', concat(id, token, number) FROM items; END $$
SELECT count(*), max(number) FROM items JOIN seen ON value = concat(id, token, number)
DO $$ BEGIN ALTER TABLE chosen ADD number serial; INSERT INTO chosen DEFAULT VALUES; END $$
SELECT number FROM chosen ORDER BY 1
DO $$ BEGIN CREATE MATERIALIZED VIEW sample AS SELECT random() AS x; REFRESH MATERIALIZED VIEW sample; INSERT INTO seen SELECT 'sample', x FROM sample; END $$
SELECT count(*) FROM sample JOIN seen ON value = x::text
-- Its variables may have any type.
DO $$ DECLARE r record; id oid := 'pg_class'::regclass; BEGIN CREATE TABLE copied (item jsonb, id oid); FOR r IN SELECT code, n FROM items WHERE n < 3 LOOP INSERT INTO copied VALUES (to_jsonb(r), id); END LOOP; CREATE TABLE last AS SELECT to_jsonb(r) AS item, r.code::varchar(9) COLLATE "C"; END $$
SELECT copied.item::text, id::int, last.item::text, code FROM copied, last
DO $$ DECLARE n int; BEGIN EXECUTE 'CREATE TABLE counted AS SELECT id FROM items WHERE n < $1' USING 5; GET DIAGNOSTICS n = ROW_COUNT; INSERT INTO counted VALUES (-n); END $$
TABLE counted
-- A handler undoes writes, but neither nextval nor setval.
CREATE FUNCTION note(what text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN INSERT INTO seen VALUES (what); RETURN 1; END $$
DO $$ BEGIN DELETE FROM seen; CREATE TABLE drawn (id serial, n int NOT NULL); BEGIN PERFORM note('undone'), setval('items_id_seq', 100); INSERT INTO drawn DEFAULT VALUES; EXCEPTION WHEN not_null_violation THEN PERFORM note('caught'); END; INSERT INTO drawn (n) VALUES (nextval('items_id_seq')); END $$
SELECT *, nextval('drawn_id_seq'), nextval('items_id_seq') FROM drawn, seen
DO $$ BEGIN INSERT INTO items (code) VALUES ('before'); ALTER SEQUENCE items_id_seq RESTART 500; INSERT INTO items (code) VALUES ('after'); TRUNCATE drawn RESTART IDENTITY; INSERT INTO drawn (n) VALUES (1); END $$
SELECT items.id, drawn.id, nextval('items_id_seq') FROM items, drawn WHERE code IN ('before', 'after') ORDER BY 1
BEGIN
DO $$ BEGIN DROP TABLE made; PERFORM setval('drawn_id_seq', 50), nextval('items_id_seq'); END $$
ROLLBACK
SELECT nextval('drawn_id_seq'), nextval('items_id_seq')
DO $$ BEGIN DROP TABLE made; PERFORM setval('drawn_id_seq', 7), setval('items_id_seq', 600, false); RAISE 'no'; END $$ -- fails
SELECT nextval('drawn_id_seq'), nextval('items_id_seq')
-- The rows fit the table as it is at each point, and its constraints hold.
DO $$ BEGIN UPDATE items SET code = 'x' || code WHERE n < 3; ALTER TABLE items RENAME TO goods; ALTER TABLE goods ALTER n TYPE numeric(5, 1), DROP token; UPDATE goods SET id = -id, n = n / 2 WHERE n < 5; CREATE INDEX ON goods (lower(code)); DELETE FROM goods WHERE n = 2; ALTER TABLE goods RENAME TO items; END $$
SELECT id, code, n FROM items WHERE n < 7 OR lower(code) = 'c20'
DO $$ BEGIN DROP TABLE made; INSERT INTO items (id, code) VALUES (900, 'c20'); END $$ -- fails
DO $$ BEGIN CREATE TABLE parts (item int REFERENCES items ON DELETE CASCADE); INSERT INTO parts VALUES (10), (10), (11); DELETE FROM items WHERE id = 11; END $$
DO $$ BEGIN DROP TABLE made; INSERT INTO parts VALUES (11); END $$ -- fails
DO $$ BEGIN COMMENT ON TABLE parts IS 'x'; DELETE FROM parts WHERE item = 10; INSERT INTO parts VALUES (12), (12); DELETE FROM items WHERE id = 13; END $$
TABLE parts
CREATE TABLE stays (during int4range, EXCLUDE USING gist (during WITH &&))
INSERT INTO stays VALUES ('[1,5)')
DO $$ BEGIN DROP TABLE made; INSERT INTO stays VALUES ('[4,6)'); END $$ -- fails
DO $$ BEGIN CREATE TABLE twice (n int, double int GENERATED ALWAYS AS (2 * n) STORED, next int GENERATED ALWAYS AS (n + 1)); INSERT INTO twice VALUES (1), (2); TRUNCATE twice; INSERT INTO twice VALUES (3), (4); CREATE INDEX ON twice (double); UPDATE twice SET n = 5 WHERE n = 4; END $$
SELECT * FROM twice WHERE double > 0
DO $$ BEGIN INSERT INTO twice VALUES (6); BEGIN TRUNCATE twice; INSERT INTO twice VALUES (7); COMMENT ON TABLE twice IS ''; EXCEPTION WHEN OTHERS THEN RAISE; END; INSERT INTO twice VALUES (8); ALTER TABLE twice ADD m int; UPDATE twice SET m = n WHERE n = 7; END $$
TABLE twice
CREATE TYPE mood AS ENUM ('sad', 'glad')
CREATE TABLE moods (mood mood PRIMARY KEY, n int)
INSERT INTO moods VALUES ('sad', 1), ('glad', 2)
DO $$ BEGIN UPDATE moods SET n = n + 1; ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'; DELETE FROM moods WHERE mood = 'blue'; END $$
SELECT mood::text, n FROM moods
CREATE TABLE keyless AS SELECT n % 700 AS n FROM generate_series(1, 1400) AS n
DO $$ BEGIN ALTER TABLE keyless ADD m int; UPDATE keyless SET m = n + 1; ALTER TABLE keyless ALTER m SET NOT NULL; DELETE FROM keyless WHERE n < 2; END $$
SELECT count(*), sum(m) FROM keyless
-- New definitions have the transaction's clock, and new triggers fire once and in time.
BEGIN
DO $$ BEGIN EXECUTE '/* a /* b */ ; */ CREATE TABLE stamped (at timestamptz DEFAULT CURRENT_TIMESTAMP); INSERT INTO stamped DEFAULT VALUES; CREATE FUNCTION one() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; END; ALTER TABLE stamped ADD n int DEFAULT one()'; END $$
SELECT at = now(), n FROM stamped
CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM note(TG_NAME); RETURN NULL; END $$
DO $$ BEGIN DELETE FROM seen; CREATE CONSTRAINT TRIGGER soon AFTER INSERT ON stamped DEFERRABLE FOR EACH ROW EXECUTE FUNCTION noted(); CREATE CONSTRAINT TRIGGER late AFTER INSERT ON stamped INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION noted(); INSERT INTO stamped DEFAULT VALUES; END $$
TABLE seen
COMMIT
TABLE seen
CREATE FUNCTION clock() RETURNS bool LANGUAGE plpgsql AS $$ DECLARE is_same bool; BEGIN EXECUTE 'SELECT /* /* nested */ */ CURRENT_TIMESTAMP = now()' INTO is_same; RETURN is_same; END $$
SELECT clock()
-- A trigger may change the schema, unless it is deferred.
CREATE TABLE tenants (id serial PRIMARY KEY, name text)
CREATE FUNCTION provide() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE format('CREATE TABLE %I AS SELECT %s AS id', NEW.name, NEW.id); COMMENT ON TABLE tenants IS 'used'; RETURN NULL; END $$
CREATE TRIGGER provide AFTER INSERT ON tenants FOR EACH ROW EXECUTE FUNCTION provide()
INSERT INTO tenants (name) VALUES ('north'), ('south') RETURNING id
SELECT *, obj_description('tenants'::regclass, 'pg_class') FROM north, south, tenants
INSERT INTO tenants (name) VALUES ('east'), ('north') -- fails
CREATE CONSTRAINT TRIGGER later AFTER UPDATE ON tenants INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION provide()
UPDATE tenants SET name = 'west' WHERE id = 1 -- refused
CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree)
CREATE FUNCTION grow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF TG_OP = 'TRUNCATE' THEN INSERT INTO tree VALUES (0); ELSE CREATE TABLE IF NOT EXISTS made (); END IF; RETURN NEW; END $$
CREATE TRIGGER grow BEFORE INSERT ON tree FOR EACH ROW EXECUTE FUNCTION grow()
INSERT INTO tree VALUES (1, 2), (2, NULL)
INSERT INTO tree VALUES (3, 4), (5, NULL) -- fails
CREATE OR REPLACE TRIGGER grow AFTER TRUNCATE ON tree EXECUTE FUNCTION grow()
DO $$ BEGIN TRUNCATE tree; TRUNCATE tree; END $$
TABLE tree
CREATE TABLE leaves (tree int REFERENCES tree INITIALLY DEFERRED)
DO $$ BEGIN INSERT INTO leaves VALUES (5); ALTER TABLE leaves ADD n int; EXCEPTION WHEN object_in_use THEN ANALYZE leaves, public."tree"; END $$
TABLE leaves
CREATE FUNCTION tidy() RETURNS void LANGUAGE sql AS 'ANALYZE'
DO $$ BEGIN PERFORM tidy(); EXECUTE 'ANALYZE VERBOSE missing'; END $$ -- fails
