"""Splits shards, adds and removes nodes, and moves replicas, in the seeds from 500,000,000 on.

These seeds have all the profiles and workloads of the others. A step of a split or a move is too short for random
faults and requests to meet it often, so *traps* wait for the steps, and then set off a fault or a burst of requests.

The balancer splits no shard while a replica is down. Most requests therefore go straight to the shard's leader, as if
the balancer's view were outdated. After the faults, every split must have happened, and the balancer must come to rest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from nodes.replicas.group import Group
from tests.sim.checks import splits
from tests.sim.env.cluster import NODES, SimProcess
from tests.sim.env.timeline import MS, SECOND
from tests.sim.faults import FaultInjector
from txstore.protocol import ids
from txstore.protocol.placement import BalancerOrder, ChangeSettings, MoveReplica, PlacementView, SplitShard

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SEEDS = range(500_000_000, 1_000_000_000)
SHOP_SEEDS = SEEDS[19::20]  # these have the profile "shop"
# The steps are methods of Splitter and of Group.
SPLIT_STEPS = ("_begin", "_on_copied", "_request_drain", "_on_drained", "_propose", "_on_sealed", "_install")
MOVE_STEPS = ("reconfigure", "_adopt_members", "replace", "transfer_leadership", "stop")
SETTINGS = (("dead_after_s", 1), ("dead_after_s", 2), ("is_paused", 1), ("copy_bytes_per_s", 500_000), ("replicas", 4))
RETRY_INTERVAL = 200 * MS
SHORT_RETENTION_MS = 12_000  # no run waits for a longer one


class Growth:
    """Does nothing in other seeds."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.model = simulation.model
        self.rng = simulation.rng
        self.is_enabled = simulation.seed in SEEDS
        self._faults: FaultInjector | None = None
        self._long_work: Callable[[], None] | None = None
        self._is_over = False
        self._splitting: list[str] = []
        self._traps: dict[tuple[str, str], list[Callable[[int], None]]] = {}  # by group and step
        self._view: PlacementView | None = None

    # -- the phases of a run

    @contextmanager
    def during_setup(self) -> Iterator[None]:
        """All requests of the setup must succeed, although a shard may split and nodes may join. The retired shard may
        then grow old enough to be deleted during the faults, or while a node is away."""
        simulation = self.simulation
        rng = self.rng
        if not self.is_enabled:
            yield
            return
        if simulation.profile != "members" and rng.random() < 0.3:
            simulation.schedule.at(0, "add nodes", self._add_nodes)
        if rng.random() < 0.3:
            simulation.schedule.at(rng.randint(0, 2 * SECOND), "split", self._split)
        yield
        if self._has_short_retention and rng.random() < 0.3:
            seconds = rng.uniform(7, 16)
            if rng.random() < 0.5:
                simulation.schedule.at(0, "a node is away", partial(self._send_away, seconds))
            simulation.schedule.at(0, "split", self._split)
            simulation.advance(int(seconds * SECOND))

    def plan(
        self, within: int, faults: FaultInjector | None = None, long_work: Callable[[], None] | None = None
    ) -> None:
        """`long_work` begins something that a split will meet."""
        self._long_work = long_work
        if not self.is_enabled:
            return
        simulation = self.simulation
        rng = self.rng
        self._faults = faults
        events = [("split", self._split)] * rng.randint(1, 3)
        if faults is not None and len(simulation.cluster.nodes) > len(NODES):
            events += [("move", self._move)] * rng.randint(1, 4)
            events += rng.sample([("remove a node", self._remove_node), ("settings", self._set)], rng.randint(0, 2))
        elif faults is not None and simulation.profile != "members" and rng.random() < 0.2:
            events.append(("add nodes", self._add_nodes))
        for label, callback in events:
            simulation.schedule.at(rng.randint(0, within), label, callback)

    def settle(self) -> None:
        """Waits until all that has begun has ended."""
        if self.is_enabled:
            self._is_over = True
            self._traps.clear()
            self.simulation.wait_until(self._unsplit)
            self.simulation.wait_until(self.simulation.replacement.pending_reason)
            self._view = None
            self.simulation.wait_until(lambda: self._unbalanced() or self._misplaced())

    def await_deletions(self) -> None:
        """Sometimes waits until all retired shards are gone, and then asks for the outcomes that they had."""
        simulation = self.simulation
        if self.is_enabled and self._has_short_retention and (simulation.profile == "late" or self.rng.random() < 0.2):
            simulation.wait_until(lambda: self._undeleted() or self._misplaced())
            for txn in simulation.monitor.by_txn:
                if ids.commit_group_of(txn) in self.model.deleted:
                    simulation.look_up_status(txn, False, self.rng.choice(simulation.cluster.members()))

    @property
    def _has_short_retention(self) -> bool:
        return self.model.constants.outcomes_kept_ms <= SHORT_RETENTION_MS

    def _unsplit(self) -> str:
        return ", ".join(f"{name} has not split" for name in self.model.live_shards() if name in self._splitting)

    def _undeleted(self) -> str:
        return ", ".join(f"{name} is not deleted" for name in self._splitting if name not in self.model.deleted)

    def _misplaced(self) -> str:
        return splits.misplaced_replica(self.model, self.simulation.cluster)

    def _unbalanced(self) -> str:
        self._order(None)
        if self._view is None:
            return "the balancer does not answer"
        running = [move for move in self._view.moves if not move.ended_ms]
        return "" if self._view.is_settled else f"the balancer is not at rest: {running} {self._view.obstacles}"

    # -- events

    def _split(self) -> None:
        live = self.model.live_shards()
        self._begin_split(self.rng.choice([*live, *live[-2:]]))

    def _begin_split(self, shard: str) -> None:
        rng = self.rng
        faults = self._faults
        if self._is_over:
            return
        self._splitting.append(shard)
        if (long_work := self._long_work) is not None:
            if rng.random() < 0.7:
                self._set_trap(shard, "_request_drain", lambda node: long_work())
            else:
                long_work()
        if faults is not None:
            for step in rng.sample(SPLIT_STEPS, 2):
                self._set_trap(shard, step, lambda node: faults.crowd(ids.group_code(shard)))
            for step in rng.choices(SPLIT_STEPS, k=rng.choice((0, 1, 1, 2))):
                self._set_trap(shard, step, partial(faults.disturb, group=shard), skips=rng.choice((0, 0, 0, 1, 2)))
            if rng.random() < 0.3:
                self._set_trap(shard, "_on_drained", lambda node: faults.hide_split(ids.group_code(shard)))
            if faults.profile == "disk" and rng.random() < 0.3:  # the children's stores then cannot be sealed
                self._set_trap(shard, "_on_drained", faults.fill_briefly)
        if rng.random() < 0.15:  # a child splits before all its replicas have their stores
            child = rng.choice(self.simulation.cluster.shards().children_of(ids.group_code(shard)))
            self._set_trap(shard, "_install", lambda node: self._begin_split(f"s{child}"))
        self._request_split(shard, is_ordered=rng.random() < 0.25)

    def _request_split(self, shard: str, is_ordered: bool) -> None:
        if self.model.shards[shard].split_ts:
            return
        if is_ordered:
            self._order(SplitShard(shard))
        for driver in [] if is_ordered else self.simulation.cluster.drivers():
            if (group := driver.groups.get(ids.group_code(shard))) is not None:
                group.splitter.on_request(is_ordered=True)
        self.simulation.schedule.later(RETRY_INTERVAL, partial(self._request_split, shard, is_ordered))

    def _send_away(self, seconds: float) -> None:
        cluster = self.simulation.cluster
        node = cluster.nodes[self.rng.choice(cluster.members())]
        cluster.crash(node.number)
        cluster.start_later(node, seconds)

    def _add_nodes(self) -> None:
        first = max(self.simulation.cluster.nodes) + 1
        self.simulation.replacement.grow(*range(first, first + self.rng.choice((1, 1, 2))))

    def _remove_node(self) -> None:
        self.simulation.replacement.shrink(self.rng.choice(list(self.simulation.cluster.nodes)))

    def _set(self) -> None:
        for name, value in self.rng.sample(SETTINGS, 2):
            self._order(ChangeSettings({name: value}))
            if name == "replicas":
                self.simulation.schedule.later(2 * SECOND, partial(self._order, ChangeSettings({name: len(NODES)})))

    def _move(self) -> None:
        self._move_replica(self.rng.choice([*self.model.live_shards(), "s0", "c1", "c2"]), self.rng.randint(1, 10))

    def _move_replica(self, group: str, orders: int) -> None:
        """Orders one move after the other. With so few nodes, most go to a former member. Many are refused."""
        cluster = self.simulation.cluster
        rng = self.rng
        if self._is_over or not orders or self._faults is None:
            return
        voters = next((each.members_of(group) for each in cluster.drivers()), ())
        if voters and (targets := [node for node in cluster.nodes if node not in voters]):
            self._order(MoveReplica(group, rng.choice(voters), rng.choice(targets)))
            if rng.random() < 0.15:
                self._set_trap(group, rng.choice(MOVE_STEPS), partial(self._faults.disturb, group=group))
        self.simulation.schedule.later(3 * RETRY_INTERVAL, partial(self._move_replica, group, orders - 1))

    def _order(self, order: BalancerOrder | None) -> None:
        cluster = self.simulation.cluster
        process = cluster.nodes[self.rng.choice(cluster.members())].process
        if process is not None and (driver := process.driver) is not None:
            cluster.log_event(f"order: {order or 'show the placement'}", driver.node, ">")
            process.execute(partial(driver.gateway.rpc.placement, order, 500, self._on_answer))

    def _on_answer(self, answer: Any) -> None:
        if isinstance(answer, PlacementView):
            self._view = answer

    # -- traps

    def _set_trap(self, group: str, step: str, callback: Callable[[int], None], skips: int = 0) -> None:
        """Calls `callback(node)` just after a node has taken the step. It lets the first `skips` such steps pass."""
        nodes: list[int] = []
        run = self.simulation.schedule.step(lambda: callback(nodes[-1]))
        delay = self.rng.choice((0, self.rng.randint(0, 4 * MS)))

        def set_off(node: int) -> None:
            nodes.append(node)
            if len(nodes) == skips + 1:
                self.simulation.cluster.timeline.at(delay, run)

        self._traps.setdefault((group, step), []).append(set_off)

    def on_start(self, process: SimProcess) -> None:
        driver = process.driver
        if not self.is_enabled or driver is None:
            return
        add_replica = driver.add_replica

        def watched(name: str, *arguments: Any) -> None:
            add_replica(name, *arguments)
            self._watch(driver.groups[ids.group_code(name)])

        driver.add_replica = watched  # type: ignore[method-assign,assignment]
        for group in driver.groups.values():
            self._watch(group)

    def _watch(self, group: Group) -> None:
        for owner, steps in ((group.splitter, SPLIT_STEPS), (group, MOVE_STEPS)):
            for step in steps:
                setattr(owner, step, partial(self._take_step, group, step, getattr(owner, step)))

    def _take_step(self, group: Group, step: str, method: Callable[..., Any], *arguments: Any) -> Any:
        for set_off in self._traps.get((group.group, step), ()):
            set_off(group.node)
        return method(*arguments)
