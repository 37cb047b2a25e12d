"""One node reports what runs at its gateway, who holds and awaits locks at its shards, and how large its tables are.

*Invariant*: an answer has a bounded size, however much runs. It lists the oldest work, which matters most.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, islice

from nodes.constants import ORACLE_GROUP
from nodes.core.engine import StoreBlocked
from nodes.core.locks import Mode, Resource
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.gateway.attempt import AttemptState
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.authorization.ownership import SYSTEM_USER
from nodes.gateway.failures.errors import describe_lock, key_values
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.snapshots import SnapshotUsage
from nodes.postgres.catalog.oids import table_oid
from nodes.recorders.activity import RequestKind
from nodes.recorders.lock_waits import participant_of
from nodes.recorders.passwords import without_password
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.sql.schema import EntryKind, entry_id
from nodes.workers.tasks import MeasureTables
from txstore.errors import ReplicaStopped, StoreError, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import ActivityRequest, CancelRequest, StatisticsRequest, TotalsRequest, WorkloadRequest
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.workload import ActiveRequest, RequestState, TableLock, TableSize, TxnLocks, Workload

MAX_LISTED = 100  # each of requests, open transactions and snapshots
MAX_LISTED_PER_SHARD = 50
MAX_TABLE_LOCKS = 2_000  # a shard reports this many transactions, tables and blockers for pg_locks
LOCKS_SHOWN = 4
STATEMENTS_SHOWN = 3
CHARACTERS_SHOWN = 500
KEY_BYTES_SHOWN = 1_000  # a key can have a megabyte, and decoding many of those would block the event loop
MEASURE_MS = 600_000  # the timeout for measuring the tables of one shard
MEASURE_AGAIN_TICKS = 200  # sizes are good for this long, unless a request wants fresh ones
# Any user can ask, so each measurement costs a pause of MEASURE_PAUSE times its length. Earlier idle time counts
# towards that, up to MEASURE_CREDIT_TICKS, so that small shards have fresh sizes for many statements in a row.
MEASURE_PAUSE = 20
MEASURE_CREDIT_TICKS = 1_200


class WorkloadReport:
    """Answers the workload requests for one node, and keeps the last table sizes of the shards that it leads.

    Table sizes cost a pass over the store, so they are measured only while somebody asks for them.
    """

    def __init__(self) -> None:
        self._sizes: dict[str, list[TableSize]] = {}
        # These three have a tick for each shard.
        self._stale_at: dict[str, int] = {}
        self._paid_at: dict[str, int] = {}  # when the pauses for all measurements so far are over
        self._measuring: dict[str, int] = {}  # the timeout; a replica that stops never reports the end

    def respond(self, driver: Driver, query: WorkloadRequest) -> Workload:
        """Returns this node's part of the answer."""
        if isinstance(query, ActivityRequest):
            return _table_locks(driver) if query.table_locks else _running(driver)
        if isinstance(query, CancelRequest):
            return _cancel(driver, query)
        if isinstance(query, StatisticsRequest):
            return Workload(periods=driver.gateway.statistics.periods(query.after.get(driver.node, 0), driver.now))
        if isinstance(query, TotalsRequest):
            statistics = driver.gateway.statistics
            return Workload(totals=[statistics.totals.report(query.reset, statistics.tables.by_table())])
        # The request is for table sizes. It gets the last ones, and starts the measurements that are due.
        live = set(driver.shards.names)
        self._sizes = {name: sizes for name, sizes in self._sizes.items() if name in live}
        self._measuring = {name: timeout for name, timeout in self._measuring.items() if timeout > driver.now}
        led = [group for group in driver.groups.values() if participant_of(group.machine) and group.group in live]
        for group in led:
            is_wanted = query.is_fresh or driver.now >= self._stale_at.get(group.group, 0)
            is_affordable = driver.now >= self._paid_at.get(group.group, 0)
            if is_wanted and is_affordable and group.group not in self._measuring:
                self._measure(group)
        measured = [group.group for group in led if group.group in self._sizes]
        sizes = [size for name in measured for size in self._sizes[name]]
        return Workload(sizes=sizes, measuring=sum(group.group in self._measuring for group in led), measured=measured)

    def _measure(self, group: Group) -> None:
        """Starts a measurement, for which the shard first writes the commits that it has only in memory."""
        assert isinstance(group.machine, Shard), "only shards have tables"
        try:
            with suppress(StoreBlocked):
                group.machine.state.flush()
        except ReplicaStopped as stopped:
            group.fail(stopped)
            return
        self._measuring[group.group] = group.now + MEASURE_MS // TICK_MS
        group.work(MeasureTables(group.group), SYSTEM_USER, MEASURE_MS, partial(self._measured, group, group.now))

    def _measured(self, group: Group, begun_at: int, sizes: list[TableSize] | None, error: StoreError | None) -> None:
        paid_at = max(self._paid_at.get(group.group, -MEASURE_CREDIT_TICKS), group.now - MEASURE_CREDIT_TICKS)
        self._paid_at[group.group] = paid_at + MEASURE_PAUSE * max(1, group.now - begun_at)
        self._stale_at[group.group] = group.now + MEASURE_AGAIN_TICKS
        self._measuring.pop(group.group, None)
        if sizes is not None:
            self._sizes[group.group] = sizes


def merged(responses: Iterable[Workload], unreachable: list[int]) -> Workload:
    """Concatenates the answers of several nodes. `unreachable` lists the nodes that gave none."""
    total = Workload(unreachable=unreachable)
    for response in responses:
        total.running += response.running
        total.locks += response.locks
        total.periods += response.periods
        total.totals += response.totals
        total.sizes += response.sizes
        total.measuring += response.measuring
        total.measured += response.measured
        total.omitted += response.omitted
        total.omitted_locks += response.omitted_locks
    return total


def _running(driver: Driver) -> Workload:
    """Lists this gateway's oldest requests, transactions and snapshots, and the locks at the shards that this node
    leads.
    """
    requests = driver.gateway.requests
    transactions = driver.gateway.interactive.open
    running = [_request(driver, request) for request in islice(requests, MAX_LISTED)]
    running += [_transaction(driver, txn) for txn in islice(transactions.values(), MAX_LISTED)]
    snapshots = driver.gateway.snapshots.in_long_use()
    running += [_snapshot(driver, usage) for usage in snapshots[:MAX_LISTED]]
    locks = []
    for group in driver.groups.values():
        if (participant := participant_of(group.machine)) is not None:
            locks += _locks(group, participant)
    return Workload(running, locks, omitted=len(requests) + len(transactions) + len(snapshots) - len(running))


def _cancel(driver: Driver, query: CancelRequest) -> Workload:
    """Cancels the request or the snapshot with the query's id, and returns it in `running` if this node had it."""
    # The id of a read or a snapshot has the form of a transaction id, with "r" in place of "t".
    decoded = ids.from_text(f"t{query.id[1:]}")
    user = ids.owner_of(decoded)
    ts = ids.time_of(decoded)
    if query.id == _snapshot_id(driver, user, ts):
        return _cancel_snapshot(driver, user, ts)
    for request in driver.gateway.requests:
        if query.id in (request.id, request.read_id):
            listed = _request(driver, request)
            _cancel_request(request)
            return Workload([listed])
    return Workload()


def _cancel_request(request: OneShotRequest) -> None:
    message = "its user or an operator cancelled the request; nothing happened"
    request.cancel(TransactionAborted(message, sqlstate="57014"), is_awaited=True)


def _cancel_snapshot(driver: Driver, user: int, ts: int) -> Workload:
    """Cancels a user's long read or load, and the running requests that belong to it.

    Both consist of many requests. Those of a read share the snapshot `ts`, and those of a load share `load_ts`, the
    commit timestamp of its first batch.
    """
    usage = driver.gateway.snapshots.cancel(user, ts)
    for request in list(driver.gateway.requests):
        if ts and request.user == user and ts in (request.snapshot_ts, request.load_ts):
            _cancel_request(request)
    return Workload([] if usage is None else [_snapshot(driver, usage)])


def _snapshot_id(driver: Driver, user: int, ts: int) -> str:
    """Returns the id under which a user's long read or load at `ts` is listed.

    It is a transaction id that begins with "r", and whose node, boot and counter are 0. So all nodes give it the same
    one.
    """
    return f"r{ids.to_text(ids.new_txn_id(ts, 0, 0, 0, ORACLE_GROUP, driver.cluster_id, user))[1:]}"


def _snapshot(driver: Driver, usage: SnapshotUsage) -> ActiveRequest:
    id = _snapshot_id(driver, usage.user, usage.ts)
    age_ms = (driver.now - usage.begun_at) * TICK_MS
    state = RequestState.LOADING if usage.rows_written else RequestState.ON_SNAPSHOT
    progress = usage.rows_read, usage.bytes_read, usage.rows_written
    return ActiveRequest(
        id, driver.node, usage.user, state, age_ms, [usage.sql], *progress, namespaces=(usage.namespace,)
    )


def _request(driver: Driver, request: OneShotRequest) -> ActiveRequest:
    """Describes a running request.

    A read has no transaction id. It gets an id when it is first listed here, so that it can be cancelled, and reads
    that nobody looks at pay nothing for one.
    """
    attempts = driver.gateway.attempts
    state = RequestState.READING if request.kind == RequestKind.READ else RequestState.PLANNING
    if request.id:
        attempt = attempts.running.get(ids.from_text(request.id))
        state = (
            RequestState.COMMITTING
            if attempt is not None and attempt.state == AttemptState.DECIDING
            else RequestState.EXECUTING
        )
    elif not request.read_id:
        request.read_id = f"r{ids.to_text(attempts.new_txn_id(ORACLE_GROUP, request.user))[1:]}"
    age_ms = (driver.now - request.begun_at) * TICK_MS
    statements = request.statements[:STATEMENTS_SHOWN]
    texts = [without_password(statement.sql[:CHARACTERS_SHOWN]) for statement in statements]
    listed = ActiveRequest(request.id or request.read_id, driver.node, request.user, state, age_ms, texts)
    listed.namespaces = tuple([driver.catalog.namespace_for(statement.context.database) for statement in statements])
    listed.plans = [state.bound.labels.outline for state in request.states[:STATEMENTS_SHOWN]]
    listed.rows_read = request.ddl.rows_read if request.ddl else 0
    listed.bytes_read = request.snapshot.access.bytes_read if request.snapshot.access else 0
    listed.rows_written = request.locking.rows_written if request.locking else 0
    return listed


def _transaction(driver: Driver, txn: InteractiveTxn) -> ActiveRequest:
    paused_us = txn.record.waterfall.paused_us
    if txn.txn in driver.gateway.attempts.running:
        state = RequestState.COMMITTING
    else:
        state = RequestState.EXECUTING if txn.is_busy or not paused_us else RequestState.IDLE
    age_ms = (driver.now - txn.begun_at) * TICK_MS
    texts = [sql[:CHARACTERS_SHOWN] for sql in txn.last[:STATEMENTS_SHOWN]]
    listed = ActiveRequest(txn.id, driver.node, txn.user, state, age_ms, texts, rows_written=txn.rows_written)
    listed.namespaces = txn.record.namespaces
    if state == RequestState.IDLE:
        listed.idle_ms = max(0, driver.env.clock_us() - paused_us) // 1_000
    listed.plans = [
        state.bound.labels.outline for state in driver.gateway.statistics.current.get(txn.txn, [])[:STATEMENTS_SHOWN]
    ]
    return listed


def _locks(group: Group, participant: Participant) -> list[TxnLocks]:
    """Lists the locks at one shard: of the transactions that have waited longest, of their blockers, and of the oldest
    others.
    """
    lock_table = participant.locks
    now_ms = group.driver.env.monotonic_ms()
    # Each wait is (blocker, wanted resource), or None if it has just ended.
    waits = {txn: lock_table.blocker_of(txn) for txn in islice(group.lock_waits.waiters, MAX_LISTED_PER_SHARD)}
    listed = [*waits, *(wait[0] for wait in waits.values() if wait)]
    listed += [
        *islice(participant.active, MAX_LISTED_PER_SHARD),
        *islice(participant.state.prepared, MAX_LISTED_PER_SHARD),
    ]
    listed += islice(participant.state.spilled, MAX_LISTED_PER_SHARD)
    reports = []
    for txn in dict.fromkeys(listed):
        held = lock_table.held_by(txn)
        resources = list(islice(held, LOCKS_SHOWN))
        shown = [f"{held[resource].name} on {_describe(participant, resource)}" for resource in resources]
        locks = TxnLocks(ids.to_text(txn), group.group, len(held), shown)
        if wait := waits.get(txn):
            locks.blocker = ids.to_text(wait[0])
            locks.wanted = _describe(participant, wait[1])
            table_id, key = wait[1]
            table = participant.state.engine.table(table_id)
            locks.row_table = table.name if table is not None and key else ""
            locks.waited_ms = now_ms - group.lock_waits.waiters[txn]
            resources.append(wait[1])
        locks.namespaces = tuple([_namespace(participant, resource) for resource in resources])
        reports.append(locks)
    return reports


def _table_locks(driver: Driver) -> Workload:
    """Lists the locks at the shards that this node leads, by table. At each shard, the waiters come first."""
    workload = Workload()
    for group in driver.groups.values():
        if (participant := participant_of(group.machine)) is None:
            continue
        state = participant.state
        room = MAX_TABLE_LOCKS
        seen = set[bytes]()
        for txn in chain(participant.locks.waiting(), participant.active, state.prepared, state.spilled):
            if txn in seen:
                continue
            seen.add(txn)
            locks = _table_locks_of(group, participant, txn)
            room -= 1 + len(locks.tables) + len(locks.blockers)
            if room < 0:
                workload.omitted_locks += 1
                break
            if locks.count or locks.blocker:
                workload.locks.append(locks)
    return workload


def _table_locks_of(group: Group, participant: Participant, txn: bytes) -> TxnLocks:
    lock_table = participant.locks
    held = lock_table.held_by(txn)
    locks = TxnLocks(ids.to_text(txn), group.group, len(held), [])
    for table_id in lock_table.counts_of(txn):
        if (table_lock := _table_lock(participant, table_id, held.get((table_id, b""), Mode.IS))) is not None:
            locks.tables.append(table_lock)
    if (wait := lock_table.blocker_of(txn)) is None:
        return locks
    blocker, resource = wait
    locks.blocker = ids.to_text(blocker)
    locks.blockers = [ids.to_text(other) for other in dict.fromkeys([blocker, *lock_table.holders_against(txn)])]
    table_id, key = resource
    if key:
        locks.tables += _intended_tables(participant, txn)
    elif (mode := dict(lock_table.requested_by(txn)).get(resource)) is not None:
        locks.wanted_table = _table_lock(participant, table_id, mode)
    if (since_ms := group.lock_waits.waiters.get(txn)) is not None:
        locks.waited_ms = group.driver.env.monotonic_ms() - since_ms
        locks.wait_start_ms = group.driver.gateway.host.clock_ms() - locks.waited_ms
    return locks


def _intended_tables(participant: Participant, txn: bytes) -> list[TableLock]:
    """Returns the intention locks that a waiter for rows will get together with them.

    In PostgreSQL it would already hold those, and tools such as django-pglock find a waiter only through its tables.
    """
    intended = [
        _table_lock(participant, table_id, mode)
        for (table_id, key), mode in participant.locks.requested_by(txn)
        if not key and mode in (Mode.IS, Mode.IX)
    ]
    return [table_lock for table_lock in intended if table_lock is not None]


def _table_lock(participant: Participant, table_id: int, mode: Mode) -> TableLock | None:
    """Describes the lock on a table. Returns None for an index, whose id differs in each embedded database."""
    table = participant.state.engine.table(table_id)
    if table is None or table.kind != EntryKind.TABLE:
        return None
    return TableLock(table_oid(table), namespace_of(table.name), mode.name)


def _namespace(participant: Participant, resource: Resource) -> str:
    """Returns the namespace of the table that a locked resource belongs to."""
    table = participant.state.engine.table(entry_id(resource[0]))
    return "" if table is None else namespace_of(table.name)


def _describe(participant: Participant, resource: Resource) -> str:
    """Describes a locked resource, which is (table id, encoded key), in words."""
    table = participant.state.engine.table(entry_id(resource[0]))
    if len(resource[1]) > KEY_BYTES_SHOWN:
        return f"a long key of {describe_lock(table, [])}"
    return describe_lock(table, [] if table is None else key_values(table, resource[1]))
