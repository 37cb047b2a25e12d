"""Runs three nodes with the real driver in a simulated environment, and starts, crashes and pauses them.

A process can crash alone or with its machine. It also exits after a failed disk call or the loss of a store. A node
with a damaged journal or a full disk stays down until that is repaired.

*Invariants*: synced data survives a crash, and the disk and the stores decide what else does. A paused node gets no
events or ticks, and then gets its whole backlog at once. The seed determines the entire history.
"""

from __future__ import annotations

import hashlib
import logging
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from nodes.constants import Constants
from nodes.core.bootstrap import BootCount, ClusterIdentity, placed
from nodes.core.disk_space import DiskSpace
from nodes.core.engine import StoreBlocked
from nodes.core.locality import Locality, initial_placement
from nodes.core.membership import ClusterMembership
from nodes.core.replicated_log import TICK_MS, Timing
from nodes.messages import NODE_CODE, RecoveryPoint, SegmentBoundaries, encode_record, peer_codec
from nodes.replicas.compaction import read_records
from nodes.replicas.driver import Driver
from nodes.runtime.node import DISK_TICKS
from nodes.sql.shard_map import ShardMap
from nodes.storage.reserve import LOW_BYTES
from tests.sim.checks.reference_model import Violation, require
from tests.sim.coverage import count
from tests.sim.env.disk import Crashed, SimDisk
from tests.sim.env.journal import SimJournal, WriteHistory
from tests.sim.env.network import NetworkFaults, SimNetwork
from tests.sim.env.runtime import Clock, SimEnvironment
from tests.sim.env.stores import SimStores
from tests.sim.env.timeline import MS, SECOND, Timeline
from tests.support import embedded_postgres
from txstore.errors import Corrupt


def draw_constants(rng: random.Random, profile: str) -> Constants:
    """Usually draws limits so small that logs and journals are compacted within a run.

    In the profile "late", outcomes expire too. In "disk", new segments begin often.
    """
    expires = profile == "late"
    is_disk = profile == "disk"
    if rng.random() < 0.2 and not expires and not is_disk:
        return Constants()
    return Constants(
        compact_entries=rng.choice((10, 40)),
        kept_entries=rng.choice((1, 5, 20)),
        journal_segments=rng.choice((1, 3)),
        segment_bytes=2_000 if is_disk else rng.choice((2_000, 20_000)),
        light_bytes=rng.choice((1, 1_000, 10_000)),
        watermark_every_ms=300 if expires else rng.choice((300, 3_000)),
        rebalance_after_ms=rng.choice((200, 1_000, 5_000)),
        txn_age_max_ms=12_000,
        outcomes_kept_ms=(kept_ms := rng.choice((12_000, 12_000, 12_000, 30_000) if expires else (12_000, 30_000))),
        txn_timeout_ms=kept_ms // 2,
        history_kept_ms=rng.choice((1_000, 10_000)),
    )


def draw_timing(rng: random.Random, often_small: bool) -> Timing:
    """Sometimes draws messages so small that a new leader needs several pages to learn the accepted entries."""
    if rng.random() > (0.8 if often_small else 0.3):
        return Timing()
    return Timing(max_batch_bytes=rng.choice((300, 2_000)), max_inflight_bytes=rng.choice((1_000, 20_000)))


if TYPE_CHECKING:
    from tests.sim.tracing.recorder import Recorder

NODES = (1, 2, 3)
CLUSTER_ID = b"simulated cluster"

_null_logger = logging.getLogger("tests.sim")
_null_logger.addHandler(logging.NullHandler())
_null_logger.propagate = False


def recovery_point_in(records: dict[int, list[Any]]) -> RecoveryPoint:
    return [RecoveryPoint(), *(each for each in records.get(NODE_CODE, []) if isinstance(each, RecoveryPoint))][-1]


class SimProcess:
    """One process of a node, from its start to its crash."""

    def __init__(self, node: SimNode) -> None:
        self.node = node
        self.has_exited = False
        self.is_paused = False
        self.driver: Driver | None = None
        self.network: SimNetwork | None = None
        self._backlog: list[Callable[[], None]] = []
        # ticks in the next wake-up; the journal's ticket after the last one
        self._steps = 1
        self._ticket = -1

    def execute(self, callback: Callable[[], None]) -> None:
        if self.has_exited:
            return
        if self.is_paused:
            self._backlog.append(callback)
            return
        try:
            callback()
        except Violation:
            raise
        except Exception as error:  # a node exits on an unexpected error
            if not self.node.stores.lost:
                raise
            count("process ended by a lost engine")
            self.node.cluster.end(self, f"{error!r}")

    def later(self, delay: int, callback: Callable[[], None]) -> None:
        """Stands for work that takes time. In lockstep it takes none."""
        self.set_timer(delay, callback)

    def set_timer(self, delay: int, callback: Callable[[], None]) -> None:
        self.node.cluster.timeline.at(delay, lambda: self.execute(callback))

    def tick(self) -> None:
        """Drops the ticks during a pause, as the timer of a stopped process does (nodes/runtime/ticker.py)."""
        if self.has_exited:
            return
        assert self.node.journal is not None, "a running node has a journal"
        for _ in range(self._steps if not self.is_paused else 0):
            self.execute(self._tick)
        before = self._ticket
        self._ticket = self.node.journal.ticket
        beat = self.node.cluster.timing.heartbeat
        self._steps = beat - self.driver.now % beat if self._ticket == before and self.driver is not None else 1
        self.node.cluster.timeline.at(TICK_MS * MS * self.node.tick_factor * self._steps, self.tick)

    def _tick(self) -> None:
        assert self.driver is not None, "a running node has a driver"
        if self.driver.now % DISK_TICKS == 0:
            assert self.node.journal is not None, "a running node has a journal"
            space = DiskSpace("little is free", is_blocked=True) if self.node.disk.free < LOW_BYTES else DiskSpace()
            if self.node.scripted_space is None:  # the faults of the seeds concern one node, which tells no other
                self.driver.disk.update(space, self.node.journal.write_error)
            else:
                self.driver.check_disk(self.node.scripted_space, self.node.journal.write_error)
        self.driver.tick()

    def resume(self) -> None:
        self.is_paused = False
        backlog = self._backlog
        self._backlog = []
        for callback in backlog:
            self.execute(callback)


class SimNode:
    """The parts of a node that survive a crash: its disk, stores, clock and boot number."""

    def __init__(self, cluster: SimCluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.rng = random.Random(cluster.rng.getrandbits(64))
        self.clock = Clock(cluster.timeline, self.rng)
        self.disk = SimDisk(self.rng)
        self.write_history = WriteHistory()
        self.scripted_space: DiskSpace | None = None  # a script says what the node finds when it checks its disk
        self.stores = SimStores(self.rng, lambda: self.disk.space_left > 0)
        self.boot = 0
        self.tick_factor = 1  # slows the timer by this factor, to expose code that relies on time alone
        self.process: SimProcess | None = None
        self.journal: SimJournal | None = None

    def start(self) -> None:
        """Starts a process. The node stays down if its disk prevents that."""
        assert self.process is None, "the node is already running"
        self.rng.seed(f"{self.cluster.seed} {self.number} {self.cluster.timeline.now}")
        process = SimProcess(self)
        try:
            journal = SimJournal(process, self.disk, self.write_history, self.rng)
            found = journal.read()
        except Corrupt as error:
            self._refuse(f"{error}")
            return
        except OSError:
            self._wait_for_space()
            return
        except Crashed:
            self.cluster.log_event("dies while it starts", self.number, "X")
            count("death during a start")
            self.disk.lose_power()
            self.cluster.start_later(self, 0.1)
            return
        self.disk.crash_after = -1
        require(not self.disk.is_damaged, "7 durable journal", f"n{self.number} started without noticing the damage")
        try:
            self._open(process, journal, read_records(found))
        except StoreBlocked:  # there is no room to replace a damaged store
            self.crash(power=False)
            self._wait_for_space()

    def _wait_for_space(self) -> None:
        self.cluster.log_event("cannot start: its disk is full", self.number, "X")
        count("start refused by a full disk")
        self.cluster.start_later(self, 0.5)

    def _refuse(self, message: str) -> None:
        require(self.disk.is_damaged, "7 readable journal", f"n{self.number} cannot start: {message}")
        self.cluster.log_event(f"cannot start: {message}", self.number, "X")
        count("missing segment detected at the start" if self.disk.missing else "bit flip detected at the start")

    def _open(self, process: SimProcess, journal: SimJournal, records: dict[int, list[Any]]) -> None:
        self.boot += 1
        self.process = process
        self.journal = journal
        point = recovery_point_in(records)
        boundaries = [record for record in records.pop(NODE_CODE, []) if isinstance(record, SegmentBoundaries)]
        env = SimEnvironment(process, random.Random(self.rng.getrandbits(64)))
        network = process.network = SimNetwork(process, self.rng)
        process.driver = Driver(
            self.number,
            self.cluster.cluster_identity,
            self.boot,
            records,
            self.stores,
            env,
            journal,
            network,
            _null_logger,
            timing=self.cluster.timing,
            constants=self.cluster.constants,
            node_records=lambda: [encode_record((NODE_CODE, BootCount(self.boot)))],
            boundaries=boundaries[-1].boundaries if boundaries else [],
            locality=self.cluster.localities.get(self.number),
        )
        if self.cluster.records_recovery_points:
            process.driver.recovery_points.start(point)
        self.cluster.on_start(process)
        process.later(self.rng.randint(0, TICK_MS * MS), process.tick)

    def crash(self, power: bool) -> None:
        """Ends the process. With `power`, the machine loses power too."""
        if self.process is None:
            return
        assert self.journal is not None, "a running node has a journal"
        self.process.has_exited = True
        self.process = None
        self.journal.crash()
        if power:
            self.disk.lose_power()
        self.stores.crash()


class SimCluster:
    """A simulated cluster. It calls `on_start` for each new process before that process handles any event."""

    records_recovery_points = False  # their messages would disturb the tests that count or script messages

    def __init__(
        self,
        seed: int,
        shards: int,
        on_start: Callable[[SimProcess], None],
        profile: str = "",
        constants: Constants | None = None,
        initial: tuple[int, ...] = NODES,
        localities: dict[int, Locality] | None = None,
    ) -> None:
        embedded_postgres.empty()
        self.seed = seed
        self.rng = random.Random(seed)
        self.timeline = Timeline()
        self.network_faults = NetworkFaults()
        self.on_start = on_start
        self.localities = localities or {}  # a node reads its own when it starts; the default is a host for each
        chunk_bytes = random.Random(f"{seed} chunks").choice((3_000, 30_000, 256 << 10))
        drain_ms = random.Random(f"{seed} drain").choice((1, 1_000, 60_000))
        drawn = msgspec.structs.replace(
            draw_constants(self.rng, profile),
            chunk_bytes=chunk_bytes,
            interactive_idle_ms=3_000,
            drain_timeout_ms=drain_ms,
        )
        self.constants = constants or drawn
        self.timing = draw_timing(self.rng, often_small=profile == "turnover")
        places = {n: self.localities.get(n, Locality(f"n{n}")) for n in initial}
        self.cluster_identity = placed(
            ClusterIdentity(CLUSTER_ID, {n: b"i%d" % n for n in initial}, shards, len(NODES)), places
        )
        self.trace = hashlib.blake2b(digest_size=16)
        self.recorder: Recorder | None = None
        self.decommissioned: set[int] = set()
        self.nodes = {number: SimNode(self, number) for number in initial}
        for node in self.nodes.values():
            node.start()

    # -- callbacks from the network and the disks

    def hash_event(self, kind: bytes, node: int, data: bytes) -> None:
        self.trace.update(b"%s %d %d " % (kind, self.timeline.now, node))
        self.trace.update(data)

    def on_membership(self, process: SimProcess, membership: ClusterMembership) -> None:
        """Shuts a node down for good when it learns that it was removed."""
        if process.node.number in membership.removed:
            process.later(0, lambda: self.decommission(process.node.number))

    def add(self, number: int) -> None:
        """Starts a new node, which waits to be added to the cluster."""
        self.nodes[number] = SimNode(self, number)
        self.log_event("is new", number, "^")
        self.nodes[number].start()

    def members(self) -> list[int]:
        """Returns the nodes that clients may use: those that have joined and are not decommissioned."""
        return [
            number
            for number, node in self.nodes.items()
            if number not in self.decommissioned and self._has_joined(node)
        ]

    def _has_joined(self, node: SimNode) -> bool:
        driver = node.process.driver if node.process is not None else None
        return node.number in self.cluster_identity.incarnations or (driver is not None and driver.is_ready)

    def initial_groups(self) -> list[str]:
        return list(initial_placement(len(NODES), self.cluster_identity.shards, len(NODES)))

    def shards(self) -> ShardMap:
        """Returns the map with all splits that a running node knows."""
        retired = {shard for driver in self.drivers() for shard in driver.shards.retired}
        return ShardMap(self.cluster_identity.shards, tuple(sorted(retired)))

    def decommission(self, number: int) -> None:
        """Takes the node and its data away for good."""
        self.crash(number)
        self.decommissioned.add(number)

    def log_event(self, message: str, node: int = 0, sign: str = "*") -> None:
        """Adds a line to the chart (see `ChartEvent` in recorder.py)."""
        if self.recorder is not None:
            self.recorder.log_event(message, node, sign)

    def log_sync(self, node: int, batch: list[bytes]) -> None:
        if self.recorder is not None:
            self.recorder.syncs(node, batch)

    def post(self, delay: int, sender: int, peer: int, data: bytes, label: str = "") -> None:
        """Schedules the delivery of a frame. `label` labels this copy in the chart."""
        sent = self.timeline.now
        self.timeline.at(delay, lambda: self._deliver(sender, peer, data, sent, label))

    def log_drop(self, sender: int, peer: int, items: list[tuple[int, Any]], reason: str) -> None:
        if self.recorder is not None:
            self.recorder.on_lost(sender, peer, items, reason)

    def _deliver(self, sender: int, peer: int, data: bytes, sent: int, label: str) -> None:
        process = self.nodes[peer].process
        if process is None or (sender, peer) in self.network_faults.cut:
            if self.recorder is not None:
                reason = "lost: cut off" if process is not None else f"lost: n{peer} is down"
                self.recorder.on_lost(sender, peer, peer_codec.decode(data), reason)
            return
        if self.recorder is not None:
            self.recorder.on_delivered(sender, peer, data, sent, label)
        driver = process.driver
        assert driver is not None, "a running node has a driver"
        assert process.network is not None, "a running node has a network"
        accepted_messages = process.network.known.accepted_messages
        process.execute(
            lambda: driver.receive(sender, accepted_messages(sender, b"i%d" % sender, peer_codec.decode(data)))
        )

    # -- starts, crashes and pauses

    def rng_for(self, number: int) -> random.Random:
        """Returns a generator that depends only on the seed, the node and the time (see schedule.py)."""
        return random.Random(f"{self.seed} {number} {self.timeline.now}")

    def crash(self, number: int, power: bool | None = None) -> None:
        """Crashes a node. `power` says whether its machine loses power, and None decides that at random."""
        if self.nodes[number].process is None:
            return
        rng = self.rng_for(number)
        if power is None:
            power = rng.random() < 0.6
        self.log_event("crashes and loses power" if power else "crashes", number, "X")
        self.hash_event(b"crash", number, b"")
        self.nodes[number].crash(power)
        for other, node in self.nodes.items():
            if other != number and node.process is not None and rng.random() < 0.7:
                self._lose_peer(node.process, number, rng.randint(100, 20 * MS))

    def _lose_peer(self, process: SimProcess, peer: int, delay: int) -> None:
        driver = process.driver
        assert driver is not None, "a running node has a driver"
        process.later(delay, lambda: driver.on_peer_lost(peer))

    def crash_soon(self, number: int) -> None:
        """Schedules a crash after the current turn. The turn's messages may or may not be sent first."""
        process = self.nodes[number].process
        rng = self.rng_for(number)
        down_for = int(rng.uniform(0.05, self.network_faults.down_for) * SECOND)

        def crash() -> None:
            if process is not None and not process.has_exited:
                self.crash(number)
                self.timeline.at(down_for, lambda: self.start(number))

        self.timeline.at(rng.choice((0, 0, 1000, rng.randint(0, 30 * MS))), crash)

    def end(self, process: SimProcess, message: str) -> None:
        """Lets the process exit by itself, and restarts it later."""
        number = process.node.number
        self.log_event(f"ends: {message}", number, "X")
        if not process.has_exited:
            self.crash(number, power=False)
            rng = self.rng_for(number)
            self.start_later(process.node, rng.choice((0.01, rng.uniform(0.05, 3))))

    def start_later(self, node: SimNode, seconds: float) -> None:
        self.timeline.at(int(seconds * SECOND), lambda: self.start(node.number))

    def start(self, number: int) -> None:
        if self.nodes[number].process is None and number not in self.decommissioned:
            self.log_event("starts", number, "^")
            self.nodes[number].start()

    def pause(self, number: int, duration: int) -> None:
        process = self.nodes[number].process
        if process is not None and not process.is_paused:
            self.log_event(f"is paused for {duration / SECOND:.2f} s", number)
            process.is_paused = True
            self.timeline.at(duration, process.resume)

    def driver(self, number: int) -> Driver | None:
        """Returns the node's driver, or None while the node is down."""
        process = self.nodes[number].process
        return None if process is None else process.driver

    def drivers(self) -> list[Driver]:
        return [driver for driver in map(self.driver, self.nodes) if driver is not None]

    def lost(self) -> set[tuple[int, str]]:
        """Returns (node, group) for each store that is lost or damaged."""
        return {
            (number, group)
            for number, node in self.nodes.items()
            for group in (*node.stores.lost, *node.stores.damaged)
        }

    def run(self, duration: int) -> None:
        self.timeline.run_until(self.timeline.now + duration)

    def close(self) -> None:
        for node in self.nodes.values():
            node.stores.close()
