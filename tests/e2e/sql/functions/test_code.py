"""Tests functions and triggers in SQL sessions."""

from __future__ import annotations

import psycopg
import pytest

from tests.e2e.sql.sessions import differences
from tests.support.reference import reference

SCRIPT = """
DO $$ BEGIN CREATE TABLE seen (id SERIAL PRIMARY KEY, who TEXT); END $$; INSERT INTO seen (who) VALUES ('first')
CREATE FUNCTION see() RETURNS INT BEGIN ATOMIC INSERT INTO seen (who) VALUES ('atomic') RETURNING id; END; SELECT see()
SELECT see()
SELECT currval('seen_id_seq')
CREATE FUNCTION total() RETURNS BIGINT LANGUAGE sql AS 'SELECT count(*) FROM seen'
BEGIN READ ONLY; SELECT total()
SELECT see() -- fails
ROLLBACK
BEGIN ISOLATION LEVEL READ COMMITTED; SELECT see(); SELECT total()
B SELECT total()
COMMIT
CREATE PROCEDURE twice(INOUT n INT) LANGUAGE sql AS 'SELECT 2 * n'; CALL twice(4)
CREATE OR REPLACE FUNCTION same(INT) RETURNS INT RETURN $1; SELECT same(3)
SET check_function_bodies = false; CREATE FUNCTION early() RETURNS INT LANGUAGE sql AS 'SELECT n FROM notes'
CREATE TABLE notes (n INT); INSERT INTO notes VALUES (7); SELECT early()
CREATE ROLE visitor
DO $$ BEGIN CREATE ROLE hidden; END $$ -- refused
DO $$ BEGIN GRANT INSERT ON notes TO visitor; END $$
CREATE FUNCTION sign(name) RETURNS void SECURITY DEFINER LANGUAGE sql AS 'INSERT INTO seen (who) VALUES ($1)'
CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM sign(current_user); RETURN NULL; END $$
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON notes INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION late()
BEGIN; SET LOCAL ROLE visitor; INSERT INTO notes VALUES (1); RESET ROLE
ALTER TABLE notes ADD m INT -- fails
ROLLBACK
BEGIN; SET LOCAL ROLE visitor; INSERT INTO notes VALUES (1); RESET ROLE; COMMIT
SET ROLE visitor
INSERT INTO notes VALUES (2)
SELECT total() -- fails
DO $$ BEGIN DROP TABLE seen; END $$ -- fails
DO $$ BEGIN DELETE FROM seen; EXCEPTION WHEN OTHERS THEN END $$
RESET ROLE
SELECT * FROM seen ORDER BY id
CREATE FUNCTION run(q TEXT) RETURNS TEXT LANGUAGE plpgsql AS 'BEGIN EXECUTE q; RETURN current_user; END'
CREATE FUNCTION sudo(q TEXT) RETURNS BOOL SECURITY DEFINER RETURN run(q) <> 'visitor'
BEGIN READ ONLY; SELECT run('CREATE TABLE undone ()') -- fails
ROLLBACK; SET ROLE visitor
SELECT run('DROP TABLE seen') -- fails
SELECT sudo('CREATE SCHEMA "Own"; GRANT ALL ON SCHEMA "Own" TO visitor; CREATE TABLE "Own".theirs AS SELECT 1 AS a')
SELECT run('CREATE TABLE "Own".undone ()'), sudo('CREATE TABLE undone ()') -- refused
BEGIN ISOLATION LEVEL READ COMMITTED; SELECT run('SET search_path TO ''Own'', PUBLIC'), run('CREATE TABLE mine ()')
COMMIT; SHOW search_path
RESET ROLE; RESET search_path
SELECT run('GRANT SELECT ON seen TO visitor; GRANT UPDATE ON seen TO visitor') IS NULL
SELECT has_table_privilege('visitor', 'seen', each) FROM unnest('{select,update,delete}'::text[]) AS each
DROP SCHEMA "Own" CASCADE; REVOKE ALL ON seen FROM visitor
SELECT tablename, tableowner = 'visitor' FROM pg_tables WHERE schemaname = 'Own' ORDER BY 1
CREATE SCHEMA other; CREATE TABLE other.seen (who TEXT)
BEGIN; INSERT INTO notes VALUES (3); SET LOCAL search_path = other, public; COMMIT; SELECT count(*) FROM other.seen
CREATE FUNCTION typed() RETURNS TEXT LANGUAGE plpgsql AS 'DECLARE v notes.n%TYPE := 1.5; BEGIN RETURN v; END'
SELECT typed()
ALTER TABLE notes ALTER n TYPE NUMERIC
B SELECT typed()
B SET search_path = other, public
B SELECT char_length(n::varchar) FROM notes
CREATE FUNCTION other.char_length(VARCHAR) RETURNS INT RETURN 77
B SELECT typed(); SELECT char_length(n::varchar) FROM notes
DO $$ BEGIN ASSERT 'now'::timestamptz = now() AND 'Now' :: time = localtime; END $$
DO $$ BEGIN ASSERT timestamp 'now' = localtimestamp; END $$
CREATE FUNCTION inlined() RETURNS BOOL LANGUAGE sql AS $$ SELECT now() = 'now' $$
SELECT inlined()
ALTER SEQUENCE seen_id_seq RESTART 50; SELECT currval('seen_id_seq'), lastval()
INSERT INTO seen (who) VALUES ('next'); TRUNCATE seen RESTART IDENTITY; SELECT currval('seen_id_seq'), lastval()
DROP TABLE notes
DROP ROLE visitor
"""
HIDDEN_EFFECTS = """
CREATE TABLE log (id SERIAL PRIMARY KEY, n INT)
CREATE FUNCTION make() RETURNS void LANGUAGE plpgsql AS 'BEGIN CREATE TABLE made (); INSERT INTO log (n) SELECT 1; END'
BEGIN; SELECT make(); SELECT count(*) FROM pg_class WHERE relname = 'made'; SELECT lastval()
INSERT INTO log (n) VALUES (2); SELECT currval('log_id_seq'); COMMIT
DO $$ BEGIN DROP TABLE made; INSERT INTO log (n) VALUES (3); END $$
SELECT lastval()
CREATE FUNCTION clear() RETURNS void LANGUAGE sql AS 'UPDATE log SET n = 0'
BEGIN; DECLARE locked CURSOR FOR SELECT * FROM log FOR UPDATE; SELECT clear()
FETCH ALL locked
ROLLBACK; CREATE FUNCTION moved() RETURNS TEXT SET search_path = public RETURN set_config('search_path', 'a', true)
BEGIN; SELECT moved(); SHOW search_path; COMMIT
CREATE FUNCTION ring() RETURNS void LANGUAGE sql AS 'NOTIFY bell;'
SELECT ring()
CREATE FUNCTION one() RETURNS INT IMMUTABLE RETURN 1
CREATE FUNCTION above(INT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 + one(); END'
CREATE FUNCTION logged() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE log SET n = NEW.m; RETURN NULL; END'
CREATE TABLE line (n INT, m INT GENERATED ALWAYS AS (above(n)) STORED)
CREATE CONSTRAINT TRIGGER logged AFTER INSERT ON line INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION logged()
BEGIN; INSERT INTO line VALUES (5); COMMIT; SELECT n FROM log
"""
NAMES = """
CREATE SCHEMA a; CREATE TABLE "a.b" (f regproc, r regrole[]); CREATE FUNCTION named() RETURNS INT RETURN 1
CREATE VIEW a.b AS SELECT 1 -- refused
CREATE VIEW a.b AS TABLE "a.b" -- refused
INSERT INTO "a.b" VALUES ('named', NULL) -- refused
INSERT INTO "a.b" VALUES (NULL, '{postgres}') -- refused
INSERT INTO "a.b" VALUES ('pi', '{pg_monitor}'); SELECT f::text FROM "a.b"
CREATE VIEW no_routine AS SELECT begin atomic FROM (SELECT 1 AS begin) AS t; TABLE no_routine
"""
LOUD = """CREATE TABLE loud (n INT);
CREATE FUNCTION shout() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    NOTIFY loud, 'heard';
    RAISE NOTICE '% of %', NEW.n, (SELECT count(*) FROM loud) USING HINT = TG_NAME;
    IF NEW.n < 0 THEN RAISE 'negative' USING ERRCODE = '23514', DETAIL = 'd', SCHEMA = 's', CONSTRAINT = 'c'; END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER early BEFORE INSERT ON loud FOR EACH ROW EXECUTE FUNCTION shout();
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON loud INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION shout()"""
FIELDS = ("severity", "sqlstate", "message_primary", "message_detail", "message_hint", "schema_name", "context")


def test_sessions_get_the_answers_of_postgresql(server):
    with reference() as database:  # only version 18 fires a deferred trigger as the role that has caused it
        assert not (found := differences(server, database, SCRIPT)), found


@pytest.mark.long
@pytest.mark.parametrize("script", [HIDDEN_EFFECTS, NAMES], ids=["hidden effects", "names"])
def test_a_session_gets_the_right_answer_or_a_refusal(server, database, script):
    assert not (found := differences(server, database, script)), found


def messages(connection):
    found = []
    connection.add_notice_handler(lambda notice: found.append([getattr(notice, name) for name in FIELDS]))
    for sql in (LOUD, "LISTEN loud", "INSERT INTO loud VALUES (1)"):
        connection.execute(sql)
    with connection.transaction(), connection.cursor().copy("COPY loud FROM STDIN") as copy:
        copy.write("2\n3\n")
    with pytest.raises(psycopg.errors.CheckViolation) as error:
        connection.execute("INSERT INTO loud VALUES (%s)", [-1])
    heard = next(connection.notifies(timeout=60)).payload
    return [each[:-1] for each in found], [getattr(error.value.diag, name) for name in FIELDS], heard


@pytest.mark.long
def test_only_the_last_run_sends_notices_and_errors(connection, database):
    with psycopg.connect(database, autocommit=True) as theirs:
        assert messages(connection) == messages(theirs)


@pytest.mark.long
def test_a_copy_is_one_statement_for_triggers(connection):
    def copy(data):
        with connection.cursor().copy("COPY copied FROM STDIN") as stream:
            stream.write(data)

    connection.execute("""CREATE TABLE copied (s TEXT); CREATE TABLE counts (n INT);
        CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO counts SELECT count(*) FROM added; RETURN NULL; END';
        CREATE TRIGGER tally AFTER INSERT ON copied REFERENCING NEW TABLE added EXECUTE FUNCTION tally()""")
    line = "x" * 100_000 + "\n"
    copy("")
    copy(line * 10)
    copy(line * 200)
    assert connection.execute("SELECT n FROM counts ORDER BY n").fetchall() == [(0,), (10,), (200,)]
    connection.execute("""TRUNCATE counts; CREATE OR REPLACE TRIGGER tally AFTER INSERT ON copied
        REFERENCING NEW TABLE added FOR EACH ROW EXECUTE FUNCTION tally()""")
    copy(line * 10)
    assert connection.execute("TABLE counts").fetchall() == [(10,)] * 10
    connection.execute("""TRUNCATE counts, copied; DROP TRIGGER tally ON copied; CREATE VIEW added AS TABLE copied;
        CREATE CONSTRAINT TRIGGER tally AFTER INSERT ON copied INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION tally()""")
    with connection.transaction():
        connection.execute("SET CONSTRAINTS tally IMMEDIATE")
        copy(line * 10)
    assert connection.execute("TABLE counts").fetchall() == [(10,)] * 10


@pytest.mark.long
def test_a_parameter_keeps_its_type_when_another_session_renames_that(server, connection):
    connection.execute("CREATE TYPE mood AS ENUM ('low', 'high')")
    oids = connection.execute("SELECT oid, typarray FROM pg_type WHERE typname = 'mood'").fetchone()
    sql = b"SELECT $1 < ALL ($2)"
    values = [b"low", b"{high}"]
    raw = connection.pgconn
    raw.prepare(b"compare", sql, oids)
    assert raw.exec_prepared(b"compare", values).get_value(0, 0) == b"t"
    with server.connect() as other:
        other.execute("ALTER TYPE mood RENAME TO former; CREATE TYPE mood AS ENUM ('high', 'low')")
    results = raw.exec_prepared(b"compare", values), raw.exec_params(sql, values, oids)
    assert [each.get_value(0, 0) for each in results] == [b"t", b"t"]
