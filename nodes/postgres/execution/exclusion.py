"""Has PostgreSQL check a deferrable exclusion constraint, on the rows that the gateway has read for it.

Such a check may come long after the statement that wrote the rows. An exclusion constraint that is not deferrable is
checked within that statement's evaluation (evaluation.py). An undo has no evaluation, so it uses this check for all
of them, and for the unique indexes whose keys are hashes (undoing.py).
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.worker import with_database
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.schema import CatalogLayer
from txstore.errors import ConstraintViolation
from txstore.protocol.requests import StatementContext


class CheckExclusion(msgspec.Struct, array_like=True, tag="exclusion"):
    """A task that raises ConstraintViolation if two of the rows that the `check` has found conflict.

    It returns True if none do, and False if the constraint has changed, which means that the transaction has lost its
    locks.
    """

    result_type: ClassVar[Any] = bool

    check: ConstraintCheck
    layer: CatalogLayer

    def run(self, evaluator: Evaluator) -> bool:
        return with_database(evaluator, 0, self._compare, self.layer, StatementContext(database=self.check.database))

    def _compare(self, database: EmbeddedDatabase) -> bool:
        table = self.check.child.table
        index = self.check.constraint
        current = database.entries.by_id.get(table.id)
        if current is None or not current.fits(table.version):
            return False
        database.load([current])
        candidates = rows.unpack(table, self.check.read_rows)
        copy, data = loader.copy_in(table, candidates)
        try:
            # The rows are loaded with the index suspended. Building it again then compares them.
            fill = f"BEGIN; {loader.suspend_rules_sql([table])}; {copy}"
            database.connection.run(f"{fill}; REINDEX INDEX {index.sql_name}", [data])
        except ConstraintViolation as error:
            kind = "exclusion" if indexes.detail_of(index).is_exclusion else "unique"
            error.info.message = f'conflicting key value violates {kind} constraint "{index.short_name}"'
            error.info.detail.pop("more", None)  # the user may lack the right to read these values
            raise
        finally:
            database.roll_back({table.sql_name: len(candidates)})
            database.roll_back()
        return True
