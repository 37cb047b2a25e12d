"""Implements `ReplicatedLog` with Multi-Paxos. member.py runs the protocol, and this module assembles the drains.

*Invariants*: the reported epoch is the highest durably promised ballot, so a restart cannot lower it. The chosen slot
is journalled together with other records, or on its own at most once per heartbeat.
"""

from __future__ import annotations

from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Members, encode_members
from nodes.core.paxos.candidate import Preparing
from nodes.core.paxos.leader import Leader
from nodes.core.paxos.member import NEVER, SOON_TICKS, Member
from nodes.core.replicated_log import LogEffects, NotLeader, Point

CHOSEN_UNWRITTEN = 64  # once the journal's chosen slot lags by this many slots, it gets a record of its own


class PaxosReplica(Member):
    """The epoch is the ballot. The constructor raises ValueError unless all members are node numbers 1..255."""

    # -- events
    def tick(self, clock_ms: int) -> None:
        self._now_ticks += 1
        self._heard_ticks += 1
        self._clocks_ms[self._me] = max(self._clocks_ms[self._me], clock_ms)
        if self._timing.is_beat(self._now_ticks):
            self._beat()
        if isinstance(self._role, Leader):
            if not self._role.tick(self._now_ticks):
                self._follow(None)
            return
        self._wait_ticks -= 1
        if self._wait_ticks <= 0:
            self._ask()
        elif self._role is not None:
            self._resend(self._role)

    def _beat(self) -> None:
        if self._acceptor.chosen_unwritten() >= CHOSEN_UNWRITTEN:
            self._acceptor.write_records(0)
        if self._unanswered is not None:
            self._answer(self._unanswered)

    def receive(self, sender: int, message: Any) -> None:
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def on_durable(self, mark: int) -> None:
        self._outbox.on_durable(mark)
        if isinstance(self._role, Leader):
            self._count(self._role)
        elif isinstance(self._role, Preparing):
            self._lead_if_prepared(self._role)

    def on_peer_lost(self, peer: int) -> None:
        if peer != self._leader:
            return
        self._leader = None
        self._heard_ticks = NEVER
        self._wait_at_most(SOON_TICKS)

    # -- requests
    def propose(self, data: bytes, epoch: int) -> int:
        role = self._role
        if not isinstance(role, Leader) or role.ballot != epoch:
            raise NotLeader(self.leader)
        if not data:
            raise ValueError("a proposed entry must have data")
        slot = self._acceptor.last_slot + 1
        self._acceptor.append(Entry(slot, epoch, data))
        return slot

    def change(self, members: Members, epoch: int) -> int:
        role = self._role
        if not isinstance(role, Leader) or role.ballot != epoch:
            raise NotLeader(self.leader)
        slot = self._acceptor.last_slot + 1
        role.change(slot, members, self._acceptor.chosen)
        return self.propose(encode_members(members), epoch)

    def confirm(self, token: int, is_read: bool = True) -> None:
        if isinstance(self._role, Leader):
            self._role.reads.ask(token, is_read)
        else:
            self._reads.append((token, False))

    def transfer(self, to: int | None = None) -> None:
        role = self._role
        if isinstance(role, Leader):
            self._hand_over(role, to)

    def decline(self, sender: int) -> None:
        """Does nothing, because a Paxos leader keeps serving until its successor has taken over."""

    def compact(self, slot: int) -> None:
        assert slot <= self._learner.delivered, "undelivered entries must not be compacted"
        if slot >= self._acceptor.first_slot:
            self._acceptor.trim(slot)

    def install(self, applied: Point, epoch: int, known: Configuration | None = None) -> None:
        assert not self.leads, "a leader must not install a store"
        assert applied.slot > self._learner.delivered, "the store must be newer than the current one"
        assert applied.slot >= self._acceptor.first_slot - 1, "the store would leave a gap before the log"
        self._acceptor.install(applied)
        self._learner.install(applied, known)

    def drain(self) -> LogEffects:
        effects = LogEffects()
        role = self._role
        if isinstance(role, Leader):
            if role.wants_round():
                self._broadcast_heartbeat(role)
            self._outbox.sends.extend(role.accepts(self._acceptor))
        effects.entries = self._learner.deliver()
        if isinstance(role, Leader):
            self._take_confirmed(role)
        self._acceptor.write_records(NEVER)
        self._outbox.drain_into(effects, self._acceptor.promised)
        effects.reads, self._reads = self._reads, []
        return effects

    # -- queries
    @property
    def leads(self) -> bool:
        return isinstance(self._role, Leader)

    @property
    def configuration(self) -> Configuration:
        return self._role.configuration if isinstance(self._role, Leader) else self._learner.configuration

    @property
    def is_settled(self) -> bool:
        return isinstance(self._role, Leader) and self._role.is_settled(self._learner.delivered)

    @property
    def handed_over(self) -> bool:
        return self._handed_over

    def is_heard(self, peer: int) -> bool:
        return isinstance(self._role, Leader) and self._role.is_heard(peer)

    def is_near(self, peer: int) -> bool:
        return isinstance(self._role, Leader) and self._role.is_near(peer, self._acceptor.last_slot)

    @property
    def epoch(self) -> int:
        return self._outbox.durable_ballot

    @property
    def leader(self) -> int | None:
        return self._leader

    @property
    def chosen_slot(self) -> int:
        return self._acceptor.chosen

    @property
    def last_slot(self) -> int:
        return self._acceptor.last_slot

    @property
    def highest_slot(self) -> int:
        return self._acceptor.last_slot  # Paxos never truncates its log

    @property
    def lacks_store(self) -> bool:
        return self._learner.lacks_store

    @property
    def first_slot(self) -> int:
        return self._acceptor.first_slot

    def held_bytes(self) -> int:
        return sum(len(entry.data) for entry in self._acceptor.entries.values())

    def laggards(self) -> list[int]:
        if not isinstance(self._role, Leader):
            return []
        return [node for node, peer in self._role.peers.items() if peer.needs_store]

    def state_records(self, entries: bool) -> list[Any]:
        return list[Any](self._acceptor.state_records(entries))

    @property
    def majority_clock_ms(self) -> int:
        members = self._members
        clocks = [self._clocks_ms.get(voter, 0) for voter in members.voters]
        return sorted(clocks, reverse=True)[members.quorum - 1]

    def progress(self) -> dict[int, int]:
        if not isinstance(self._role, Leader):
            return {}
        own = min(self._acceptor.last_slot, self._outbox.durable_slot())
        return {self._me: own, **{node: peer.durable_slot for node, peer in self._role.peers.items()}}

    def needs_drain(self) -> bool:
        role = self._role
        if isinstance(role, Leader) and (role.wants_round() or role.has_unsent(self._acceptor.last_slot)):
            return True
        return self._outbox.has_any() or bool(self._reads) or self._acceptor.has_fresh() or self._learner.has_more()
