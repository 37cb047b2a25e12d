"""Lets one attempt run and commit an inline INSERT or UPDATE, without steps (docs/architecture/sql.md#inline-plans).

A write with indexes or foreign keys usually takes several rounds, and then one more to prepare. If it is the only
statement of a one-shot request and has an inline plan (inline_plans.py), all can travel with the prepare:

- An INSERT sends its rows, their index entries, and the locking reads of their parents. The gateway proposes the commit
  only if the votes show all parents.
- An UPDATE by key goes to its shard, which refuses it if a column of an index or of a foreign key would change.

After such a refusal or a busy lock, one_shot.py makes another attempt in steps.
"""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.gateway.execution.inline_plans import VALUE_ERRORS, as_result, draw, drawn_values
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import plan_check, with_grants
from nodes.gateway.execution.statements import Rows, decoded, try_inline
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.reads import FragmentsByShard, ReadContext
from nodes.sql.inline.writes import InsertRun, UpdateRun
from nodes.sql.plan import BoundStatement, GatherStatement, InlineInsert, InlineUpdate
from nodes.sql.schema import ConstraintTiming, ForeignKeyDef
from nodes.sql.time_budget import length_of
from txstore.errors import ErrorInfo, LockNotAvailable, StoreError
from txstore.protocol.requests import Result

BUSY_MS = 100  # a round with two phases waits this long for a lock; most one-shot requests release theirs sooner


async def single_round(
    gateway: Services, bound: BoundStatement, gathered: GatherStatement, deadline: int
) -> SingleRound | None:
    """Returns the round that runs the statement, or None if the statement needs steps.

    For an INSERT, it first draws the values of its sequences. They stay in `gathered.drawn`, so that the steps can use
    them.
    """
    plan = None if bound.is_explained else gathered.plan.inline_plan
    context = ReadContext(0, gateway.host.shards)
    size = length_of(gathered.values)
    if isinstance(plan, InlineUpdate) and plan.tries_one_round:
        if (update := try_inline(size, partial(UpdateRun, plan, gathered, context))) is None:
            return None
        return SingleRound(bound, {update.shard: update.if_only_row_changes(bound.expect_rows)}, None)
    if not isinstance(plan, InlineInsert) or gathered.plan.resolves_conflicts:
        return None
    try:  # the wait is short, because the request has no id yet by which its client could cancel it
        await draw(gateway.sequences, context, gathered, deadline, BUSY_MS)
    except LockNotAvailable:
        return None
    insert = InsertRun(plan, gathered, context, gateway.statements.seed())
    steps = try_inline(size, lambda: insert.steps(insert.evaluate()))
    if steps is None or len(steps) != 1 or bound.expect_rows not in (-1, insert.row_count):
        return None
    bound.outcome.effects = drawn_values(gathered)
    entries = [(id, version) for _, id, version in gathered.entries]
    # One shard is enough to check that the plan is current.
    next(iter(steps[0].values())).append(plan_check(entries, gathered.absent))
    single = SingleRound(bound, with_grants(steps[0], gathered.grants), insert)
    # The deferred checks come last, so that an immediate one reports its error first.
    checks = sorted(insert.checks, key=lambda check: check.timing == ConstraintTiming.DEFERRED)
    return single if all(single.add_check(check) for check in checks) else None


class SingleRound:
    """The fragments (`parts`) with which one attempt runs and commits a write, and the means to judge its votes.

    `insert` is None for an UPDATE.
    """

    def __init__(self, bound: BoundStatement, parts: FragmentsByShard, insert: InsertRun | None) -> None:
        self.parts = parts
        self._bound = bound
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
        """Returns whether the commit needs two phases.

        Even a single shard must not commit by itself before the gateway has seen the parents.
        """
        return len(self.parts) > 1 or bool(self._checks)

    def accesses(self) -> list[tuple[int, Fragment]]:
        """Returns the writes and the reads of parents, each with its shard's number, for the statistics."""
        fragments = [(int(shard[1:]), fragment) for shard, part in self.parts.items() for fragment in part]
        # The last fragment of an UPDATE is the write itself. Those before it only guard it.
        return fragments[-1:] if self._insert is None else fragments

    def lock_timeout_ms(self, wanted_ms: int) -> int:
        """Returns the attempt's lock timeout, given the statement's `wanted_ms` (0: no limit).

        With two phases it is short, because the prepared shards block snapshot reads while another waits for a lock.
        Steps wait without doing that.
        """
        return min(wanted_ms or BUSY_MS, BUSY_MS) if self.needs_votes else wanted_ms

    def needs_steps(self, error: ErrorInfo) -> bool:
        """Returns whether the attempt's error is only that of the single round, so that the statement may succeed in
        steps.
        """
        if error.sqlstate == LockNotAvailable.sqlstate:
            return self.needs_votes
        return self._insert is None and error.sqlstate.startswith(VALUE_ERRORS)

    def result(self, by_shard: Rows) -> Result:
        """Returns the statement's Result, given the rows of the shards' votes.

        Raises ConstraintViolation if a parent is missing.
        """
        insert = self._insert
        if insert is None:
            returned = decoded(by_shard[next(iter(self.parts))])[-1]
        else:
            returned = ShardRows(insert.result, insert.row_count)
            for check, places in self._checks:
                # A fragment returns the number of its rows, and then these rows packed.
                parents = [row[1] for shard, position in places for row in decoded(by_shard[shard])[position].rows]
                _verify_parents(check, parents, insert.added)
        self._bound.outcome.row_count = returned.row_count
        result = as_result(self._bound, returned)
        gathered = self._bound.gathered
        if gathered is not None and gathered.session:
            result.effects = self._bound.outcome.effects
        return result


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
