"""No open transaction keeps a role's access from being taken away (docs/how-to/access.md)."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

import psycopg
import pytest

from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.waiting import TIMEOUT_S, eventually

Connection = psycopg.Connection[Any]
MAY_READ = "SELECT has_table_privilege('leaver', 'granted', 'SELECT')"
_numbers = count()


@pytest.fixture(scope="module")
def root(server: SqlServer) -> Iterator[Connection]:
    with server.connect() as connection:
        for user in ("leaver", "bystander"):
            connection.execute(f"CREATE USER {user} PASSWORD '{PASSWORD}'")
        yield connection


@pytest.fixture
def admin(server: SqlServer, root: Connection) -> Iterator[Connection]:
    """Yields a session in a new database, in which `leaver` owns a table, and everybody may use the table `granted`."""
    name = f"revoking_{next(_numbers)}"
    root.execute(f"CREATE DATABASE {name}")
    with server.connect(dbname=name) as connection:
        connection.execute(
            f"""CREATE TABLE granted (id int PRIMARY KEY); GRANT ALL ON granted TO leaver, bystander;
            CREATE SCHEMA s; GRANT ALL ON SCHEMA s TO leaver, bystander; GRANT CREATE ON DATABASE {name} TO leaver;
            CREATE TABLE s.owned (id serial PRIMARY KEY); ALTER TABLE s.owned OWNER TO leaver"""
        )
        connection.execute(f"SET lock_timeout = {int(TIMEOUT_S * 1000) // 8}")
        yield connection
    root.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def leaver(server: SqlServer, admin: Connection) -> Iterator[Connection]:
    with server.connect("leaver", dbname=admin.info.dbname) as connection:
        yield connection


@pytest.fixture
def bystander(server: SqlServer, admin: Connection) -> Iterator[Connection]:
    with server.connect("bystander", dbname=admin.info.dbname) as connection:
        yield connection


@pytest.mark.parametrize(
    "holding",
    [
        "INSERT INTO s.owned DEFAULT VALUES",
        pytest.param("ALTER SEQUENCE s.owned_id_seq RESTART", marks=pytest.mark.long),
        pytest.param("GRANT SELECT ON s.owned TO PUBLIC", marks=pytest.mark.long),
    ],
)
def test_drop_owned_aborts_its_role_and_waits_for_no_user_of_what_it_revokes(admin, leaver, bystander, holding):
    bystander.execute("BEGIN; INSERT INTO granted VALUES (1)")
    leaver.execute(f"BEGIN; {holding}")
    admin.execute("DROP OWNED BY leaver")
    with pytest.raises(psycopg.errors.SerializationFailure):
        leaver.execute("COMMIT")
    bystander.execute("COMMIT")
    assert admin.execute(f"{MAY_READ}, to_regclass('s.owned'), count(*) FROM granted").fetchone() == (False, None, 1)


@pytest.mark.long
def test_drop_owned_waits_for_another_user_of_what_it_drops(admin, bystander):
    admin.execute("GRANT ALL ON s.owned TO bystander; SET lock_timeout = '2s'")
    bystander.execute("BEGIN; INSERT INTO s.owned VALUES (1)")
    with pytest.raises(psycopg.errors.LockNotAvailable):
        admin.execute("DROP OWNED BY leaver")
    bystander.execute("COMMIT")
    assert admin.execute(MAY_READ).fetchone() == (True,)


@pytest.mark.long
def test_reassign_owned_waits_for_no_user(admin, leaver):
    leaver.execute(
        "CREATE INDEX ON s.owned (id); CREATE VIEW s.v AS TABLE s.owned; CREATE FUNCTION s.f() RETURNS int RETURN 1"
    )
    leaver.execute("BEGIN; INSERT INTO s.owned DEFAULT VALUES; SELECT s.f() FROM s.v; LOCK s.owned")
    admin.execute("REASSIGN OWNED BY leaver TO bystander")
    leaver.execute("COMMIT")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        leaver.execute("TABLE s.owned")


@pytest.mark.long
def test_the_new_foreign_key_of_a_third_role_does_not_hold_off_a_revoke(admin, bystander):
    bystander.execute("BEGIN; CREATE TABLE s.child (id int REFERENCES granted)")
    admin.execute("REVOKE ALL ON granted FROM leaver")
    with pytest.raises(psycopg.errors.SerializationFailure):
        bystander.execute("COMMIT")
    assert admin.execute(MAY_READ).fetchone() == (False,)


@pytest.mark.long
def test_a_lock_on_all_names_does_not_hold_off_the_first_revoke_on_the_schema_public(admin, leaver):
    leaver.execute("BEGIN; CREATE EXTENSION citext SCHEMA s")
    admin.execute("REVOKE ALL ON SCHEMA public FROM PUBLIC")
    with pytest.raises(psycopg.errors.SerializationFailure):
        leaver.execute("COMMIT")
    assert admin.execute("SELECT has_schema_privilege('leaver', 'public', 'USAGE')").fetchone() == (False,)


@pytest.mark.long
def test_drop_owned_by_a_group_lets_only_a_superuser_abort_its_members(admin, leaver, bystander):
    admin.execute("CREATE ROLE crew")
    admin.execute("GRANT crew TO leaver, bystander")
    eventually(lambda: admin.execute("SELECT pg_has_role('leaver', 'crew', 'USAGE')").fetchone() == (True,))
    admin.execute("ALTER TABLE s.owned OWNER TO crew")
    bystander.execute("BEGIN; INSERT INTO s.owned VALUES (1)")
    leaver.execute("SET lock_timeout = '2s'")
    with pytest.raises(psycopg.errors.LockNotAvailable):
        leaver.execute("DROP OWNED BY crew")
    bystander.execute("INSERT INTO s.owned VALUES (2)")
    admin.execute("DROP OWNED BY crew")
    with pytest.raises(psycopg.errors.SerializationFailure):
        bystander.execute("COMMIT")
