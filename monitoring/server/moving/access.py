"""Limits what users may change in a database while it is being moved. The nodes enforce that (nodes/sql/access.py).

The access is part of the database's entry in the catalog, together with the name of the move that has created the
database. Only a *mover's statement* can change it, and such a statement may also do all that the access refuses.

The statements about databases are schema changes. So to commit one together with rows, send each in a call of its own
within an interactive transaction.

If a move's record is lost, an operator lifts the restriction by submitting `access_change(database, Access.OPEN)`.
"""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import msgspec

from txstore.client import Cluster
from txstore.protocol.database_commands import ACCESS_OPTION, MOVE_OPTION, SOURCE_OPTION
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import (
    DEFAULT_DATABASE,
    DatabaseInfo,
    Params,
    Request,
    Result,
    Statement,
    StatementContext,
)
from txstore.protocol.requests import DatabaseAccess as Access
from txstore.protocol.schema_log import SourceServer

__all__ = ["Access", "access_change", "closed_creation", "find_database", "mover_statement", "source_change", "submit"]

TIMEOUT_S = 300.0  # for a request that may change the schema


def submit(cluster: Cluster, statements: list[Statement], timeout: float = TIMEOUT_S) -> list[Result]:
    """Runs the statements as one transaction. Its fresh key lets the client find out an outcome that it has missed."""
    return cluster.submit(Request(statements, round(timeout * 1000), key=str(uuid4()))).results


def mover_statement(database: str, sql: str, params: Params | tuple[Any, ...] = (), **context: Any) -> Statement:
    """Returns a statement that runs in the database whatever its access is. `context` has fields of StatementContext.

    The nodes refuse it unless the client has the cluster secret, and acts for no user.
    """
    values = list(params) if isinstance(params, tuple) else params
    return Statement(sql, values, context=StatementContext(database=database, is_mover=True, **context))


def closed_creation(database: str, move: str, options: str = "") -> Statement:
    """Returns a CREATE DATABASE whose database is CLOSED from its first moment, and has the name of its `move`.

    `options` are further options of that statement, as SQL. It must be alone in its transaction.
    """
    restriction = f"{ACCESS_OPTION} '{Access.CLOSED}' {MOVE_OPTION} {quote_literal(move)}"
    sql = f"CREATE DATABASE {quote(database)} {restriction} {options}"
    return mover_statement(DEFAULT_DATABASE, sql)


def access_change(database: str, access: Access) -> Statement:
    """Returns the statement that gives the database this access. With OPEN, it also forgets the name of its move.

    A stricter access aborts the open transactions that have locks in the database, unless they end within a second.
    It also rewrites the definitions of all sequences, and raises TooLarge if those exceed 1 MiB (about 2,000 of them).
    """
    sql = f"ALTER DATABASE {quote(database)} {ACCESS_OPTION} '{access}'"
    return mover_statement(DEFAULT_DATABASE, sql)


def source_change(database: str, source: SourceServer) -> Statement:
    """Returns the statement that describes the database's source. That lasts until its access becomes OPEN."""
    description = msgspec.json.encode(source).decode()
    sql = f"ALTER DATABASE {quote(database)} {SOURCE_OPTION} {quote_literal(description)}"
    return mover_statement(DEFAULT_DATABASE, sql)


def find_database(cluster: Cluster, database: str) -> DatabaseInfo | None:
    """Returns the database with its current `access` and `move`, or None if it does not exist. Raises a StoreError."""
    return next(iter(cluster.databases(database)), None)
