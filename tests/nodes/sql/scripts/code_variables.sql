-- In code that changes the schema, writes may have variables and INTO.
CREATE TABLE old (id int PRIMARY KEY, name varchar(9), tags text[], at timestamptz, span interval, code char(3), ratio float)
INSERT INTO old VALUES (1, 'it''s \\ ü', '{a,NULL}', '2020-02-01 10:00Z', '-1 day +2 hours', 'abc', 0.1), (2, NULL, '{}', 'infinity', NULL, 'd', 'NaN')
DO $$ <<top>> DECLARE r record; whole old; "Step" int := 10; BEGIN CREATE TABLE new (LIKE old); FOR r IN TABLE old LOOP INSERT /* ü */ INTO new VALUES (r.id + top."Step", r.name, r.tags, r.at, r.span, r.code, r.ratio); whole := r; INSERT INTO new SELECT whole.*; END LOOP; FOR i IN 1..2 LOOP UPDATE new SET name = whole.tags[i] WHERE id = i AND FOUND; END LOOP; END $$
SELECT id, name, tags::text, at::text, span::text, code::text, ratio::text FROM new
DO $$ DECLARE n int := 1; label text := 'now'; BEGIN CREATE TABLE named AS SELECT n, label, n + 1 AS id; END $$
TABLE named
DO $$ DECLARE id int := 5; BEGIN ALTER TABLE named ADD seen int; UPDATE named SET n = id; END $$ -- fails
DO $$ #variable_conflict use_column DECLARE id int := 5; step int := 7; BEGIN ALTER TABLE named ADD seen int; UPDATE named SET n = id, seen = step; END $$
DO $$ DECLARE a int; b text; BEGIN COMMENT ON TABLE named IS 'x'; DELETE FROM new WHERE id = 11 RETURNING id, code INTO STRICT a, b; EXECUTE 'UPDATE named SET label = $1, n = ($2)[2] WHERE $3 IS NULL RETURNING n + 1' INTO a USING b || '!', ARRAY[0, a], NULL; EXECUTE 'UPDATE named SET seen = $1, label = label || $2' USING a, 'x'; END $$
TABLE named
DO $$ DECLARE key int; BEGIN CREATE TABLE parent (id serial PRIMARY KEY); CREATE TABLE child (parent int REFERENCES parent); FOR i IN 1..3 LOOP INSERT INTO parent DEFAULT VALUES RETURNING id INTO key; INSERT INTO child VALUES (key); END LOOP; END $$
TABLE child
CREATE PROCEDURE bump(step int, INOUT total int) LANGUAGE plpgsql AS $$ BEGIN UPDATE named SET n = n + step RETURNING n INTO total; END $$
CREATE FUNCTION migrate(step int, text) RETURNS int SET datestyle = 'SQL, DMY' LANGUAGE plpgsql AS $$ DECLARE total int; day date := '2020-02-01'; r record; BEGIN ALTER TABLE named ADD day date; CALL bump(step, total); SELECT 1 AS a INTO r; EXECUTE 'SELECT $1' USING r; UPDATE named SET label = $2, seen = total + migrate.step; EXECUTE 'UPDATE named SET day = $1' USING day; RETURN total; END $$
SELECT migrate(2, 'migrated'), pg_get_functiondef('migrate'::regproc)
TABLE named
CREATE TYPE mood AS ENUM ('sad', 'glad')
DO $$ DECLARE moods mood[] := '{glad}'; done int; BEGIN ALTER TABLE named ADD feels mood; EXECUTE 'UPDATE new SET ratio = $1' USING 2; GET DIAGNOSTICS done = ROW_COUNT; UPDATE named SET feels = moods[1], seen = done; END $$
SELECT feels::text, seen FROM named
DO $$ BEGIN DROP TABLE named; DELETE FROM new RETURNING id INTO STRICT; END $$ -- fails
-- A function in SQL may change the schema too.
CREATE FUNCTION refill(low int, sample old) RETURNS void LANGUAGE sql AS $$ TRUNCATE new; INSERT INTO new (id, name, at) SELECT id + refill.low, sample.code, now() FROM old WHERE id >= $1; DELETE FROM new WHERE id = low $$
SELECT refill(1, old) FROM old WHERE id = 1
SELECT id, name FROM new
SELECT refill(id, old) FROM old ORDER BY id
SELECT id, name, pg_get_functiondef('refill'::regproc) FROM new
CREATE FUNCTION indexed(n int) RETURNS bigint LANGUAGE sql AS $$ CREATE UNIQUE INDEX IF NOT EXISTS by_id ON new (id); CREATE TABLE IF NOT EXISTS made AS SELECT n; INSERT INTO new VALUES (n); SELECT count(*) FROM new $$
SELECT indexed(50), indexed(51)
SELECT indexed(51) -- fails
TABLE made
CREATE PROCEDURE tidy() LANGUAGE sql AS $$ DROP TABLE made; SELECT indexed(60) $$
CALL tidy()
SELECT id, n FROM new, made
-- A handler catches what the stored rows refuse.
CREATE TABLE stock (id serial PRIMARY KEY, n int, code text)
INSERT INTO stock (n, code) VALUES (1, '1'), (5, 'x')
DO $$ DECLARE failed text; BEGIN CREATE TABLE tries (low int, outcome text); FOREACH failed IN ARRAY '{2,2,0}'::text[] LOOP BEGIN EXECUTE format('ALTER TABLE stock ADD CHECK (n > %s)', failed); INSERT INTO tries VALUES (failed::int, 'added'); EXCEPTION WHEN check_violation THEN GET STACKED DIAGNOSTICS failed = CONSTRAINT_NAME; INSERT INTO tries VALUES (NULL, failed || SQLERRM); END; END LOOP; END $$
TABLE tries
BEGIN
INSERT INTO tries VALUES (9)
DO $$ BEGIN ALTER TABLE stock ALTER code TYPE int USING code::int; EXCEPTION WHEN data_exception THEN UPDATE stock SET code = '0' WHERE code = 'x'; ALTER TABLE stock ALTER code TYPE int USING code::int; END $$
COMMIT
DO $$ BEGIN ALTER TABLE tries ALTER low SET NOT NULL; EXCEPTION WHEN not_null_violation THEN DELETE FROM tries WHERE low IS NULL; END $$
DO $$ BEGIN DROP TABLE tries; ALTER TABLE stock ADD CHECK (n > 2); EXCEPTION WHEN duplicate_object THEN NULL; END $$ -- fails
SELECT * FROM stock, tries
DO $$ BEGIN INSERT INTO parent DEFAULT VALUES; BEGIN ALTER TABLE stock ADD CHECK (n > 2); EXCEPTION WHEN OTHERS THEN END; END $$
INSERT INTO parent DEFAULT VALUES RETURNING id
