"""Injects a failure at each step of a two-shard transfer, a snapshot transfer to a lagging replica, and a compaction.

This covers the cases C01-C04, C13, C18, P27 and R25, and R26 for the applies in between. A dying node takes no further
step in the same turn. It loses its unsynced writes, and maybe its engines' newest commits. After its restart, the
cluster must settle and the history must be sound.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.snapshot_transfer import ChunkAck, SnapshotChunk
from tests.sim import coverage
from tests.sim.env.cluster import NODES, SimCluster
from tests.sim.env.network import SimNetwork
from tests.sim.env.timeline import MS, SECOND
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import ACCOUNTS, shard_of
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

SEED = 11
DOWN_FOR = SECOND // 2
CUT_FOR = SECOND // 2  # longer than the timeout for a chunk's answer
LAGGING_NODE = NODES[2]
SMALL = Constants(
    compact_entries=10,
    kept_entries=1,
    journal_segments=1,
    segment_bytes=2_000,
    light_bytes=1,
    chunk_bytes=9_000,
    watermark_every_ms=300,
    rebalance_after_ms=200,
)

Failure = Callable[["CrashPoints", int, int], None]  # (steps, the acting node, the receiver)


class CrashPoints:
    """Counts steps for the time `within`, and fails step `fail_at` (from 1). A dying node falls silent at once."""

    def __init__(self, cluster: SimCluster, fail_at: int, within: int, fail: Failure) -> None:
        self.cluster = cluster
        self.fail_at = fail_at
        self.count = 0
        self.crashing_node = 0
        self._fail = fail
        self._end = cluster.timeline.now + within

    def count_step(self, node: int, peer: int = 0) -> bool:
        """Counts a step, and returns whether it is the failing one."""
        if self.cluster.timeline.now > self._end:
            return False
        self.count += 1
        if self.count == self.fail_at:
            self._fail(self, node, peer)
        return self.count == self.fail_at

    def watch_syncs(self) -> None:
        hash_event = self.cluster.hash_event

        def watched(what: bytes, node: int, data: bytes) -> None:
            hash_event(what, node, data)
            if what == b"sync":
                self.count_step(node)

        self.cluster.hash_event = watched  # type: ignore[method-assign]

    def watch_frames(self, *kinds: type) -> None:
        """Counts frames as steps. With `kinds`, only frames that contain such a message count."""
        for number in NODES:
            process = self.cluster.nodes[number].process
            assert process is not None, "all nodes run"
            assert isinstance(process.network, SimNetwork)
            self._watch_frames_of(number, process.network, kinds)

    def _watch_frames_of(self, number: int, network: SimNetwork, kinds: tuple[type, ...]) -> None:
        send = network.send

        def guarded(peer: int, items: list[tuple[int, Any]]) -> None:
            if not kinds or any(isinstance(message, kinds) for _, message in items):
                self.count_step(number, peer)
            if self.crashing_node != number:
                send(peer, items)

        network.send = guarded  # type: ignore[method-assign]

    def watch_batches_of(self, number: int) -> None:
        """Counts each disk call of the batches that begin a journal segment."""
        journal = self.cluster.nodes[number].journal
        assert journal is not None, "a running node has a journal"

        def on_batch(calls: int) -> None:
            for call in range(calls + 1) if calls > 2 else ():
                if self.count_step(number):
                    journal.last_call = lambda call=call: call  # type: ignore[method-assign,misc]

        journal.on_batch = on_batch  # type: ignore[method-assign]

    def watch_store_syncs_of(self, number: int) -> None:
        stores = self.cluster.nodes[number].stores
        sync = stores.sync

        def watched(group: str, store: Any) -> bool:
            is_current = sync(group, store)
            self.count_step(number)
            return is_current

        stores.sync = watched  # type: ignore[method-assign]

    def kill(self, number: int) -> None:
        self.crashing_node = number
        self.cluster.timeline.at(0, lambda: self._die(number))

    def _die(self, number: int) -> None:
        self.crashing_node = 0
        self.cluster.crash(number)
        self.cluster.timeline.at(DOWN_FOR, lambda: self.cluster.start(number))


def actor_dies(steps: CrashPoints, node: int, peer: int) -> None:
    steps.kill(node)


def receiver_dies(steps: CrashPoints, node: int, peer: int) -> None:
    steps.kill(peer or node)


def link_is_cut(steps: CrashPoints, node: int, peer: int) -> None:
    """Disconnects the two nodes from each other, which also loses the step's frame."""
    cut = {(node, peer), (peer, node)}
    network_faults = steps.cluster.network_faults
    network_faults.cut.update(cut)
    steps.cluster.timeline.at(CUT_FOR, lambda: network_faults.cut.difference_update(cut))


# -- scenarios, which return their number of steps


def transfer(fail_at: int, fail: Failure) -> int:
    simulation = Simulation(SEED, "calm")
    try:
        simulation.set_up()
        shards = simulation.shards
        source = 0
        target = next(a for a in range(ACCOUNTS) if shard_of(a, shards) != shard_of(source, shards))
        moves = [("add", [source, -1]), ("add", [target, 1])]
        simulation.until_committed(moves, NODES[0])  # so the next one does not spend its time waiting for a plan
        simulation.cluster.run(120 * MS)
        # Without a crash, all nodes finish in this time.
        steps = CrashPoints(simulation.cluster, fail_at, 120 * MS, fail)
        steps.watch_syncs()
        steps.watch_frames()
        request = simulation.submit(moves, NODES[0], timeout_ms=3_000)
        settle(simulation)
        assert fail_at or isinstance(request.response, Reply), "the transfer failed without any fault"
        return steps.count
    finally:
        simulation.cluster.close()


def snapshot_for_a_lagging_replica(fail_at: int, fail: Failure) -> int:
    """Restarts a node after the others have compacted the entries that it lacks."""
    simulation = Simulation(SEED, "calm", constants=SMALL)
    try:
        simulation.set_up()
        simulation.cluster.crash(LAGGING_NODE, power=False)
        for number in range(30):
            simulation.until_committed([("add", [number % ACCOUNTS, 1])], NODES[0])
        for step in ("create_if_missing", "drop") * 5:
            simulation.until_committed([(step, ["late"])], NODES[0])
        simulation.cluster.run(5 * SECOND)  # the watermarks advance and the logs are compacted
        simulation.cluster.start(LAGGING_NODE)
        steps = CrashPoints(simulation.cluster, fail_at, 2 * SECOND, fail)
        steps.watch_frames(SnapshotChunk, ChunkAck)
        settle(simulation)
        assert coverage.counted["snapshot of many chunks received"] >= 3, "too few stores were transferred"
        return steps.count
    finally:
        simulation.cluster.close()


def _transfers(simulation: Simulation, count: int) -> None:
    """Submits ten transfers a second."""
    for number in range(count):
        steps = [("add", [number % ACCOUNTS, -1]), ("add", [(number + 1) % ACCOUNTS, 1])]
        simulation.submit(steps, NODES[number % 3], timeout_ms=3_000)
        simulation.cluster.run(100 * MS)


def _until_segments_released(simulation: Simulation) -> None:
    """Submits transfers until the first node releases more journal segments. The node may crash meanwhile."""
    before = _released(simulation)
    for _ in range(10):
        _transfers(simulation, 10)
        if _released(simulation) > before:
            return
    raise AssertionError("no segment was released within a hundred transfers")


def _released(simulation: Simulation) -> int:
    """Returns the number of segments that the first node has released since its start, or 0 while it is down."""
    driver = simulation.cluster.driver(NODES[0])
    return 0 if driver is None else driver.compaction.released


def compaction(fail_at: int, fail: Failure) -> int:
    """Runs transactions while logs are compacted, stores are synced, and segments are begun and released."""
    simulation = Simulation(SEED, "calm", constants=SMALL)
    try:
        simulation.set_up()
        _until_segments_released(simulation)
        steps = CrashPoints(simulation.cluster, fail_at, 2 * SECOND, fail)
        steps.watch_batches_of(NODES[0])
        steps.watch_store_syncs_of(NODES[0])
        _until_segments_released(simulation)
        settle(simulation)
        return steps.count
    finally:
        simulation.cluster.close()


def settle(simulation: Simulation) -> None:
    simulation.cluster.run(2 * SECOND)
    simulation.check_progress()
    simulation.check_history()


Scenario = Callable[[int, Failure], int]
SCENARIOS = [
    (transfer, [actor_dies], 40),
    (snapshot_for_a_lagging_replica, [actor_dies, receiver_dies, link_is_cut], 20),
    (compaction, [actor_dies], 40),
]


def run_scenario(scenario: Scenario, fail_at: int, fail: Failure) -> str:
    """Runs the scenario, and returns a description of its failure or ""."""
    try:
        with coverage.counting():
            scenario(fail_at, fail)
    except Exception as error:  # whatever the code under test raises
        return f"{fail.__name__} at step {fail_at}: {error!r}"
    return ""


@pytest.mark.parametrize(
    ("scenario", "failures", "min_steps", "is_sample"),
    [
        (*SCENARIOS[0], True),
        *(pytest.param(*each, False, marks=pytest.mark.background) for each in SCENARIOS),
    ],
    ids=lambda value: getattr(value, "__name__", "sample" if value is True else ""),
)
def test_the_cluster_survives_a_failure_at_each_step(
    scenario: Scenario, failures: list[Failure], min_steps: int, is_sample: bool
) -> None:
    with coverage.counting():
        steps = scenario(0, actor_dies)
    print(f"{steps} steps, {len(failures)} kinds of failure at each")
    assert steps >= min_steps, "the scenario has too few steps"
    if is_sample:
        cases = list(zip((steps // 4, steps // 2, 3 * steps // 4), itertools.cycle(failures)))
    else:
        cases = list(itertools.product(range(1, steps + 1), failures))
    failed = [failure for fail_at, fail in cases if (failure := run_scenario(scenario, fail_at, fail))]
    assert failed == []
