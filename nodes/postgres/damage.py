"""Reports a stored row that PostgreSQL cannot take even without its rules, and says how to repair it.

Only early builds of version 0.3.0 have stored such rows (docs/upgrading.md).
"""

from __future__ import annotations

from collections.abc import Sequence

from nodes.postgres import filling
from nodes.postgres.connection import string
from nodes.postgres.mirror import Mirror
from nodes.sql import types
from nodes.sql.ddl.older import may_be_unreadable
from nodes.sql.gather.rows import Row
from nodes.sql.schema import TableDef, quote
from txstore.errors import BadRequest, StoreError, TooLarge

DATA_CORRUPTED = "XX001"
MAX_SHOWN_COLUMNS = 4  # of a row without a key


def report_damage(mirror: Mirror, table: TableDef, rows: Sequence[Row]) -> None:
    """Rolls back, and raises BadRequest if one of the rows is damaged."""
    mirror.roll_back()
    while len(rows) > 1:
        half = len(rows) // 2
        rows = rows[:half] if _error_of(mirror, table, rows[:half]) else rows[half:]
    if rows and (error := _error_of(mirror, table, rows)):
        message = f"the table {table.sql_name} has a damaged row where {_condition(table, rows[0])} ({error})"
        message += f"; the statement had no effect. {_remedy(table, error)}; see docs/upgrading.md"
        raise BadRequest(message, sqlstate=DATA_CORRUPTED, detail={"table": table.name})


def _error_of(mirror: Mirror, table: TableDef, rows: Sequence[Row]) -> StoreError | None:
    script, data = filling.filling(table, rows)
    try:
        mirror.connection.run(f"BEGIN; {filling.suspending([table])}; {script}", [data])
    except BadRequest as error:
        return error
    except TooLarge as error:
        return error if error.info.message.startswith("row is too big") else None
    finally:
        mirror.roll_back({table.sql_name: len(rows)})
    return None


def _condition(table: TableDef, row: Row) -> str:
    places = [at for at in table.visible if row[at] is not None][:MAX_SHOWN_COLUMNS]
    return " AND ".join(
        f"{quote(table.columns[at].name)} = {string(types.printer(table.columns[at].type)(row[at]))}"
        for at in (places if table.has_hidden_key else list(table.primary_key))
    )


def _remedy(table: TableDef, error: StoreError) -> str:
    names = [each.name for each in table.columns if not each.is_hidden and may_be_unreadable(each.type)]
    if isinstance(error, TooLarge) or not names:
        return "Save it with SELECT * and DELETE it, after dropping the table's secondary indexes and foreign keys"
    changes = ", ".join([f"ALTER {quote(name)} TYPE text" for name in names])
    return f"Run `ALTER TABLE {table.sql_name} {changes}`, correct the values, and change the type back"
