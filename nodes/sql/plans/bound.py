"""Defines a bound statement: a plan together with the values of one execution (nodes/sql/binding.py).

It is immutable. What its runs find out is in their `RunState` (nodes/sql/run_state.py).
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from nodes.sql.fragments import Fragment
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.kinds import ExplainFormat, PlanKind, WantedIndex
from nodes.sql.schema import SequenceState, TableDef
from txstore.errors import ErrorInfo
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE
from txstore.protocol.requests import NO_SEED, Column, CopyPart, Description, PageRequest, RandomSeed

DecodedColumns = tuple[int, ...]
"""Positions of the result columns that must be converted for the client (`types.decoder`)."""


class MergePlan(msgspec.Struct, array_like=True, frozen=True):
    """Describes how the shards' rows become one result.

    If `sql` is empty, the rows are concatenated. Otherwise it runs with `params` over the table `gathered`, which has
    all rows under the column `names`. For an INSERT, `order` lists each row's shard and its index on that shard.
    """

    decode: DecodedColumns = ()
    sql: str = ""
    names: tuple[str, ...] = ()
    params: list[Any] = []
    order: list[tuple[int, int]] | None = None
    is_partial: bool = False  # `sql` must run even if only one shard answers


class GatherStatement(msgspec.Struct, array_like=True, frozen=True):
    """Holds a gathered statement with the `values` of its parameters, followed by the CLOCKS. `entries` are
    as in `DataPlan`. With a `page`, only that part of its result is wanted. The other fields are as in `Statement`."""

    plan: GatherPlan
    values: list[Any]
    entries: list[tuple[str, int, int]]
    page: PageRequest | None = None
    random_seed: RandomSeed = NO_SEED
    statement_us: int = 0
    session: str = ""
    lock_timeout_ms: int = 0
    may_spool: bool = False
    absent: tuple[str, ...] = ()
    drawn: list[SequenceState] = []  # the states before the values that it has already taken from its sequences
    unused: dict[int, tuple[int, bool, int]] | None = None  # values of sequences from an undone run (`Statement.drawn`)
    grants: list[tuple[str, int, int]] = []  # see `Fragment`
    copy_part: CopyPart | None = None
    cluster_rows: dict[str, str] | None = None


class PlanLabels(msgspec.Struct, array_like=True, frozen=True):
    """Holds what the statistics and the traces show of a plan. The fields are those of `QueryPlan`."""

    generic_text: str = ""
    namespace: str = UNKNOWN_NAMESPACE
    outline: str = ""
    wanted_indexes: tuple[WantedIndex, ...] = ()


class Caller(msgspec.Struct, array_like=True, frozen=True):
    """Says under whom the statistics count a statement. The fields come from its `Statement`."""

    database: str = ""
    role_id: int = 0
    application: str = ""
    is_internal: bool = False
    is_further_part: bool = False  # it is one more page or batch of a call, which counts only once


class BoundStatement(msgspec.Struct, array_like=True, frozen=True):
    """Holds a statement that is ready to run: each shard's fragment (0 is `s0`), and how to merge the answers.

    `expect_rows` is -1 unless the client demands that count. `reads_only` comes from the plan, and `from_json` and
    `as_text` from the statement. `reserved_table` names a table that it uses in a way which is reserved for programs
    that hold the cluster secret (prepare.py). A statement with a `gathered` plan may have `fragments` too, by which the
    shards can run it without the help of an index.

    `labels` and `caller` serve only the statistics.
    """

    kind: PlanKind
    fragments: dict[int, Fragment]
    merge: MergePlan
    columns: tuple[Column, ...]
    expect_rows: int
    reads_only: bool = False
    from_json: bool = False
    reserved_table: str = ""
    text: str = ""  # normalized, for the statistics
    gathered: GatherStatement | None = None
    is_explained: bool = False
    catalog: int = -1  # if this is not -1, no shard checks the plan, and `s0` must confirm this catalog version
    constraints: tuple[tuple[str, ...], bool] | None = None  # the names in SET CONSTRAINTS, and whether it defers them
    as_text: bool = False
    description: Description | None = None  # the statement is only described
    unlockable_table: str = ""  # see `prepare.refuse_locks_on_system_tables`
    zone: str = ""  # see `TimeSettings`
    absent: tuple[str, ...] = ()  # see `DataPlan`
    explain_format: ExplainFormat = ExplainFormat.TEXT
    searched_table: TableDef | None = None  # the one that its `fragments` search, if it is explained
    grants: list[tuple[str, int, int]] = []  # those of its plan, if a shard can confirm them before they matter
    granting_ids: tuple[int, ...] = ()  # the ids of the entries in `DataPlan.grants`
    labels: PlanLabels = PlanLabels()
    caller: Caller = Caller()
    is_carried_out: bool = False  # see `ExplainPlan`

    def with_grant_checks(self) -> BoundStatement:
        """Returns the statement with its `grants` sent along, so that the shards confirm the role's privileges."""
        fragments = {shard: replace(fragment, grants=self.grants) for shard, fragment in self.fragments.items()}
        gathered = None if self.gathered is None else replace(self.gathered, grants=self.grants)
        return replace(self, fragments=fragments, gathered=gathered)

    @property
    def is_direct(self) -> bool:
        """Returns whether the shards run the statement by themselves: it has fragments, and is neither gathered nor
        explained.
        """
        return bool(self.fragments) and self.gathered is None and not self.is_explained

    @property
    def is_dry_run(self) -> bool:
        """Returns whether it is an EXPLAIN that must change nothing."""
        return self.is_explained and not self.is_carried_out

    @property
    def entry_ids(self) -> list[int]:
        """Returns the ids of the entries that it was planned with."""
        if self.gathered is not None:
            return [id for _, id, _ in self.gathered.entries]
        return [id for fragment in self.fragments.values() for id, _ in fragment.tables]


class PreparedRequest(msgspec.Struct, array_like=True):
    """Holds the bound statements of a request, or the error that prevents it (prepare.py).

    `error` says which statement cannot run, and why. With `may_be_stale`, a newer catalog might accept it. A worker
    process returns the `plans` that the node should keep, by the number of their statement. These may be templates.

    Many statements may have the same large plan, which the node's event loop must not decode for each of them. So
    `pack` removes the repeats, and `same_plan_as` maps each such statement to the first one that has its plan.
    """

    bound_statements: list[BoundStatement]
    error: ErrorInfo | None = None
    may_be_stale: bool = False
    plans: dict[int, msgspec.Raw] = {}
    same_plan_as: dict[int, int] = {}

    def pack(self, same_plan_as: dict[int, int]) -> None:
        """Removes the columns and the gathered plan from each statement whose number is a key of `same_plan_as`."""
        self.same_plan_as = same_plan_as
        for number in same_plan_as:
            self._set_plan(number, (), GatherStatement(GatherPlan("", []), [], []))

    def unpack(self) -> None:
        """Restores what `pack` has removed."""
        for number, first in self.same_plan_as.items():
            self._set_plan(number, self.bound_statements[first].columns, self.bound_statements[first].gathered)

    def _set_plan(self, number: int, columns: tuple[Column, ...], source: GatherStatement | None) -> None:
        bound = self.bound_statements[number]
        gathered = bound.gathered
        if gathered is not None and source is not None:
            gathered = replace(gathered, plan=source.plan, entries=source.entries)
        self.bound_statements[number] = replace(bound, columns=columns, gathered=gathered)
