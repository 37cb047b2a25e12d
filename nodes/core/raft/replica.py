"""Implements `ReplicatedLog` with Raft.

`RaftReplica` holds the shared state and the rules for terms and votes. It always has one `Role`: follower, candidate or
leader. As in the paper, `commit_index` is the last slot known to be chosen. nodes/core/replicated_log.py defines the
terms, and messages.py explains the sources and the cases, such as R01. See docs/architecture/replication.md.

*Invariants*: the term never decreases. Neither do the commit index and the delivered slot, except that a restart resets
them to the store's applied slot. A term has at most one leader. Entries are delivered when they are chosen and durable
here, or arrive within a store. See the Raft paper, figure 2 and section 7, and the dissertation, chapter 4.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import ChangeRefused, Configuration, Members, ReplicaAdded, check_change, encode_members
from nodes.core.raft.log import RaftLog
from nodes.core.raft.messages import (
    NO_VOTE,
    Append,
    Appended,
    AppendRefused,
    Compacted,
    HardState,
    Heartbeat,
    HeartbeatReply,
    HigherTerm,
    LogSuffix,
    PreVote,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    TransferDeclined,
    Vote,
)
from nodes.core.raft.outbox import RaftOutbox
from nodes.core.raft.progress import Progress
from nodes.core.read_index import ReadIndexQueue
from nodes.core.replicated_log import (
    MAX_LAG_ENTRIES,
    NO_STORE,
    START,
    LogEffects,
    LogPosition,
    NotLeader,
    ReplicatedLog,
    Timing,
    has_usable_store,
)
from txstore.errors import Corrupt

_NONE = -1  # This stands for no slot, or no round.

MAX_PROBE_BYTES = 1 << 20  # A probe carries no larger entry.

# Maps (first slot, byte limit) to an Append and the size of its entries.
_Batches = dict[tuple[int, int], tuple[Append, int]]

_NEVER = -(1 << 60)  # This tick precedes all others.
# These are the ranges of the preferred leader's first election timeout, and of the timeout after a leader is lost.
_PREFERRED_TICKS = (1, 3)
_LEADER_LOST_TICKS = (1, 4)
# Only every fourth pre-vote asks for missing entries (see PreVote). They may be large, and may name members among
# which the candidate finds no majority.
_PRE_VOTES_PER_FETCH = 4

_FROM_LEADERS = frozenset({Append, Heartbeat, TimeoutNow})
_RESPONSES = frozenset({Appended, AppendRefused, HeartbeatReply, Vote, PreVote, TransferDeclined, HigherTerm})


class RaftReplica(ReplicatedLog):
    """Runs one replica of a Raft group. It keeps the term, the vote and the log, and leaves the rest to its `role`.

    `LogFactory` describes the arguments. The replica counts ticks in `now` from its construction, and starts an
    election at the tick `election_at`.
    """

    def __init__(
        self,
        me: int,
        config: Configuration,
        records: list[Any],
        rng: random.Random,
        timing: Timing,
        preferred: bool,
        applied: LogPosition = START,
    ) -> None:
        assert NO_VOTE not in config.members.all, "0 is not a valid node number"
        self.me = me
        self.timing = timing
        self.log = RaftLog()
        self._joined: ReplicaAdded | None = None  # This is None for an initial member.
        self.outbox = RaftOutbox()
        self.term = 0
        self.vote = NO_VOTE
        self.commit_index = self.delivered_slot = applied.slot
        self.now = self.clock_ms = 0
        self._leader: int | None = None
        self._last_contact = _NEVER
        self._was_transferred = False
        self.pre_votes = 0  # This counts the pre-votes that it has started since it last knew a leader.
        self._rng = rng
        self._clocks: dict[int, int] = {}  # These are the peers' reported wall times, in milliseconds.
        self._recover(records, applied, config)
        self.members = self.log.configuration.members
        self.is_voter = me in self.members.voters
        self._quorum = self.members.quorum
        self.role: Role = Follower(self)
        self.reset_election_timer()
        if preferred:
            self.election_at = rng.randint(*_PREFERRED_TICKS)

    def _recover(self, records: list[Any], applied: LogPosition, config: Configuration) -> None:
        recovered = _read_journal(records, config)
        self.log = recovered.log
        self._joined = recovered.joined
        self.term = recovered.term
        self.vote = recovered.vote
        self.commit_index = max(applied.slot, self.log.base.slot)
        if not self.needs_snapshot and not self.log.has(*applied):
            # The process installed a copied store, and stopped before the log had recorded that.
            self._restart_log_after(applied)
            if applied.epoch > self.term:
                self._set_hard_state(applied.epoch, NO_VOTE)

    def _restart_log_after(self, applied: LogPosition) -> None:
        """Replaces the log by an empty one that follows the store's applied slot."""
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
            if self._on_leader_contact(sender, message.term):
                self.role.receive(sender, message)
        elif kind in _RESPONSES:
            self._on_response(sender, message)
        elif kind is RequestPreVote:
            self._on_request_pre_vote(sender, message)
        elif kind is RequestVote:
            self._on_request_vote(sender, message)

    def _on_leader_contact(self, sender: int, term: int) -> bool:
        """Follows the sender and returns True, unless its term is outdated."""
        if term < self.term:
            self.outbox.reply(sender, HigherTerm(self.term))
            return False
        if term > self.term or not isinstance(self.role, Follower):
            assert term > self.term or not self.is_leader, "a term has one leader"
            self.become_follower(term, sender)
        assert self._leader in (None, sender), "a term has one leader"
        self._leader = sender
        self.pre_votes = 0
        self.on_contact(sender, 0)
        return True

    def _on_response(self, sender: int, message: Any) -> None:
        """Adopts a higher term and ignores answers from older ones, except pre-votes, which carry the voter's term."""
        if message.term > self.term:
            self.become_follower(message.term, None)
        elif message.term == self.term or type(message) is PreVote:
            self.role.receive(sender, message)

    def on_durable(self, write_seq: int) -> None:
        self.outbox.on_durable(write_seq)
        self.log.on_durable(write_seq)
        self.role.on_durable()

    def on_peer_lost(self, peer: int) -> None:
        self.role.on_peer_lost(peer)

    def on_chosen(self, position: LogPosition) -> None:
        """Learns from outside the protocol that an entry is chosen, before a heartbeat says so.

        If this log has that entry, its earlier entries match the leader's too, so all of them are chosen.
        """
        if isinstance(self.role, Follower) and position.slot > self.commit_index and self.log.has(*position):
            self.advance_commit(position.slot)

    def on_contact(self, peer: int, ago_ticks: int) -> None:
        role = self.role
        contact_tick = self.now - ago_ticks
        if isinstance(role, Leader):
            if peer in role.peers:
                role.peers[peer].last_contact = max(role.peers[peer].last_contact, contact_tick)
        elif peer == self._leader and contact_tick > self._last_contact:
            self._last_contact = contact_tick
            self.reset_election_timer()
            self.election_at += self.timing.grace - ago_ticks

    # -- for nodes/replicas/quiescence.py

    def skip(self, ticks: int) -> None:
        """Catches up on the ticks that were left out while the idle group was quiescent."""
        self.now += ticks

    @property
    def is_settled(self) -> bool:
        """Returns whether this replica knows its leader, and has delivered all its entries."""
        return self._leader is not None and self.delivered_slot == self.log.last_slot

    def may_quiesce(self, live: list[int]) -> bool:
        """Returns whether a settled replica needs no ticks while exactly the `live` peers stay in contact."""
        return self.role.may_quiesce(live) if isinstance(self.role, Leader) else self._leader in live

    # -- voting, in every role

    def _is_up_to_date(self, message: RequestPreVote | RequestVote) -> bool:
        """Returns whether the candidate's log ends in a higher epoch than ours, or in the same one and is no
        shorter."""
        return (message.last_epoch, message.last_slot) >= (self.log.last_epoch, self.log.last_slot)

    def _on_request_pre_vote(self, sender: int, message: RequestPreVote) -> None:
        if self.has_live_leader():
            return
        granted = message.term > self.term and self._is_up_to_date(message)
        missing = self._missing_entries(sender, message) if message.wants_entries else None
        # A refusal carries our term, so that a candidate that has missed terms asks for a later one next time.
        self.outbox.reply(sender, PreVote(self.term, message.term, granted, missing))
        if granted and isinstance(self.role, PreCandidate):
            self.role.yield_to(sender)

    def _missing_entries(self, candidate: int, message: RequestPreVote) -> Append | None:
        """Returns the next entries that a pre-candidate lacks, or None if it should get none.

        A replica that cannot lead passes its longer log on, because it would otherwise block every election that needs
        its vote. A candidate that these entries remove from the voters gets none, because it could then not campaign.
        """
        log = self.log
        slot = message.last_slot
        epoch = message.last_epoch
        is_removed = log.configuration.slot > slot and candidate not in self.members.voters
        if self.may_campaign or is_removed or slot >= log.last_slot or not log.has(slot, epoch):
            return None
        return Append(self.term, slot, epoch, log.batch(slot + 1, self.timing.max_batch_bytes)[0], commit=0)

    def _on_request_vote(self, sender: int, message: RequestVote) -> None:
        """Grants or refuses a vote.

        A replica votes once per term, durably (case R01), and never for a less up-to-date log (R02). While it hears
        from a leader it ignores requests (R12, R20), unless that leader asked for the election (R22). A learner answers
        too, because it may be a voter without knowing it yet (R21). The candidate decides whose votes count.

        *Invariants*: a voter records nothing for a pre-vote. A granted vote is sent only when it is durable.
        See the Raft paper, section 5.4.1, and the dissertation, sections 4.2.3 and 9.6.
        """
        if message.term < self.term:
            self.outbox.reply(sender, Vote(self.term, False))
            return
        if self.has_live_leader() and not message.transfer:
            return
        if message.term > self.term:
            self.become_follower(message.term, None)
        if self.vote not in (NO_VOTE, sender) or not self._is_up_to_date(message):
            self.outbox.reply(sender, Vote(self.term, False))
            return
        self.grant_vote(sender)
        self.outbox.sends_after_sync.append((sender, Vote(self.term, True)))

    # -- requests
    def propose(self, data: bytes, epoch: int) -> int:
        role = self.role
        if epoch != self.term or not isinstance(role, Leader):
            raise NotLeader(self._leader)
        assert data, "empty data is reserved for a leader's first entry"
        return role.propose(data)

    def read_index(self, token: int, is_read: bool = True) -> None:
        if isinstance(self.role, Leader):
            self.role.reads.add(token, is_read)
        else:
            self.outbox.fail([token])

    def reconfigure(self, members: Members, epoch: int) -> int:
        role = self.role
        if epoch != self.term or not isinstance(role, Leader):
            raise NotLeader(self._leader)
        return role.reconfigure(members)

    def transfer(self, to: int | None = None) -> None:
        if isinstance(self.role, Leader):
            self.role.transfer(to)

    def decline_transfer(self, sender: int) -> None:
        self.outbox.reply(sender, TransferDeclined(self.term))

    def compact(self, slot: int) -> None:
        assert slot <= self.delivered_slot, "undelivered entries must not be compacted"
        if slot >= self.log.first_slot:
            self.log.compact(slot)
            self.outbox.compacted = Compacted(*self.log.base)
            self.role.on_compacted()

    def install(self, applied: LogPosition, epoch: int, config: Configuration | None = None) -> None:
        assert not self.is_leader, "a leader must not install a store"
        assert applied.slot >= self.log.base.slot, "the store would leave a gap before the log"
        assert applied.slot > self.delivered_slot, "the store must be newer than the current one"
        if epoch > self.term:
            self.become_follower(epoch, None)  # leaders of older terms may lack entries that the store has
        elif not isinstance(self.role, Follower):
            self.become_follower(self.term, None)  # the members may have changed, so the votes so far no longer count
        if self.log.has(*applied):
            self.log.compact(applied.slot)  # later entries stay, because they may have been acknowledged
            # If no entry follows, a truncation may still be unrecorded, and only `emptied` can record it now.
            self.outbox.compacted = Compacted(*applied, emptied=self.log.last_slot == applied.slot)
        else:
            self._restart_log_after(applied)
        if config is not None:
            self.log.set_configuration(config)
        self.update_members()
        self.commit_index = max(self.commit_index, applied.slot)
        self.delivered_slot = applied.slot
        self.role.on_installed()

    def drain(self) -> LogEffects:
        self.role.flush()
        effects = self.outbox.collect(self.log)
        may_deliver = self.commit_index > self.delivered_slot and not self.needs_snapshot
        effects.entries = self._deliver() if may_deliver else []
        if isinstance(self.role, Leader):
            effects.reads += self.role.take_reads()
        return effects

    def _deliver(self) -> list[Entry]:
        """Returns the entries that have become deliverable since the last drain."""
        first = self.delivered_slot + 1
        self.delivered_slot = self.deliverable_slot
        return self.log.between(first, self.delivered_slot)

    def needs_drain(self) -> bool:
        has_deliverable = self.delivered_slot < self.commit_index and self.delivered_slot < self.log.durable_slot
        if has_deliverable and not self.needs_snapshot:
            return True
        return self.outbox.has_work(self.log) or self.role.has_work()

    # -- queries
    @property
    def is_leader(self) -> bool:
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
    def is_config_stable(self) -> bool:
        return self.is_leader and self.commit_index >= self.log.configuration.slot

    @property
    def was_transferred(self) -> bool:
        return self._was_transferred

    def is_active(self, peer: int) -> bool:
        return isinstance(self.role, Leader) and self.role.is_active(peer)

    def is_caught_up(self, peer: int) -> bool:
        return isinstance(self.role, Leader) and self.role.is_caught_up(peer)

    @property
    def highest_slot(self) -> int:
        return self.log.highest_slot

    @property
    def needs_snapshot(self) -> bool:
        return self.delivered_slot < self.log.first_slot - 1

    @property
    def first_slot(self) -> int:
        return self.log.first_slot

    def size_bytes(self) -> int:
        return sum(len(entry.data) for entry in self.log.between(self.log.first_slot, self.log.last_slot))

    def lagging_peers(self) -> list[int]:
        if not isinstance(self.role, Leader):
            return []
        return [peer for peer, progress in self.role.peers.items() if progress.needs_snapshot]

    def state_records(self, entries: bool) -> list[Any]:
        records: list[Any] = [self._joined] if self._joined is not None else []
        records += [HardState(self.term, self.vote), Compacted(*self.log.base)]
        retained = self.log.between(self.log.first_slot, self.log.last_slot)
        return [*records, LogSuffix(retained)] if entries and retained else records

    def tombstone(self, chosen: LogPosition) -> list[Any] | None:
        # A log that is more up to date than `chosen` may have entries for which this replica has counted towards a
        # majority.
        if (self.log.last_epoch, self.log.last_slot) > (chosen.epoch, chosen.slot):
            return None
        state = HardState(self.term, self.vote) if self.term >= chosen.epoch else HardState(chosen.epoch, NO_VOTE)
        return [state, Compacted(chosen.slot, chosen.epoch)]

    @property
    def majority_clock_ms(self) -> int:
        clocks = self._clocks
        me = self.me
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

    @property
    def may_campaign(self) -> bool:
        return self.is_voter and not self.needs_snapshot

    def update_members(self) -> None:
        """Adopts the newest members in the log."""
        members = self.log.configuration.members
        if members is not self.members:
            self.members = members
            self.is_voter = self.me in members.voters
            self._quorum = members.quorum
            if isinstance(self.role, Leader):
                self.role.on_members()

    def majority_of(self, values: list[int]) -> int:
        """Returns the largest value that a majority has reached, given one value for each voter."""
        return sorted(values, reverse=True)[self._quorum - 1]

    def record_clock(self, peer: int, clock_ms: int) -> None:
        """Keeps a peer's highest reported wall time, so that late reports and clocks set back have no effect."""
        self._clocks[peer] = max(self._clocks.get(peer, 0), clock_ms)

    def advance_commit(self, slot: int) -> None:
        """Marks all entries up to `slot` as chosen. The commit index never decreases."""
        if slot <= self.commit_index:
            return
        assert slot <= self.log.last_slot, "the commit index must not pass the end of the log"
        self.commit_index = slot

    def reset_election_timer(self) -> None:
        """Restarts the election timer with a new random timeout."""
        self.election_at = self.now + self._rng.randint(self.timing.election_min, self.timing.election_max)

    def shorten_election_timer(self) -> None:
        """Shortens the election timeout, and lets this replica answer candidates at once, because the leader seems to
        be gone.
        """
        self._last_contact = _NEVER
        self.election_at = min(self.election_at, self.now + self._rng.randint(*_LEADER_LOST_TICKS))

    def has_live_leader(self) -> bool:
        """Returns whether this replica leads, or has heard from a leader within the leader timeout."""
        is_recent = self.now - self._last_contact < self.timing.leader_timeout
        return self.is_leader or (self._leader is not None and is_recent)

    def enter_term(self, term: int, vote: int) -> None:
        """Starts a term, which becomes durable before any vote or acknowledgement is sent in it."""
        assert term > self.term, "the term must increase"
        self._set_hard_state(term, vote)

    def grant_vote(self, candidate: int) -> None:
        """Votes in the current term and becomes a follower. A new timeout gives the candidate time to win."""
        assert self.vote in (NO_VOTE, candidate), "a replica votes only once in a term"
        if self.vote == NO_VOTE:
            self._set_hard_state(self.term, candidate)
        self.become_follower(self.term, None)
        self.reset_election_timer()

    def become_follower(self, term: int, leader: int | None) -> None:
        """Becomes a follower in `term`, which is the current term or a higher one."""
        if term > self.term:
            self.enter_term(term, NO_VOTE)
        if not isinstance(self.role, Follower):
            self.reset_election_timer()
        self._leader = leader
        self._become(Follower(self))

    def campaign(self) -> None:
        """Starts a pre-vote."""
        self._was_transferred = False
        self.pre_votes += 1
        self._become(PreCandidate(self))

    def take_over(self) -> None:
        """Starts an election at the leader's request."""
        self._was_transferred = True
        self.become_candidate(transfer=True)

    def become_candidate(self, transfer: bool) -> None:
        """Starts a term and asks for votes. `transfer` means that the leader, possibly this replica, wants that."""
        # A leader that stands again after a failed handover has not been handed anything.
        self._was_transferred = self._was_transferred and not self.is_leader
        self._become(Candidate(self, transfer))

    def become_leader(self) -> None:
        """Becomes the leader after a majority has voted for this replica in the current term."""
        assert self.vote == self.me, "a leader must have voted for itself"
        assert self.outbox.term_is_durable, "a leader's own vote must be durable"
        self.pre_votes = 0
        self._become(Leader(self))

    def _become(self, role: Role) -> None:
        self.role.end()
        self.role = role
        role.start()

    def _set_hard_state(self, term: int, vote: int) -> None:
        self.term = term
        self.vote = vote
        self.outbox.hard_state = HardState(term, vote)


class Role:
    """Defines the events that each role handles. Follower, candidate and leader derive from it (the Raft paper, figure
    4).

    *Invariants*: a replica has exactly one role, and a role lasts at most one term. A role ignores messages for which
    it has no handler. It is never called after it has ended.
    """

    __slots__ = ("handlers", "replica")

    def __init__(self, replica: RaftReplica) -> None:
        self.replica = replica
        self.handlers: dict[type, Callable[[int, Any], None]] = {}

    def receive(self, sender: int, message: Any) -> None:
        """Handles a message of the current term, or a PreVote, which may carry an older one."""
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def start(self) -> None:
        """Runs when the replica has taken this role."""

    def end(self) -> None:
        """Runs before the replica takes another role."""

    def tick(self) -> None:
        """Runs once per tick."""

    def on_durable(self) -> None:
        """Runs when more records have become durable."""

    def on_peer_lost(self, peer: int) -> None:
        """Runs when the connection to `peer` has broken."""

    def on_compacted(self) -> None:
        """Runs when the log has dropped its oldest entries."""

    def on_installed(self) -> None:
        """Runs when a newer store was installed. The log now starts after the store's applied slot."""

    def has_work(self) -> bool:
        """Returns whether `flush` would send anything."""
        return False

    def flush(self) -> None:
        """Moves deferred messages into the outbox at the start of a drain."""


class Follower(Role):
    """A Raft follower copies the leader's log, answers its heartbeats, and starts an election when it falls silent.

    A heartbeat that starts a read round is answered at once, because reads wait for it. Other heartbeats only keep the
    leadership alive. Their answer shares one message with this node's own heartbeats, or is sent when the next
    heartbeat arrives, if this node is slower than its leader.

    *Invariants*: a follower truncates only entries that conflict with the leader's log, and never chosen ones. Its
    commit index never passes the prefix that is known to match the leader's log. All appends between two drains get one
    acknowledgement, once they are durable. See the Raft paper, section 5.3, and cases R03, R04 and R07.

    One instance lasts for all or part of one term. The leader may still be unknown.
    """

    __slots__ = ("_matched_slot", "_pending_round", "_acked_round", "_is_reply_due")

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self.handlers = {Append: self.on_append, Heartbeat: self.on_heartbeat, TimeoutNow: self.on_timeout_now}
        self._matched_slot = _NONE  # The next drain acknowledges this slot.
        self._pending_round = _NONE  # This is the round of the newest heartbeat that is not answered yet.
        self._acked_round = _NONE  # This is the round of the last answer.
        self._is_reply_due = False

    def tick(self) -> None:
        replica = self.replica
        self._is_reply_due |= self._pending_round != _NONE and replica.timing.is_heartbeat_tick(replica.now)
        if replica.now >= replica.election_at and replica.may_campaign:
            replica.campaign()

    def on_peer_lost(self, peer: int) -> None:
        if peer == self.replica.leader:
            self.replica.shorten_election_timer()

    def on_append(self, sender: int, message: Append) -> None:
        if is_malformed_append(message):
            return
        log = self.replica.log
        if message.prev_slot < log.first_slot - 1:
            message = _trim_append(message, log.base)
        if not log.has(message.prev_slot, message.prev_epoch):
            self._refuse(sender, message)
            return
        self._append_entries(message.entries)
        self.replica.update_members()
        matched = message.prev_slot + len(message.entries)
        self._matched_slot = max(self._matched_slot, matched)
        # Entries beyond this message may still differ from the leader's, so they do not count as chosen (case R07).
        self.replica.advance_commit(min(message.commit, matched))

    def on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        self._is_reply_due |= message.round > self._acked_round or self._pending_round != _NONE
        self._pending_round = max(self._pending_round, message.round)
        self.replica.advance_commit(message.commit)

    def on_timeout_now(self, sender: int, message: TimeoutNow) -> None:
        if self.replica.needs_snapshot:
            self.replica.decline_transfer(sender)
        elif self.replica.is_voter:
            self.replica.take_over()

    def on_installed(self) -> None:
        """Lets the next drain acknowledge the installed store, so that the leader goes on after it."""
        if self.replica.leader is not None:
            self._matched_slot = max(self._matched_slot, self.replica.log.base.slot)

    def has_work(self) -> bool:
        return self._matched_slot != _NONE or self._is_reply_due

    def flush(self) -> None:
        replica = self.replica
        leader = self.replica.leader
        if leader is None:
            return
        if self._is_reply_due:
            slot = NO_STORE if replica.needs_snapshot else replica.deliverable_slot
            reply = HeartbeatReply(replica.term, self._pending_round, replica.clock_ms, slot)
            replica.outbox.reply(leader, reply)
            self._acked_round = self._pending_round
            self._pending_round = _NONE
            self._is_reply_due = False
        if self._matched_slot != _NONE:
            replica.outbox.sends_after_sync.append((leader, Appended(replica.term, self._matched_slot)))
            self._matched_slot = _NONE

    def _refuse(self, sender: int, message: Append) -> None:
        log = self.replica.log
        hint = log.last_slot_below(message.prev_slot, message.prev_epoch)
        answer = AppendRefused(self.replica.term, message.prev_slot, hint, log.epoch_at(hint))
        self.replica.outbox.reply(sender, answer)

    def _append_entries(self, entries: list[Entry]) -> None:
        """Appends the new entries. Truncates the log only where an entry conflicts with the leader's."""
        log = self.replica.log
        if not entries:
            return
        if entries[0].slot == log.last_slot + 1:
            log.extend(entries)
            return
        for index, entry in enumerate(entries):
            if not log.has(entry.slot, entry.epoch):
                assert entry.slot > self.replica.commit_index, "a chosen entry must never be truncated"
                log.truncate(entry.slot)
                log.extend(entries[index:])
                return


class Campaign(Role, ABC):
    """Runs Raft elections. A pre-candidate asks whether it could win, and only then does a candidate ask for votes.

    A pre-vote changes no term, so a partitioned node keeps its own and disturbs nobody when it returns (case R11).
    Both roles resend unanswered requests, and start over after an election timeout.

    *Invariants*: a node starts a term only after it has won a pre-vote, or at the leader's request. Its own vote counts
    once it is durable. It sends RequestVote only when its term, its vote and the log that it describes are durable.
    See the Raft paper, section 5.2, and the dissertation, sections 9.6 and 3.10.

    This base class of both roles asks all voters, and counts their answers.
    """

    __slots__ = ("_votes", "_requested_at")

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self._votes: dict[int, bool] = {}
        self._requested_at = replica.now

    def tick(self) -> None:
        replica = self.replica
        if replica.now >= replica.election_at:
            replica.campaign()
        elif replica.now - self._requested_at >= replica.timing.retransmit:
            self._request_votes()

    def _request_votes(self) -> None:
        self._requested_at = self.replica.now
        for peer in self.replica.members.voters:
            if peer not in self._votes and peer != self.replica.me:
                self._request(peer)

    @abstractmethod
    def _request(self, peer: int) -> None:
        """Sends this role's request to one peer."""

    def _count(self, voter: int, granted: bool) -> bool:
        """Records an answer and returns whether a majority has now agreed."""
        members = self.replica.members
        self._votes[voter] = granted
        return sum(self._votes.get(node, False) for node in members.voters) >= members.quorum


class PreCandidate(Campaign):
    """Stays in its current term and asks which voters would elect it in the next one."""

    __slots__ = ("_wants_entries",)

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self._wants_entries = replica.pre_votes % _PRE_VOTES_PER_FETCH == 0
        self.handlers = {PreVote: self.on_pre_vote}

    def start(self) -> None:
        self.replica.leader = None
        self.replica.reset_election_timer()
        if self._count(self.replica.me, True):
            self.replica.become_candidate(transfer=False)
        else:
            self._request_votes()
            self._wants_entries = False  # repeated requests do not ask for entries again

    def on_pre_vote(self, sender: int, message: PreVote) -> None:
        if message.proposed != self.replica.term + 1:
            return
        if message.missing is not None:
            self._extend_log(message.missing)
        elif self._count(sender, message.granted):
            self.replica.become_candidate(transfer=False)

    def _extend_log(self, missing: Append) -> None:
        """Appends entries from a voter that cannot lead, and soon begins a new pre-vote, because the longer log may
        name other members. Ignores entries that do not follow the last one: only a leader may replace entries.
        """
        replica = self.replica
        log = self.replica.log
        if (missing.prev_slot, missing.prev_epoch) == (log.last_slot, log.last_epoch):
            log.extend(missing.entries)
            replica.update_members()
            replica.pre_votes = _PRE_VOTES_PER_FETCH - 1  # more entries may follow
            replica.become_follower(replica.term, None)
            replica.shorten_election_timer()

    def yield_to(self, other: int) -> None:
        """Withdraws in favour of a viable pre-candidate with a smaller node number, to avoid a split vote."""
        if other < self.replica.me:
            self.replica.become_follower(self.replica.term, None)

    def _request(self, peer: int) -> None:
        replica = self.replica
        log = self.replica.log
        request = RequestPreVote(replica.term + 1, log.last_slot, log.last_epoch, self._wants_entries)
        replica.outbox.sends.append((peer, request))


class Candidate(Campaign):
    """Starts a new term and votes for itself. `transfer` means that the previous leader asked for the election."""

    __slots__ = ("_transfer",)

    def __init__(self, replica: RaftReplica, transfer: bool) -> None:
        super().__init__(replica)
        self._transfer = transfer
        self.handlers = {Vote: self.on_vote}

    def start(self) -> None:
        replica = self.replica
        replica.leader = None
        replica.enter_term(replica.term + 1, vote=replica.me)
        replica.reset_election_timer()
        self._request_votes()

    def on_durable(self) -> None:
        if self.replica.outbox.term_is_durable:
            self._record_vote(self.replica.me, True)

    def on_vote(self, sender: int, message: Vote) -> None:
        self._record_vote(sender, message.granted)

    def _record_vote(self, voter: int, granted: bool) -> None:
        if not self._count(voter, granted):
            return
        # Other nodes vote only after our own vote is durable, but their votes may arrive before `on_durable`.
        if self.replica.outbox.term_is_durable:
            self.replica.become_leader()

    def _request(self, peer: int) -> None:
        replica = self.replica
        log = self.replica.log
        request = RequestVote(replica.term, log.last_slot, log.last_epoch, self._transfer)
        replica.outbox.sends_after_sync.append((peer, request))


class Leader(Role):
    """A Raft leader appends and replicates entries, decides which are chosen, confirms reads, and hands over.

    *Invariants*: a leader first appends a no-op (case R06), counts replicas only for entries of its own term (R05), and
    only appends to its log. Its own copy counts once it is durable. It steps down if no majority answers within the
    leader timeout (R13, R15). Only a round that began after a read was requested confirms it (R23). Members
    change one voter at a time, once the previous change and an entry of this term are chosen (R16). A change takes
    effect when it is appended. See the Raft paper, sections 5.3 and 5.4.2, and the dissertation, sections 3.10, 4, 6.2
    and 6.4.
    """

    __slots__ = ("_timeout_now_at", "_transfer_deadline", "_transfer_to", "_voting", "noop_slot", "peers", "reads")

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self.handlers = {
            Appended: self.on_appended,
            AppendRefused: self.on_append_refused,
            HeartbeatReply: self.on_heartbeat_reply,
            TransferDeclined: self.on_declined,
        }
        log = replica.log
        self.peers: dict[int, Progress] = {}
        self._voting: list[Progress] = []  # the peers that are voters
        self.reads = ReadIndexQueue()
        self.noop_slot = log.last_slot + 1  # the slot of this leader's first entry
        self._transfer_to: int | None = None  # the successor, during a handover
        self._transfer_deadline = self._timeout_now_at = replica.now
        self.on_members()

    def on_members(self) -> None:
        """Updates the peers after a membership change."""
        replica = self.replica
        old = self.peers
        members = replica.members
        self.peers = {
            peer: old.get(peer) or Progress(replica.log.last_slot + 1, replica.now)
            for peer in members.others(replica.me)
        }
        other_voters = [peer for peer in members.voters if peer != replica.me]
        self._voting = [self.peers[peer] for peer in other_voters]
        self.reads.set_voters(other_voters, members.quorum - 1)

    def receive(self, sender: int, message: Any) -> None:
        if sender in self.peers:  # messages from former members are ignored
            super().receive(sender, message)

    def start(self) -> None:
        replica = self.replica
        replica.leader = replica.me
        replica.log.append(Entry(self.noop_slot, replica.term, b""))

    def end(self) -> None:
        self.replica.outbox.fail(self.reads.all_tokens())

    # -- requests
    def propose(self, data: bytes) -> int:
        """Appends one entry. Raises NotLeader during a handover (case R22)."""
        replica = self.replica
        if self._transfer_to is not None:
            raise NotLeader(self._transfer_to)
        slot = replica.log.last_slot + 1
        replica.log.append(Entry(slot, replica.term, data))
        return slot

    def reconfigure(self, members: Members) -> int:
        """Appends a membership change. Raises ChangeRefused if it is unsafe or the previous one is not chosen."""
        replica = self.replica
        log = self.replica.log
        if self._transfer_to is not None:
            raise NotLeader(self._transfer_to)
        if replica.commit_index < max(self.noop_slot, log.configuration.slot):
            raise ChangeRefused("the last membership change or the first entry of this term is not chosen yet")
        check_change(replica.members, members, replica.me)
        slot = self.propose(encode_members(members))
        replica.update_members()
        return slot

    def transfer(self, to: int | None) -> None:
        """Starts a handover, unless one is running.

        Proposals are refused meanwhile. If it takes longer than the minimum election timeout, this replica does not
        just go on, but stands for election in a new term. Its state machine relies on that: it takes a refused proposal
        for the end of its leadership (docs/architecture/replication.md#elections).
        """
        to = self._most_caught_up() if to is None else to
        if to not in self.peers or to not in self.replica.members.voters or self._transfer_to is not None:
            return
        self._transfer_to = to
        self._transfer_deadline = self.replica.now + self.replica.timing.election_min
        self._send_timeout_now()

    def _most_caught_up(self) -> int | None:
        """Picks a voter, preferring one that was heard recently, then the longest log, then the smallest number."""

        def rank(peer: int) -> tuple[bool, int, int]:
            progress = self.peers[peer]
            return self._is_active(progress), progress.match_slot, -peer

        return max((peer for peer in self.peers if peer in self.replica.members.voters), key=rank, default=None)

    def _send_timeout_now(self) -> None:
        """Asks the successor to start an election, once it has the whole log."""
        to = self._transfer_to
        if to in self.peers and self.peers[to].match_slot == self.replica.log.last_slot:
            self._timeout_now_at = self.replica.now
            self.replica.outbox.sends.append((to, TimeoutNow(self.replica.term)))

    # -- events
    def tick(self) -> None:
        """Steps down without a majority, and otherwise repeats heartbeats, the handover and unanswered entries."""
        now = self.replica.now
        timing = self.replica.timing
        silent_since = now - timing.leader_timeout
        # The leader counts itself.
        active = 1 + sum([progress.last_contact > silent_since for progress in self._voting])
        if active < self.replica.members.quorum:
            self.replica.become_follower(self.replica.term, None)
            return
        self.reads.tick(timing.is_heartbeat_tick(now), self._acked_round())
        if self._transfer_to is not None:
            if now >= self._transfer_deadline:
                self.replica.become_candidate(transfer=True)
                return
            if now - self._timeout_now_at >= timing.retransmit:
                self._send_timeout_now()
        for peer, progress in self.peers.items():
            if progress.is_behind and now - progress.sent_at >= timing.retransmit:
                self._retransmit(peer, progress)

    def on_durable(self) -> None:
        self._advance_commit()

    def on_compacted(self) -> None:
        for progress in self.peers.values():
            self._clamp_next_slot(progress)

    def _clamp_next_slot(self, progress: Progress) -> None:
        """Moves `next_slot` past the compacted entries. A peer that is further behind will refuse the probe."""
        first_slot = self.replica.log.first_slot
        if progress.next_slot < first_slot:
            progress.probe(first_slot)

    def on_peer_lost(self, peer: int) -> None:
        progress = self.peers.get(peer)
        if progress is not None:
            progress.probe(progress.match_slot + 1)
            self._clamp_next_slot(progress)
            self.reads.ask_all_again()

    def on_appended(self, sender: int, message: Appended) -> None:
        progress = self.peers[sender]
        progress.last_contact = self.replica.now
        if message.slot > self.replica.log.last_slot:
            return  # the follower's store came from a later leader
        has_advanced = progress.acknowledged(message.slot, self.replica.now)
        self._clamp_next_slot(progress)
        if has_advanced:
            self._advance_commit()
            if sender == self._transfer_to:
                self._send_timeout_now()

    def on_append_refused(self, sender: int, message: AppendRefused) -> None:
        progress = self.peers[sender]
        progress.last_contact = self.replica.now
        if progress.is_stale_rejection(message.prev_slot):
            return
        log = self.replica.log
        # The probe skips the slots in which our epochs are above the follower's, because they cannot match.
        progress.probe(log.last_slot_below(message.hint_slot, message.hint_epoch) + 1)
        if message.hint_slot < log.base.slot or message.hint_epoch < log.base.epoch:
            progress.wait_for_snapshot()  # the logs diverge before our first entry

    def on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        progress = self.peers[sender]
        progress.last_contact = self.replica.now
        if message.round > progress.round:
            progress.round = message.round
            self.reads.on_first_answer(sender, message.round)
        progress.deliverable_slot = message.deliverable_slot
        self.replica.record_clock(sender, message.clock_ms)

    def on_declined(self, sender: int, message: TransferDeclined) -> None:
        if sender == self._transfer_to:
            self._transfer_deadline = self.replica.now  # the next tick abandons the handover

    # -- draining
    def has_work(self) -> bool:
        if (self.reads.is_heartbeat_due and self.peers) or self.reads.has_requests or self._reads_are_ready():
            return True
        return any(self._send_limit(progress) is not None for progress in self.peers.values())

    def flush(self) -> None:
        if self.reads.has_requests:
            self.reads.begin(max(self.replica.commit_index, self.noop_slot))
            self._send_heartbeats()
        elif self.reads.is_heartbeat_due:
            self._send_heartbeats()
        batches: _Batches = {}
        for peer, progress in self.peers.items():
            self._replicate(peer, progress, batches)

    def take_reads(self) -> list[tuple[int, bool]]:
        """Returns the tokens whose round is answered and whose read index is delivered."""
        if not self.reads.is_running:
            return []
        confirmed = self.reads.confirmed(self._acked_round(), self.replica.delivered_slot)
        return [(token, True) for token in confirmed]

    def _reads_are_ready(self) -> bool:
        return self.reads.is_running and self.reads.is_ready(self._acked_round(), self.replica.deliverable_slot)

    def _acked_round(self) -> int:
        """Returns the latest read round that a majority has answered, counting this replica."""
        rounds = [progress.round for progress in self._voting]
        return self.replica.majority_of([self.reads.round, *rounds])

    def _send_heartbeats(self) -> None:
        """Sends a regular heartbeat to all peers, or else begins the round of a read.

        A read's round goes to enough voters (read_index.py), and to the learners that do not know the commit index yet.
        """
        replica = self.replica
        asked = self.reads.voters_to_ask()
        for peer, progress in self.peers.items():
            commit = min(replica.commit_index, progress.match_slot)
            is_lagging_learner = peer not in replica.members.voters and progress.deliverable_slot < commit
            if self.reads.is_heartbeat_due or peer in asked or is_lagging_learner:
                replica.outbox.sends.append((peer, Heartbeat(replica.term, commit, self.reads.round)))
        self.reads.is_heartbeat_due = False

    def _replicate(self, peer: int, progress: Progress, batches: _Batches) -> None:
        """Sends `peer` as many entries as its window allows. Peers at the same slot share one message object."""
        while (free_window := self._send_limit(progress)) is not None:
            key = (progress.next_slot, free_window)
            if key not in batches:
                batches[key] = self._append_message(progress.next_slot, free_window)
            message, size = batches[key]
            progress.sent(message.prev_slot + len(message.entries), size, self.replica.now)
            self.replica.outbox.sends.append((peer, message))

    def _send_limit(self, progress: Progress) -> int | None:
        """Returns the byte limit of the next Append, 0 for an empty probe, or None if nothing should be sent."""
        timing = self.replica.timing
        log = self.replica.log
        if progress.probing:
            if progress.probe_sent:
                return None
            # A probe is repeated until it is answered, so it must not carry an entry that takes longer to arrive.
            is_huge = progress.next_slot <= log.last_slot and log.size_at(progress.next_slot) > MAX_PROBE_BYTES
            has_entries = self._is_active(progress) and not (progress.needs_snapshot or is_huge)
            return timing.max_batch_bytes if has_entries else 0
        if progress.next_slot > log.last_slot:
            return None
        free_window = progress.free_window(timing.max_inflight_bytes)
        # With nothing in flight, even an entry that is larger than the window is sent.
        if progress.inflight_bytes > 0 and (free_window <= 0 or log.size_at(progress.next_slot) > free_window):
            return None
        return min(free_window, timing.max_batch_bytes)

    def _append_message(self, first: int, max_bytes: int) -> tuple[Append, int]:
        """Returns an Append with entries from the slot `first` on, and their size. It has none if `max_bytes` is 0."""
        replica = self.replica
        log = self.replica.log
        entries, size = log.batch(first, max_bytes) if max_bytes else ([], 0)
        return Append(replica.term, first - 1, log.epoch_at(first - 1), entries, replica.commit_index), size

    def _retransmit(self, peer: int, progress: Progress) -> None:
        """Repeats an unanswered probe, or sends an empty Append to learn whether the sent entries have arrived."""
        progress.sent_at = self.replica.now
        if progress.probing:
            progress.probe_sent = False
        else:
            self.replica.outbox.sends.append((peer, self._append_message(progress.next_slot, 0)[0]))

    def may_quiesce(self, live: list[int]) -> bool:
        """Returns whether the `live` peers have the whole log and form a majority with this leader, and nothing waits.

        All other peers must have timed out, so that `is_active` stays right without ticks.
        """
        if self._transfer_to is not None or self.reads.is_running:
            return False
        for peer, progress in self.peers.items():
            is_complete = progress.match_slot == self.replica.log.last_slot and not progress.probing
            if peer in live:
                if not (is_complete and self.is_caught_up(peer)):
                    return False
            elif self._is_active(progress):
                return False
        members = self.replica.members
        return 1 + sum([peer in members.voters for peer in live]) >= members.quorum

    def is_caught_up(self, peer: int) -> bool:
        # A peer that has not answered yet is not caught up.
        min_slot = max(1, self.replica.log.last_slot - MAX_LAG_ENTRIES)
        has_entries = self.is_active(peer) and self.peers[peer].match_slot >= min_slot
        return has_entries and has_usable_store(peer, self.peers[peer].deliverable_slot, self.replica.configuration)

    def is_active(self, peer: int) -> bool:
        return peer in self.peers and self._is_active(self.peers[peer])

    def _is_active(self, progress: Progress) -> bool:
        return self.replica.now - progress.last_contact < self.replica.timing.election_min

    def _advance_commit(self) -> None:
        replica = self.replica
        log = self.replica.log
        matches = [progress.match_slot for progress in self._voting]
        slot = replica.majority_of([log.durable_slot, *matches])
        # Counting replicas chooses only entries of this term (the Raft paper, figure 8).
        if slot >= self.noop_slot:
            replica.advance_commit(slot)


def is_malformed_append(message: Append) -> bool:
    """Returns whether the first or last entry contradicts the position or term in the message."""
    entries = message.entries
    if not entries:
        return False
    first = entries[0]
    last = entries[-1]
    follows = first.slot == message.prev_slot + 1 and first.epoch >= message.prev_epoch
    return not follows or last.slot != message.prev_slot + len(entries) or last.epoch > message.term


def _trim_append(message: Append, base: LogPosition) -> Append:
    """Removes the entries up to `base` from the message. All logs of the group agree up to that point."""
    entries = message.entries[base.slot - message.prev_slot :]
    return Append(message.term, base.slot, base.epoch, entries, message.commit)


@dataclass(slots=True)
class PersistentState:
    """Holds what a replica recovers from its journal (the Raft paper, figure 2). `joined` is None for an initial
    member."""

    log: RaftLog
    term: int = 0
    vote: int = NO_VOTE
    joined: ReplicaAdded | None = None


def _read_journal(records: list[Any], config: Configuration) -> PersistentState:
    """Replays the records on top of the store's members, `config`. Raises Corrupt if no replica could have written
    them."""
    state = PersistentState(RaftLog(_base_of(records), config=config))
    for record in records:
        if isinstance(record, LogSuffix):  # this is by far the most common record
            state.log.replay(record)
        elif isinstance(record, HardState):
            if record.term < state.term:
                raise Corrupt(f"term {record.term} is recorded after term {state.term}")
            state.term = record.term
            state.vote = record.vote
        elif isinstance(record, Compacted):
            if record.emptied:
                state.log.truncate(state.log.first_slot)
        elif isinstance(record, ReplicaAdded):
            state.joined = record
            state.log.set_configuration(record.configuration)
        else:
            raise Corrupt(f"a {type(record).__name__} is not a record of a Raft replica")
    state.log.check()
    if state.log.last_epoch > state.term:
        raise Corrupt(f"an entry of term {state.log.last_epoch} is in a journal of term {state.term}")
    return state


def _base_of(records: list[Any]) -> LogPosition:
    """Returns the base of the log according to the newest Compacted record."""
    for record in records[::-1]:
        if isinstance(record, Compacted):
            return LogPosition(record.slot, record.epoch)
    return START
