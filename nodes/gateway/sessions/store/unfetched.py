"""Keeps a transaction from seeing that a cursor or a portal has computed all its rows at once.

PostgreSQL computes a row, and has its effects, when the client fetches it. A volatile function then sees the writes
that have come before that fetch. Here the query runs only once, at its start.

*Invariant*: while rows are unfetched, no statement succeeds that uses what their effects have changed, and the
transaction does not commit these effects. After a write of what their functions have read, they are checked or refused.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from txstore.errors import NotSupported
from txstore.protocol.effects import Effect, EffectKind

# Refusing a commit would change nothing about these effects. They end with it, or no rollback undoes them.
_INDEPENDENT_OF_COMMIT = (EffectKind.XACT_LOCK, EffectKind.SET_LOCAL, EffectKind.NEXTVAL)
_AFFECT_ANY_STATEMENT = (EffectKind.SET, EffectKind.SET_LOCAL, EffectKind.CHANGED_SCHEMA)
_SURVIVE_ROLLBACKS = (EffectKind.NEXTVAL, EffectKind.SETVAL, EffectKind.LOCK, EffectKind.UNLOCK)


class Usage(NamedTuple):
    """Has the ids of the tables that a query has `written`, of its `sequences`, and of the tables that its volatile
    functions have `read`. If it `filters_by_calls`, it may call these for rows that it leaves out.
    """

    written: frozenset[int]
    sequences: frozenset[int]
    read: frozenset[int]
    filters_by_calls: bool


NO_USAGE = Usage(frozenset(), frozenset(), frozenset(), False)


def usage_of(states: list[RunState]) -> Usage:
    """Returns the usage of a query that has run."""
    gathered = (states[0].discovered or states[0].bound.gathered) if states else None
    if gathered is None or not (gathered.plan.runs_code or gathered.plan.sequences or gathered.plan.filters_by_calls):
        return NO_USAGE
    sequences = frozenset([sequence.id for sequence, count in gathered.plan.sequences if count])
    read = frozenset(gathered.plan.volatile_reads)
    return Usage(frozenset(_written_ids(states[0])), sequences, read, gathered.plan.filters_by_calls)


def _written_ids(state: RunState) -> list[int]:
    if (gathered := state.discovered or state.bound.gathered) is not None:
        return [gathered.plan.tables[at].table.id for at in gathered.plan.written]
    return [] if state.bound.kind == PlanKind.SELECT else state.bound.entry_ids


def _used_ids(state: RunState) -> list[int]:
    return state.bound.entry_ids if state.discovered is None else [id for _, id, _ in state.discovered.entries]


class UnfetchedRows:
    """Describes what the rows of one portal have done ahead of time.

    `is_open` tells whether the portal still exists. `on_end` is called once PostgreSQL would have computed all rows.
    They are `is_outdated` if a statement has written what their functions have read. For a cursor WITH
    HOLD, `check_rows` then compares them with a new run.
    """

    def __init__(
        self,
        effects: Sequence[Effect],
        usage: Usage,
        is_holdable: bool,
        is_open: Callable[[], bool],
        on_end: Callable[[], None],
    ) -> None:
        self.kinds = {effect.kind for effect in effects}
        self.usage = usage
        self.is_holdable = is_holdable
        self.is_open = is_open
        self.on_end = on_end
        self.fetched_at = 0  # in monotonic nanoseconds
        self.is_outdated = False
        self.check_rows: Callable[[], Awaitable[None]] | None = None
        self.is_done = False
        self.is_rolled_back = False  # PostgreSQL would have undone the effects of some rows

    def on_fetch(self, has_run_to_end: bool) -> None:
        if not self.is_done:
            self.fetched_at = time.monotonic_ns()
            self.is_done = has_run_to_end
            if has_run_to_end:
                self.on_end()

    @property
    def is_pending(self) -> bool:
        """Returns whether PostgreSQL would lack some of the effects."""
        return self.is_rolled_back or not self.is_done

    def check(self, state: RunState) -> None:
        """Raises NotSupported if the outcome of a statement may depend on the time at which the rows are computed."""
        is_ddl = state.bound.kind == PlanKind.DDL
        is_fetchable = not self.is_done and self.is_open()
        changed = self.usage.written | self.usage.sequences if is_fetchable else self.usage.written
        if changed and (is_ddl or not changed.isdisjoint(_used_ids(state))):
            raise _refusal("uses what a cursor or a portal changes")
        if is_fetchable and self.usage.read and (is_ddl or not self.usage.read.isdisjoint(_written_ids(state))):
            if self.kinds:  # its query cannot run again
                raise _refusal("writes what the functions of a cursor or a portal read")
            self.is_outdated = True


class UnfetchedPortals:
    """Holds the `UnfetchedRows` of a transaction, by the `created_at` of their portals. The `check` methods raise
    NotSupported.
    """

    def __init__(self) -> None:
        self.by_portal: dict[int, UnfetchedRows] = {}

    def check_statement(self, states: list[RunState]) -> None:
        """Checks a statement that has run. Its error fails the transaction, so its writes are undone."""
        for rows in self._pending():
            for state in states:
                rows.check(state)

    def check_settings(self) -> None:
        """Checks that neither the settings nor the schema are ahead of the fetched rows."""
        if any(not rows.kinds.isdisjoint(_AFFECT_ANY_STATEMENT) for rows in self._pending()):
            raise _refusal("follows a cursor or a portal that changes settings or the schema")

    async def check_commit(self) -> None:
        """Checks that no effects of unfetched rows are left. A commit computes those of an open cursor WITH HOLD."""
        for rows in self._pending():
            if rows.is_holdable and rows.is_open():
                if rows.is_outdated and rows.check_rows is not None:
                    await rows.check_rows()
                rows.on_fetch(has_run_to_end=True)
        if any(not rows.kinds.issubset(_INDEPENDENT_OF_COMMIT) for rows in self._pending()):
            raise NotSupported(
                "the store cannot commit the effects of a query whose rows were not all fetched: fetch them all, or"
                " use LIMIT. The transaction is rolled back"
            )

    def roll_back_to(self, saved_at: int) -> None:
        """Forgets the portals that came after a savepoint, and notes those that were fetched from after it."""
        self.by_portal = {created_at: rows for created_at, rows in self.by_portal.items() if created_at < saved_at}
        for rows in self.by_portal.values():
            rows.is_rolled_back |= rows.fetched_at > saved_at and not rows.kinds.issubset(_SURVIVE_ROLLBACKS)

    def forget_finished(self, savepoint_times: list[int]) -> None:
        """Drops the portals that can affect no further statement, given the times of the present savepoints."""
        self.by_portal = {
            created_at: rows
            for created_at, rows in self.by_portal.items()
            if (rows.is_pending and (rows.kinds or rows.is_open()))
            or any(created_at < saved_at < rows.fetched_at for saved_at in savepoint_times)
        }

    def _pending(self) -> list[UnfetchedRows]:
        return [rows for rows in self.by_portal.values() if rows.is_pending]


def _refusal(what: str) -> NotSupported:
    return NotSupported(f"a statement that {what}, before all its rows are fetched: fetch them first, or use LIMIT")
