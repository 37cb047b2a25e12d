"""Roles are the admin's users and groups, and every way in enforces their privileges."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.reference import reference
from tests.support.sql_server import PASSWORD, SqlServer
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.applications import role_right
from txstore.protocol.requests import Request, Statement, StatementContext
from txstore.protocol.roles import FIRST_USER, SET_ROLES, system_statement

SCRIPT = Path(__file__).with_name("privileges.sql").read_text()
DENIED = "42501"


def outcome(connection: psycopg.Connection[Any], sql: str) -> Any:
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return cursor.fetchall() if cursor.description else cursor.statusmessage


def sqlstate(function: Callable[..., Any], *args: Any, **kwargs: Any) -> str | None:
    try:
        function(*args, **kwargs)
    except StoreError as error:
        return error.info.sqlstate
    return None


def add_user(connection: psycopg.Connection[Any], name: str) -> int:
    """Returns the id of its role."""
    connection.execute(f"CREATE USER {name} PASSWORD '{PASSWORD}'")
    return connection.execute(f"SELECT '{name}'::regrole::oid").fetchone()[0]


@pytest.mark.long
def test_privileges_work_as_in_postgres(connection: psycopg.Connection[Any]) -> None:
    with reference() as address, psycopg.connect(address, autocommit=True) as real:
        lines = [line for line in SCRIPT.splitlines() if not line.startswith("--")]
        found = [(sql, outcome(connection, sql), outcome(real, sql)) for sql in lines]
    differences = [f"{sql}\n{ours}\n{theirs}" for sql, ours, theirs in found if ours != theirs]
    assert not differences, "\n".join(differences)


def test_a_revocation_holds_at_once_for_the_present_the_past_and_feeds(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    user = add_user(connection, "cleo") - FIRST_USER
    connection.execute("CREATE ROLE auditors ROLE cleo")
    connection.execute("CREATE TABLE ledger (id int PRIMARY KEY)")
    with server.cluster.client(2) as client:
        ts, cleo = client.execute_many([("INSERT INTO ledger VALUES (1)", [])]).commit_ts, client.on_behalf_of(user)

        def reads() -> set[str | None]:
            options = ({}, {"as_of": str(ts)}, {"max_staleness_ms": 60_000})
            found = {sqlstate(cleo.submit, Request([Statement("TABLE ledger")], **each)) for each in options}
            return found | {sqlstate(cleo.changes, "ledger", ts)}

        assert reads() == {DENIED}
        for sql, expected in (
            ("GRANT SELECT ON ledger TO auditors", None),
            ("REVOKE auditors FROM cleo", DENIED),
            ("GRANT auditors TO cleo", None),
            ("REVOKE SELECT ON ledger FROM auditors", DENIED),
        ):
            connection.execute(sql)
            assert reads() == {expected}, sql
        assert sqlstate(client.on_behalf_of(4_711).query, "TABLE ledger") == DENIED


def test_a_user_and_an_application_get_only_what_their_role_has(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    role = add_user(connection, "dora")
    connection.execute("ALTER ROLE dora SET timezone TO 'Asia/Tokyo'")
    connection.execute("CREATE TABLE inbox (a int); CREATE TABLE vault (a int); GRANT INSERT ON inbox TO dora")
    with server.connect("dora") as dora:
        assert outcome(dora, "SHOW timezone") == [("Asia/Tokyo",)]
        with dora.cursor().copy("COPY inbox FROM STDIN") as copy:
            copy.write_row([1])
        refused = (
            "TABLE inbox", "COPY inbox TO STDOUT", "SET ROLE admin", "SELECT set_config('role', 'postgres', false)",
            "GRANT writers TO dora", "ALTER USER dora SUPERUSER", "ALTER USER admin PASSWORD NULL",
            "GRANT ALL ON vault TO dora", system_statement(SET_ROLES, (0, [])),
            "BEGIN READ ONLY; LOCK vault IN ACCESS SHARE MODE",
        )  # fmt: skip
        assert {sql: outcome(dora, sql) for sql in refused} == dict.fromkeys(refused, DENIED)
    secret = server.cluster.application("mailer", "read", "write", role_right(role))
    with Cluster.connect(server.cluster.endpoints(), secret=secret) as application:
        application.execute("INSERT INTO inbox VALUES (2)")
        assert sqlstate(application.query, "TABLE inbox") == sqlstate(application.changes, "inbox") == DENIED
        forged = Statement("TABLE inbox", context=StatementContext(role="postgres"))
        assert sqlstate(application.submit, Request([forged])) == DENIED
