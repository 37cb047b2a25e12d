"""Keeps the rows of a run of code in the embedded database, so that the statement's next run loads only new ones.

    BEGIN ── fill ── SAVEPOINT ── run ── ROLLBACK TO ┄┄ RELEASE ── fill in the rest ── SAVEPOINT ── run ── ROLLBACK

They are only a cache. The worker takes any task meanwhile, and any other request to PostgreSQL ends the transaction.

*Invariant*: a run finds the tables as if it had filled them itself, with the same rows in the same order.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

import msgspec

from nodes.sql.gather.rows import Row

SAVEPOINT = "filled"
RESUME_SQL = f"RELEASE {SAVEPOINT}; CALL txstore_note_lockers()"  # see setup/60-statement.sql
MIN_ROWS = 20  # loading fewer costs less than keeping them


class KeptRows(NamedTuple):
    """Describes the rows behind the savepoint.

    `statement` is the seed of their statement, and `begin_sql` has begun their transaction. `tables` has the number of
    rows and their digest, by the id of each table that has any.
    """

    statement: bytes
    begin_sql: str
    tables: dict[int, tuple[int, bytes]]

    @classmethod
    def of(cls, statement: bytes, begin_sql: str, rows: dict[int, list[Row]]) -> KeptRows:
        return cls(statement, begin_sql, {id: (len(some), _digest(some)) for id, some in rows.items() if some})

    def begins(self, begin_sql: str, rows: dict[int, list[Row]]) -> bool:
        """Returns whether these are the first of the `rows` that a run with this `begin_sql` wants in each table."""
        return begin_sql == self.begin_sql and all(
            _digest(rows.get(id, [])[:count]) == digest for id, (count, digest) in self.tables.items()
        )

    def count(self, table_id: int) -> int:
        return self.tables[table_id][0] if table_id in self.tables else 0


def _digest(rows: list[Row]) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(rows)).digest()
