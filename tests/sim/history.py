"""Compares the clients' answers with a serial execution in timestamp order, at the end of a run.

*Invariants checked* (docs/architecture/14-invariants.md):
- 3 and 4: a decided transaction has the same outcome everywhere.
- 5 and 6: results are strictly serializable, including real-time order.
- 7: acknowledged transactions are committed, and engines match their logs.
- 10: the history intervals of a row have no gaps.
"""

from __future__ import annotations

import copy
import re
from itertools import pairwise
from typing import Any

from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim.coverage import count
from tests.sim.operations import Bank, Operation, Results
from tests.sim.timeline import MS
from tests.sim.truth import ShardTruth, Truth, demand
from txstore.errors import DID_NOT_HAPPEN, UNKNOWN, Conflict, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, EXPIRED, Fate, Reply

STRICT = "6 strict serializability"
FOREVER = 1 << 63
EXPLAINED = "19 told to whom it lost"
EARLY = 0.5  # no request may give up before this share of its timeout


def check_answers(truth: Truth, operations: list[Operation]) -> None:
    """Checks that each reported outcome matches the logs, and that clock jumps cause no early "unknown"."""
    for operation in operations:
        happened = [txn for txn in operation.txns if txn in truth.committed]
        name = f"operation {operation.number}"
        demand(len(happened) <= 1, "6 exactly once", f"{name} is committed {len(happened)} times")
        told = operation.told
        if isinstance(told, Reply) and told.repeated:
            demand(not happened, "6 exactly once", f"{name} is committed but was answered as a repeat")
        elif isinstance(told, Reply) and told.commit_ts:
            txn = ids.from_text(told.id)
            demand(happened == [txn], "7 acknowledged", f"{name}: {txn.hex()} was acknowledged but is not committed")
            demand(truth.committed[txn] == told.commit_ts, "7 acknowledged", f"{name} got a wrong commit_ts")
            strict = truth.committed[txn] > operation.after
            demand(strict, STRICT, f"{name} committed below a timestamp that was returned before it began")
        elif isinstance(told, Reply):
            demand(not happened, "7 acknowledged", f"{name} was answered as read-only but is committed")
        elif isinstance(told, StoreError) and told.info.outcome == DID_NOT_HAPPEN:
            demand(not happened, "7 did not happen", f"{name} failed with {told.info.code} but is committed")
            _check_conflict(operation, told)
        elif isinstance(told, StoreError):
            demand(
                told.info.outcome == UNKNOWN, "7 acknowledged", f"{name} failed with the outcome {told.info.outcome}"
            )
            waited_ms = (operation.told_at - operation.begun_at) // MS
            in_time = waited_ms < operation.timeout_ms * EARLY
            demand(not in_time, "8 progress", f"{name} gave up after only {waited_ms} ms: {told}")


def _check_conflict(operation: Operation, told: StoreError) -> None:
    """Checks that a conflict names a remedy and the winner, and counts those that also name a table."""
    lost = told.info.conflict
    if told.info.code != Conflict.code:
        return
    name = f"operation {operation.number} got {told!r}"
    demand(lost is not None and lost.help in str(told), EXPLAINED, f"{name}, which names no remedy")
    assert lost is not None, "checked above"
    demand(lost.cause != "wounded" or lost.transaction != "", EXPLAINED, f"{name}, which names no winner")
    if lost.transaction:
        # The winner may be an earlier attempt of the same request, if a shard has not yet learnt of its end.
        demand(lost.transaction != told.info.transaction, EXPLAINED, f"{name}, which names the loser as the winner")
        if lost.table:
            count("lost, and told to whom and where")


def check_fate(truth: Truth, txn: bytes, fate: Fate) -> None:
    if fate.state == COMMITTED:
        is_known = txn in truth.committed or txn in truth.unchanged or txn in truth.only_read
        right = is_known and truth.committed.get(txn, 0) == fate.commit_ts
        demand(right, "3 one decision", f"{txn.hex()} was reported as committed, but the log disagrees")
    elif fate.state == ABORTED:
        demand(txn not in truth.committed, "3 one decision", f"{txn.hex()} was reported as aborted but is committed")
    elif fate.state == EXPIRED:
        home = truth.shards.get(ids.home_of(txn))
        passed = home.marks.home if home is not None else truth.forgotten.get(ids.home_of(txn), 0)
        right = ids.time_of(txn) <= passed
        demand(right, "3 one decision", f"{txn.hex()} was reported as expired, but no watermark has passed it")


def check_ends(truth: Truth) -> None:
    """Checks after the faults that every committed transaction is committed on all its shards."""
    for txn, ts in truth.committed.items():
        for group in truth.participants[txn]:
            ended = truth.shards[group].outcomes.get(txn)
            demand(ended == (True, ts), "4 atomicity", f"{txn.hex()} is committed, but {ended} on {group}")


def check_existence(truth: Truth, operations: list[Operation], set_up_at: int) -> None:
    """Checks that each "table is missing" or "table already exists" was true at some time during its request, or
    at the snapshot that it names."""
    lives = _lives(truth, operations)
    for operation in operations:
        told, (word, arguments) = operation.told, operation.steps[0]
        state = told.info.sqlstate if isinstance(told, StoreError) else ""
        is_there_already = state == "42P07" or (word == "ensure" and isinstance(told, Reply) and not told.commit_ts)
        if state != "42P01" and not is_there_already:
            continue
        if operation.as_of and (past := re.search(r'"(\w+)" does not exist in the snapshot at (\d+)', str(told))):
            begun = ended = int(past[2])
            known = lives.get(past[1], [(set_up_at, FOREVER)])
        else:
            begun, ended = operation.after, operation.newest
            known = lives.get(arguments[0], [])
        if is_there_already:
            holds = any(made <= ended and dropped > begun for made, dropped in known)
        else:
            holds = not any(made <= begun and dropped > ended for made, dropped in known)
        demand(holds, STRICT, f"operation {operation.number} {operation.steps} got {told}, which was never true")


def _lives(truth: Truth, operations: list[Operation]) -> dict[str, list[tuple[int, int]]]:
    """Returns the (created, dropped) timestamps of the tables with each name."""
    steps = []
    for operation in operations:
        word, arguments = operation.steps[0]
        if word in ("create", "ensure", "drop"):
            steps += [(truth.committed[txn], word, arguments[0]) for txn in operation.txns if txn in truth.committed]
    lives: dict[str, list[tuple[int, int]]] = {}
    for ts, word, name in sorted(steps):
        known = lives.setdefault(name, [])
        if word != "drop":
            if not known or known[-1][1] != FOREVER:  # with a client key, even a no-op `ensure` is committed
                known.append((ts, FOREVER))
        else:
            made, _ = lives[name].pop()
            lives[name].append((made, ts))
    return lives


class SerialRun:
    """Replays all operations in timestamp order, and compares the results with the clients' answers."""

    def __init__(self, truth: Truth, operations: list[Operation], set_up_at: int) -> None:
        self.truth, self.set_up_at = truth, set_up_at
        self.bank = Bank()
        self.operations = operations

    def run(self) -> Bank:
        for ts, _, operation in sorted(self._steps(), key=lambda step: step[:2]):
            told = operation.told
            if any(txn in self.truth.committed for txn in operation.txns):
                results = self._replay(operation, self.bank)
            else:
                results = self._replay(operation, copy.deepcopy(self.bank))
            if isinstance(told, Reply):
                self._compare(operation, results, ts)
        return self.bank

    def _steps(self) -> list[tuple[int, int, Operation]]:
        """Returns (timestamp, order, operation). A read sorts after the write with the same timestamp."""
        steps = []
        for operation in self.operations:
            happened = [txn for txn in operation.txns if txn in self.truth.committed]
            if happened:
                steps.append((self.truth.committed[happened[0]], 0, operation))
            elif operation.reads_the_past and isinstance(operation.told, Reply) and operation.told.ts < self.set_up_at:
                continue  # it read a time before the setup was complete
            elif isinstance(operation.told, Reply) and not operation.told.repeated:
                # A locking read draws no timestamp. It is ordered after everything answered before it began.
                ts = operation.told.ts
                if operation.reads_a_snapshot:
                    demand(ts > operation.after, STRICT, f"operation {operation.number} read an outdated snapshot")
                steps.append((max(ts, operation.after), 1, operation))
        return steps

    def _replay(self, operation: Operation, bank: Bank) -> Results:
        try:
            return operation.replay(bank)
        except (AssertionError, KeyError) as error:
            demand(False, STRICT, f"operation {operation.number} {operation.steps}: {error!r}")
            raise

    def _compare(self, operation: Operation, results: Results, ts: int) -> None:
        assert isinstance(operation.told, Reply), "only operations with a reply are compared"
        for number, (expected, result) in enumerate(zip(results, operation.told.results, strict=True)):
            found = (result.rows, result.row_count)
            words = f"operation {operation.number} {operation.steps} at {ts}, statement {number}: "
            if operation.reads_the_past:
                found = (_without_later_columns(result.rows, expected[0]), result.row_count)
            demand(found == expected, STRICT, f"{words}got {found}, but the serial execution gives {expected}")


def _without_later_columns(rows: list[list[Any]], expected: list[list[Any]]) -> list[list[Any]]:
    """Removes columns that were added later. A read of the past may use a newer definition and see their defaults."""
    width = len(expected[0]) if expected else 0
    later = {tuple(row[width:]) for row in rows} if width else set()
    return [row[:width] for row in rows] if len(later) == 1 else rows


def check_engine(shard: ShardTruth, engine: SqliteEngine, name: str) -> None:
    """Checks that a replica's tables match its log, and that history intervals have no gaps."""
    execute = engine._main.execute
    for table in shard.tables.values():
        if 0 < shard.dropped.get(table.id, 0) <= engine.marks.horizon:
            continue  # the engine may delete it at any time
        if not engine._tables.is_laid_out(table.id):
            demand(not shard.current(table.id), "7 engines", f"{name}: rows of {table.name} are not in the file")
            continue
        key_at = table.primary_key
        rows = list(execute(f'SELECT * FROM "{table.physical}"'))
        current = {tuple(row[i + 1] for i in key_at): row for row in rows}
        expected = {key: (ts, *row) for key, (ts, _, row) in shard.current(table.id).items() if row is not None}
        demand(current == expected, "7 engines", f"{name}: rows of {table.name} differ from the log")
        history = list(execute(f'SELECT * FROM "{table.physical}__history" ORDER BY _ts'))
        by_key: dict[tuple[Any, ...], list[tuple[int, int, Any]]] = {}
        horizon = engine.marks.horizon
        demand(horizon <= shard.marks.horizon, "10 history", f"{name}: its horizon is ahead of the log's")
        for row in history:
            if row[1] <= horizon:
                continue  # the engine may delete it at any time
            key = tuple(row[i + 2] for i in key_at)
            by_key.setdefault(key, []).append((row[0], row[1], list(row[2:])))
        for (table_id, key), versions in shard.rows.items():
            if table_id == table.id:
                told = [(ts, end, row) for (ts, _, row), (end, _, _) in pairwise(versions) if row and end > horizon]
                found = by_key.get(key, [])
                # SQLite shows a later column's default even in versions that ended before it was added.
                found = [(ts, end, row[: len(old)]) for (ts, end, row), (_, _, old) in zip(found, told, strict=False)]
                demand(
                    found == told and len(by_key.get(key, [])) == len(told),
                    "10 history",
                    f"{name}: the history of {key} in {table.name} differs from the log",
                )
