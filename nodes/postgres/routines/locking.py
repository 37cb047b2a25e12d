"""Passes the table locks and the lock timeouts of code on to the gateway (setup/43-locks.sql,
docs/architecture/sql.md#functions-and-triggers).

A run stops at a LOCK TABLE whose outcome it does not know. Once the run has had all its rows up to there, the gateway
requests that lock, and repeats the run with the outcome. So no branch that the code would not take locks a table.

An EXCEPTION block may give the lock back. So that of code with such a block is short, and lasts only if the run that
counts has it among its effects.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from nodes.pgwire.durations import parse_ms
from nodes.sql.locks import Lock, LockMode
from nodes.sql.routines import head_of, names_in
from nodes.sql.schema import TableDef

ACCESS_SHARE = "access share"
# Each of PostgreSQL's modes maps to the weakest lock mode of the shards that excludes at least as much. S is shared, X
# is exclusive, and I is the intention to take such locks on single rows.
_SHARD_MODES = {
    ACCESS_SHARE: LockMode.IS,
    "row share": LockMode.IS,
    "row exclusive": LockMode.IX,
    "share update exclusive": LockMode.SIX,
    "share": LockMode.S,
    "share row exclusive": LockMode.SIX,
    "exclusive": LockMode.X,
    "access exclusive": LockMode.X,
}
_TIMEOUT_CLAUSE = re.compile(r"^ SET lock_timeout TO '(.*)'$", re.M)


class TableLockRequest(msgspec.Struct, array_like=True, frozen=True):
    """A LOCK TABLE at which a run has stopped.

    `oid` is the embedded PostgreSQL's id of the table, and `mode` is one of PostgreSQL's, in lower case. The run fills
    in the `table`, and whether the lock `may_be_released` by an EXCEPTION block.
    """

    oid: str
    mode: str
    is_nowait: bool
    table: TableDef | None = None
    may_be_released: bool = False

    @property
    def key(self) -> str:
        """Returns the name under which the next run looks up the outcome."""
        return f"{self.oid} {self.mode}"

    def lock_on(self, table: TableDef) -> Lock:
        """Returns the lock on the whole table that a shard must grant for this request."""
        return Lock(table.id, b"", _SHARD_MODES[self.mode], is_short=self.may_be_released)


def has_handler(script: str) -> bool:
    """Returns whether the code may have an EXCEPTION block."""
    return {"exception", "when"} <= names_in(script)


def lock_timeout_ms(routines: Iterable[TableDef], assigned: Iterable[str]) -> int:
    """Returns the shortest lock timeout among the routines' SET clauses and the values that set_config has `assigned`,
    or 0 if there is none.
    """
    heads = [head_of(routine.script) for routine in routines]
    values = [*assigned, *[value for head in heads for value in _TIMEOUT_CLAUSE.findall(head)]]
    durations = []
    for value in values:
        with suppress(ValueError):  # a run that has failed may have assigned any text
            durations.append(parse_ms(value))
    return min(filter(None, durations), default=0)
