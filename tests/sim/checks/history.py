"""Compares the clients' answers with a serial execution in timestamp order, at the end of a run.

*Invariants checked* (docs/architecture/overview.md#invariants):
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
from tests.sim.checks.reference_model import ReferenceModel, ShardModel, require
from tests.sim.coverage import count
from tests.sim.env.timeline import MS
from tests.sim.workloads.operations import Operation, Results, SerialState
from txstore.errors import Conflict, StoreError, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.requests import Reply, TxnState, TxnStatus

STRICT = "6 strict serializability"
FOREVER = 1 << 63
EXPLAINED = "19 conflict names the winner"
MIN_TIMEOUT_SHARE = 0.5  # no request may give up before this share of its timeout


def check_responses(model: ReferenceModel, operations: list[Operation]) -> None:
    """Checks that each reported outcome matches the logs, and that clock jumps cause no early "unknown"."""
    for operation in operations:
        commits = [txn for txn in operation.txns if txn in model.committed]
        name = f"operation {operation.number}"
        require(len(commits) <= 1, "6 exactly once", f"{name} is committed {len(commits)} times")
        response = operation.response
        if isinstance(response, Reply) and response.repeated:
            require(not commits, "6 exactly once", f"{name} is committed but was answered as a repeat")
        elif isinstance(response, Reply) and response.commit_ts:
            txn = ids.from_text(response.id)
            require(commits == [txn], "7 acknowledged", f"{name}: {txn.hex()} was acknowledged but is not committed")
            require(model.committed[txn] == response.commit_ts, "7 acknowledged", f"{name} got a wrong commit_ts")
            strict = model.committed[txn] > operation.start_ts
            require(strict, STRICT, f"{name} committed below a timestamp that was returned before it began")
        elif isinstance(response, Reply):
            require(not commits, "7 acknowledged", f"{name} was answered as read-only but is committed")
        elif isinstance(response, StoreError) and response.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            require(not commits, "7 did not happen", f"{name} failed with {response.info.code} but is committed")
            _check_conflict(operation, response)
        elif isinstance(response, StoreError):
            require(
                response.info.outcome == TxnOutcome.UNKNOWN,
                "7 acknowledged",
                f"{name} failed with the outcome {response.info.outcome}",
            )
            waited_ms = (operation.responded_at - operation.begun_at) // MS
            is_early = waited_ms < operation.timeout_ms * MIN_TIMEOUT_SHARE
            require(not is_early, "8 progress", f"{name} gave up after only {waited_ms} ms: {response}")


def _check_conflict(operation: Operation, response: StoreError) -> None:
    """Checks that a conflict names a remedy and the winner, and counts those that also name a table."""
    conflict = response.info.conflict
    if response.info.code != Conflict.code:
        return
    name = f"operation {operation.number} got {response!r}"
    require(conflict is not None and conflict.help in str(response), EXPLAINED, f"{name}, which names no remedy")
    assert conflict is not None, "checked above"
    require(conflict.cause != "wounded" or conflict.transaction != "", EXPLAINED, f"{name}, which names no winner")
    if conflict.transaction:
        # The winner may be an earlier attempt of the same request, if a shard has not yet learnt of its end.
        require(
            conflict.transaction != response.info.transaction, EXPLAINED, f"{name}, which names the loser as the winner"
        )
        if conflict.table:
            count("conflict names winner and table")


def check_status(model: ReferenceModel, txn: bytes, status: TxnStatus) -> None:
    if status.state == TxnState.COMMITTED:
        is_known = txn in model.committed or txn in model.unchanged or txn in model.read_only
        is_valid = is_known and model.committed.get(txn, 0) == status.commit_ts
        require(is_valid, "3 one decision", f"{txn.hex()} was reported as committed, but the log disagrees")
    elif status.state == TxnState.ABORTED:
        require(txn not in model.committed, "3 one decision", f"{txn.hex()} was reported as aborted but is committed")
    elif status.state == TxnState.EXPIRED:
        horizons = [
            model.shards[group].watermarks.outcome_horizon
            if group in model.shards
            else model.gc_watermarks.get(group, 0)
            for group in (ids.commit_group_of(txn), ids.anchor_of(txn))
        ]
        is_valid = ids.time_of(txn) <= max(horizons)
        require(is_valid, "3 one decision", f"{txn.hex()} was reported as expired, but no watermark has passed it")


def check_atomicity(model: ReferenceModel) -> None:
    """Checks after the faults that every committed transaction is committed on all its shards."""
    for txn, ts in model.committed.items():
        for group in model.participants[txn]:
            ended = model.shards[group].outcomes.get(txn)
            require(ended == (True, ts), "4 atomicity", f"{txn.hex()} is committed, but {ended} on {group}")


def check_existence(model: ReferenceModel, operations: list[Operation], setup_ts: int) -> None:
    """Checks that each "table is missing" or "table already exists" was true at some time during its request, or
    at the snapshot that it names."""
    lifetimes = _table_lifetimes(model, operations)
    for operation in operations:
        response = operation.response
        (step_name, arguments) = operation.steps[0]
        state = response.info.sqlstate if isinstance(response, StoreError) else ""
        already_exists = state == "42P07" or (
            step_name == "create_if_missing" and isinstance(response, Reply) and not response.commit_ts
        )
        if state != "42P01" and not already_exists:
            continue
        if operation.as_of and (match := re.search(r'"(\w+)" does not exist in the snapshot at (\d+)', str(response))):
            begun = ended = int(match[2])
            intervals = lifetimes.get(match[1], [(setup_ts, FOREVER)])
        else:
            begun = operation.start_ts
            ended = operation.end_ts
            intervals = lifetimes.get(arguments[0], [])
        if already_exists:
            holds = any(created <= ended and dropped > begun for created, dropped in intervals)
        else:
            holds = not any(created <= begun and dropped > ended for created, dropped in intervals)
        require(holds, STRICT, f"operation {operation.number} {operation.steps} got {response}, which was never true")


def _table_lifetimes(model: ReferenceModel, operations: list[Operation]) -> dict[str, list[tuple[int, int]]]:
    """Returns the (created, dropped) timestamps of the tables with each name."""
    steps = []
    for operation in operations:
        step_name, arguments = operation.steps[0]
        if step_name in ("create", "create_if_missing", "drop"):
            steps += [
                (model.committed[txn], step_name, arguments[0]) for txn in operation.txns if txn in model.committed
            ]
    lifetimes: dict[str, list[tuple[int, int]]] = {}
    for ts, step_name, name in sorted(steps):
        intervals = lifetimes.setdefault(name, [])
        if step_name != "drop":
            if (
                not intervals or intervals[-1][1] != FOREVER
            ):  # with an idempotency key, even a no-op `ensure` is committed
                intervals.append((ts, FOREVER))
        else:
            created, _ = lifetimes[name].pop()
            lifetimes[name].append((created, ts))
    return lifetimes


class SerialRun:
    """Replays all operations in timestamp order, and compares the results with the clients' answers."""

    def __init__(self, model: ReferenceModel, operations: list[Operation], setup_ts: int) -> None:
        self.model = model
        self.setup_ts = setup_ts
        self.state = SerialState()
        self.operations = operations

    def run(self) -> SerialState:
        for ts, _, operation in sorted(self._steps(), key=lambda step: step[:2]):
            response = operation.response
            if any(txn in self.model.committed for txn in operation.txns):
                results = self._replay(operation, self.state)
            else:
                results = self._replay(operation, copy.deepcopy(self.state))
            if isinstance(response, Reply):
                self._compare(operation, results, ts)
        return self.state

    def _steps(self) -> list[tuple[int, int, Operation]]:
        """Returns (timestamp, order, operation). A read sorts after the write with the same timestamp."""
        steps = []
        for operation in self.operations:
            commits = [txn for txn in operation.txns if txn in self.model.committed]
            if commits:
                steps.append((self.model.committed[commits[0]], 0, operation))
            elif (
                operation.is_historical
                and isinstance(operation.response, Reply)
                and operation.response.ts < self.setup_ts
            ):
                continue  # it read a time before the setup was complete
            elif isinstance(operation.response, Reply) and not operation.response.repeated:
                # A locking read draws no timestamp, and a read of one shard need not. Such a read is ordered after
                # everything answered before it began.
                ts = operation.response.ts
                needs_ts = operation.request.needs_snapshot_ts or len(operation.response.shards) > 1
                if operation.reads_a_snapshot and needs_ts:
                    require(ts > operation.start_ts, STRICT, f"operation {operation.number} read an outdated snapshot")
                steps.append((max(ts, operation.start_ts), 1, operation))
        return steps

    def _replay(self, operation: Operation, state: SerialState) -> Results:
        try:
            return operation.replay(state)
        except (AssertionError, KeyError) as error:
            require(False, STRICT, f"operation {operation.number} {operation.steps}: {error!r}")
            raise

    def _compare(self, operation: Operation, results: Results, ts: int) -> None:
        assert isinstance(operation.response, Reply), "only operations with a reply are compared"
        for number, (expected, result) in enumerate(zip(results, operation.response.results, strict=True)):
            found = (result.rows, result.row_count)
            message = f"operation {operation.number} {operation.steps} at {ts}, statement {number}: "
            if operation.is_historical:
                found = (_without_later_columns(result.rows, expected[0]), result.row_count)
            require(found == expected, STRICT, f"{message}got {found}, but the serial execution gives {expected}")


def _without_later_columns(rows: list[list[Any]], expected: list[list[Any]]) -> list[list[Any]]:
    """Removes columns that were added later. A historical read may use a newer definition and see their defaults."""
    width = len(expected[0]) if expected else 0
    added = {tuple(row[width:]) for row in rows} if width else set()
    return [row[:width] for row in rows] if len(added) == 1 else rows


def check_engine(shard: ShardModel, engine: SqliteEngine, name: str) -> None:
    """Checks that a replica's tables match its log, and that history intervals have no gaps."""
    execute = engine._main.execute
    for table in shard.tables.values():
        if 0 < shard.dropped.get(table.id, 0) <= engine.watermarks.horizon:
            continue  # the engine may delete it at any time
        if not engine._tables.is_materialized(table.id):
            require(not shard.current(table.id), "7 engines", f"{name}: rows of {table.name} are not in the file")
            continue
        key_at = table.primary_key
        columns = ", ".join(each.sql for each in table.columns)  # the file may also have gaps
        rows = list(execute(f'SELECT _ts, {columns} FROM "{table.physical}"'))
        current = {tuple(row[i + 1] for i in key_at): row for row in rows}
        expected = {key: (ts, *row) for key, (ts, _, row) in shard.current(table.id).items() if row is not None}
        require(current == expected, "7 engines", f"{name}: rows of {table.name} differ from the log")
        history = list(execute(f'SELECT _ts, _end, {columns} FROM "{table.physical}__history" ORDER BY _ts'))
        by_key: dict[tuple[Any, ...], list[tuple[int, int, Any]]] = {}
        horizon = engine.watermarks.horizon
        require(horizon <= shard.watermarks.horizon, "10 history", f"{name}: its horizon is ahead of the log's")
        for row in history:
            if row[1] <= horizon:
                continue  # the engine may delete it at any time
            key = tuple(row[i + 2] for i in key_at)
            by_key.setdefault(key, []).append((row[0], row[1], list(row[2:])))
        for (table_id, key), versions in shard.rows.items():
            if table_id == table.id:
                wanted = [(ts, end, row) for (ts, _, row), (end, _, _) in pairwise(versions) if row and end > horizon]
                found = by_key.get(key, [])
                # SQLite shows a later column's default even in versions that ended before it was added.
                found = [(ts, end, row[: len(old)]) for (ts, end, row), (_, _, old) in zip(found, wanted, strict=False)]
                require(
                    found == wanted and len(by_key.get(key, [])) == len(wanted),
                    "10 history",
                    f"{name}: the history of {key} in {table.name} differs from the log",
                )
