"""Decides what users may change in a database that `txstore move` has restricted (docs/architecture/features.md#moves).

| `DatabaseAccess` | rows and sequences | schema                                                  |
|------------------|--------------------|---------------------------------------------------------|
| CLOSED           | only reads         | privileges and temporary objects                        |
| FOLLOWED         | all                | what the source can run too (postgres/ddl/way_back.py)  |
| OPEN             | all                | all                                                     |

The workers ask these questions when they plan, so a cached plan pays nothing for them. A stricter access makes all
earlier plans stale (`DatabasePlanner._set_access` in ddl/databases.py).

A statement of the mover is exempt. The gateway accepts one only from a program with the cluster secret.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import dropwhile, islice

from nodes.sql.databases import database_def
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest
from txstore.protocol import lexer, temporary
from txstore.protocol.classifier import command_name
from txstore.protocol.requests import DatabaseAccess, StatementContext

# Operators must be able to let the application in before the cutover, and to lock somebody out at any time.
_PRIVILEGE_COMMANDS = frozenset(("GRANT", "REVOKE", "ALTER DEFAULT PRIVILEGES"))
_ROW_COMMANDS = frozenset(("TRUNCATE", "REFRESH", "REINDEX"))


def access_for(database: TableDef, context: StatementContext) -> DatabaseAccess:
    """Returns the access that a statement with this context has to the database."""
    return DatabaseAccess.OPEN if context.is_mover else database_def(database).access


def write_refusal(database: TableDef, context: StatementContext, names: Iterable[str]) -> BadRequest | None:
    """Returns the error for a statement that writes or locks the entries with these names, or None if it may."""
    if access_for(database, context) == DatabaseAccess.CLOSED and not all(map(temporary.schema_of, names)):
        return refusal(database)
    return None


def check_schema_change(
    database: TableDef, context: StatementContext, statements: list[str], is_restore: bool = False
) -> None:
    """Raises BadRequest unless these statements may change objects of the database that are not temporary."""
    access = access_for(database, context)
    is_followed = access == DatabaseAccess.FOLLOWED
    if access == DatabaseAccess.OPEN or (is_followed and database_def(database).source and not is_restore):
        return
    for sql in statements:
        if _command_of(sql) not in _PRIVILEGE_COMMANDS and not (is_followed and is_about_rows(sql)):
            raise refusal(database)


def is_about_rows(sql: str) -> bool:
    """Returns whether this DDL statement leaves the definitions of all objects as they are."""
    return _command_of(sql).partition(" ")[0] in _ROW_COMMANDS


def refusal(database: TableDef) -> BadRequest:
    """Returns the error for a change that the database's access does not allow."""
    name = database.short_name
    if database_def(database).access == DatabaseAccess.CLOSED:
        message = (
            f'the database "{name}" is read-only, because it is a copy of a PostgreSQL database that takes the writes; '
            "nothing was changed. Write there"
        )
        hint = "`txstore move status` shows whether the copy is current, and what comes next."
        return BadRequest(message, sqlstate="25006", detail={"hint": hint})
    message = (
        f'the PostgreSQL database from which "{name}" was moved still follows it, and would not get this change; '
        "nothing was changed. After an upgrade, start the mover first. For a restore, run `txstore move finish`, which "
        "gives up the way back"
    )
    return BadRequest(message, sqlstate="55000")


def _command_of(sql: str) -> str:
    tokens = dropwhile(";".__eq__, (token.text for token in lexer.scan(sql)))
    return command_name(list(islice(tokens, 8)))
