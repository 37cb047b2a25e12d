"""A role reads the past, by `as_of` or in a feed, only with the privileges that it had then and still has."""

from __future__ import annotations

from itertools import count

import psycopg
import pytest

from tests.support.sql_server import PASSWORD
from tests.support.tiers import long
from txstore.errors import BadRequest
from txstore.protocol.requests import Request, Statement
from txstore.protocol.roles import FIRST_USER

DENIED = "42501"
_numbers = count()


class Scene:
    """Has a schema of its own with the table `people`, a user, and two groups. Texts name these as {user}, {team} and
    {other}.
    """

    def __init__(self, server, admin, client):
        number = next(_numbers)
        self.names = {name: f"{name}{number}" for name in ("user", "team", "other", "place")}
        self._server = server
        self._admin = admin
        self.run(f"CREATE USER {{user}} PASSWORD '{PASSWORD}'", "CREATE ROLE {team}", "CREATE ROLE {other}")
        self.run(
            """CREATE SCHEMA {place}; GRANT USAGE ON SCHEMA {place} TO PUBLIC; SET search_path = {place};
            CREATE TABLE people (id int PRIMARY KEY, ssn text); INSERT INTO people VALUES (1, 'secret')"""
        )
        role = admin.execute("SELECT %s::regrole::oid", [self.names["user"]]).fetchone()[0]
        self.client = client.on_behalf_of(role - FIRST_USER)
        self.table = f"{self.names['place']}.people"

    def run(self, *texts):
        for sql in texts:
            self._admin.execute(sql.format(**self.names))

    def now(self):
        self.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; TABLE people")
        return self._admin.execute("SHOW txstore.snapshot; COMMIT").fetchone()[0]

    def read(self, sql, ts=""):
        """Returns the user's rows, or the sqlstate."""
        with self._server.connect(self.names["user"]) as user:
            user.execute(f"SET search_path = {self.names['place']}; SET txstore.as_of = '{ts}'")
            *settings, query = sql.format(**self.names).split(";")
            try:
                for setting in settings:
                    user.execute(setting)
                return user.execute(query).fetchall()
            except psycopg.Error as error:
                return error.sqlstate

    def changes(self, ts):
        """Returns the new values in the user's feed, or the sqlstate."""
        try:
            return [change.after["ssn"] for change in self.client.changes(self.table, after=ts).changes]
        except BadRequest as error:
            return error.info.sqlstate


@pytest.fixture
def scene(server, connection):
    with server.cluster.client() as client:
        yield Scene(server, connection, client)


QUERY = "SELECT ssn FROM people"
VIEW = "CREATE VIEW shown AS SELECT ssn FROM people; GRANT SELECT ON shown TO {user}"
DEFINER = """CREATE FUNCTION shown() RETURNS text SECURITY DEFINER LANGUAGE plpgsql
    AS $$ BEGIN RETURN (SELECT ssn FROM {place}.people); END $$"""
TO_USER = "GRANT SELECT ON people TO {user}"
TO_TEAM = "GRANT SELECT ON people TO {team}"
JOIN = "GRANT {team} TO {user}"
OTHERS_VIEW = f"{VIEW}; ALTER VIEW shown OWNER TO {{other}}"


@pytest.mark.parametrize(
    ("before", "opening", "query"),
    [
        ([], TO_USER, QUERY),
        ([TO_TEAM], JOIN, QUERY),
        long([], "GRANT readers TO {user}", QUERY),
        long([OTHERS_VIEW, TO_TEAM], "GRANT {team} TO {other}", "TABLE shown"),
        long([], "GRANT SELECT ON people TO PUBLIC", QUERY),
        long(["GRANT SELECT (id) ON people TO {user}"], "GRANT SELECT (ssn) ON people TO {user}", QUERY),
        long(["GRANT SELECT (id) ON people TO {user}"], TO_USER, QUERY),
        long([], "ALTER TABLE people OWNER TO {user}", QUERY),
        long(["ALTER TABLE people OWNER TO {team}"], JOIN, QUERY),
        long([TO_TEAM], JOIN, f"SET ROLE {{team}}; {QUERY}"),
        long([TO_TEAM, "GRANT {other} TO {user}"], "GRANT {team} TO {other}", QUERY),
        long([], "GRANT writers TO {user}", f"SET ROLE postgres; {QUERY}"),
        long([TO_USER, "REVOKE USAGE ON SCHEMA {place} FROM PUBLIC"], "GRANT USAGE ON SCHEMA {place} TO {user}",
             "SELECT ssn FROM {place}.people"),
        long(["CREATE VIEW shown AS SELECT ssn FROM people"], "GRANT SELECT ON shown TO {user}", "TABLE shown"),
        long([OTHERS_VIEW], "GRANT SELECT ON people TO {other}", "TABLE shown"),
        long([OTHERS_VIEW], "GRANT readers TO {other}", "TABLE shown"),
        long([OTHERS_VIEW], "ALTER VIEW shown OWNER TO admin", "TABLE shown"),
        long([DEFINER, "REVOKE ALL ON FUNCTION shown FROM PUBLIC"], "GRANT ALL ON FUNCTION shown TO {user}",
             "SELECT shown()"),
        long([DEFINER, "ALTER FUNCTION shown OWNER TO {user}", TO_TEAM], JOIN, "SELECT shown()"),
        long([DEFINER.replace("DEFINER", "INVOKER"), TO_TEAM], JOIN, "SELECT shown()"),
    ],
)  # fmt: skip
def test_new_access_begins_at_its_commit(scene, before, opening, query):
    scene.run(*before)
    secret = scene.now()
    scene.run("UPDATE people SET ssn = 'blank'", opening)
    opened = scene.now()
    scene.run("UPDATE people SET ssn = 'new'")
    assert scene.read(query) == [("new",)]
    assert scene.read(query, secret) == DENIED
    assert scene.read(query, opened) == [("blank",)]
    assert scene.changes(secret) == DENIED
    if "people" in query and "(ssn)" not in opening:
        assert scene.changes(opened) == ["new"]


@pytest.mark.parametrize(
    ("before", "later", "query"),
    [
        ([TO_USER], [TO_TEAM, JOIN], QUERY),
        ([TO_USER, JOIN], [TO_TEAM, "REVOKE ALL ON people FROM {user}"], QUERY),
        long([TO_USER], [TO_TEAM, JOIN, "REVOKE ALL ON people FROM {user}"], QUERY),
        long([TO_TEAM, JOIN], ["GRANT {team} TO {other}", "ALTER TABLE people OWNER TO {other}"], QUERY),
        long(["GRANT SELECT (ssn) ON people TO {user}"], [TO_USER, "REVOKE SELECT (ssn) ON people FROM {user}"], QUERY),
        long([OTHERS_VIEW, "GRANT SELECT ON people TO {other}"], [TO_TEAM, "GRANT {other} TO {team}"], "TABLE shown"),
        long([DEFINER], [TO_TEAM, JOIN], "SELECT shown()"),
        long(["GRANT readers TO {user}", VIEW], ["GRANT writers TO {user}", "ALTER VIEW shown OWNER TO {user}"],
             "TABLE shown"),
    ],
)  # fmt: skip
def test_a_role_that_could_read_then_and_can_now_keeps_the_past(scene, before, later, query):
    scene.run(*before)
    then = scene.now()
    scene.run(*later, "UPDATE people SET ssn = 'new'")
    assert scene.read(query, then) == [("secret",)]
    if query == QUERY and "(ssn)" not in before[0]:
        assert scene.changes(then) == ["new"]


@pytest.mark.long
def test_a_feed_passes_a_time_without_access_only_if_nothing_changed_in_it(scene):
    scene.run(TO_USER)
    start = scene.now()
    scene.run("REVOKE ALL ON people FROM {user}", TO_USER, "UPDATE people SET ssn = 'seen'")
    assert scene.changes(start) == ["seen"]
    scene.run("REVOKE ALL ON people FROM {user}", "UPDATE people SET ssn = 'hidden'")
    closed = scene.now()
    scene.run(f"BEGIN; UPDATE people SET ssn = 'blank'; {TO_USER}; COMMIT")
    assert scene.changes(start) == scene.changes(closed) == scene.read(QUERY, closed) == DENIED
    assert scene.changes(scene.now()) == []


@pytest.mark.long
def test_a_stale_read_is_not_older_than_the_membership(scene):
    scene.run(TO_TEAM, "UPDATE people SET ssn = 'blank'", JOIN)
    request = Request([Statement(f"SELECT ssn FROM {scene.table}")], max_staleness_ms=60_000)
    assert scene.client.submit(request).results[0].rows == [["blank"]]


@pytest.mark.long
def test_connect_and_a_new_user_begin_at_their_commit(scene, server):
    scene.run("GRANT SELECT ON people TO PUBLIC")
    early = scene.now()
    scene.run(f"CREATE USER newcomer PASSWORD '{PASSWORD}'", "REVOKE CONNECT ON DATABASE txstore FROM PUBLIC")
    closed = scene.now()
    scene.run("GRANT CONNECT ON DATABASE txstore TO PUBLIC")
    assert scene.read(QUERY, closed) == scene.changes(closed) == DENIED
    assert scene.read(QUERY, early) == [("secret",)]
    with server.connect("newcomer") as newcomer:
        newcomer.execute(f"SET txstore.as_of = '{early}'")
        with pytest.raises(psycopg.errors.InsufficientPrivilege) as refusal:
            newcomer.execute(f"TABLE {scene.table}")
    assert "both today and at its time" in refusal.value.diag.message_hint
