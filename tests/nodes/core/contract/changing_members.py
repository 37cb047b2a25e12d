"""Adds constant membership changes to a random schedule.

Nodes join as learners, become voters and are removed, while leaders crash. A removed node learns of its removal from a
serving leader, at once or much later, and keeps only a tombstone. It may return, also before it has learnt that.
*Left out*: steps that the driver never takes, such as promoting a learner that has not caught up.
"""

from __future__ import annotations

from contextlib import suppress

from nodes.core.membership import (
    ChangeRefused,
    Members,
    ReplicaAdded,
    initial_configuration,
    promoted,
    with_learner,
    without,
)
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import LogPosition, NotLeader, ReplicatedLog
from tests.nodes.core.contract.log_cluster import LogCluster
from tests.nodes.core.contract.random_schedule import SMALL, RandomSchedule, Timing


class ChangingMembers(RandomSchedule):
    def __init__(self, core: type[ReplicatedLog], seed: int) -> None:
        super().__init__(core, seed)
        initial_nodes = tuple(range(1, self.rng.choice((1, 2, 3, 3, 4, 5)) + 1))
        spares = tuple(range(len(initial_nodes) + 1, self.rng.choice((len(initial_nodes) + 2, 11))))  # few must return
        timing = self.rng.choice((Timing(), SMALL))
        self.cluster = LogCluster(
            core, initial_nodes, seed, timing, preferred=self.rng.choice((None, 1)), spares=spares
        )
        self.absent = set(spares)
        self.keeps_learners = core is RaftReplica and seed % 3 == 1  # only `s0` does that
        self.left_at = dict.fromkeys(self.cluster.nodes, 0)  # the slot at which each node left
        self.joined = dict.fromkeys(self.cluster.nodes, 0)
        self.announcements: list[tuple[int, ReplicaAdded, LogPosition]] = []
        self.changed = self.returns = 0
        self.actions |= {self.change: 15, self.announce: 3, self.deliver_announcement: 20}

    # -- membership changes
    def change(self) -> None:
        """Lets each serving leader propose a random step."""
        for node in self.cluster.leaders():
            core = self.cluster[node]
            step = self._step(node, core.configuration.members)
            if step is None or not self.cluster.serving(node):
                continue
            with suppress(NotLeader, ChangeRefused):
                core.reconfigure(step, core.epoch)
                self.changed += 1
            self.cluster.pump(node)

    def _step(self, leader: int, members: Members) -> Members | None:
        caught_up = [node for node in members.learners if self.cluster[leader].is_caught_up(node)]
        others = [node for node in self.cluster.nodes if node not in members.all]
        action = self.rng.choice(("learn", "vote", "vote", "leave"))
        if action == "learn" and others:
            return with_learner(members, self.rng.choice(others))
        if action == "vote" and caught_up:
            return promoted(members, self.rng.choice(caught_up), self.rng.choice(members.voters))
        outgoing = self.rng.choice(members.all)
        if action != "leave":
            return None
        step = without(members, outgoing)
        return with_learner(step, outgoing) if self.keeps_learners and outgoing in members.voters else step

    def announce(self) -> None:
        """Lets each serving leader announce the members. The announcements arrive after any delay."""
        for leader in self.cluster.leaders():
            if (joined := self.cluster.join_record(leader)) is not None:
                self.announcements += [
                    (node, joined, self.cluster.members[leader].position) for node in self.cluster.nodes
                ]

    def deliver_announcement(self) -> None:
        if self.announcements:
            self._on_announcement(*self.announcements.pop(self.rng.randrange(len(self.announcements))))

    def _on_announcement(self, node: int, announcement: ReplicaAdded, applied: LogPosition) -> None:
        if node in self.absent:
            if node in announcement.members.all and announcement.slot > self.left_at[node]:
                self.absent.discard(node)
                self.joined[node] = announcement.slot
                self.cluster.join(node, announcement)
                self.returns += self.left_at[node] > 0
        elif node not in announcement.members.all and self._config_slot(node) <= announcement.slot:
            self._leave(node, announcement.slot, applied)

    def _leave(self, node: int, slot: int, applied: LogPosition) -> None:
        if node in self.cluster.up() and self.cluster.leave(node, applied):
            self.absent.add(node)
            self.left_at[node] = slot

    def _config_slot(self, node: int) -> int:
        """Returns the slot of the node's newest chosen members, ignoring unchosen entries in its log."""
        config = self.cluster.members[node].config
        return max(config.slot if config is not None else 0, self.joined[node])

    def start(self) -> None:
        down = [
            node for node in self.cluster.nodes
            if self.cluster.members[node].core is None and node not in self.absent
        ]  # fmt: skip
        if down:
            self.cluster.start(self.rng.choice(down))

    def lose_store(self) -> None:
        """Spares a store with data that is neither in the node's log nor in another voter's store."""
        cluster = self.cluster
        node = self.cluster.nodes[-1]
        if node in cluster.up():
            others = set(cluster[node].configuration.members.voters) - {node}
            if any(self._can_stand_in(other, cluster[node].first_slot - 1) for other in others):
                super().lose_store()

    def _can_stand_in(self, node: int, slot: int) -> bool:
        """Returns whether the node's durable store has the slot, and says that the node votes."""
        member = self.cluster.members[node]
        config = member.config or initial_configuration(*self.cluster.initial_nodes)
        return member.stored >= max(slot, config.slot) and node in config.members.voters

    def stall_disk(self) -> None:
        self.cluster.stall_disk(self.rng.choice(sorted(set(self.cluster.nodes) - self.absent)))

    # -- healing
    def heal_and_converge(self) -> None:
        cluster = self.cluster
        cluster.heal()
        for node in cluster.nodes:
            cluster.members[node].is_disk_stalled = False
            if node in self.absent:
                continue
            if cluster.members[node].core is None:
                cluster.start(node)
            cluster.release_disk(node)
        cluster.deliver_all()
        cluster.run(50)
        leader = cluster.elect(400)
        cluster.propose(leader, b"the end")
        cluster.run_until(self._has_converged, 400)

    def _has_converged(self) -> bool:
        self.announcements.clear()
        self.announce()
        for announcement in self.announcements:
            self._on_announcement(*announcement)
        members = self.cluster.members
        present = [node for node in self.cluster.nodes if node not in self.absent]
        return all(members[node].data[-1:] == [b"the end"] for node in present)
