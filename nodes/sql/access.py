"""Decides what users may change in a database that `txstore move` has restricted (docs/architecture/24-moving.md).

| `DatabaseAccess` | rows and sequences | schema                                                  |
|------------------|--------------------|---------------------------------------------------------|
| CLOSED           | only reads         | privileges and temporary objects                        |
| KEEPS_SCHEMA     | all                | also what cannot keep the source from taking the rows   |
| OPEN             | all                | all                                                     |

The workers ask these questions when they plan, so a cached plan pays nothing for them. A stricter access makes all
earlier plans stale (`DatabasePlanner._set_access` in ddl/databases.py).

A statement of the mover is exempt. The gateway accepts one only from a program with the cluster secret.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import dropwhile, islice

from nodes.sql.databases import database_def
from nodes.sql.schema import IndexDef, TableDef
from txstore.errors import BadRequest
from txstore.protocol import lexer, temporary
from txstore.protocol.classifier import command_name
from txstore.protocol.requests import DatabaseAccess, StatementContext

# Operators must be able to let the application in before the cutover, and to lock somebody out at any time.
_PRIVILEGE_COMMANDS = frozenset(("GRANT", "REVOKE", "ALTER DEFAULT PRIVILEGES"))
_ALLOWED_COMMANDS = {
    DatabaseAccess.CLOSED: _PRIVILEGE_COMMANDS,
    DatabaseAccess.KEEPS_SCHEMA: _PRIVILEGE_COMMANDS
    | {"TRUNCATE", "REFRESH MATERIALIZED VIEW", "CREATE INDEX", "CREATE UNIQUE INDEX", "DROP INDEX", "COMMENT"},
}


def access_for(database: TableDef, context: StatementContext) -> DatabaseAccess:
    """Returns the access that a statement with this context has to the database."""
    return DatabaseAccess.OPEN if context.is_mover else database_def(database).access


def write_refusal(database: TableDef, context: StatementContext, names: Iterable[str]) -> BadRequest | None:
    """Returns the error for a statement that writes or locks the entries with these names, or None if it may."""
    if access_for(database, context) == DatabaseAccess.CLOSED and not all(map(temporary.schema_of, names)):
        return refusal(database)
    return None


def check_schema_change(
    database: TableDef, context: StatementContext, statements: list[str], names: list[str], dropped: list[TableDef]
) -> None:
    """Raises BadRequest unless these statements may change the entries with these `names`, and drop the `dropped`."""
    access = access_for(database, context)
    if access == DatabaseAccess.OPEN or all(map(temporary.schema_of, names)):
        return
    for command in map(_command_of, statements):
        # Without a unique index, the store would accept rows that the source refuses.
        if command not in _ALLOWED_COMMANDS[access] or (command == "DROP INDEX" and any(map(_is_unique, dropped))):
            raise refusal(database)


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
        f'the schema of the database "{name}" must stay as it is, because the PostgreSQL database from which it was '
        "moved still follows it; nothing was changed. Run `txstore move finish` first, which gives up the way back"
    )
    return BadRequest(message, sqlstate="55000")


def _command_of(sql: str) -> str:
    tokens = dropwhile(";".__eq__, (token.text for token in lexer.scan(sql)))
    return command_name(list(islice(tokens, 8)))


def _is_unique(entry: TableDef) -> bool:
    return isinstance(entry.detail, IndexDef) and entry.detail.is_unique
