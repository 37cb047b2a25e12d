-- Dynamic SQL may have keywords for the clock, SET, RESET, LOCK TABLE and NOTIFY.
CREATE TABLE log (id serial PRIMARY KEY, note text, at timestamptz, day date)
CREATE FUNCTION run(sql text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN EXECUTE sql; RETURN 1; END $$
BEGIN
SELECT run('INSERT INTO log (note, at, day) VALUES (''it''''s; current_date'', CURRENT_TIMESTAMP, /* current_date */ current_date); SELECT 1 localtime, LOCALTIME(0)')
SELECT run('UPDATE log SET note = note || E''\''; localtime'' WHERE at = current_timestamp')
SELECT note, at = now(), day = current_date FROM log
COMMIT
SELECT run('LOCK /* both */ TABLE log IN SHARE MODE; NOTIFY "Log"; NOTIFY log, ''a;b''; DELETE FROM log')
SELECT run('NOTIFY log, 1') -- fails
DO $$ BEGIN EXECUTE 'SET LOCAL app.a = 1; SET LOCAL app.b TO two'; EXECUTE 'RESET app.a'; INSERT INTO log (note) SELECT concat(current_setting('app.a'), current_setting('app.b')); END $$
SELECT note FROM log
-- A schema change in code has the code's time zone and styles.
CREATE FUNCTION eastern(sql text) RETURNS int SET timezone = 'Asia/Tokyo' SET datestyle = 'ISO, DMY' RETURN run(sql)
SELECT eastern('ALTER TABLE log ADD since timestamptz DEFAULT ''01/02/2020 9:00''; NOTIFY log; UPDATE log SET note = since, at = current_timestamp')
SELECT note, since FROM log
DO $$ BEGIN SET LOCAL app.step = 'one'; ALTER TABLE log DROP day; END $$
-- So may every form of EXECUTE, a trigger, and a function in SQL.
CREATE FUNCTION forms(n int) RETURNS SETOF bool LANGUAGE plpgsql AS $$ DECLARE b bool; c refcursor; BEGIN EXECUTE'SELECT current_date + $1 > now()' INTO b USING n; RETURN NEXT b; EXECUTE ('LOCK log') USING n; FOR b IN EXECUTE 'SELECT now() = ' || 'current_timestamp' LOOP RETURN NEXT b; END LOOP; OPEN c FOR EXECUTE 'SELECT localtimestamp = now()'; FETCH c INTO b; RETURN NEXT b; RETURN QUERY EXECUTE format('SELECT %s = $1', 'current_timestamp') USING now(); END $$
SELECT * FROM forms(2)
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN SET LOCAL app.who TO 'trigger'; NEW.note := current_setting('app.who'); RESET app.who; EXECUTE 'NOTIFY log; SELECT current_timestamp' INTO NEW.at; RETURN NEW; END $$
CREATE TRIGGER stamp BEFORE INSERT ON log FOR EACH ROW EXECUTE FUNCTION stamp()
INSERT INTO log DEFAULT VALUES RETURNING note, at = now(), current_setting('app.who')
CREATE FUNCTION guarded() RETURNS text LANGUAGE sql AS $$ LOCK TABLE log IN SHARE MODE; SET LOCAL app.who = 'sql'; NOTIFY log, 'a'; SELECT current_setting('app.who') $$
SELECT guarded()
SELECT pg_get_functiondef(name) FROM unnest('{forms, stamp, guarded}'::regproc[]) AS name
SELECT txstore_run_command('SELECT WHERE true') -- refused
SELECT txstore_run_command($$NOTIFY log, E'a' --$$ || chr(10) || ') IS NULL; SELECT (1') -- refused
SELECT txstore_run_command('SET app.a = 1; RESET ROLE') -- refused
CREATE FUNCTION undone() RETURNS text SET lock_timeout = 100 LANGUAGE sql AS $$SET LOCAL lock_timeout = 200; SELECT 'done'$$
SELECT undone()
-- The text may come from a FROM clause of the EXECUTE itself.
CREATE TABLE queries AS SELECT 'SELECT 5' AS sql
CREATE FUNCTION stored() RETURNS SETOF int LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN EXECUTE sql FROM queries; EXECUTE max(sql) FROM queries INTO n; RETURN NEXT n; RETURN QUERY EXECUTE sql FROM queries; END $$
SELECT *, pg_get_functiondef('stored'::regproc) FROM stored()
-- All that also works after a dollar quote, and with one.
DROP TRIGGER stamp ON log
SELECT run('INSERT INTO log (note) VALUES ($a$it''s $$; current_date$a$ || $$$$); SET LOCAL app.b = $$x''y$$; LOCK log; NOTIFY log, $$;$$; INSERT INTO log (note, at) VALUES (current_setting($$app.b$$), CURRENT_TIMESTAMP)')
SELECT note, at IS NULL FROM log
SELECT run('NOTIFY log, $a$ open') -- fails
