"""Checks the shop at the end of a run. history.py compares its answers with a serial execution.

*Invariants checked*:
- After every commit, each index has exactly the entries of its table's rows, and each child has its parent. This reads
  the logs, so it also covers states that no client has seen.
- No sequence gives out a value twice.
- A request fails with a violated constraint only if that was true at some time between its start and its answer.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator
from typing import Any

from nodes.sql.gather import indexes
from nodes.sql.schema import ForeignKey, Index, TableDef
from tests.sim.coverage import count
from tests.sim.history import STRICT
from tests.sim.operations import Bank, Operation
from tests.sim.shop.model import COUNTING
from tests.sim.truth import FOREVER, Truth, demand
from txstore.errors import ConstraintViolation
from txstore.protocol.requests import Reply

INDEXES, PARENTS, ONCE = "20 indexes", "21 foreign keys", "22 sequences"

State = dict[int, dict[tuple[Any, ...], list[Any]]]  # the rows of each table, by their keys


def check(truth: Truth, operations: list[Operation]) -> None:
    _check_states(truth)
    _check_sequences(operations)
    _check_violations(truth, operations)


def _check_states(truth: Truth) -> None:
    shard = truth.shards["s1"]  # every user shard has all entries
    for ts, state in _states(truth):
        live = {
            entry.name: entry
            for id, entry in shard.tables.items()
            if shard.created.get(id, FOREVER) <= ts < shard.dropped.get(id, FOREVER)
        }
        for entry in live.values():
            tables = [live[name] for name in entry.needs[:2] if name in live]
            if isinstance(entry.detail, Index) and entry.detail.keys:
                _check_index(entry, entry.detail, tables[0], state, ts)
            elif isinstance(entry.detail, ForeignKey):
                _check_parents(entry.detail, tables[0], tables[1], state, ts)


def _states(truth: Truth) -> Iterator[tuple[int, State]]:
    """Yields the rows of all shards after each commit."""
    written: dict[int, list[tuple[int, tuple[Any, ...], list[Any] | None]]] = {}
    for shard in truth.shards.values():
        for (table, key), versions in shard.rows.items():
            for _, txn, row in versions:
                written.setdefault(truth.committed[txn], []).append((table, key, row))
    state: State = {}
    for ts in sorted(truth.committed.values()):
        for table, key, row in written.get(ts, ()):
            if row is None:
                del state[table][key]
            else:
                state.setdefault(table, {})[key] = row
        yield ts, state


def _check_index(index: TableDef, detail: Index, table: TableDef, state: State, ts: int) -> None:
    (key,) = detail.keys
    found = sorted((entry[0], indexes.row_key(index, entry)) for entry in state.get(index.id, {}).values())
    rows = state.get(table.id, {})
    wanted = sorted((indexes.encode(key.type, row[key.column]), own) for own, row in rows.items())
    demand(found == wanted, INDEXES, f"at {ts}, {index.name} has {found}, but its table needs {wanted}")


def _check_parents(key: ForeignKey, child: TableDef, parent: TableDef, state: State, ts: int) -> None:
    parents = [[row[at] for at in key.parent_columns] for row in state.get(parent.id, {}).values()]
    for row in state.get(child.id, {}).values():
        demand([row[at] for at in key.columns] in parents, PARENTS, f"at {ts}, {row} of {child.name} has no parent")


def _check_sequences(operations: list[Operation]) -> None:
    given = Counter[tuple[str, int]]()
    for operation in operations:
        told = operation.told
        for (word, _), result in zip(operation.steps, told.results if isinstance(told, Reply) else (), strict=False):
            given.update((word, value) for (value,) in (result.rows if word in COUNTING else ()))
    demand(max(given.values(), default=1) == 1, ONCE, f"a value was given twice: {given.most_common(1)}")


def _check_violations(truth: Truth, operations: list[Operation]) -> None:
    """Leaves out the stock, because a unique index refuses duplicates while it is still being built."""
    committed = [(truth.committed[txn], each) for each in operations for txn in each.txns if txn in truth.committed]
    unexplained = [
        each
        for each in operations
        if isinstance(each.told, ConstraintViolation) and each.told.info.detail["table"] in _JUDGED
    ]
    bank, since = Bank(), 0
    for until, operation in [*sorted(committed, key=lambda pair: pair[0]), (FOREVER, None)]:
        for each in [each for each in unexplained if since <= each.newest and each.after < until]:
            if _violates(each, copy.deepcopy(bank)):
                count(f"violation confirmed: {_JUDGED[each.told.info.detail['table']]}")  # type: ignore[union-attr]
                unexplained.remove(each)
        if operation is not None:
            operation.replay(bank)
        since = until
    for each in unexplained:
        demand(False, STRICT, f"operation {each.number} {each.steps} got {each.told!r}, which was never true")


_JUDGED = {"owners": "UNIQUE", "orders": "foreign key", "notes": "deferred foreign key", "tickets": "UNIQUE"}


def _violates(operation: Operation, bank: Bank) -> bool:
    try:
        operation.replay(bank)
    except AssertionError:
        return True
    return False
