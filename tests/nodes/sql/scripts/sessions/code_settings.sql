-- A local value ends with the function that has a SET clause for it, and any other value stays.
CREATE TABLE notes (id int PRIMARY KEY, body text)
CREATE FUNCTION zone_of(zone text, is_local bool) RETURNS text SET timezone = 'Asia/Tokyo' LANGUAGE plpgsql AS $$ DECLARE before text := current_setting('timezone'); BEGIN PERFORM set_config('timezone', zone, is_local); RETURN concat_ws(' ', before, current_setting('timezone'), timestamptz '2030-01-01 00:00Z'); END $$
SET timezone = 'UTC'
BEGIN
INSERT INTO notes VALUES (1, zone_of('Europe/Paris', true)) RETURNING body, timestamptz '2030-01-01 00:00Z'::text, current_setting('timezone')
SHOW timezone
SELECT zone_of('Europe/Paris', false)
SHOW timezone
ROLLBACK
SELECT zone_of('Nowhere', true) -- fails
CREATE FUNCTION use_path(path text) RETURNS text LANGUAGE sql AS $$SELECT set_config('search_path', path, true)$$
CREATE FUNCTION counted(path text) RETURNS text SET search_path = pg_catalog LANGUAGE plpgsql AS $$ BEGIN PERFORM public.use_path(path); INSERT INTO notes VALUES (2, current_setting('search_path')); RETURN (SELECT max(body) FROM notes); END $$
BEGIN
SELECT counted('missing, "public"') IS NOT NULL, counted_after FROM current_schema() AS counted_after
SELECT count(*) FROM notes
SELECT counted('') -- fails
ROLLBACK
-- Clauses for further settings.
CREATE FUNCTION shown() RETURNS text SET application_name = 'job' SET synchronous_commit = off SET idle_in_transaction_session_timeout = 0 SET default_text_search_config = 'simple' SET default_statistics_target = 7 LANGUAGE plpgsql AS $$ BEGIN SET LOCAL default_statistics_target = 8; RETURN concat_ws(' ', current_setting('application_name'), current_setting('synchronous_commit'), current_setting('default_statistics_target'), to_tsvector('the cats')); END $$
SET application_name = 'mine'
SELECT shown(), current_setting('application_name'), current_setting('synchronous_commit')
SELECT proconfig::text FROM pg_proc WHERE proname = 'shown'
CREATE PROCEDURE define_early() SET check_function_bodies = off LANGUAGE plpgsql AS $$ BEGIN CREATE FUNCTION early() RETURNS int LANGUAGE sql AS 'SELECT n FROM not_yet'; END $$
CALL define_early()
SELECT early() -- fails
-- RESET ALL.
RESET ALL
CREATE FUNCTION reset() RETURNS text LANGUAGE plpgsql AS $$ BEGIN SET app.own = 'x'; RESET ALL; RETURN concat_ws('|', current_setting('app.given'), current_setting('app.own'), current_setting('lock_timeout'), current_setting('intervalstyle'), interval '1 day'); END $$
SET app.given = 'y'; SET lock_timeout = '5s'; SET intervalstyle = iso_8601; SET statement_timeout = '50s'; SET enable_sort = off
BEGIN
SELECT reset()
SELECT current_setting('app.given'), current_setting('lock_timeout'), current_setting('enable_sort'), interval '1 day'::text, current_user
ROLLBACK
DO $$ BEGIN RESET ALL; RAISE EXCEPTION 'undone'; EXCEPTION WHEN OTHERS THEN END $$
SELECT current_setting('app.given'), current_setting('lock_timeout')
SET search_path = pg_catalog
DO $$ BEGIN RESET ALL; PERFORM FROM notes; END $$
SELECT current_setting('app.given'), current_setting('lock_timeout'), count(*) FROM notes
SET extra_float_digits = 3; SET client_encoding = 'UTF8'
DO $$ BEGIN RESET ALL; END $$
SHOW extra_float_digits
