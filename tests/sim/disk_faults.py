"""Injects the disk and store faults of the profile "disk" (faults.py).

At most one node at a time has a damaged journal. This profile replaces no nodes, so `stop` repairs the journal. Faults
that can hit several nodes at once (power loss, a full disk, a failed sync) preserve synced data.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from nodes.storage.reserve import LOW_BYTES
from tests.sim.cluster import Cluster, SimNode
from tests.sim.disk import SimDisk
from tests.sim.journal import draw_flip, draw_segment
from tests.sim.operations import Steps
from tests.sim.timeline import SECOND
from txstore.protocol import ids


class DiskFaults:
    """A mixin for `Faults`."""

    cluster: Cluster
    rng: random.Random
    is_over: bool
    _damaged: set[str]  # groups
    _any: Callable[[], int]
    _later: Callable[[float, float, Callable[[], None]], None]
    _ask_later: Callable[[float, float, Callable[[], tuple[int, Steps]]], None]

    def _node(self) -> SimNode:
        return self.cluster.nodes[self._any()]

    def _nodes(self) -> list[SimNode]:
        return [self.cluster.nodes[number] for number in self.cluster.here()]

    def flip_bit(self) -> None:
        """Crashes a node and flips a synced bit. The node must refuse to start until the bit is restored."""
        self._damage_journal(lambda disk: draw_flip(disk, self.rng), lambda disk, place: disk.flip(*place))

    def lose_segment(self) -> None:
        """Removes a segment, as a file system repair might, and restores it later."""
        self._damage_journal(lambda disk: draw_segment(disk, self.rng), SimDisk.take_away)

    def _damage_journal(self, draw: Callable[[SimDisk], Any], damage: Callable[[SimDisk, Any], None]) -> None:
        node = self._node()
        if any(each.disk.is_damaged for each in self.cluster.nodes.values()):
            return
        self.cluster.crash(node.number)
        place = draw(node.disk)
        if not place or node.life is not None:
            self._start_later(node, 0.1, 1)
            return
        damage(node.disk, place)
        self.cluster.say(f"its journal is damaged: {place}", node.number)
        self._start_later(node, 0.01, 0.5)

        def mend() -> None:
            node.disk.restore()
            self.cluster.say("its journal is restored", node.number)
            self.cluster.start(node.number)

        self._later(0.6, 3, mend)

    def fail_call(self) -> None:
        """Makes the next write or sync fail. The lost data may only become visible after a power loss."""
        node = self._node()
        node.disk.fails = self.rng.choice(("write", "sync", "sync"))
        self.cluster.say(f"the next {node.disk.fails} will fail", node.number)
        if self.rng.random() < 0.5:
            node.disk.start_dies_in = self.rng.randint(0, 2)
        for _ in range(self.rng.randint(0, 2)):
            self._later(0.05, 3, lambda: self._power_off(node))

    def _power_off(self, node: SimNode) -> None:
        if not self.is_over:
            self.cluster.crash(node.number, power=True)
            self._start_later(node, 0.01, 1)

    def power_off(self) -> None:
        """Cuts the power of one node or of all nodes. The next start may crash too."""
        for node in self._nodes() if self.rng.random() < 0.4 else [self._node()]:
            self._power_off(node)
            if self.rng.random() < 0.4:
                node.disk.start_dies_in = self.rng.randint(0, 5)

    def cut_power(self) -> None:
        """Cuts the power during a write and soon again, because each start must be able to read what the last left."""
        node = self._node()
        node.disk.aim = self.rng.choice(("batch", "large", "large", "segment", "release", "release"))
        self.cluster.say(f"the power will fail at the next {node.disk.aim}", node.number)
        for _ in range(self.rng.randint(0, 3)):
            self._later(0.3, 3, lambda: self._power_off(node))

    def fill_disk(self) -> None:
        """Lets a disk run low, then fill up, and then have room again."""
        node = self._node()
        node.disk.free = self.rng.randrange(LOW_BYTES)
        self.cluster.say("its disk runs low", node.number)
        self._later(0, 2, lambda: self._fill(node))
        self._later(1, 4, node.disk.make_room)

    def _fill(self, node: SimNode) -> None:
        if node.disk.free < LOW_BYTES and not self.is_over:
            node.disk.room = self.rng.choice((0, self.rng.randrange(3_000)))
            self.cluster.say(f"its disk has {node.disk.room} bytes left", node.number)

    def slow_syncs(self) -> None:
        node = self._node()
        node.disk.sluggish = int(self.rng.uniform(0.2, 3) * SECOND)
        self.cluster.say(f"syncs take {node.disk.sluggish / SECOND:.2f} s at most", node.number)
        self._later(0.5, 4, node.disk.be_quick)

    def lose_engine(self) -> None:
        """Sends requests first, so that the store has unsynced commits to lose."""
        for _ in range(6):
            self._ask_later(0, 0.3, lambda: (self._any(), []))
        self._later(0.1, 0.6, self._lose_engine)

    def _lose_engine(self) -> None:
        """Reverts a running replica's store. A leader gets an error, but a shard's follower may not notice."""
        node = self._node()
        driver = node.life.driver if node.life is not None else None
        if driver is None or self.is_over:
            return
        kinds = self.rng.choice(("s", "sc"))
        groups = [each for each in driver.groups.values() if each.group[0] in kinds and not each.stopped]
        if not groups:
            return
        group = self.rng.choice(groups)
        # A coordinator would serve old data until its next batch, so it always gets an error, as SQLite would give.
        is_told = bool(group.log.leads) or group.group[0] == "c" or self.rng.random() < 0.3
        if not node.stores.lose(group.group, is_told):
            return
        how = "gets an error" if is_told else "does not notice"
        self.cluster.say(f"the store of {group.group} falls back, its replica {how}", node.number)
        self._later(1, 5, lambda: self._restart(node))
        if not is_told and self.rng.random() < 0.8:  # the replica must notice before it leads
            self._give(group.group, node)

    def damage_store(self) -> None:
        """Damages a store, which the cluster must repair by itself.

        Each group is hit at most once in a run, because data that only one store holds cannot be recovered.
        """
        node = self._node()
        groups = sorted({*node.stores.durable} - self._damaged)
        if groups and node.stores.damage(group := self.rng.choice(groups)):
            self._damaged.add(group)
            self.cluster.say(f"the store of {group} is damaged", node.number)
            for _ in range(3):
                self._ask_later(0, 0.5, lambda: (node.number, []))

    def _give(self, group: str, heir: SimNode) -> None:
        """Hands the group over to `heir`, and sends that node many requests meanwhile."""
        code = ids.group_code(group)
        for driver in self.cluster.drivers():
            replica = driver.groups.get(code)
            if replica is not None and replica.served_epoch:
                replica.hand_over(heir.number)
                driver.wake()
        for _ in range(8):
            self._ask_later(0, 0.5, lambda: (heir.number, []))

    def _restart(self, node: SimNode) -> None:
        """Restarts a node with a lost store, as an operator would."""
        if node.stores.lost:
            self.cluster.crash(node.number, power=False)
            self._start_later(node, 0.01, 0.3)

    def _start_later(self, node: SimNode, least: float, most: float) -> None:
        self.cluster.start_later(node, self.rng.uniform(least, most))

    def mend_disks(self) -> None:
        for node in self.cluster.nodes.values():
            node.disk.heal()
            node.stores.mend()
            if node.stores.lost:
                self.cluster.crash(node.number, power=False)
