"""Derives the object ids that clients see from the ids of the catalog's entries.

PostgreSQL numbers the objects of each embedded database by itself, so scripts.py gives these ids to tables and types.

*Invariant*: an id is the same on all nodes, and stays when its table is emptied or copied.
"""

from __future__ import annotations

from nodes.sql.schema import TableDef
from txstore.protocol.requests import FIRST_TYPE_ID

FIRST_TABLE_ID = FIRST_TYPE_ID + FIRST_TYPE_ID // 2  # see `table_oid`


def type_id(entry: TableDef) -> int:
    """Returns the id by which clients know a type, or the row type of a table or a view. Its array has the next one."""
    return FIRST_TYPE_ID + 2 * (entry.first_id or entry.id)


def table_oid(entry: TableDef) -> int:
    """Returns the id that a table has in pg_class, or that tools see for a schema. Other relations have different ones
    in each embedded database.
    """
    return FIRST_TABLE_ID + (entry.first_id or entry.id)


def id_array(ids: list[str]) -> str:
    """Returns the SQL literal for an array of these object ids."""
    return f"'{{{','.join(ids)}}}'"
