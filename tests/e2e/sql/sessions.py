"""Runs a script of two sessions on the store and on PostgreSQL. A line that begins with "B " is for the second one."""

from __future__ import annotations

from typing import Any

import psycopg

from tests.support.sql_server import SqlServer


def differences(server: SqlServer, database: str, script: str, dbname: str = "txstore") -> str:
    """A statement fails if and only if its line ends with `-- fails`. Only the store gets one that is `-- refused`."""
    found = []
    with (
        server.connect(dbname=dbname) as a,
        server.connect(dbname=dbname) as b,
        psycopg.connect(database, autocommit=True) as their_a,
        psycopg.connect(database, autocommit=True) as their_b,
    ):
        for line in map(str.strip, script.strip().splitlines()):
            sql, _, mark = line.removeprefix("B ").partition(" -- ")
            ours, theirs = (b, their_b) if line.startswith("B ") else (a, their_a)
            (answer, message) = _answer(ours, sql)
            expected = "0A000" if mark == "refused" else _answer(theirs, sql)[0]
            if answer != expected or bool(message) != bool(mark):
                found.append(f"{line}: {expected}, but the store says {answer} {message}")
    return "\n".join(found)


def _answer(connection: psycopg.Connection[Any], sql: str) -> tuple[Any, str]:
    try:
        cursor = connection.execute(sql, prepare=False)
    except psycopg.Error as error:
        return error.sqlstate, str(error)
    return [(each.statusmessage, each.description and each.fetchall()) for each in cursor.results()], ""
