"""Implements `ReplicatedLog` with Raft. This module holds the state that all roles share, and the rules for terms.

A replica always has one role (follower.py, candidate.py, leader.py), and every role votes (voter.py). As in the paper,
`commit_index` is the last slot known to be chosen. See docs/architecture/3-replicated-logs.md.

*Invariants*: the term never decreases. Neither do the commit index and the delivered slot, except that a restart resets
them to the store's applied slot. A term has at most one leader. Entries are delivered when they are chosen and durable
here, or arrive within a store. See the Raft paper, figure 2 and section 7, and the dissertation, chapter 4.
"""

from __future__ import annotations

import random
from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Joined, Members
from nodes.core.raft import saved, voter
from nodes.core.raft.candidate import Candidate, PreCandidate
from nodes.core.raft.follower import Follower
from nodes.core.raft.leader import Leader
from nodes.core.raft.log import RaftLog
from nodes.core.raft.messages import (
    NOBODY,
    Append,
    Appended,
    AppendRefused,
    Compacted,
    Declined,
    HardState,
    Heartbeat,
    HeartbeatReply,
    HigherTerm,
    LogSuffix,
    PreVote,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    Vote,
)
from nodes.core.raft.outbox import Outbox
from nodes.core.raft.role import Role
from nodes.core.replicated_log import START, LogEffects, NotLeader, Point, ReplicatedLog, Timing

_NEVER = -(1 << 60)  # This tick precedes all others.
_EAGER_TICKS = (1, 3)
_LEADER_LOST_TICKS = (1, 4)

_FROM_LEADERS = frozenset({Append, Heartbeat, TimeoutNow})
_ANSWERS = frozenset({Appended, AppendRefused, HeartbeatReply, Vote, PreVote, Declined, HigherTerm})
_VOTER_HANDLERS: dict[type, Any] = {RequestPreVote: voter.on_request_pre_vote, RequestVote: voter.on_request_vote}


class RaftReplica(ReplicatedLog):
    """`NewReplica` describes the arguments. The replica counts ticks from its construction."""

    def __init__(
        self,
        me: int,
        known: Configuration,
        records: list[Any],
        rng: random.Random,
        timing: Timing,
        eager: bool,
        applied: Point = START,
    ) -> None:
        assert NOBODY not in known.members.all, "0 is not a valid node number"
        self.me = me
        self.timing = timing
        self.log = RaftLog()
        self._joined: Joined | None = None  # This is None for a founding member.
        self.outbox = Outbox()
        self.term, self.vote = 0, NOBODY
        self.commit_index = self.delivered_slot = applied.slot
        self.now = self.clock_ms = 0
        self._leader: int | None = None
        self._heard_at = _NEVER
        self._handed_over = False
        self._rng = rng
        self._clocks: dict[int, int] = {}
        self._recover(records, applied, known)
        self.members = self.log.configuration.members
        self.is_voter, self._quorum = me in self.members.voters, self.members.quorum
        self.role: Role = Follower(self)
        self.arm_election()
        if eager:
            self.election_at = rng.randint(*_EAGER_TICKS)

    def _recover(self, records: list[Any], applied: Point, known: Configuration) -> None:
        recovered = saved.read(records, known)
        self.log, self._joined = recovered.log, recovered.joined
        self.term, self.vote = recovered.term, recovered.vote
        self.commit_index = max(applied.slot, self.log.base.slot)
        if not self.lacks_store and not self.log.has(*applied):
            # The process installed a copied store, and stopped before the log had recorded that.
            self._restart_log_after(applied)
            if applied.epoch > self.term:
                self._set_hard_state(applied.epoch, NOBODY)

    def _restart_log_after(self, applied: Point) -> None:
        self.log = RaftLog(applied, self.log.highest_slot, self.log.chosen_configuration)
        self.outbox.compacted = Compacted(*applied, emptied=True)

    # -- events
    def tick(self, clock_ms: int) -> None:
        self.now += 1
        self.clock_ms = clock_ms
        self.role.tick()

    def receive(self, sender: int, message: Any) -> None:
        kind = type(message)
        if kind in _FROM_LEADERS:
            if self._hear_leader(sender, message.term):
                self.role.receive(sender, message)
        elif kind in _ANSWERS:
            self._take_answer(sender, message)
        elif kind in _VOTER_HANDLERS:
            _VOTER_HANDLERS[kind](self, sender, message)

    def _hear_leader(self, sender: int, term: int) -> bool:
        """Follows the sender and returns True, unless its term is outdated."""
        if term < self.term:
            self.outbox.reply(sender, HigherTerm(self.term))
            return False
        if term > self.term or not isinstance(self.role, Follower):
            assert term > self.term or not self.leads, "a term has one leader"
            self.follow(term, sender)
        assert self._leader in (None, sender), "a term has one leader"
        self._leader = sender
        if self._heard_at != self.now:
            self._heard_at = self.now
            self.arm_election()
        return True

    def _take_answer(self, sender: int, message: Any) -> None:
        """Adopts a higher term and ignores answers from older ones, except pre-votes, which carry the voter's term."""
        if message.term > self.term:
            self.follow(message.term, None)
        elif message.term == self.term or type(message) is PreVote:
            self.role.receive(sender, message)

    def on_durable(self, mark: int) -> None:
        self.outbox.on_durable(mark)
        self.log.on_durable(mark)
        self.role.on_durable()

    def on_peer_lost(self, peer: int) -> None:
        self.role.on_peer_lost(peer)

    # -- requests
    def propose(self, data: bytes, epoch: int) -> int:
        role = self.role
        if epoch != self.term or not isinstance(role, Leader):
            raise NotLeader(self._leader)
        assert data, "empty data is reserved for a leader's first entry"
        return role.propose(data)

    def confirm(self, token: int, is_read: bool = True) -> None:
        if isinstance(self.role, Leader):
            self.role.reads.ask(token, is_read)
        else:
            self.outbox.fail([token])

    def change(self, members: Members, epoch: int) -> int:
        role = self.role
        if epoch != self.term or not isinstance(role, Leader):
            raise NotLeader(self._leader)
        return role.change(members)

    def transfer(self, to: int | None = None) -> None:
        if isinstance(self.role, Leader):
            self.role.transfer(to)

    def decline(self, sender: int) -> None:
        self.outbox.reply(sender, Declined(self.term))

    def compact(self, slot: int) -> None:
        assert slot <= self.delivered_slot, "undelivered entries must not be compacted"
        if slot >= self.log.first_slot:
            self.log.compact(slot)
            self.outbox.compacted = Compacted(*self.log.base)
            self.role.on_compacted()

    def install(self, applied: Point, epoch: int, known: Configuration | None = None) -> None:
        assert not self.leads, "a leader must not install a store"
        assert applied.slot >= self.log.base.slot, "the store would leave a gap before the log"
        assert applied.slot > self.delivered_slot, "the store must be newer than the current one"
        if epoch > self.term:
            self.follow(epoch, None)  # leaders of older terms may lack entries that the store has
        elif not isinstance(self.role, Follower):
            self.follow(self.term, None)  # the members may have changed, so the votes so far no longer count
        if self.log.has(*applied):
            self.log.compact(applied.slot)  # later entries stay, because they may have been acknowledged
            # If no entry follows, a truncation may still be unrecorded, and only `emptied` can record it now.
            self.outbox.compacted = Compacted(*applied, emptied=self.log.last_slot == applied.slot)
        else:
            self._restart_log_after(applied)
        if known is not None:
            self.log.know(known)
        self.follow_members()
        self.commit_index = max(self.commit_index, applied.slot)
        self.delivered_slot = applied.slot
        self.role.on_installed()

    def drain(self) -> LogEffects:
        self.role.flush()
        effects = self.outbox.collect(self.log)
        effects.entries = self._deliver() if self.commit_index > self.delivered_slot and not self.lacks_store else []
        if isinstance(self.role, Leader):
            effects.reads += self.role.take_reads()
        return effects

    def _deliver(self) -> list[Entry]:
        """Returns the entries that have become deliverable since the last drain."""
        first, self.delivered_slot = self.delivered_slot + 1, self.deliverable_slot
        return self.log.between(first, self.delivered_slot)

    def needs_drain(self) -> bool:
        if self.commit_index > self.delivered_slot < self.log.durable_slot and not self.lacks_store:
            return True
        return self.outbox.has_work(self.log) or self.role.has_work()

    # -- queries
    @property
    def leads(self) -> bool:
        return isinstance(self.role, Leader)

    @property
    def epoch(self) -> int:
        return self.term

    @property
    def leader(self) -> int | None:
        return self._leader

    @leader.setter
    def leader(self, node: int | None) -> None:
        self._leader = node

    @property
    def chosen_slot(self) -> int:
        return self.commit_index

    @property
    def last_slot(self) -> int:
        return self.log.last_slot

    @property
    def configuration(self) -> Configuration:
        return self.log.configuration

    @property
    def is_settled(self) -> bool:
        return self.leads and self.commit_index >= self.log.configuration.slot

    @property
    def handed_over(self) -> bool:
        return self._handed_over

    def is_heard(self, peer: int) -> bool:
        return isinstance(self.role, Leader) and self.role.is_heard(peer)

    def is_near(self, peer: int) -> bool:
        return isinstance(self.role, Leader) and self.role.is_near(peer)

    @property
    def highest_slot(self) -> int:
        return self.log.highest_slot

    @property
    def lacks_store(self) -> bool:
        return self.delivered_slot < self.log.base.slot

    @property
    def first_slot(self) -> int:
        return self.log.first_slot

    def held_bytes(self) -> int:
        return sum(len(entry.data) for entry in self.log.between(self.log.first_slot, self.log.last_slot))

    def laggards(self) -> list[int]:
        if not isinstance(self.role, Leader):
            return []
        return [peer for peer, progress in self.role.peers.items() if progress.needs_store]

    def state_records(self, entries: bool) -> list[Any]:
        records: list[Any] = [self._joined] if self._joined is not None else []
        records += [HardState(self.term, self.vote), Compacted(*self.log.base)]
        held = self.log.between(self.log.first_slot, self.log.last_slot)
        return [*records, LogSuffix(held)] if entries and held else records

    @property
    def majority_clock_ms(self) -> int:
        clocks, me = self._clocks, self.me
        return self.majority_of(
            [self.clock_ms if voter == me else clocks.get(voter, 0) for voter in self.members.voters]
        )

    def progress(self) -> dict[int, int]:
        if not isinstance(self.role, Leader):
            return {}
        peers = {peer: progress.match_slot for peer, progress in self.role.peers.items()}
        return {self.me: self.log.durable_slot, **peers}

    # -- shared state, as the roles use it
    @property
    def deliverable_slot(self) -> int:
        """Returns the last slot that is chosen and durable here."""
        return min(self.commit_index, self.log.durable_slot)

    def follow_members(self) -> None:
        """Adopts the newest members in the log."""
        members = self.log.configuration.members
        if members is not self.members:
            self.members = members
            self.is_voter, self._quorum = self.me in members.voters, members.quorum
            if isinstance(self.role, Leader):
                self.role.on_members()

    def majority_of(self, values: list[int]) -> int:
        """Returns the largest value that a majority has reached, given one value for each voter."""
        return sorted(values, reverse=True)[self._quorum - 1]

    def note_clock(self, peer: int, clock_ms: int) -> None:
        """Keeps a peer's highest reported wall time, so that late reports and clocks set back have no effect."""
        self._clocks[peer] = max(self._clocks.get(peer, 0), clock_ms)

    def advance_commit(self, slot: int) -> None:
        """Marks all entries up to `slot` as chosen. The commit index never decreases."""
        if slot <= self.commit_index:
            return
        assert slot <= self.log.last_slot, "the commit index must not pass the end of the log"
        self.commit_index = slot

    def arm_election(self) -> None:
        """Restarts the election timer with a new random timeout."""
        self.election_at = self.now + self._rng.randint(self.timing.election_min, self.timing.election_max)

    def hasten_election(self) -> None:
        """Shortens the election timeout and stops protecting the leader, because its connection broke."""
        self._heard_at = _NEVER
        self.election_at = min(self.election_at, self.now + self._rng.randint(*_LEADER_LOST_TICKS))

    def protects_a_leader(self) -> bool:
        """Returns whether this replica leads, or has heard from a leader within the minimum election timeout."""
        return self.leads or (self._leader is not None and self.now - self._heard_at < self.timing.election_min)

    def enter_term(self, term: int, vote: int) -> None:
        """Starts a term, which becomes durable before any promise is sent in it."""
        assert term > self.term, "the term must increase"
        self._set_hard_state(term, vote)

    def give_vote(self, candidate: int) -> None:
        """Votes in the current term and becomes a follower. A new timeout gives the candidate time to win."""
        assert self.vote in (NOBODY, candidate), "a replica votes only once in a term"
        if self.vote == NOBODY:
            self._set_hard_state(self.term, candidate)
        self.follow(self.term, None)
        self.arm_election()

    def follow(self, term: int, leader: int | None) -> None:
        """Becomes a follower in `term`, which is the current term or a higher one."""
        if term > self.term:
            self.enter_term(term, NOBODY)
        if not isinstance(self.role, Follower):
            self.arm_election()
        self._leader = leader
        self._become(Follower(self))

    def campaign(self) -> None:
        """Starts a pre-vote."""
        self._handed_over = False
        self._become(PreCandidate(self))

    def take_over(self) -> None:
        """Starts an election at the leader's request."""
        self._handed_over = True
        self.stand(transfer=True)

    def stand(self, transfer: bool) -> None:
        """Starts a term and asks for votes. `transfer` means that the leader, possibly this replica, wants that."""
        self._handed_over = self._handed_over and not self.leads
        self._become(Candidate(self, transfer))

    def lead(self) -> None:
        """Becomes the leader after a majority has voted for this replica in the current term."""
        assert self.vote == self.me, "a leader must have voted for itself"
        assert self.outbox.term_is_durable, "a leader's own vote must be durable"
        self._become(Leader(self))

    def _become(self, role: Role) -> None:
        self.role.end()
        self.role = role
        role.start()

    def _set_hard_state(self, term: int, vote: int) -> None:
        self.term, self.vote = term, vote
        self.outbox.hard_state = HardState(term, vote)
