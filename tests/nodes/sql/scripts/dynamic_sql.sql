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
