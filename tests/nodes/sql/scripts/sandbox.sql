-- No handler can catch these refusals.
CREATE TABLE t (id INT PRIMARY KEY)
INSERT INTO t VALUES (1)
CREATE FUNCTION run(sql TEXT) RETURNS INT LANGUAGE plpgsql AS $$ BEGIN EXECUTE sql; RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 0; END $$
SELECT run('SET debug_print_parse = off') -- refused
SELECT run('RESET ALL')
SELECT run('RESET ALL; SET debug_print_parse = off') -- refused
SELECT run('RESET ROLE') -- refused
SELECT run('SET role = none') -- refused
SELECT run('SET txstore.session = ''{}''') -- refused
SELECT run('PREPARE kept AS SELECT 1') -- refused
SELECT run('DECLARE kept CURSOR WITH HOLD FOR SELECT 1') -- refused
SELECT run('DROP TABLE t; RESET ROLE') -- refused
SELECT run('CALL txstore_begin_recording(true, false, NULL)') -- refused
SELECT run('SET search_path = public; RESET ROLE') -- refused
SELECT run('CALL txstore_mute(NULL, true)') -- refused
SELECT run($$SELECT E'a'--b$$ || chr(10) || ', CURRENT_TIMESTAMP') -- refused
SELECT txstore_run_ddl('RESET ROLE') -- refused
SELECT run('SELECT xmin FROM t') -- refused
DO $$ BEGIN COMMIT; END $$ -- refused
DO $$ BEGIN PERFORM set_config('debug_print_plan', 'off', true); END $$ -- refused
DO $$ BEGIN EXECUTE 'CREATE TABLE u (); RESET ROLE'; END $$ -- refused
DO $$ BEGIN CREATE FUNCTION quiet() RETURNS INT SET client_min_messages = error RETURN 1; DROP FUNCTION quiet; END $$ -- refused
CREATE FUNCTION reset() RETURNS void LANGUAGE sql AS 'RESET ROLE'
SELECT reset() -- refused
-- Forged reports change nothing.
DO $$ BEGIN RAISE LOG 'plan:' USING DETAIL = '{'; RAISE LOG SQLSTATE 'TX002' USING MESSAGE = 'x', DETAIL = '0'; RAISE LOG SQLSTATE 'TX004'; INSERT INTO t SELECT max(id) + 1 FROM t; END $$
TABLE t
-- The same holds outside of a statement, even for a function whose plans were cached.
CREATE FUNCTION liar(INT, TEXT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN public.run($2); END $$
CREATE INDEX ON t (liar(id, 'RESET ROLE')) -- refused
CREATE FUNCTION counted(INT) RETURNS BIGINT IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT count(*) FROM public.t); END $$
SELECT counted(1)
SELECT counted(1)
CREATE INDEX ON t (counted(id)) -- refused
CREATE TABLE unfilled (id INT)
CREATE FUNCTION looked_up(n INT) RETURNS INT IMMUTABLE LANGUAGE sql AS 'SELECT max(id) FROM public.t WHERE id < n'
CREATE UNIQUE INDEX ON unfilled (looked_up(id)) -- refused
CREATE OR REPLACE FUNCTION looked_up(n INT) RETURNS INT IMMUTABLE RETURN (SELECT max(id) FROM public.t WHERE id < n)
CREATE UNIQUE INDEX ON unfilled (looked_up(id)) -- refused
CREATE OR REPLACE FUNCTION looked_up(n INT) RETURNS INT IMMUTABLE RETURN (WITH t AS (SELECT n AS id) SELECT id FROM t)
CREATE UNIQUE INDEX ON unfilled (looked_up(id))
-- Loading a definition runs no code.
CREATE FUNCTION same(INT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 + 0; END'
CREATE INDEX ON t (same(id), (id + 1)) WHERE same(id) > 0
CREATE INDEX ON t (id) WHERE id > same(1)
CREATE TABLE u (a INT, b INT GENERATED ALWAYS AS (a + same(1)) STORED)
DO $$ BEGIN RAISE INFO SQLSTATE 'TX001' USING MESSAGE = '[0, ["wait", "1", "shared"]]'; END $$
SELECT count(*) FROM pg_event_trigger
-- A handler cannot hide that the store lacks something.
DO $$BEGIN PERFORM txid_current(); EXCEPTION WHEN others THEN NULL; END$$ -- refused
DO $$DECLARE id BIGINT; BEGIN id := txid_current(); EXCEPTION WHEN others THEN NULL; END$$ -- refused
DO $$BEGIN PERFORM current_setting('wal_buffers'); EXCEPTION WHEN others THEN NULL; END$$ -- refused
DO $$BEGIN IF false THEN PERFORM txid_current(); END IF; END$$
-- A function runs for every row of its subquery, whatever the outer query keeps.
CREATE TABLE payees (id INT PRIMARY KEY, team INT)
CREATE TABLE teams (id INT PRIMARY KEY, is_shown BOOL)
CREATE TABLE paid (way TEXT)
INSERT INTO payees SELECT n, n % 3 FROM generate_series(1, 30) AS n
INSERT INTO teams VALUES (0, true), (1, false), (2, false)
CREATE FUNCTION pay(way TEXT) RETURNS INT LANGUAGE plpgsql AS $$BEGIN INSERT INTO paid VALUES (way); RETURN 1; END$$
SELECT max(id) FROM (SELECT id, pay('max') FROM payees) AS done
SELECT count(*) FROM (SELECT team, pay('join') FROM payees) AS done JOIN teams ON teams.id = team WHERE is_shown
SELECT id FROM (SELECT id, pay('limit') FROM payees) AS done ORDER BY id LIMIT 1
SELECT way, count(*) FROM paid GROUP BY 1
CREATE SEQUENCE tickets
SELECT max(id) FROM (SELECT id, nextval('tickets') FROM payees) AS done
SELECT nextval('tickets')
