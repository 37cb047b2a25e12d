"""Injects crashes, pauses, partitions, network faults and clock faults, as the profile says.

Each fault is an event that is planned at the start and can be left out (schedule.py). Some profiles are targeted:
- "stale" isolates a shard's leader that still believes it leads, and sends it requests. "turnover" changes leaders
  faster than logs settle. Both cut only one group's log traffic, so gateways still reach every node.
- "laggard" isolates a node for longer than logs are kept. "late" delivers duplicates about forgotten transactions.
- "disk" breaks disks and stores, "clocks" makes clocks jump and drift, "pairs" has its own traffic.

At most one node at a time has a damaged journal. "disk" replaces no nodes, so `stop` repairs the journal. Faults
that can hit several nodes at once (power loss, a full disk, a failed sync) preserve synced data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.sql import keys
from nodes.storage.reserve import LOW_BYTES
from tests.sim.env.cluster import SimCluster, SimNode
from tests.sim.env.disk import SimDisk
from tests.sim.env.journal import draw_flip, draw_segment
from tests.sim.env.timeline import SECOND
from tests.sim.schedule import Schedule
from tests.sim.workloads.operations import ACCOUNTS, Steps
from txstore.protocol import ids

# The weight of each fault in each profile. "none" does nothing.
PROFILES: dict[str, dict[str, float]] = {
    "calm": {"none": 1},
    "pairs": {"none": 1},  # see interleavings.py
    "shop": {"none": 6, "targeted_messages": 1, "heal": 6},  # see shop/traffic.py
    "network": {"network_faults": 3, "targeted_messages": 3, "cut": 1, "cut_one_way": 1, "heal": 2},
    "crash": {"crash": 3, "crash_leader": 3, "crash_all": 0.5, "crash_at": 3, "slow_disk": 1},
    "pause": {"pause": 3, "pause_leader": 2, "slow_disk": 1, "clock": 1},
    "partition": {"isolate_leader": 3, "cut": 2, "cut_one_way": 2, "heal": 3, "pause_leader": 1},
    "mixed": {
        "crash": 1, "crash_leader": 1.5, "crash_all": 0.3, "crash_at": 2, "slow_disk": 1, "pause": 1, "pause_leader": 1,
        "isolate_leader": 1, "cut": 0.6, "cut_one_way": 0.8, "heal": 2, "network_faults": 1.5, "targeted_messages": 2,
        "clock": 0.7, "transfer_leadership": 1,
    },
    "stale": {"stale": 5, "stale_coordinator": 2, "heal": 1, "none": 1},
    "laggard": {"lag_node": 4, "crash_leader": 1, "crash_in_log": 1, "slow_disk": 1, "network_faults": 1},
    "late": {"late_duplicates": 3, "crash": 1, "pause_leader": 1, "heal": 1},
    "members": {
        "crash": 1, "crash_leader": 1.5, "transfer_leadership": 1, "depose_leaders": 1, "network_faults": 1,
        "targeted_messages": 1, "cut": 0.5, "cut_one_way": 0.5, "heal": 3, "pause_leader": 1, "slow_disk": 0.5,
    },
    "disk": {
        "flip_bit": 2, "lose_segment": 2, "fail_call": 2, "power_off": 1, "cut_power": 5, "fill_disk": 1.5,
        "slow_syncs": 1, "lose_engine": 3, "damage_store": 3, "crash_leader": 1, "crash_at": 1, "network_faults": 0.5,
    },
    "clocks": {"clock": 3, "clocks": 4, "crash_leader": 1, "transfer_leadership": 1, "isolate_leader": 0.7, "heal": 1},
    "turnover": {
        "depose_leaders": 5, "dueling_candidates": 3, "transfer_leadership": 4, "crash_in_log": 1, "crash_leader": 1,
        "heal": 1,
    },
}  # fmt: skip
# Maps seed % 10 to a profile. The other seeds draw theirs from RANDOM_PROFILES.
PROFILE_BY_DIGIT = {1: "laggard", 3: "stale", 4: "members", 5: "late", 6: "turnover", 7: "disk", 9: "pairs"}
RANDOM_PROFILES = (
    "mixed", "mixed", "mixed", "network", "crash", "pause", "partition", "calm", "clocks", "disk", "disk",
)  # fmt: skip
MESSAGES = (
    "Execute", "Execute", "Execute", "Voted", "Finished", "Refused", "Decide", "Decided", "Outcome", "Acknowledge",
    "InDoubt", "InDoubtResponse", "Wound", "SnapshotRead", "TimestampRequest", "TimestampResponse", "TxnStatusResponse",
    "TxnStatusRequest", "ClosedTimestampRequest", "ClosedTimestampResponse", "ReadIndexRequest", "ReadIndexResponse",
    "SequenceRequest", "SequenceResponse",
)  # fmt: skip

GROWTH_MESSAGES = (
    "MembersAnnouncement", "MembersAnnouncement", "TimestampResponse", "Refused", "Appended", "SnapshotChunk",
    "NodeReport",
)  # fmt: skip
CONSENSUS_MESSAGES = ("RequestVote", "Vote", "Append", "Appended", "Prepare", "Promise", "Accept", "Accepted")

FAULT_PHASE = 10 * SECOND
FAULT_IDS = 1 << 40  # ledger ids from here on are reserved for the requests of faults
HOURS_MS = 7_200_000  # longer than any retention period

# (node, steps) submits a request at that node. Empty steps mean a random request.
Submit = Callable[[int, Steps], None]
# (group, node, seconds) plans requests with keys of that commit group while its leader on that node is isolated.
PlanStale = Callable[[str, int, float], None]
# (node, account, until) begins a read-only transaction on the account, which commits within `until`.
BeginReader = Callable[[int, int, int], None]


class FaultInjector:
    """Injects faults at random intervals until `stop` is called."""

    def __init__(
        self,
        cluster: SimCluster,
        schedule: Schedule,
        profile: str,
        submit: Submit,
        plan_stale: PlanStale,
        begin_reader: BeginReader,
    ) -> None:
        self.cluster = cluster
        self.submit = submit
        self.plan_stale = plan_stale
        self.begin_reader = begin_reader
        self.schedule = schedule
        self.rng = schedule.rng
        self.profile = profile
        self.is_healed = False
        self._damaged: set[str] = set()  # groups
        self._plan(PROFILES[profile])

    def _plan(self, weights: dict[str, float]) -> None:
        interval_scale = self.rng.choice((0.15, 0.5, 1.0))
        due = 0
        while True:
            due += int(self.rng.uniform(0.05, 2) * interval_scale * SECOND)
            if due >= FAULT_PHASE:
                return
            name = self.rng.choices(list(weights), list(weights.values()))[0]
            self.schedule.at(due, name, getattr(self, name))

    def stop(self) -> None:
        """Heals all faults, restarts crashed nodes and resumes paused ones."""
        self.is_healed = True
        self.cluster.network_faults.clear()
        for node in self.cluster.nodes.values():
            if node.process is not None and node.process.is_paused:
                node.process.resume()
            node.tick_factor = 1
        self.repair_disks()
        for number in self.cluster.nodes:
            self.cluster.start(number)

    # -- one method for each fault

    def none(self) -> None:
        pass

    def _random_node(self) -> int:
        return self.rng.choice(self.cluster.members())

    def _group(self, *names: str) -> str:
        """Draws one of the groups. A shard that has split usually stands for one of its descendants."""
        code = ids.group_code(self.rng.choice(names))
        shards = self.cluster.shards()
        while code in shards.retired and self.rng.random() < 0.8:
            code = self.rng.choice(shards.children_of(code))
        return ids.group_name(code)

    def _leader(self) -> int:
        """Returns the leader of a random group, with extra weight on `c1`."""
        return self._leader_of(self._group("c1", "c1", "s0", "s1", "s2", "s3")) or self._random_node()

    def _leader_of(self, group: str) -> int:
        """Returns the node that serves the group, or 0 if there is none."""
        for driver in self.cluster.drivers():
            for replica in driver.groups.values():
                if replica.group == group and replica.served_epoch:
                    return driver.node
        return 0

    def _crash_and_restart(self, number: int) -> None:
        self.cluster.crash(number)
        self.cluster.timeline.at(
            int(self.rng.choice((0.01, self.rng.uniform(0.1, 3))) * SECOND), lambda: self.cluster.start(number)
        )

    def crash(self) -> None:
        self._crash_and_restart(self._random_node())

    def crash_leader(self) -> None:
        self._crash_and_restart(self._leader())

    def crash_all(self) -> None:
        for number in self.cluster.members():
            self._crash_and_restart(number)

    def crash_at(self) -> None:
        self.cluster.network_faults.crash_at = {self.rng.choice(MESSAGES): 0.1 for _ in range(2)}

    def slow_disk(self) -> None:
        self.cluster.network_faults.slow_disk = self.rng.choice((0, 0.05, 0.3))

    def pause(self) -> None:
        self.cluster.pause(self._random_node(), int(self.rng.uniform(0.05, 4) * SECOND))

    def pause_leader(self) -> None:
        self.cluster.pause(self._leader(), int(self.rng.uniform(0.05, 4) * SECOND))

    def _isolate(self, number: int) -> None:
        pairs = [(number, other) for other in self.cluster.members() if other != number]
        self.cluster.network_faults.cut.update(pairs, [(b, a) for a, b in pairs])

    def isolate_leader(self) -> None:
        self.cluster.network_faults.cut.clear()
        self._isolate(self._leader())

    def cut(self) -> None:
        self._isolate(self._random_node())

    def cut_one_way(self) -> None:
        a, b = self.rng.sample(self.cluster.members(), 2)
        self.cluster.network_faults.cut.add((a, b))

    def heal(self) -> None:
        self.cluster.network_faults.clear()

    def network_faults(self) -> None:
        network_faults = self.cluster.network_faults
        rng = self.rng
        network_faults.loss_rate = rng.choice((0, 0.02, 0.15))
        network_faults.duplicate_rate = rng.choice((0, 0.02, 0.15))
        network_faults.delay_rate = rng.choice((0, 0.02, 0.1))

    def targeted_messages(self) -> None:
        self.cluster.network_faults.targeted_messages = tuple(
            self.rng.choice(MESSAGES) for _ in range(self.rng.randint(1, 3))
        )

    def clock(self) -> None:
        clock = self.cluster.nodes[self._random_node()].clock
        step_ms = self.rng.choice((-60_000, -2_000, 500, 5_000, 600_000))
        clock.offset_ms += step_ms
        self.cluster.log_event(f"a clock steps by {step_ms} ms")

    def clocks(self) -> None:
        """Changes the rate of one clock, or makes all clocks jump: together by hours, or each by a little."""
        rng = self.rng
        if rng.random() < 0.5:
            rate = rng.choice((0.2, 0.9, 1.0, 1.1, 5.0))
            number = self._random_node()
            self.cluster.nodes[number].clock.run_at(rate)
            self.cluster.log_event(f"its clock runs at {rate}", number)
            return
        together_ms = rng.choice((0, -HOURS_MS, HOURS_MS))
        for number in self.cluster.members():
            step_ms = together_ms or rng.choice((-30_000, -500, -1, 0, 3, 700, 4_000))
            self.cluster.nodes[number].clock.offset_ms += step_ms
            self.cluster.log_event(f"its clock steps by {step_ms} ms", number)

    # -- partitions within one group

    def _later(self, minimum: float, limit: float, callback: Callable[[], None]) -> None:
        """Calls `callback` after a random delay of `minimum` to `limit` seconds."""
        self.schedule.later(int(self.rng.uniform(minimum, limit) * SECOND), callback)

    def _submit_later(self, minimum: float, limit: float, draw: Callable[[], tuple[int, Steps]]) -> None:
        """Schedules a request as an event of its own. `draw` returns its node and steps when it is due."""

        def submit() -> None:
            if not self.is_healed:
                self.submit(*draw())

        self.schedule.at(int(self.rng.uniform(minimum, limit) * SECOND), "request", submit)

    def _report_peer_lost(self, group: str, number: int, peer: int) -> None:
        """Makes the group's replica on node `number` believe that its connection to `peer` broke."""
        process = self.cluster.nodes[number].process
        driver = process.driver if process is not None else None
        if process is None or driver is None:
            return
        replica = driver.groups.get(ids.group_code(group))
        if replica is None:
            return

        def lose() -> None:
            replica.on_peer_lost(peer)
            driver.wake()

        process.execute(lose)

    def _partition_leader(self, group: str, leader: int, seconds: float) -> None:
        """Cuts the leader's replica off in one or both directions. Usually the others notice at once and elect."""
        others = [node for node in self.cluster.members() if node != leader]
        code = ids.group_code(group)
        out = [(leader, other, code) for other in others]
        back = [(other, leader, code) for other in others]
        cut = self.rng.choice((out + back, out + back, out))
        network_faults = self.cluster.network_faults
        network_faults.cut_logs.update(cut)
        if self.rng.random() < 0.85:
            for other in others:
                self._later(0, 0.02, lambda other=other: self._report_peer_lost(group, other, leader))  # type: ignore[misc]
        self._later(seconds, seconds, lambda: network_faults.cut_logs.difference_update(cut))

    def lag_node(self) -> None:
        """Crashes one node or cuts its replicas off, while the other nodes stay busy."""
        number = self._random_node()
        seconds = self.rng.uniform(1.5, 5)
        others = [node for node in self.cluster.members() if node != number]
        if self.rng.random() < 0.5:
            self.cluster.crash(number)
            self._later(seconds, seconds, lambda: self.cluster.start(number))
        else:
            codes = [*map(ids.group_code, self.cluster.initial_groups()), *self.cluster.shards().live]
            cut = [(other, number, code) for other in others for code in codes]
            self.cluster.network_faults.cut_logs.update(cut)
            self._later(seconds, seconds, lambda: self.cluster.network_faults.cut_logs.difference_update(cut))
        for _ in range(self.rng.randint(10, 40)):
            self._submit_later(0, seconds, lambda: (self.rng.choice(others), []))
        if self.rng.random() < 0.4:  # the snapshot transfer that follows is disrupted too
            self.cluster.network_faults.targeted_messages = ("SnapshotChunk", "ChunkAck")

    def late_duplicates(self) -> None:
        """Delivers duplicates of current messages much later."""
        self.cluster.network_faults.late_duplicate_rate = self.rng.choice((0.0, 0.05, 0.2))
        self.cluster.network_faults.late_duplicate_types = self.rng.choice(((), ("Decide",), ("Decide", "Execute")))

    def stale(self) -> None:
        """Isolates a shard's leader. Its node's clients keep reading an account that others change elsewhere."""
        shard = self.rng.choice(self.cluster.shards().live)
        leader = self._leader_of(f"s{shard}")
        local_accounts = self._accounts_on(shard)
        if not leader or not local_accounts:
            return
        seconds = self.rng.uniform(1, 4)
        node = self.cluster.nodes[leader]
        node.tick_factor = self.rng.choice((1, 4, 10))
        account = self.rng.choice(local_accounts)
        for _ in range(self.rng.randint(1, 3)):
            self.begin_reader(leader, account, int(seconds * SECOND))
        self._later(0.02, 0.08, lambda: self._partition_leader(f"s{shard}", leader, seconds))
        self._later(seconds, seconds, lambda: setattr(node, "tick_factor", 1))
        others = [other for other in self.cluster.members() if other != leader]
        for _ in range(self.rng.randint(2, 5)):
            self._submit_later(0.1, seconds, lambda: (self.rng.choice(others), [("add", [account, 1])]))
        for _ in range(self.rng.randint(3, 8)):
            self._submit_later(0.1, seconds, lambda: (leader, [("read", [account])]))

    def _accounts_on(self, shard: int) -> list[int]:
        slots = self.cluster.shards().slots_of(shard)
        return [account for account in range(ACCOUNTS) if keys.shard_slot(["BIGINT"], [account]) in slots]

    def stale_coordinator(self) -> None:
        """Isolates a coordinator's leader, and asks its node about keys that were bound elsewhere."""
        commit_group = self.rng.choice(("c1", "c2", "c3"))
        leader = self._leader_of(commit_group)
        if not leader:
            return
        seconds = self.rng.uniform(1, 4)
        node = self.cluster.nodes[leader]
        node.tick_factor = self.rng.choice((1, 4, 10))
        self._partition_leader(commit_group, leader, seconds)
        self._later(seconds, seconds, lambda: setattr(node, "tick_factor", 1))
        self.plan_stale(commit_group, leader, seconds)

    def depose_leaders(self) -> None:
        """Cuts off successive leaders of a busy group, some as soon as they are elected."""
        group = self._group("c1", "c1", "c1", "s1", "s2")
        self._depose(group, 0, self.rng.randint(2, 4), tries=1)

    def _depose(self, group: str, epoch: int, remaining: int, tries: int = 500) -> None:
        """Waits for a leader of a newer epoch, cuts it off, and reconnects the previous one."""
        code = ids.group_code(group)
        leaders = [(d.groups[code].served_epoch, d.node) for d in self.cluster.drivers() if code in d.groups]
        newest, leader = max(leaders, default=(0, 0))
        if self.is_healed or not remaining or not tries:
            return
        if newest <= epoch:
            self._later(0.001, 0.004, lambda: self._depose(group, epoch, remaining, tries - 1))
            return
        network_faults = self.cluster.network_faults
        network_faults.cut_logs = {cut for cut in network_faults.cut_logs if cut[2] != code}
        self._partition_leader(group, leader, self.rng.uniform(0.2, 1.5))
        for _ in range(self.rng.randint(0, 8)):
            self._submit_later(0, 0.05, lambda: (leader, self._uncontended_inserts()))
        pause = self.rng.choice((0.0, self.rng.uniform(0, 0.5)))
        self._later(pause, pause, lambda: self._depose(group, newest, remaining - 1))

    def _uncontended_inserts(self) -> Steps:
        """Returns uncontended inserts, usually on two shards, so that many decisions run at once."""
        entry_id = FAULT_IDS + 2 * self.schedule.event_id()
        return [("insert_entry", [entry_id, 0, 0, 0]), ("insert_entry", [entry_id + 1, 0, 0, 0])]

    def transfer_leadership(self) -> None:
        """Makes a busy leader hand its group over to another node, which often misses the message."""
        group = self._group("c1", "s0", "s1", "s2")
        leader = self._leader_of(group)
        process = self.cluster.nodes[leader].process if leader else None
        if process is None:
            return
        code = ids.group_code(group)
        transferee = self.rng.choice([node for node in self.cluster.members() if node != leader])
        if self.rng.random() < 0.6:
            cut = {(leader, transferee, code), (transferee, leader, code)}
            self.cluster.network_faults.cut_logs.update(cut)
            self._later(0.5, 2, lambda: self.cluster.network_faults.cut_logs.difference_update(cut))
        for _ in range(self.rng.randint(6, 20)):
            self._submit_later(
                0, 0.8, lambda: (self._random_node(), self.rng.choice(([], self._uncontended_inserts())))
            )

        gateway = self.cluster.nodes[self._random_node()].process or process

        def request_transfer() -> None:
            driver = gateway.driver
            assert driver is not None, "a running node has a driver"
            if gateway is process:
                if code in driver.groups:
                    driver.groups[code].transfer_leadership(transferee)
            else:
                driver.gateway.rpc.transfer_leader(group, transferee, 3_000, lambda answer: None)
            driver.wake()

        gateway.execute(request_transfer)

    def dueling_candidates(self) -> None:
        """Crashes the leader, and again when it votes, while two candidates that cannot reach each other compete."""
        group = self._group("c1", "s0", "s1", "s2")
        voter = self._leader_of(group)
        if not voter or len(self.cluster.members()) < 3:
            return
        code = ids.group_code(group)
        one, other = self.rng.sample([node for node in self.cluster.members() if node != voter], 2)
        cut = {(one, other, code), (other, one, code)}
        network_faults = self.cluster.network_faults
        network_faults.cut_logs.update(cut)
        network_faults.targeted_messages = ("RequestVote", "Prepare")
        network_faults.crash_at = {"Vote": 0.6, "Promise": 0.6}
        network_faults.down_for = 0.3
        self.cluster.crash(voter)
        self._later(0.01, 0.03, lambda: self.cluster.start(voter))
        for node in (one, other):
            self._later(0, 0.01, lambda node=node: self._report_peer_lost(group, node, voter))  # type: ignore[misc]
        if self.rng.random() < 0.7:  # the possible winner then cannot reach the voter
            cut.add((one, voter, code))
            self._later(0.1, 0.4, lambda: network_faults.cut_logs.add((one, voter, code)))
        self._later(0.8, 2, lambda: self._heal_partition(cut))

    def _heal_partition(self, cut: set[tuple[int, int, int]]) -> None:
        network_faults = self.cluster.network_faults
        network_faults.cut_logs.difference_update(cut)
        network_faults.targeted_messages = ()
        network_faults.crash_at = {}

    def crash_in_log(self) -> None:
        self.cluster.network_faults.crash_at = {self.rng.choice(CONSENSUS_MESSAGES): 0.02}

    # -- faults at the steps of splits and moves (workloads/growth.py)

    def disturb(self, number: int, group: str) -> None:
        """Hits a node that has just taken a step for the group."""
        cluster = self.cluster
        node = self.cluster.nodes[number]
        seconds = self.rng.uniform(0.3, 3)
        faults: list[Callable[[], None]] = [
            lambda: self._crash_and_restart(number),
            lambda: self._crash_and_restart(number),
            self.crash,
            self.crash_all,
            lambda: cluster.pause(number, int(seconds * SECOND)),
            lambda: self._partition_leader(group, number, seconds),
            lambda: self._transfer_leadership(group, self._node()),
            lambda: setattr(cluster.network_faults, "targeted_messages", tuple(self.rng.sample(GROWTH_MESSAGES, 2))),
        ]
        if self.profile == "disk":
            faults += [lambda: self._damage_store(node, group), lambda: self._fill_at_once(node, seconds)] * 3
        if not self.is_healed and self.profile != "calm":
            self.rng.choice(faults)()

    def hide_split(self, shard: int) -> None:
        """Keeps one node from hearing of a split. Its clients then read an account that others have changed."""
        if self.is_healed or self.profile == "calm":
            return
        rng = self.rng
        number = self._random_node()
        network_faults = self.cluster.network_faults
        cut = {(other, number, shard) for other in self.cluster.nodes}
        seconds = rng.uniform(0.7, 5)
        network_faults.cut_logs.update(cut)
        network_faults.uninformed.add(number)
        self._later(seconds, seconds, lambda: network_faults.cut_logs.difference_update(cut))
        self._later(0.7, 1.5, lambda: network_faults.uninformed.discard(number))
        account = rng.choice(self._accounts_on(shard) or [0])
        for _ in range(3):
            self._submit_later(0, 0.3, lambda: (self._random_node(), [("add", [account, 1])]))
            self._submit_later(0.2, 0.7, lambda: (number, rng.choice(([("read", [account])], [("sum", [])], []))))

    def crowd(self, shard: int) -> None:
        """Sends requests at once, most of them to the shard."""
        rng = self.rng
        accounts = self._accounts_on(shard) or [0]

        def draw() -> tuple[int, Steps]:
            account = rng.choice(accounts)
            return self._random_node(), rng.choice(([], [("add", [account, 1])], [("read", [account])]))

        for _ in range(rng.randint(2, 6)):
            self._submit_later(0, rng.choice((0.002, 0.01, 0.3)), draw)

    # -- disks and stores

    def _node(self) -> SimNode:
        return self.cluster.nodes[self._random_node()]

    def _nodes(self) -> list[SimNode]:
        return [self.cluster.nodes[number] for number in self.cluster.members()]

    def flip_bit(self) -> None:
        """Crashes a node and flips a synced bit. The node must refuse to start until the bit is restored."""
        self._damage_journal(lambda disk: draw_flip(disk, self.rng), lambda disk, place: disk.flip(*place))

    def lose_segment(self) -> None:
        """Removes a segment, as a file system repair might, and restores it later."""
        self._damage_journal(lambda disk: draw_segment(disk, self.rng), SimDisk.hide_file)

    def _damage_journal(self, draw: Callable[[SimDisk], Any], damage: Callable[[SimDisk, Any], None]) -> None:
        node = self._node()
        if any(each.disk.is_damaged for each in self.cluster.nodes.values()):
            return
        self.cluster.crash(node.number)
        place = draw(node.disk)
        if not place or node.process is not None:
            self._start_later(node, 0.1, 1)
            return
        damage(node.disk, place)
        self.cluster.log_event(f"its journal is damaged: {place}", node.number)
        self._start_later(node, 0.01, 0.5)

        def repair() -> None:
            node.disk.restore()
            self.cluster.log_event("its journal is restored", node.number)
            self.cluster.start(node.number)

        self._later(0.6, 3, repair)

    def fail_call(self) -> None:
        """Makes the next write or sync fail. The lost data may only become visible after a power loss."""
        node = self._node()
        node.disk.fails = self.rng.choice(("write", "sync", "sync"))
        self.cluster.log_event(f"the next {node.disk.fails} will fail", node.number)
        if self.rng.random() < 0.5:
            node.disk.startup_crash_after = self.rng.randint(0, 2)
        for _ in range(self.rng.randint(0, 2)):
            self._later(0.05, 3, lambda: self._power_off(node))

    def _power_off(self, node: SimNode) -> None:
        if not self.is_healed:
            self.cluster.crash(node.number, power=True)
            self._start_later(node, 0.01, 1)

    def power_off(self) -> None:
        """Cuts the power of one node or of all nodes. The next start may crash too."""
        for node in self._nodes() if self.rng.random() < 0.4 else [self._node()]:
            self._power_off(node)
            if self.rng.random() < 0.4:
                node.disk.startup_crash_after = self.rng.randint(0, 5)

    def cut_power(self) -> None:
        """Cuts the power during a write and soon again, because each start must be able to read what the last left."""
        node = self._node()
        node.disk.power_loss_at = self.rng.choice(("batch", "large", "large", "segment", "release", "release"))
        self.cluster.log_event(f"the power will fail at the next {node.disk.power_loss_at}", node.number)
        for _ in range(self.rng.randint(0, 3)):
            self._later(0.3, 3, lambda: self._power_off(node))

    def fill_disk(self) -> None:
        """Lets a disk run low, then fill up, and then have room again."""
        node = self._node()
        node.disk.free = self.rng.randrange(LOW_BYTES)
        self.cluster.log_event("its disk runs low", node.number)
        self._later(0, 2, lambda: self._fill(node))
        self._later(1, 4, node.disk.free_space)

    def fill_briefly(self, number: int) -> None:
        self._fill_at_once(self.cluster.nodes[number], 1)

    def _fill_at_once(self, node: SimNode, seconds: float) -> None:
        node.disk.free = 0
        self._fill(node)
        self._later(seconds, seconds, node.disk.free_space)

    def _fill(self, node: SimNode) -> None:
        if node.disk.free < LOW_BYTES and not self.is_healed:
            node.disk.space_left = self.rng.choice((0, self.rng.randrange(3_000)))
            self.cluster.log_event(f"its disk has {node.disk.space_left} bytes left", node.number)

    def slow_syncs(self) -> None:
        node = self._node()
        node.disk.max_sync_delay = int(self.rng.uniform(0.2, 3) * SECOND)
        self.cluster.log_event(f"syncs take {node.disk.max_sync_delay / SECOND:.2f} s at most", node.number)
        self._later(0.5, 4, node.disk.reset_sync_delay)

    def lose_engine(self) -> None:
        """Sends requests first, so that the store has unsynced commits to lose."""
        for _ in range(6):
            self._submit_later(0, 0.3, lambda: (self._random_node(), []))
        self._later(0.1, 0.6, self._lose_engine)

    def _lose_engine(self) -> None:
        """Reverts a running replica's store. A leader gets an error, but a shard's follower may not notice."""
        node = self._node()
        driver = node.process.driver if node.process is not None else None
        if driver is None or self.is_healed:
            return
        kinds = self.rng.choice(("s", "sc"))
        groups = [each for each in driver.groups.values() if each.group[0] in kinds and not each.stopped]
        if not groups:
            return
        group = self.rng.choice(groups)
        # A coordinator would serve old data until its next batch, so it always gets an error, as SQLite would give.
        raises_error = bool(group.log.is_leader) or group.group[0] == "c" or self.rng.random() < 0.3
        if not node.stores.lose(group.group, raises_error):
            return
        how = "gets an error" if raises_error else "does not notice"
        self.cluster.log_event(f"the store of {group.group} falls back, its replica {how}", node.number)
        self._later(1, 5, lambda: self._restart(node))
        if not raises_error and self.rng.random() < 0.8:  # the replica must notice before it leads
            self._transfer_leadership(group.group, node)

    def damage_store(self) -> None:
        """Damages a store, which the cluster must repair by itself.

        Each group is hit at most once in a run, because data that only one store holds cannot be recovered.
        """
        node = self._node()
        groups = sorted({*node.stores.durable} - self._damaged)
        if groups:
            self._damage_store(node, self.rng.choice(groups))

    def _damage_store(self, node: SimNode, group: str) -> None:
        if group not in self._damaged and node.stores.damage(group):
            self._damaged.add(group)
            self.cluster.log_event(f"the store of {group} is damaged", node.number)
            for _ in range(3):
                self._submit_later(0, 0.5, lambda: (node.number, []))

    def _transfer_leadership(self, group: str, transferee: SimNode) -> None:
        """Hands the group over to `transferee`, and sends that node many requests meanwhile."""
        code = ids.group_code(group)
        for driver in self.cluster.drivers():
            replica = driver.groups.get(code)
            if replica is not None and replica.served_epoch:
                replica.transfer_leadership(transferee.number)
                driver.wake()
        for _ in range(8):
            self._submit_later(0, 0.5, lambda: (transferee.number, []))

    def _restart(self, node: SimNode) -> None:
        """Restarts a node with a lost store, as an operator would."""
        if node.stores.lost:
            self.cluster.crash(node.number, power=False)
            self._start_later(node, 0.01, 0.3)

    def _start_later(self, node: SimNode, minimum: float, limit: float) -> None:
        self.cluster.start_later(node, self.rng.uniform(minimum, limit))

    def repair_disks(self) -> None:
        for node in self.cluster.nodes.values():
            node.disk.heal()
            node.stores.repair()
            if node.stores.lost:
                self.cluster.crash(node.number, power=False)
