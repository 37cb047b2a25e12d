"""Defines what a `StatementRun` keeps for each of its statements (nodes/gateway/execution/executor.py)."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from nodes.sql.plans.bound import BoundStatement, GatherStatement
from txstore.protocol.effects import Effect
from txstore.protocol.workload import EvaluatedBy


class RunState(msgspec.Struct):
    """Holds a statement's `bound` plan, and what its runs have found out besides the rows of its result.

    The plan is immutable, so a run that needs another one replaces it. Planning again makes a new state.
    """

    bound: BoundStatement
    row_count: int = 0
    rows_read: int = 0  # see `StatementCounts`
    evaluator: EvaluatedBy = EvaluatedBy.GATEWAY  # of a statement with a gathered plan
    effects: list[Effect] = []  # known before its rows are written
    drawn: dict[int, tuple[int, bool, int]] | None = None  # by its code; see `Statement.drawn`
    discovered: GatherStatement | None = None  # the statement with all that the runs of its code have used
    rows_by_table: dict[int, int] | None = None  # what it has gathered of the tables that want an index, by id
    matches_by_table: dict[int, int] | None = None  # how many of their rows have matched, if the shards have told
    written_keys: list[tuple[Any, ...]] | None = None  # None until they are computed (gather/keyed_writes.py)

    def amend(self, **changes: Any) -> GatherStatement:
        """Changes these fields of its gathered statement for all later runs, and returns the new one."""
        assert self.bound.gathered is not None, "the statement is gathered"
        gathered = replace(self.bound.gathered, **changes)
        self.bound = replace(self.bound, gathered=gathered)
        return gathered
