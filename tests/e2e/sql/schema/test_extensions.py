"""Extensions and exclusion constraints in SQL sessions. tests/nodes/sql/scripts/ has their single statements."""

from __future__ import annotations

import subprocess

import psycopg
import pytest
from psycopg.types import TypeInfo
from psycopg.types.hstore import register_hstore

from nodes.postgres.server.installation import installation
from tests.e2e.sql.sessions import differences
from tests.support.cluster import running_cluster
from tests.support.sql_server import SqlServer

pytestmark = pytest.mark.smoke


THRESHOLDS = """
CREATE EXTENSION pg_trgm
SELECT 'word' % 'words', show_limit()
SET pg_trgm.similarity_threshold = 0.90
SET pg_trgm.similarity_threshold = 2 -- fails
SELECT 'word' % 'words', show_limit()
B SELECT 'word' % 'words', show_limit()
SHOW pg_trgm.similarity_threshold
SELECT set_limit(0.25)
SELECT show_limit(), current_setting('pg_trgm.similarity_threshold')
BEGIN
SET LOCAL pg_trgm.word_similarity_threshold = 1
SELECT 'word' <% 'two words'
COMMIT
SELECT 'word' <% 'two words'
RESET ALL
SELECT show_limit()
DROP EXTENSION pg_trgm
"""
TRANSACTIONS = """
BEGIN
CREATE EXTENSION citext
CREATE TABLE desks (who CITEXT UNIQUE, span INT4RANGE, CONSTRAINT apart EXCLUDE USING gist (span WITH &&) DEFERRABLE)
B SELECT 'a'::citext -- fails
SET CONSTRAINTS apart DEFERRED
INSERT INTO desks VALUES ('Ada', '[1,5)'), ('Bob', '[4,9)')
SAVEPOINT overlap
SET CONSTRAINTS ALL IMMEDIATE -- fails
ROLLBACK TO overlap
UPDATE desks SET span = '[5,9)' WHERE who = 'BOB'
COMMIT
BEGIN
SET CONSTRAINTS ALL DEFERRED
INSERT INTO desks VALUES ('Eve', '[2,3)')
SELECT count(*) FROM desks WHERE span @> 2
COMMIT -- fails
BEGIN
DROP EXTENSION citext CASCADE
ROLLBACK
B SELECT span FROM desks WHERE who = 'ada'
DROP TABLE desks; DROP EXTENSION citext
"""


@pytest.mark.parametrize("script", [THRESHOLDS, TRANSACTIONS], ids=["thresholds", "transactions"])
def test_sessions_get_the_answers_of_postgresql(server, database, script):
    assert not differences(server, database, script)


@pytest.mark.long
def test_the_first_server_gives_a_new_cluster_the_locale_of_unicode(tmp_path):
    with running_cluster(tmp_path, nodes=1, replicas=1) as cluster, SqlServer(cluster) as own, own.connect() as new:
        assert new.execute("SELECT upper('ä')").fetchone() == ("Ä",)


@pytest.mark.long
@pytest.mark.parametrize("timing", ["", "INITIALLY DEFERRED"])
@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_an_uncommitted_stay_blocks_only_its_own_room(server, connection, level, timing):
    connection.execute("CREATE EXTENSION IF NOT EXISTS btree_gist")
    connection.execute("DROP TABLE IF EXISTS stays")
    rule = f"EXCLUDE USING gist (room WITH =, span WITH &&) {timing}"
    connection.execute(f"CREATE TABLE stays (id INT PRIMARY KEY, room INT, span INT4RANGE, {rule})")
    connection.execute(f"BEGIN ISOLATION LEVEL {level}; INSERT INTO stays VALUES (1, 1, '[1,5)')")
    with server.connect() as other:
        other.execute(f"SET default_transaction_isolation = '{level}'")
        other.execute("INSERT INTO stays VALUES (2, 2, '[4,9)')")
        other.execute("SET lock_timeout = 50")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("INSERT INTO stays VALUES (3, 1, '[4,9)')")
        connection.execute("COMMIT")
        other.execute("RESET lock_timeout")
        with pytest.raises(psycopg.errors.ExclusionViolation):
            other.execute("INSERT INTO stays VALUES (3, 1, '[4,9)')")


@pytest.mark.long
def test_nobody_takes_the_name_of_an_uncommitted_extensions_type(server, connection):
    connection.execute("BEGIN; CREATE EXTENSION ltree")
    with server.connect() as other:
        other.execute("SET lock_timeout = 50")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("CREATE TABLE lquery (a INT)")
    connection.execute("ROLLBACK")


def test_the_types_of_extensions_have_lasting_ids_and_the_binary_format(connection, database):
    data = {'a"\\': "ä, =>", "NULL": None}
    answers = []
    with psycopg.connect(database, autocommit=True) as theirs:
        for each in (connection, theirs):
            each.execute("CREATE EXTENSION hstore; CREATE EXTENSION citext; CREATE EXTENSION ltree")
            register_hstore(TypeInfo.fetch(each, "hstore"), each)
            query = "SELECT %b, %t, ARRAY[%b], 'Ä'::citext, 'a.b'::ltree, '*.b'::lquery, 'a & b'::ltxtquery"
            answers.append([each.execute(query, [data] * 3, binary=form).fetchone() for form in (False, True)])
            each.execute("DROP EXTENSION hstore, citext, ltree")
    assert answers[0] == answers[1]


@pytest.mark.long
def test_pg_dump_prints_the_same_as_for_postgresql(server, connection, postgres):
    schema = """CREATE SCHEMA more; CREATE EXTENSION citext SCHEMA more; CREATE EXTENSION pg_trgm;
        CREATE EXTENSION unaccent; CREATE TEXT SEARCH CONFIGURATION plain (COPY = simple);
        ALTER TEXT SEARCH CONFIGURATION plain ALTER MAPPING FOR word WITH unaccent, simple;
        CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE t (a more.citext PRIMARY KEY, b TEXT COLLATE any_case UNIQUE, c TEXT, EXCLUDE (c WITH =));
        CREATE INDEX ON t USING gin (c gin_trgm_ops); INSERT INTO t VALUES ('A', 'B', 'C')"""

    def run(program: str, address: str, *options: str, script: str = "") -> str:
        return subprocess.check_output([installation() / program, "-d", address, *options], text=True, input=script)

    def restore_and_dump(address: str, script: str) -> str:
        run("psql", address, "-c", "CREATE DATABASE extended")
        run("psql", f"{address} dbname=extended", "-v", "ON_ERROR_STOP=1", script=script)
        lines = run("pg_dump", f"{address} dbname=extended", "--no-owner", "--no-acl").splitlines(keepends=True)
        return "".join([line for line in lines if not line.startswith(("--", "\\restrict", "\\unrestrict"))])

    expected = restore_and_dump(postgres, schema)
    assert restore_and_dump(f"{connection.info.dsn} password={connection.info.password}", expected) == expected
