"""Lets the statements of a one-shot request travel with its commit, in a single round and without steps.

Statements that the shards run by themselves always can. A write with indexes or foreign keys usually takes several
rounds, and then one more to prepare. But if it is alone and has an inline plan (inline_plans.py), one round may do:

- An INSERT sends its rows, their index entries, and the locking reads of their parents. The gateway proposes the commit
  only if the votes show all parents.
- An UPDATE by key goes to its shard, which refuses it if a column of an index or of a foreign key would change.

After such a refusal or a busy lock, one_shot.py makes another attempt in steps. So it does below SERIALIZABLE if a
search by key meets the lock of a row that it does not want.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.core.txn.messages import WOULD_WAIT
from nodes.gateway.execution import isolation
from nodes.gateway.execution.inline_plans import VALUE_ERRORS, as_result, draw, drawn_values
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import plan_check, with_grants
from nodes.gateway.execution.statements import Rows, are_direct, decoded, parts_of, try_inline
from nodes.gateway.statistics.collector import StatementStatistics
from nodes.sql.fragments import ShardRows
from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.inline.writes import InsertRun, UpdateRun
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.inline import InlineInsert, InlineUpdate
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from nodes.sql.schema import ConstraintTiming, ForeignKeyDef, OnCommit
from nodes.sql.time_budget import length_of
from txstore.errors import ErrorInfo, LockNotAvailable, StoreError
from txstore.protocol.requests import Isolation, Results, Statement

BUSY_MS = 100  # a round with two phases waits this long for a lock; most one-shot requests release theirs sooner


async def single_round(
    gateway: Services, first: Statement, states: list[RunState], may_be_inline: bool, deadline: int
) -> SingleRound | None:
    """Returns the round that runs the planned statements, or None if they need steps.

    The `first` one has the settings of all. Unless the round `may_be_inline`, the shards must run them by themselves.
    """
    bound = states[0].bound
    if bound.kind == PlanKind.DDL or (first.context.temp_schema and _empties_on_commit(gateway, states)):
        return None
    # Below SERIALIZABLE, a statement must search a snapshot instead of locking a range (isolation.py).
    is_weak = first.isolation is not Isolation.SERIALIZABLE
    if is_weak and any(map(isolation.locks_pushed_range, states)):
        return None
    single: SingleRound | None = None
    if are_direct(states):
        single = SingleRound(states, parts_of(states))
    elif bound.gathered is not None and len(states) == 1 and may_be_inline:
        single = await _inline_round(gateway, states[0], bound.gathered, deadline)
    if single is not None and is_weak:
        single.is_weak = True
        single.probes = any(map(isolation.searches_by_key, states))
    return single


def _empties_on_commit(gateway: Services, states: list[RunState]) -> bool:
    """Returns whether the statements use a temporary table with ON COMMIT DELETE ROWS."""
    tables = [gateway.catalog.table_of(id) for state in states for id in state.bound.entry_ids]
    return any(table is not None and table.on_commit == OnCommit.DELETE_ROWS for table in tables)


async def _inline_round(
    gateway: Services, state: RunState, gathered: GatherStatement, deadline: int
) -> InlineRound | None:
    """Returns the round that runs the inline plan, or None if the statement needs steps.

    For an INSERT, it first draws the values of its sequences. They stay in `gathered.drawn`, so that the steps can use
    them.
    """
    bound = state.bound
    plan = None if bound.is_explained else gathered.plan.inline_plan
    context = ReadContext(0, gateway.host.shards)
    size = length_of(gathered.values)
    if isinstance(plan, InlineUpdate) and plan.tries_one_round:
        if (update := try_inline(size, partial(UpdateRun, plan, gathered, context))) is None:
            return None
        return InlineRound(state, {update.shard: update.if_only_row_changes(bound.expect_rows)}, None)
    if not isinstance(plan, InlineInsert) or gathered.plan.resolves_conflicts:
        return None
    try:  # the wait is short, because the request has no id yet by which its client could cancel it
        if gathered.plan.sequences:
            gathered = state.amend(drawn=await draw(gateway.sequences, context, gathered, deadline, BUSY_MS))
    except LockNotAvailable:
        return None
    insert = InsertRun(plan, gathered, context, gateway.statements.seed())
    steps = try_inline(size, lambda: insert.steps(insert.evaluate()))
    if steps is None or len(steps) != 1 or bound.expect_rows not in (-1, insert.row_count):
        return None
    state.effects = drawn_values(gathered)
    entries = [(id, version) for _, id, version in gathered.entries]
    # One shard is enough to check that the plan is current.
    next(iter(steps[0].values())).append(plan_check(entries, gathered.absent))
    single = InlineRound(state, with_grants(steps[0], gathered.grants), insert)
    # The deferred checks come last, so that an immediate one reports its error first.
    checks = sorted(insert.checks, key=lambda check: check.timing == ConstraintTiming.DEFERRED)
    return single if all(single.add_check(check) for check in checks) else None


class SingleRound:
    """The fragments (`parts`) with which one attempt runs and commits statements, and the means to judge its votes."""

    def __init__(self, states: list[RunState], parts: FragmentsByShard) -> None:
        self.parts = parts
        self.orders_errors = False  # see `Attempt`
        self.is_weak = False  # see `Execute`
        self.probes = False  # likewise
        self._states = states

    @property
    def needs_votes(self) -> bool:
        """Returns whether the commit needs two phases."""
        return len(self.parts) != 1

    def lock_timeout_ms(self, wanted_ms: int) -> int:
        """Returns the attempt's lock timeout, given the statement's `wanted_ms` (0: no limit)."""
        return wanted_ms

    def needs_steps(self, error: ErrorInfo) -> bool:
        """Returns whether the attempt's error is only that of the single round, so that steps may succeed."""
        return error == WOULD_WAIT

    def record(self, statistics: StatementStatistics) -> None:
        """Counts the accesses that the statements' own fragments do not show."""

    async def results(self, gateway: Services, by_shard: Rows, user: int, deadline: int) -> Results:
        """Returns one result for each statement, given the rows of the shards' votes. Raises a StoreError."""
        return await gateway.statements.merge(self._states, by_shard, user, deadline)


class InlineRound(SingleRound):
    """The single round of an inline plan. `insert` is None for an UPDATE."""

    def __init__(self, state: RunState, parts: FragmentsByShard, insert: InsertRun | None) -> None:
        super().__init__([state], parts)
        self.orders_errors = True
        self._state = state
        self._insert = insert
        # Each check comes with the places of its fragments in `parts`, as (shard, position).
        self._checks: list[tuple[ConstraintCheck, list[tuple[str, int]]]] = []

    def add_check(self, check: ConstraintCheck) -> bool:
        """Adds the read of a foreign key's parents, which follows the writes.

        Returns False if the check needs another round.
        """
        foreign_key = check.constraint.detail
        if not isinstance(foreign_key, ForeignKeyDef) or set(foreign_key.parent_columns) != set(
            check.parent.table.primary_key
        ):
            return False
        step = check.run()
        if step is None:
            return False
        waiting_check, read_plan = step
        if read_plan.index is not None:
            return False
        places = []
        for shard, fragments in read_plan.parts.items():
            part = self.parts.setdefault(shard, [])
            places += [(shard, len(part) + offset) for offset in range(len(fragments))]
            part += fragments
        self._checks.append((waiting_check, places))
        return True

    @property
    def needs_votes(self) -> bool:
        """Even a single shard must not commit by itself before the gateway has seen the parents."""
        return len(self.parts) > 1 or bool(self._checks)

    def record(self, statistics: StatementStatistics) -> None:
        fragments = [(int(shard[1:]), fragment) for shard, part in self.parts.items() for fragment in part]
        # The last fragment of an UPDATE is the write itself. Those before it only guard it.
        accesses = fragments[-1:] if self._insert is None else fragments
        statistics.record_access(accesses)
        for _, fragment in accesses:
            statistics.tables.record_fragment(fragment, 0)

    def lock_timeout_ms(self, wanted_ms: int) -> int:
        """With two phases it is short, because the prepared shards block snapshot reads while another waits for a lock.
        Steps wait without doing that.
        """
        return min(wanted_ms or BUSY_MS, BUSY_MS) if self.needs_votes else wanted_ms

    def needs_steps(self, error: ErrorInfo) -> bool:
        if error.sqlstate == LockNotAvailable.sqlstate:
            return self.needs_votes
        return error == WOULD_WAIT or (self._insert is None and error.sqlstate.startswith(VALUE_ERRORS))

    async def results(self, gateway: Services, by_shard: Rows, user: int, deadline: int) -> Results:
        """Raises ConstraintViolation if a parent is missing."""
        insert = self._insert
        if insert is None:
            returned = decoded(by_shard[next(iter(self.parts))])[-1]
        else:
            returned = ShardRows(insert.result, insert.row_count)
            for check, places in self._checks:
                # A fragment returns the number of its rows, and then these rows packed.
                parents = [row[1] for shard, position in places for row in decoded(by_shard[shard])[position].rows]
                _verify_parents(check, parents, insert.added)
        self._state.row_count = returned.row_count
        result = as_result(self._state.bound, returned)
        gathered = self._state.bound.gathered
        if gathered is not None and gathered.session:
            result.effects = self._state.effects
        return [result]


def _verify_parents(check: ConstraintCheck, parents: list[bytes], children: list[rows.Row]) -> None:
    """Raises ConstraintViolation unless the packed `parents` are all that the check has asked for.

    If a parent is missing, the check asks for its `children`, which are among the new rows.
    """
    if (step := msgspec.structs.replace(check, read_rows=parents).run()) is not None:
        try:
            msgspec.structs.replace(step[0], read_rows=[rows.pack(children)]).run()
        except StoreError as error:
            # A deferred check belongs to the commit.
            error.info.statement = -1 if check.timing == ConstraintTiming.DEFERRED else 0
            raise
        raise StoreError("the check of a foreign key has not ended; nothing happened")
