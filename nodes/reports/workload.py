"""One node reports what runs at its gateway, who holds and awaits locks at its shards, and how large its tables are.

*Invariant*: an answer has a bounded size, however much runs. It lists the oldest work, which matters most.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice

from nodes.constants import ORACLE_GROUP
from nodes.core.locks import MODE_NAMES, Resource
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.gateway.attempt import DECIDING
from nodes.core.txn.participant.execution import Participant
from nodes.gateway.base.errors import describe_lock, key_values
from nodes.gateway.base.ownership import SYSTEM_USER
from nodes.gateway.base.snapshots import SnapshotUsage
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.recorders.lock_waits import participant_of
from nodes.replicas.driver import Driver, Group
from nodes.workers.tasks import MeasureTables
from txstore.errors import StoreError, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import ActivityRequest, CancelRequest, StatisticsRequest, WorkloadRequest
from txstore.protocol.requests import Statement
from txstore.protocol.workload import (
    COMMITTING,
    EXECUTING,
    IDLE,
    LOADING,
    ON_SNAPSHOT,
    PLANNING,
    READING,
    ActiveRequest,
    TableSize,
    TxnLocks,
    Workload,
)

MAX_LISTED = 100
MAX_LISTED_PER_SHARD = 50
LOCKS_SHOWN = 4
STATEMENTS_SHOWN = 3
CHARACTERS_SHOWN = 500
KEY_BYTES_SHOWN = 1_000  # a key can have a megabyte, and decoding many of those would block the event loop
# the pause is a multiple of the time it took
MEASURE_MS = 600_000
MEASURE_AGAIN_TICKS = 200
MEASURE_PAUSE = 20


class WorkloadReport:
    """Table sizes cost a pass over the store, so they are measured only while somebody asks for them."""

    def __init__(self) -> None:
        self._sizes: dict[str, list[TableSize]] = {}
        self._measure_at: dict[str, int] = {}

    def respond(self, driver: Driver, query: WorkloadRequest) -> Workload:
        if isinstance(query, ActivityRequest):
            return _running(driver)
        if isinstance(query, CancelRequest):
            return _cancel(driver, query)
        if isinstance(query, StatisticsRequest):
            return Workload(periods=driver.gateway.statistics.periods(query.after.get(driver.node, 0), driver.now))
        live = set(driver.shards.names)
        self._sizes = {name: sizes for name, sizes in self._sizes.items() if name in live}
        led = [group for group in driver.groups.values() if participant_of(group.machine) and group.group in live]
        for group in led:
            if driver.now >= self._measure_at.get(group.group, 0):
                self._measure_at[group.group] = driver.now + MEASURE_MS // TICK_MS
                callback = partial(self._measured, group, driver.now)
                group.work(MeasureTables(group.group), SYSTEM_USER, MEASURE_MS, callback)
        return Workload(sizes=[size for group in led for size in self._sizes.get(group.group, [])])

    def _measured(self, group: Group, begun_at: int, sizes: list[TableSize] | None, error: StoreError | None) -> None:
        self._measure_at[group.group] = group.now + MEASURE_AGAIN_TICKS + MEASURE_PAUSE * (group.now - begun_at)
        if sizes is not None:
            self._sizes[group.group] = sizes


def merged(responses: Iterable[Workload], unreachable: list[int]) -> Workload:
    total = Workload(unreachable=unreachable)
    for each in responses:
        total.running += each.running
        total.locks += each.locks
        total.periods += each.periods
        total.sizes += each.sizes
        total.omitted += each.omitted
    return total


def _running(driver: Driver) -> Workload:
    requests = driver.gateway.requests
    transactions = driver.gateway.interactive.open
    running = [_request(driver, each) for each in islice(requests, MAX_LISTED)]
    running += [_transaction(driver, each) for each in islice(transactions.values(), MAX_LISTED)]
    snapshots = driver.gateway.snapshots.in_long_use()
    running += [_snapshot(driver, each) for each in snapshots[:MAX_LISTED]]
    locks = []
    for group in driver.groups.values():
        if (participant := participant_of(group.machine)) is not None:
            locks += _locks(group, participant)
    return Workload(running, locks, omitted=len(requests) + len(transactions) + len(snapshots) - len(running))


def _cancel(driver: Driver, query: CancelRequest) -> Workload:
    """Returns the request that was cancelled here, if any."""
    decoded = ids.from_text(f"t{query.id[1:]}")
    user = ids.owner_of(decoded)
    ts = ids.time_of(decoded)
    if query.id == _snapshot_id(driver, user, ts):
        return _cancel_snapshot(driver, user, ts)
    for each in driver.gateway.requests:
        if query.id in (each.id, each.read_id):
            found = _request(driver, each)
            _cancel_request(each)
            return Workload([found])
    return Workload()


def _cancel_request(request: OneShotRequest) -> None:
    message = "its user or an operator cancelled the request; nothing happened"
    request.cancel(TransactionAborted(message, sqlstate="57014"), is_awaited=True)


def _cancel_snapshot(driver: Driver, user: int, ts: int) -> Workload:
    usage = driver.gateway.snapshots.cancel(user, ts)
    for each in list(driver.gateway.requests):
        if ts and each.user == user and ts in (each.snapshot_ts, each.request.load_ts):
            _cancel_request(each)
    return Workload([] if usage is None else [_snapshot(driver, usage)])


def _snapshot_id(driver: Driver, user: int, ts: int) -> str:
    """The id names no node, so all nodes give a snapshot the same one."""
    return f"r{ids.to_text(ids.new_txn_id(ts, 0, 0, 0, ORACLE_GROUP, driver.cluster_id, user))[1:]}"


def _snapshot(driver: Driver, usage: SnapshotUsage) -> ActiveRequest:
    id = _snapshot_id(driver, usage.user, usage.ts)
    age_ms = (driver.now - usage.begun_at) * TICK_MS
    state = LOADING if usage.rows_written else ON_SNAPSHOT
    return ActiveRequest(
        id, driver.node, usage.user, state, age_ms, [usage.sql], usage.rows_read, usage.bytes_read, usage.rows_written
    )


def _request(driver: Driver, request: OneShotRequest) -> ActiveRequest:
    """A read gets its id only here, so that reads which nobody looks at pay nothing for it."""
    attempts = driver.gateway.attempts
    state = READING if request.kind == "read" else PLANNING
    if request.id:
        attempt = attempts.running.get(ids.from_text(request.id))
        state = COMMITTING if attempt is not None and attempt.state == DECIDING else EXECUTING
    elif not request.read_id:
        request.read_id = f"r{ids.to_text(attempts.new_txn_id(ORACLE_GROUP, request.user))[1:]}"
    age_ms = (driver.now - request.begun_at) * TICK_MS
    texts = _texts(request.request.statements)
    found = ActiveRequest(request.id or request.read_id, driver.node, request.user, state, age_ms, texts)
    found.plans = [each.outline for each in request.bounds[:STATEMENTS_SHOWN]]
    found.rows_read = request.changer.rows_read if request.changer else 0
    found.bytes_read = request.snapshot.bytes_read if request.snapshot else 0
    found.rows_written = request.locking.rows_written if request.locking else 0
    return found


def _transaction(driver: Driver, txn: InteractiveTxn) -> ActiveRequest:
    state = COMMITTING if txn.txn in driver.gateway.attempts.running else EXECUTING if txn.is_busy else IDLE
    age_ms = (driver.now - txn.begun_at) * TICK_MS
    found = ActiveRequest(txn.id, driver.node, txn.user, state, age_ms, _texts(txn.last), rows_written=txn.rows_written)
    found.plans = [each.outline for each in driver.gateway.statistics.current.get(txn.txn, [])[:STATEMENTS_SHOWN]]
    return found


def _texts(statements: list[Statement]) -> list[str]:
    return [each.sql[:CHARACTERS_SHOWN] for each in statements[:STATEMENTS_SHOWN]]


def _locks(group: Group, participant: Participant) -> list[TxnLocks]:
    """Lists the longest waits with their blockers, and the oldest other transactions."""
    table = participant.locks
    now_ms = group.driver.env.monotonic_ms()
    waits = {txn: table.blocker_of(txn) for txn in islice(group.lock_waits.waiters, MAX_LISTED_PER_SHARD)}
    listed = [*waits, *(wait[0] for wait in waits.values() if wait)]
    listed += [
        *islice(participant.active, MAX_LISTED_PER_SHARD),
        *islice(participant.state.prepared, MAX_LISTED_PER_SHARD),
    ]
    listed += islice(participant.state.spilled, MAX_LISTED_PER_SHARD)
    found = []
    for txn in dict.fromkeys(listed):
        held = table.held_by(txn)
        shown = [
            f"{MODE_NAMES[mode]} on {_describe(participant, node)}" for node, mode in islice(held.items(), LOCKS_SHOWN)
        ]
        locks = TxnLocks(ids.to_text(txn), group.group, len(held), shown)
        if wait := waits.get(txn):
            locks.blocker, locks.wanted = ids.to_text(wait[0]), _describe(participant, wait[1])
            locks.waited_ms = now_ms - group.lock_waits.waiters[txn]
        found.append(locks)
    return found


def _describe(participant: Participant, node: Resource) -> str:
    table = participant.state.engine.table(node[0])
    if len(node[1]) > KEY_BYTES_SHOWN:
        return f"a long key of {describe_lock(table, [])}"
    return describe_lock(table, [] if table is None else key_values(table, node[1]))
