"""Runs one seed: sets up, sends traffic under faults, heals them, then checks progress and the history."""

from __future__ import annotations

import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from nodes.constants import Constants
from nodes.core import locks
from nodes.core.txn.participant import execution
from nodes.replicas.driver import Driver
from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim import coverage
from tests.sim.checks import dependencies, history, idempotency, quiescence, splits
from tests.sim.checks.monitor import InvariantMonitor
from tests.sim.checks.reference_model import ReferenceModel, Violation, require
from tests.sim.checks.snapshots import SnapshotChecker
from tests.sim.env.cluster import SimCluster, SimProcess
from tests.sim.env.timeline import MS, SECOND
from tests.sim.faults import FAULT_IDS, FAULT_PHASE, PROFILE_BY_DIGIT, PROFILES, RANDOM_PROFILES, FaultInjector
from tests.sim.report import Report
from tests.sim.schedule import EventId, Schedule
from tests.sim.shop.traffic import BUSY_SEEDS, Shop, ShopMix
from tests.sim.tracing import formatting
from tests.sim.tracing.recorder import Recorder
from tests.sim.workloads import expiry, growth, spills
from tests.sim.workloads.historical_reads import HistoricalReads
from tests.sim.workloads.idempotency import IdempotencyWorkload
from tests.sim.workloads.interleavings import Interleavings
from tests.sim.workloads.lists import ListWorkload
from tests.sim.workloads.node_replacement import NodeReplacement
from tests.sim.workloads.operations import (
    ACCOUNTS,
    DDL_KEYS,
    DDL_TABLES,
    SCHEMA,
    Operation,
    OperationMix,
    Steps,
    as_received,
)
from tests.sim.workloads.read_only import ReadOnlyWorkload
from tests.sim.workloads.sessions import SessionWorkload
from tests.sim.workloads.stale_reads import StaleReads
from tests.support.waiting import TIMEOUT_S
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Reply, TxnState, TxnStatus

PROGRESS_WITHIN = 30  # virtual seconds after the faults
MAX_ACTIVE = execution.MAX_ACTIVE
MAX_LOCKS = locks.MAX_LOCKS
READERS = 3
CPU_SECONDS = TIMEOUT_S  # this only ends endless loops, because a run normally takes a few seconds


class Simulation:
    """One run, determined by its seed. `run` raises Violation if an invariant fails."""

    def __init__(
        self, seed: int, profile: str = "", without: Iterable[EventId] = (), constants: Constants | None = None
    ) -> None:
        self.rng = random.Random(f"{seed} {profile}")
        self.profile = (
            profile
            or ("shop" if seed in BUSY_SEEDS or seed in growth.SHOP_SEEDS else PROFILE_BY_DIGIT.get(seed % 10))
            or self.rng.choice(RANDOM_PROFILES)
        )
        assert self.profile in PROFILES, f"profiles: {', '.join(PROFILES)}"
        self.seed, self.shards = seed, self.rng.choice((2, 3))
        self.model = ReferenceModel(self.shards)
        self.monitor = InvariantMonitor(self.model)
        self.operations: list[Operation] = []
        self.max_acknowledged_ts = self.setup_ts = 0  # timestamps
        self.statuses: list[tuple[bytes, TxnStatus]] = []
        self.snapshots = SnapshotChecker(self.model, self.rng)
        self.growth = growth.Growth(self)
        self.cluster = SimCluster(self.rng.getrandbits(64), self.shards, self._on_start, self.profile, constants)
        self.schedule = Schedule(self.cluster.timeline, self.rng, f"{seed} {profile}", without)
        self.model.constants, self.model.timeline = self.cluster.constants, self.cluster.timeline
        self.mix = OperationMix(self.rng, self.shards)
        self.lists = ListWorkload(self)
        self.shop = Shop(self, seed)
        self.idempotency = IdempotencyWorkload(self)
        self.replacement = NodeReplacement(self)
        self.sessions = SessionWorkload(self, f"{seed} {profile}")
        self.readers = ReadOnlyWorkload(self, f"{seed} {profile}")
        self.historical = HistoricalReads(self, f"{seed} {profile}")
        self.stale = StaleReads(self, f"{seed} {profile}")
        self.max_active = self.rng.choice((4_096, 4_096, 2 if self.profile != "shop" else 8))  # 4,096 is rarely met
        # With a limit of 3, many transactions spill their locks.
        self.max_locks = random.Random(f"{seed} {profile} locks").choice((MAX_LOCKS, MAX_LOCKS, MAX_LOCKS, 3))
        self.monitor.poll_periodically(self.cluster)

    def _on_start(self, process: SimProcess) -> None:
        self.monitor.on_start(process)
        self.snapshots.on_start(process)
        self.growth.on_start(process)

    def run(self) -> None:
        execution.MAX_ACTIVE = self.max_active
        locks.MAX_LOCKS = self.max_locks
        try:
            with self.shop.small_pages(), spills.limits(self.seed):
                self._run_phases()
        finally:  # other tests in this process need the real limits
            execution.MAX_ACTIVE = MAX_ACTIVE
            locks.MAX_LOCKS = MAX_LOCKS

    def _run_phases(self) -> None:
        if self.profile == "pairs":
            Interleavings(self).run()
            return
        with self.growth.during_setup():
            self.shop.set_up()
            self.set_up()
        plan_stale = self.idempotency.plan_stale
        begin_reader = self.readers.begin_reader
        faults = FaultInjector(
            self.cluster, self.schedule, self.profile, self._submit_for_fault, plan_stale, begin_reader
        )
        within = int(self.rng.uniform(2, 9) * SECOND)
        self.plan_traffic(self.rng.randint(20, 60), within)
        self.idempotency.plan(self.rng.randint(0, 16), within)
        self.lists.plan(self.rng.randint(8, 20), within)
        self.sessions.plan(12, within)
        self.stale.plan(12, within)
        self.readers.plan(10, within)
        self.shop.plan(within)
        if self.profile == "members":
            self.replacement.plan()
        self.growth.plan(within, faults, self._begin_long_work)
        self.advance(FAULT_PHASE)
        faults.stop()
        self.sessions.is_healed = True
        self.schedule.begin("peace")  # the label seeds the healed phase, so mutant_seeds.json depends on it
        execution.MAX_ACTIVE = MAX_ACTIVE  # after the faults, no request may be refused as busy
        self.check_progress()
        self.sessions.fence_one()
        self.readers.check_fences()
        if self.cluster.constants.rebalance_after_ms <= 1_000:  # longer delays would take too long
            self.wait_until(lambda: quiescence.misplaced_leader(self.cluster.drivers()))
        if self.profile == "late":
            self.schedule.begin("rest")
            self.rng.choice((expiry.light_traffic, expiry.idle))(self)
        self.growth.await_deletions()
        self.schedule.begin("end")
        self.lists.read_final_state()
        self.shop.read_final_state()
        self.snapshots.check_at_end(self.advance)
        self.wait_for_quiescence()
        self.check_history()

    def advance(self, duration: int) -> None:
        self.cluster.run(duration)
        self.monitor.poll(self.cluster.drivers(), self.cluster.lost())

    # -- traffic

    def set_up(self) -> None:
        for sql in SCHEMA:
            self.until_committed([("schema", [sql])])
        self.until_committed([("open", list(range(ACCOUNTS)))])
        self.lists.set_up()
        for name in DDL_TABLES:
            self.until_committed([("create", [name])])
            self.until_committed([("put", [name, key, key % 3]) for key in range(1, DDL_KEYS // 2)])
        self.setup_ts = self.max_acknowledged_ts

    def until_committed(self, steps: Steps, node: int = 0, key: str = "") -> None:
        operation = self._until_answered(steps, node, key)
        require(
            isinstance(operation.response, Reply), "8 progress", f"a request without faults got {operation.response!r}"
        )

    def _until_answered(self, steps: Steps, node: int, key: str) -> Operation:
        operation = self.submit(steps, node or self.rng.choice(self.cluster.members()), timeout_ms=8_000, key=key)
        for _ in range(200):
            self.advance(50 * MS)
            if operation.response is not None:
                break
        return operation

    def plan_traffic(self, count: int, within: int) -> None:
        """Plans most requests in bursts, so that their locks conflict."""
        bursts = [self.rng.randint(0, within) for _ in range(self.rng.randint(3, 8))]
        for _ in range(count):
            when = self.rng.choice(bursts) + self.rng.randint(0, 12 * MS)
            alone = self.rng.random() < 0.25
            request = partial(self._one_request, self.mix.draw())
            self.schedule.at(self.rng.randint(0, within) if alone else when, "request", request)

    def _one_request(self, steps: Steps) -> None:
        if self.historical.maybe_submit(steps):
            return
        rng = self.rng
        operation = self.submit_any(steps)
        if operation.no_retry and rng.random() < 0.5:
            delay = int(rng.choice((rng.uniform(0, 0.02), rng.uniform(0, 2))) * SECOND)
            self.schedule.at(delay, "status of that request", lambda: self.look_up_or_fence(operation))
        step_name, arguments = steps[0]
        for _ in range(READERS if step_name == "add_column" else 0):  # they read the table while it is altered
            scan: Steps = [("scan", arguments[:1])]
            self.schedule.at(rng.randint(0, 20 * MS), "reader", partial(self._one_request, scan))

    def _begin_long_work(self) -> None:
        """Begins a backfill, or else an interactive transaction, which may spill."""
        if self.shop.is_enabled:
            self.submit(ShopMix(self.rng).backfills()[0], self.rng.choice(self.cluster.members()))
        else:
            self.sessions._begin()

    def submit_any(self, steps: Steps) -> Operation:
        rng = self.rng
        timeout_ms = rng.choice((400, 1500, 4000))
        return self.submit(steps, rng.choice(self.cluster.members()), rng.random() < 0.3, timeout_ms)

    def _submit_for_fault(self, node: int, steps: Steps) -> None:
        """Submits a request for a fault. Empty `steps` mean a random request."""
        self.mix.entry_id = FAULT_IDS // 2 + 100 * self.schedule.event_id()
        self.submit(steps or self.mix.draw(), node, False, self.rng.choice((400, 1500, 4000)))

    def submit(
        self,
        steps: Steps,
        node: int,
        no_retry: bool = False,
        timeout_ms: int = 4_000,
        key: str = "",
        locked: Any = None,
    ) -> Operation:
        """Submits a request. If `locked` is None, a random draw decides whether it reads under locks."""
        if locked is None:
            locked = self.rng.random() < 0.3
        operation = Operation(len(self.operations), steps, node, no_retry, locked, timeout_ms, key=key)
        operation.start_ts = self.max_acknowledged_ts
        return self.send(operation)

    def send(self, operation: Operation, priority: bytes = b"") -> Operation:
        operation.begun_at = self.cluster.timeline.now
        self.operations.append(operation)
        node = operation.node
        request = operation.request
        self.monitor.by_statements[id(request.statements)] = operation
        process = self.cluster.nodes[node].process
        if process is None:
            return operation

        def response(reply: Reply | StoreError) -> None:
            reply = as_received(reply)
            operation.response = reply
            operation.responded_at = self.cluster.timeline.now
            operation.end_ts = max(self.max_acknowledged_ts, self.model.max_commit_ts)
            self.cluster.log_event(f"request {operation.number} gets {formatting.answer(reply)}", node, "<")
            self.historical.on_response(operation, reply)
            self.stale.on_response(operation, reply)
            if isinstance(reply, Reply):
                self.max_acknowledged_ts = max(self.max_acknowledged_ts, reply.commit_ts, reply.ts)

        def begin() -> None:
            driver = process.driver
            assert driver is not None, "a running node has a driver"
            self.cluster.log_event(operation.title, node, ">")
            driver.gateway.submit(request, 0, operation.no_retry, priority, lambda name: None, response)
            driver.wake()

        process.execute(begin)
        return operation

    # -- statuses and fences

    def look_up_or_fence(self, operation: Operation) -> None:
        if operation.txns:
            self.look_up_status(operation.txns[-1], self.rng.random() < 0.7, self.rng.choice(self.cluster.members()))

    def look_up_status(self, txn: bytes, fence: bool, node: int) -> list[TxnStatus | StoreError]:
        responses: list[TxnStatus | StoreError] = []
        process = self.cluster.nodes[node].process
        if process is None:
            return responses

        was_committed = txn in self.model.committed

        def callback(response: TxnStatus | StoreError) -> None:
            responses.append(response)
            name = f"{'fence' if fence else 'status'} of {formatting.txn_name(txn)}"
            self.cluster.log_event(f"{name} gets {formatting.answer(response)}", node, "<")
            if isinstance(response, TxnStatus):
                self._record_status(txn, response, fence, was_committed)

        def send(driver: Driver) -> None:
            driver.gateway.rpc.txn_status(ids.to_text(txn), fence, 3_000, callback)
            driver.wake()

        process.execute(lambda: send(process.driver))  # type: ignore[arg-type]
        return responses

    def _record_status(self, txn: bytes, status: TxnStatus, fence: bool, was_committed: bool) -> None:
        self.statuses.append((txn, status))
        done = status.state in (TxnState.COMMITTED, TxnState.ABORTED, TxnState.EXPIRED)
        require(
            done or (not fence and not was_committed), "3 one decision", f"{txn.hex()} has ended but is {status.state}"
        )
        history.check_status(self.model, txn, status)

    # -- the end

    def check_progress(self) -> None:
        self.growth.settle()
        self.wait_until(self.replacement.pending_reason)
        self.wait_for_quiescence()
        members = self.cluster.members()
        for node in members:
            self.until_committed([("add", [a, 1]) for a in range(ACCOUNTS)])
            self.until_committed([("sum", [])])
            for operation in self.operations:
                is_assigned = members[operation.number % len(members)] == node
                if is_assigned and operation.txns and not isinstance(operation.response, Reply):
                    self._resolve_status(operation, node)
        self.stale.check_follower_reads()
        self.historical.check_follower_reads()
        self.wait_for_quiescence()

    def full_nodes(self) -> list[int]:
        """Returns the nodes that have a replica of every live shard."""
        live = {ids.group_code(name) for name in self.model.live_shards()}
        lacking = [driver.node for driver in self.cluster.drivers() if not driver.groups.keys() >= live]
        return [node for node in self.cluster.members() if node not in lacking]

    def wait_for_quiescence(self) -> None:
        targets = self._chosen_slots()
        self.wait_until(lambda: quiescence.unsettled(self.cluster.drivers(), targets))

    def wait_until(self, pending_reason: Callable[[], str], step: int = SECOND // 4) -> None:
        """Runs until `pending_reason` returns "", for at most PROGRESS_WITHIN seconds."""
        waited = 0.0
        while reason := pending_reason():
            require(waited < PROGRESS_WITHIN, "8 progress", f"after {waited} s: {reason}")
            self.advance(step)
            waited += step / SECOND

    def _resolve_status(self, operation: Operation, node: int) -> None:
        """Asks for the operation's status, and asks again if an earlier fault still makes the node restart."""
        responses = list[TxnStatus | StoreError]()
        contacted = None

        def pending_reason() -> str:
            nonlocal responses, contacted
            if not responses and contacted is not self.cluster.nodes[node].process:
                contacted = self.cluster.nodes[node].process
                responses = self.look_up_status(operation.txns[-1], False, node)
            return "" if responses else "a status request has no answer"

        self.wait_until(pending_reason, 20 * MS)
        require(isinstance(responses[0], TxnStatus), "8 progress", f"no status after the faults: {responses}")

    def _chosen_slots(self) -> dict[str, int]:
        """Returns each group's highest applied slot. Watermarks keep adding entries, so zero lag is no usable goal."""
        return {group: len(log) for group, log in self.model.logs.items()}

    def check_history(self) -> None:
        dependencies.check(self.operations)
        self.check_logs()
        history.check_existence(self.model, self.operations, self.setup_ts)
        history.SerialRun(self.model, self.operations, self.setup_ts).run()
        self.shop.check()
        self.check_engines()

    def check_logs(self) -> None:
        history.check_responses(self.model, self.operations)
        splits.check_routes(self.operations)
        idempotency.check(self.model, self.idempotency.key_histories, self.cluster.constants.outcomes_kept_ms)
        for txn, status in self.statuses:
            history.check_status(self.model, txn, status)
        history.check_atomicity(self.model)

    def check_engines(self) -> None:
        for driver in self.cluster.drivers():
            for replica in driver.groups.values():
                if not replica.stopped:
                    replica.flush()
        for number in self.cluster.members():
            node = self.cluster.nodes[number]
            for group, engine in sorted(node.stores.live.items()):
                if isinstance(engine, SqliteEngine) and group not in self.model.deleted:
                    history.check_engine(self.model.shards[group], engine, f"n{number} {group}")


def _on_alarm(number: int, frame: object) -> None:
    raise Violation("8 progress", f"the run exceeded {CPU_SECONDS} s of CPU time: a turn probably loops forever")


def simulate(
    seed: int, profile: str = "", without: frozenset[EventId] = frozenset(), recorder: Recorder | None = None
) -> Report:
    """Runs one seed. A failed assertion in the cores also counts as a violation."""
    signal.signal(signal.SIGVTALRM, _on_alarm)
    with coverage.counting() as reached:
        simulation = Simulation(seed, profile, without)
        if recorder is not None:
            recorder.attach(simulation)
        report = _simulate(simulation, Report(seed, profile, simulation.profile, without))
        report.reached = Counter(reached)
    return report


def _simulate(simulation: Simulation, report: Report) -> Report:
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_SECONDS)
    try:
        simulation.run()
    except Violation as violation:
        report.invariant, report.violation = violation.invariant, str(violation)
    except Exception as error:  # whatever the code under test raises
        report.invariant = f"raised {type(error).__name__}"
        report.violation = f"{error!r}"
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        report.trace = simulation.cluster.trace.hexdigest()
        report.committed = len(simulation.model.committed)
        report.events = simulation.schedule.events
        report.ended_at = simulation.cluster.timeline.now
        simulation.cluster.close()
    return report
