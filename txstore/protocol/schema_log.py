"""Defines the *schema log*, which takes the DDL of a moved database back to its source.

The mover describes the source to the nodes. A transaction then adds each of its schema changes to the log, as an
ordinary write. So the log has exactly the committed changes, and the version of each row tells their commit timestamp.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from txstore.protocol.requests import Statement

TABLE = "txstore_system_host_schema_log"  # no backup has a table whose name begins like this
# A change has led to the `version` of its transaction's catalog, and has seen the committed one in `seen_version`. So
# it sorts by these two after all changes that it builds on. `statements` is a list of LoggedStatement.
CREATE_TABLE = f"""CREATE TABLE IF NOT EXISTS {TABLE}
    (database TEXT, seen_version BIGINT, version BIGINT, statements TEXT, PRIMARY KEY (database, version))"""
CLEAR = f"DELETE FROM {TABLE} WHERE database = $1"
_INSERT = f"INSERT INTO {TABLE} VALUES ($1, $2, $3, $4)"


class SourceServer(msgspec.Struct, array_like=True, frozen=True):
    """Describes what the source of a moved database can run. It is part of that database's entry in the catalog.

    `database` is the name at the source, `version` its major version, and `mover` the role of the mover. `roles` has
    the source's name for the id of each role that stands for one there, and `actors` those ids as which the mover can
    run a statement. The source lacks the built-in functions, types and collations in `missing_names`. These roles can
    create the `extensions`, and an ordinary one can give a database the `settings`. Its `predefined_roles` mean the
    same on both sides.
    """

    database: str
    version: int
    mover: str
    roles: tuple[tuple[int, str], ...] = ()
    actors: tuple[int, ...] = ()
    missing_names: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    settings: tuple[str, ...] = ()
    predefined_roles: tuple[str, ...] = ()


class LoggedStatement(msgspec.Struct, frozen=True, omit_defaults=True):
    """One statement in the form in which the source runs it, as its `role` and with the `settings`.

    If it creates an enum or adds a label to one, `enum` is the name of that type. One with a `view` only says that the
    store has filled that materialized view.
    """

    sql: str
    role: str = ""
    settings: dict[str, str] = {}
    enum: str = ""
    view: str = ""


def insert_statement(
    database: str, seen_version: int, version: int, statements: Sequence[LoggedStatement]
) -> Statement:
    """Returns the statement that logs one change of the database."""
    return Statement(
        _INSERT, [database, seen_version, version, msgspec.json.encode(statements).decode()], is_internal=True
    )
