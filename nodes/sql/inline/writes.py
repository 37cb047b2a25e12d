"""Runs the inline plan of an INSERT, an UPDATE or a DELETE on the event loop (docs/architecture/sql.md#inline-plans).

    InsertRun    compute the rows ──────────────────────────┐
    UpdateRun    the shard updates the row with this key ───┼── WriteOperators: rows, index entries and checks
    ChangeRun    search the rows, and compute the new ones ─┘

The operators are built once for each plan. A run serves one execution, and only returns fragments, which
nodes/gateway/execution/inline_plans.py sends. A *step* is one round of such fragments within a transaction.

*Invariant*: a run writes the rows that PostgreSQL would. Otherwise it raises one of `evaluation.FALLBACKS`, or a shard
refuses its step, and PostgreSQL evaluates the statement instead.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from nodes.sql import sequences
from nodes.sql.binding import MAX_KEY_BYTES, KeyRouter
from nodes.sql.fragments import Fragment
from nodes.sql.gather import changes, indexes, rows
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.read_fragments import by_keys, together
from nodes.sql.gather.rows import Row
from nodes.sql.inline import evaluation
from nodes.sql.inline.evaluation import MAX_RESULT_BYTES, Answers, NeedsPostgres, PlanRun, Rounds, operators_of
from nodes.sql.inline.searches import SelectRun
from nodes.sql.locks import Lock, LockMode
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import InlineChange, InlineInsert, InlineUpdate
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.schema import TableDef, TokenKind
from nodes.sql.time_budget import BudgetExceeded, length_of
from txstore.protocol.requests import Value

MAX_ENTRIES = 500  # a statement writes at most this many rows and index entries together
HIDDEN_KEY_CHOICES = 32  # this many keys are tried for each row, to find one on a preferred shard


class WriteOperators:
    """Turns the changed rows of a plan's table into changes of its indexes, and into checks of its foreign keys."""

    def __init__(self, plan: GatherPlan, inline_plan: InlineInsert | InlineUpdate | InlineChange) -> None:
        stored = plan.tables[plan.written[0]]
        self.table = stored.table
        self.indexes = stored.indexes
        if not isinstance(inline_plan, InlineInsert):
            self.indexes = [stored.indexes[position] for position in inline_plan.indexes]
        self.router = KeyRouter(self.table, inline_plan.route) if isinstance(inline_plan, InlineUpdate) else None
        self._sized = inline_plan.sized
        self._no_entries = {
            index.id: TableDelta(index) for position in plan.written for index in plan.tables[position].indexes
        }

    def index_deltas(self, change: TableDelta) -> list[TableDelta]:
        """Returns the changes of the indexes that follow from a change of the table, without the empty ones.

        For an update, `change` has the old and the new version of a row at the same position. Raises NeedsPostgres.
        """
        if max(len(change.added), len(change.removed)) * (1 + len(self.indexes)) > MAX_ENTRIES:
            raise NeedsPostgres("it writes too many rows")
        for row in change.added:
            keys = [row[column].encode() if isinstance(row[column], str) else row[column] for column in self._sized]
            if length_of(keys) > MAX_KEY_BYTES:
                raise NeedsPostgres("an index may refuse so long a key")
        deltas = []
        for index in self.indexes:
            if index.is_inverted and not _changes_tokens(index, change):
                continue
            old = self._entries(index, change.removed)
            new = self._entries(index, change.added)
            if old and new:
                changed = [number for number in range(len(old)) if old[number] != new[number]]
                if len(changed) > 1 and indexes.detail_of(index).is_unique:
                    raise NeedsPostgres("the order of the rows decides whether they conflict")
                old = [old[number] for number in changed]
                new = [new[number] for number in changed]
            if old or new:
                deltas.append(TableDelta(index, old, new, change.may_exist))
        return deltas

    def _entries(self, index: TableDef, indexed: list[Row]) -> list[Row]:
        keys = indexes.detail_of(index).keys
        return [
            indexes.entry(index, [row[key.column] for key in keys], rows.key_of(self.table, row)) for row in indexed
        ]

    def checks(self, context: ReadContext, plan: GatherPlan, change: TableDelta) -> list[ConstraintCheck]:
        """Returns the checks of foreign keys that the change needs."""
        return changes.checks(context, plan, {**self._no_entries, self.table.id: change}) if plan.references else []


def write_operators(plan: GatherPlan, inline_plan: InlineInsert | InlineUpdate | InlineChange) -> WriteOperators:
    """Returns the plan's operators, which its first run builds."""
    return operators_of(inline_plan, partial(WriteOperators, plan, inline_plan))


def _changes_tokens(index: TableDef, change: TableDelta) -> bool:
    """Returns whether an inverted index may get other entries. Raises NeedsPostgres if it may refuse an element."""
    detail = indexes.detail_of(index)
    old = [[row[column] for column in detail.columns] for row in change.removed]
    if old == [[row[column] for column in detail.columns] for row in change.added]:
        return False
    for key in detail.keys:
        is_array = key.tokens is not None and key.tokens.kind == TokenKind.ARRAY
        if is_array and any(len((row[key.column] or "").encode()) > MAX_KEY_BYTES for row in change.added):
            raise NeedsPostgres("an index may refuse so long a key")
    return True


class InsertRun(PlanRun):
    """Runs an INSERT. The values of its sequences must have been taken (`GatherStatement.drawn`).

    If the table has no usable primary key, each row gets a hidden key that begins with `seed`. If the caller sets
    `may_buffer`, the run does not write the entries of indexes that are not unique, but returns them in `buffered`. The
    transaction can write those later, because they cannot violate a constraint.
    """

    def __init__(self, inline_plan: InlineInsert, gathered: GatherStatement, context: ReadContext, seed: bytes) -> None:
        super().__init__(gathered, context)
        self.skips_conflicts = False  # it first looks for the rows that ON CONFLICT DO NOTHING leaves out
        self.preferred_shards: Collection[str] = ()  # for rows with a hidden key
        self.may_buffer = False
        self.buffered: list[tuple[TableDef, Row]] = []  # the index entries that it has left to the caller
        self._insert = inline_plan
        self._seed = seed
        self._operators = write_operators(gathered.plan, inline_plan)

    def rounds(self) -> Rounds:
        deltas = self.evaluate()
        if self.skips_conflicts:
            lookups = [self._conflict_reads(delta) for delta in deltas]
            parts = together(lookups)
            self._drop_conflicts(deltas, lookups, (yield parts) if parts else {})
        for step in self.steps(deltas):  # noqa: UP028  (a list cannot take the answers)
            yield step
        yield {}

    def evaluate(self) -> list[TableDelta]:
        """Returns the new rows, and then their entries in each index, in the same order."""
        table = self._operators.table
        width = len(table.columns)
        computed = self._valid_rows()
        change = TableDelta(table, [], [row[:width] for row in computed], self.gathered.plan.resolves_conflicts)
        if table.has_hidden_key:
            self._assign_hidden_keys(change.added)
        self.result = [row[width:] for row in computed if len(row) > width]
        deltas = [change, *self._operators.index_deltas(change)]
        for delta in deltas if len(computed) > 1 else []:
            if len({rows.key_of(delta.table, row) for row in delta.added}) < len(computed):
                raise NeedsPostgres("the rows conflict with each other")
        return deltas

    def steps(self, deltas: list[TableDelta]) -> list[FragmentsByShard]:
        """Returns the steps that write what `evaluate` has returned, and sets the `checks`."""
        self.row_count = len(deltas[0].added)
        self.checks = self._operators.checks(self.context, self.gathered.plan, deltas[0])
        written_now = deltas[:1]
        for delta in deltas[1:]:
            if self.may_buffer and not indexes.detail_of(delta.table).is_unique:
                self.buffered += [(delta.table, entry) for entry in delta.added]
            else:
                written_now.append(delta)
        return changes.steps(self.context, written_now, self.gathered.plan.shown_keys)

    def _valid_rows(self) -> list[Row]:
        """Computes the new rows, each followed by its RETURNING. Raises NeedsPostgres if one violates a constraint."""
        insert = self._insert
        values = evaluation.stored_values(self.gathered, insert.arrays)
        parameters = list(values)
        # With unnested arrays, the query runs once for each element.
        runs = len(values[insert.arrays[0]]) if insert.arrays else 1
        width = len(insert.draws)
        drawn = _drawn_values(self.gathered, insert.draws * runs)
        valid: list[Row] = []
        for run in range(runs):
            for position in insert.arrays:
                values[position] = parameters[position][run]
            valid += evaluation.query(insert.query, values + drawn[run * width : (run + 1) * width])
        if len(valid) < runs * insert.count:
            raise NeedsPostgres("a row violates a constraint")
        if runs > 1 and sum(map(length_of, valid)) > MAX_RESULT_BYTES:
            raise BudgetExceeded
        return valid

    def _assign_hidden_keys(self, added: list[Row]) -> None:
        """Gives each new row its hidden key, which is the seed and a rising number.

        Any such number will do. So it tries several for each row, and takes the first whose hash falls on one of the
        `preferred_shards`, which keeps the commit on few shards.
        """
        writer = changes.writer_of(self._operators.table)
        for row_number, row in enumerate(added):
            for number in range(row_number * HIDDEN_KEY_CHOICES, (row_number + 1) * HIDDEN_KEY_CHOICES):
                row[writer.table.primary_key[0]] = self._seed + number.to_bytes(3, "big")
                if not self.preferred_shards or writer.shard_of(row, self.context.shards) in self.preferred_shards:
                    break

    def _conflict_reads(self, delta: TableDelta) -> FragmentsByShard:
        """Returns the fragments that look for stored rows or index entries with the keys of the new ones, for ON
        CONFLICT DO NOTHING. There are none for a hidden key or an index that is not unique.
        """
        table = delta.table
        may_conflict = indexes.detail_of(table).is_unique if table.is_stored_index else not table.has_hidden_key
        keys = [rows.key_of(table, row) for row in delta.added] if may_conflict else []
        return by_keys(changes.conflict_context(self.context, self.gathered.plan), table, keys, table.primary_key)

    def _drop_conflicts(self, deltas: list[TableDelta], lookups: list[FragmentsByShard], answers: Answers) -> None:
        """Removes each new row whose key a lookup has found in the table or in one of its indexes, together with its
        index entries and its RETURNING.

        The new rows cannot conflict with each other, because `evaluate` has refused that.
        """
        remaining = {shard: iter(results) for shard, results in answers.items()}
        free = list(range(len(deltas[0].added)))
        for delta, lookup in zip(deltas, lookups, strict=True):
            # A read answers with one row, whose second value has the packed rows (read_fragments.py).
            packed = [next(remaining[shard]).rows[0][1] for shard, fragments in lookup.items() for _ in fragments]
            taken = {rows.key_of(delta.table, row) for row in rows.unpack(delta.table, packed)}
            free = [number for number in free if rows.key_of(delta.table, delta.added[number]) not in taken]
        for delta in deltas:
            delta.added = [delta.added[number] for number in free]
        if self.result:
            self.result = [self.result[number] for number in free]


def _drawn_values(gathered: GatherStatement, draws: list[int]) -> list[Value]:
    """Returns the next value for each of the `draws`, which are positions in `GatherPlan.sequences`. Raises
    NeedsPostgres.
    """
    states = list(gathered.drawn)
    values = []
    for position in draws:
        sequence = gathered.plan.sequences[position][0]
        before = states[position]
        states[position] = sequences.after(sequence, before, 1)
        limits = sequences.definition_of(sequence)
        if states[position] == before or not limits.min_value <= before.last_value <= limits.max_value:
            raise NeedsPostgres("the sequence has reached its limit")
        values.append(states[position].last_value)
    return values


class ChangeRun(PlanRun):
    """Runs an UPDATE or a DELETE that searches its rows. The shards test NOT NULL and CHECK."""

    def __init__(self, inline_plan: InlineChange, gathered: GatherStatement, context: ReadContext) -> None:
        super().__init__(gathered, context)
        self._change = inline_plan

    def rounds(self) -> Rounds:
        plan = self.gathered.plan
        operators = write_operators(plan, self._change)
        search = SelectRun(self._change.search, self.gathered, self.context)
        searching = search.rounds()
        self.is_searching = True
        parts = next(searching)
        # This passes on the rounds of the search, except for the empty one that ends them.
        while parts:
            parts = searching.send((yield parts))
        self.is_searching = False
        self.scanned_rows = search.scanned_rows
        self.row_count = search.row_count
        width = len(operators.table.columns)
        change = TableDelta(operators.table, [row[:width] for row in search.result])
        if not self._change.is_delete:
            change.added = [row[width:] for row in search.result]
            change.updated_keys = changes.kept_keys(change.table, zip(change.removed, change.added, strict=True))
        if (returning := self._change.returning) is not None:
            returned = {plan.written[0]: change.added or change.removed}
            self.result = evaluation.select(plan, returning, search.values, returned)
        deltas = [change, *operators.index_deltas(change)]
        self.checks = operators.checks(self.context, plan, change)
        for step in changes.steps(self.context, deltas, plan.shown_keys):  # noqa: UP028
            yield step
        yield {}


class UpdateRun(PlanRun):
    """Runs an UPDATE by key. Its fragments all run on the row's `shard`, under the lock of the UPDATE."""

    def __init__(self, inline_plan: InlineUpdate, gathered: GatherStatement, context: ReadContext) -> None:
        super().__init__(gathered, context)
        self._update = inline_plan
        self._operators = write_operators(gathered.plan, inline_plan)
        self._values = evaluation.stored_values(gathered)
        evaluation.check_folded(inline_plan.folded, self._values)
        router = self._operators.router
        assert router is not None, "an UPDATE by key has a route"
        ((shard, locks),) = router.targets(self._values + inline_plan.constants, context.shards).items()
        self._locks: list[Lock] = locks
        self.shard = f"s{shard}"

    def rounds(self) -> Rounds:
        """Yields a step that updates the row and returns its old and new values, and then any that change index
        entries.

        The first step fails if a column changes that only PostgreSQL can handle (`InlineUpdate.opaque_changes`).
        """
        update = self._update
        operators = self._operators
        old = self._fragment(ShardSql(f"SELECT {update.tracked} FROM {operators.table.physical}"), ShardSql())
        new = self._fragment(update.update, ShardSql(f" RETURNING {update.tracked}"), writes=True)
        answers = yield {self.shard: [*self._refuse_if(update.opaque_changes), old, new]}
        # The last two answers are those of `old` and `new`.
        change = TableDelta(operators.table, answers[self.shard][-2].rows, answers[self.shard][-1].rows)
        if sum(map(length_of, change.removed + change.added)) > MAX_RESULT_BYTES:
            raise BudgetExceeded
        self.row_count = len(change.added)
        self.checks = operators.checks(self.context, self.gathered.plan, change)
        deltas = operators.index_deltas(change)
        steps = changes.steps(self.context, deltas, self.gathered.plan.shown_keys)
        if changes.rekeyed_rows(operators.table, deltas):
            locks = [lock if lock.is_intention else Lock(lock.table, lock.key, LockMode.X) for lock in self._locks]
            locking = Fragment(self.context.statement, "", [], old.tables, locks, False, point=True)
            steps[0].setdefault(self.shard, []).append(locking)
        for step in steps:  # noqa: UP028
            yield step
        yield {}

    def if_only_row_changes(self, expect_rows: int) -> list[Fragment]:
        """Returns the fragments that run the UPDATE in a single round. The last one is the UPDATE itself.

        They fail if an index or a foreign key is affected.
        """
        update = self._fragment(self._update.update, ShardSql(), writes=True)
        update.expect_rows = expect_rows
        return [*self._refuse_if(self._update.indexed_changes), update]

    def _refuse_if(self, test: ShardSql) -> list[Fragment]:
        """Returns a fragment that fails if the row satisfies `test`, or none if the test is empty. It selects such a
        row, and tells the shard to expect no rows.
        """
        if not test.current:
            return []
        head = ShardSql(f"SELECT 1 FROM {self._operators.table.physical}")
        guard = self._fragment(head, ShardSql(f" AND {test.current}", values=test.values))
        guard.expect_rows = 0
        return [guard]

    def _fragment(self, head: ShardSql, tail: ShardSql, writes: bool = False) -> Fragment:
        """Returns the fragment with the statement's WHERE clause between `head` and `tail`."""
        table = self._operators.table
        where = self._update.condition
        start = len(head.current)
        return Fragment(
            self.context.statement,
            head.current + where.current + tail.current,
            self._values[: max(head.values, where.values, tail.values)],
            [(table.id, table.version)],
            self._locks,
            writes,
            point=True,
            condition=(start, start + len(where.current)),
            absent=self.gathered.absent,
            grants=self.gathered.grants if writes else [],
            keeps_rows=True,
        )
