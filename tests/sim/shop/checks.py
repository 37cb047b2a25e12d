"""Checks the shop at the end of a run. history.py compares its answers with a serial execution.

*Invariants checked*:
- After every commit, each index has exactly the entries of its table's rows, and each child has its parent. This reads
  the logs, so it also covers states that no client has seen.
- No sequence gives out a value twice. Without CACHE, its values rise.
- A request fails with a violated constraint only if that was true at some time between its start and its answer.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator
from itertools import combinations
from typing import Any

from nodes.sql.gather import indexes
from nodes.sql.schema import ForeignKeyDef, IndexDef, TableDef
from tests.sim.checks.history import STRICT
from tests.sim.checks.reference_model import FOREVER, ReferenceModel, require
from tests.sim.coverage import count
from tests.sim.shop.model import NEXTVAL_STEPS
from tests.sim.workloads.operations import Operation, SerialState
from txstore.errors import ConstraintViolation
from txstore.protocol.requests import Reply

INDEXES = "20 indexes"
FKEYS = "21 foreign keys"
SEQUENCES = "22 sequences"

State = dict[int, dict[tuple[Any, ...], list[Any]]]  # the rows of each table, by their keys


def check(model: ReferenceModel, operations: list[Operation]) -> None:
    _check_states(model)
    _check_sequences(operations)
    _check_violations(model, operations)


def _check_states(model: ReferenceModel) -> None:
    shard = model.shards[model.live_shards()[0]]  # every user shard has all entries
    for ts, state in _states(model):
        live = {
            entry.name: entry
            for id, entry in shard.tables.items()
            if shard.created.get(id, FOREVER) <= ts < shard.dropped.get(id, FOREVER)
        }
        for entry in live.values():
            tables = [live[name] for name in entry.depends_on[:2] if name in live]
            if isinstance(entry.detail, IndexDef) and entry.detail.keys:
                _check_index(entry, entry.detail, tables[0], state, ts)
            elif isinstance(entry.detail, ForeignKeyDef):
                _check_parents(entry.detail, tables[0], tables[1], state, ts)


def _states(model: ReferenceModel) -> Iterator[tuple[int, State]]:
    """Yields the rows of all shards after each commit."""
    written: dict[int, list[tuple[int, tuple[Any, ...], list[Any] | None]]] = {}
    for name in model.live_shards():
        for (table, key), versions in model.shards[name].rows.items():
            for _, txn, row in versions:
                written.setdefault(model.committed[txn], []).append((table, key, row))
    state: State = {}
    for ts in sorted(model.committed.values()):
        for table, key, row in written.get(ts, ()):
            if row is None:
                del state[table][key]
            else:
                state.setdefault(table, {})[key] = row
        yield ts, state


def _check_index(index: TableDef, detail: IndexDef, table: TableDef, state: State, ts: int) -> None:
    (key,) = detail.keys
    found = sorted((entry[0], indexes.row_key(index, entry)) for entry in state.get(index.id, {}).values())
    rows = state.get(table.id, {})
    wanted = sorted((indexes.encode(key.type, row[key.column]), pk) for pk, row in rows.items())
    require(found == wanted, INDEXES, f"at {ts}, {index.name} has {found}, but its table needs {wanted}")


def _check_parents(key: ForeignKeyDef, child: TableDef, parent: TableDef, state: State, ts: int) -> None:
    parents = [[row[at] for at in key.parent_columns] for row in state.get(parent.id, {}).values()]
    for row in state.get(child.id, {}).values():
        require([row[at] for at in key.columns] in parents, FKEYS, f"at {ts}, {row} of {child.name} has no parent")


def _check_sequences(operations: list[Operation]) -> None:
    issued = Counter[tuple[str, int]]()
    for operation in operations:
        response = operation.response
        for (step_name, _), result in zip(
            operation.steps, response.results if isinstance(response, Reply) else (), strict=False
        ):
            issued.update((step_name, value) for (value,) in (result.rows if step_name in NEXTVAL_STEPS else ()))
    require(max(issued.values(), default=1) == 1, SEQUENCES, f"a value was given twice: {issued.most_common(1)}")
    tickets = sorted(
        (each.response.results[0].rows[0][0], each.opened_at or each.begun_at, each.responded_at)
        for each in operations
        if each.steps[0][0] == "ticket" and isinstance(each.response, Reply)
    )
    for (lower, begun_at, _), (higher, _, responded_at) in combinations(tickets, 2):
        require(begun_at <= responded_at, SEQUENCES, f"the ticket {lower} was drawn after {higher}")


def _check_violations(model: ReferenceModel, operations: list[Operation]) -> None:
    """Leaves out the stock, because a unique index refuses duplicates while it is still being built."""
    committed = [(model.committed[txn], each) for each in operations for txn in each.txns if txn in model.committed]
    unexplained = [
        each
        for each in operations
        if isinstance(each.response, ConstraintViolation) and each.response.info.detail["table"] in _CONSTRAINT_KINDS
    ]
    state = SerialState()
    since = 0
    for until, operation in [*sorted(committed, key=lambda pair: pair[0]), (FOREVER, None)]:
        for each in [each for each in unexplained if since <= each.end_ts and each.start_ts < until]:
            if _violates(each, copy.deepcopy(state)):
                count(f"violation confirmed: {_CONSTRAINT_KINDS[each.response.info.detail['table']]}")  # type: ignore[union-attr]
                unexplained.remove(each)
        if operation is not None:
            operation.replay(state)
        since = until
    for each in unexplained:
        require(False, STRICT, f"operation {each.number} {each.steps} got {each.response!r}, which was never true")


_CONSTRAINT_KINDS = {"owners": "UNIQUE", "orders": "foreign key", "notes": "deferred foreign key", "tickets": "UNIQUE"}


def _violates(operation: Operation, state: SerialState) -> bool:
    try:
        operation.replay(state)
    except AssertionError:
        return True
    return False
