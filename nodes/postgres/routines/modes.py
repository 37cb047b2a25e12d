"""Lets code run SET CONSTRAINTS, which changes the *modes* of constraints: deferred or immediate (setup/46-modes.sql).

Usually the store checks the keys after the run, and PostgreSQL's constraints keep their modes throughout. Once a run
has met SET CONSTRAINTS, it is repeated with PostgreSQL checking all keys of the written tables, in the modes of the
transaction. So a check fails, and a trigger fires, at the same point of the code as in PostgreSQL.

The transaction then takes over the last modes, and defers what still waits. Code that also changes the schema has each
SET CONSTRAINTS replayed in its place instead (checkpoints.py).
"""

from __future__ import annotations

import msgspec

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.oids import id_array

MODES_QUERY = "SELECT txstore_real_current_setting('txstore.modes', true)"
_ALL = "0"


def begin_modes_sql(keys: list[str], immediate: list[str], written: list[str], changes_schema: bool) -> str:
    """Returns the statement that prepares a run. The lists have PostgreSQL's ids."""
    return f"CALL txstore_begin_modes({id_array(keys)}, {id_array(immediate)}, {id_array(written)}, {changes_schema})"


def parse_modes(database: EmbeddedDatabase, noted: str) -> dict[str, bool]:
    """Turns the answer to MODES_QUERY into what `is_deferred` takes, in the order in which they must be set."""
    by_id = msgspec.json.decode(noted or "{}", type=dict[str, bool])
    modes = {"": by_id.pop(_ALL)} if _ALL in by_id else {}
    return modes | {entry.name: defers for id, defers in by_id.items() if (entry := database.entry_of(id))}
