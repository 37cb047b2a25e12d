"""Lets one attempt run and commit a bound INSERT or UPDATE, without steps (docs/architecture/8-sql.md)."""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.gateway.execution.bound_plans import VALUE_ERRORS, as_result, draw, drawn_values
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import plan_check, with_grants
from nodes.gateway.execution.statements import Rows, decoded, try_inline
from nodes.sql.bound.writes import InsertRun, UpdateRun
from nodes.sql.gather import rows
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.reads import FragmentsByShard, ReadContext
from nodes.sql.plan import BoundInsert, BoundStatement, BoundUpdate, GatherStatement
from nodes.sql.schema import DEFERRED, ForeignKeyDef, Fragment, ShardRows
from nodes.sql.time_budget import length_of
from txstore.errors import ErrorInfo, LockNotAvailable, StoreError
from txstore.protocol.requests import Result

BUSY_MS = 100  # other one-shot requests release their locks sooner


async def single_round(
    gateway: Services, bound: BoundStatement, gathered: GatherStatement, deadline: int
) -> SingleRound | None:
    """Returns None if the statement needs steps, even as the only one of its transaction."""
    plan = None if bound.is_explained else gathered.plan.bound_plan
    context = ReadContext(0, gateway.host.shards)
    size = length_of(gathered.values)
    if isinstance(plan, BoundUpdate) and plan.tries_one_round:
        if (update := try_inline(size, partial(UpdateRun, plan, gathered, context))) is None:
            return None
        return SingleRound(bound, {update.shard: update.if_only_row_changes(bound.expect_rows)}, None)
    if not isinstance(plan, BoundInsert) or gathered.plan.resolves_conflicts:
        return None
    try:  # the request has no id yet by which its client could cancel a long wait for a sequence
        await draw(gateway.sequences, context, gathered, deadline, BUSY_MS)
    except LockNotAvailable:
        return None
    insert = InsertRun(plan, gathered, context, gateway.statements.seed())
    steps = try_inline(size, lambda: insert.steps(insert.evaluate()))
    if steps is None or len(steps) != 1 or bound.expect_rows not in (-1, insert.row_count):
        return None
    bound.effects = drawn_values(gathered)
    entries = [(id, version) for _, id, version in gathered.entries]
    next(iter(steps[0].values())).append(plan_check(entries, gathered.absent))
    single = SingleRound(bound, with_grants(steps[0], gathered.grants), insert)
    checks = sorted(insert.checks, key=lambda check: check.timing == DEFERRED)
    return single if all(single.add_check(check) for check in checks) else None


class SingleRound:
    """Holds the `parts` with which one attempt runs and commits this `insert`, or else an UPDATE."""

    def __init__(self, bound: BoundStatement, parts: FragmentsByShard, insert: InsertRun | None) -> None:
        self.parts = parts
        self._bound = bound
        self._insert = insert
        self._checks: list[tuple[ConstraintCheck, list[tuple[str, int]]]] = []  # with the places of their fragments

    def add_check(self, check: ConstraintCheck) -> bool:
        """Adds the read of the parents, which follows the writes. Returns False if it needs another round."""
        key = check.constraint.detail
        if not isinstance(key, ForeignKeyDef) or set(key.parent_columns) != set(check.parent.table.primary_key):
            return False
        step = check.run()
        if step is None or step[1].index is not None:
            return False
        places = []
        for shard, fragments in step[1].parts.items():
            part = self.parts.setdefault(shard, [])
            places += [(shard, len(part) + at) for at in range(len(fragments))]
            part += fragments
        self._checks.append((step[0], places))
        return True

    @property
    def needs_votes(self) -> bool:
        """A shard must not commit by itself before the gateway has seen the parents."""
        return len(self.parts) > 1 or bool(self._checks)

    def accesses(self) -> list[tuple[int, Fragment]]:
        """Returns the writes and the reads of parents, each with its shard's number, for the statistics."""
        fragments = [(int(shard[1:]), each) for shard, part in self.parts.items() for each in part]
        return fragments[-1:] if self._insert is None else fragments

    def lock_timeout_ms(self, wanted_ms: int) -> int:
        """While one shard waits for a lock, the prepared ones block snapshot reads. Steps wait without doing that."""
        return min(wanted_ms or BUSY_MS, BUSY_MS) if self.needs_votes else wanted_ms

    def needs_steps(self, error: ErrorInfo) -> bool:
        """Returns whether the attempt's error is not the statement's."""
        if error.sqlstate == LockNotAvailable.sqlstate:
            return self.needs_votes
        return self._insert is None and error.sqlstate.startswith(VALUE_ERRORS)

    def result(self, found: Rows) -> Result:
        """Raises ConstraintViolation if a parent is missing."""
        insert = self._insert
        if insert is None:
            returned = decoded(found[next(iter(self.parts))])[-1]
        else:
            returned = ShardRows(insert.result, insert.row_count)
            for check, places in self._checks:
                parents = [row[1] for shard, at in places for row in decoded(found[shard])[at].rows]
                _verify_parents(check, parents, insert.added)
        self._bound.row_count = returned.row_count
        result = as_result(self._bound, returned)
        gathered = self._bound.gathered
        if gathered is not None and gathered.session:
            result.effects = self._bound.effects
        return result


def _verify_parents(check: ConstraintCheck, parents: list[bytes], children: list[rows.Row]) -> None:
    """If a parent is missing, the check asks for its children, which are among the new rows."""
    if (step := msgspec.structs.replace(check, found=parents).run()) is not None:
        try:
            msgspec.structs.replace(step[0], found=[rows.pack(children)]).run()
        except StoreError as error:
            error.info.statement = -1 if check.timing == DEFERRED else 0
            raise
        raise StoreError("the check of a foreign key has not ended; nothing happened")
