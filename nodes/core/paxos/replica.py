"""Implements `ReplicatedLog` with Multi-Paxos (docs/architecture/replication.md).

A follower that hears no leader for a random timeout starts a pre-vote. If a majority agrees, it runs phase 1 for all
slots not known to be chosen. It then proposes the entries that it found, appends a no-op, and leads.
nodes/core/replicated_log.py defines the terms, and messages.py has a chart of the protocol.

*Invariants*:

- A Prepare, Accept or Heartbeat with a ballot below the promised one gets a Nack and changes nothing.
- A leader steps down when one of these three has a higher ballot, or when its own ballot gets a Nack.
- A node sends its ballot only after it has durably promised it.
- A node cannot lead if it lacks entries that a member of its majority has trimmed.
- A membership change takes effect at the following slot. A new voter may stand for election once it has delivered it.
- The reported epoch is the highest durably promised ballot, so a restart cannot lower it.
- The chosen slot is journalled together with other records. It gets a write of its own only when a membership change
  is chosen, or at a heartbeat tick if the journal lags by MAX_UNRECORDED_CHOSEN slots.

*Left out*: leases. See Lamport, Paxos Made Simple, and Chandra et al., Paxos Made Live.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Members, encode_members, newer
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.ballots import next_ballot, node_of
from nodes.core.paxos.candidate import PrepareRound, PreVoteRound
from nodes.core.paxos.leader import Leader
from nodes.core.paxos.learner import Learner
from nodes.core.paxos.messages import (
    Accept,
    Accepted,
    Chosen,
    Heartbeat,
    HeartbeatReply,
    Learn,
    Message,
    Nack,
    Prepare,
    PreVoteRequest,
    PreVoteResponse,
    Promise,
    TakeOver,
)
from nodes.core.replicated_log import NO_STORE, START, LogEffects, LogPosition, NotLeader, ReplicatedLog, Timing
from txstore.protocol.ids import MAX_NODE

# This is the longest election timeout after a sign of trouble, such as a broken connection to the leader.
FAST_ELECTION_TICKS = 4
MAX_UNRECORDED_CHOSEN = 64  # once the journal's chosen slot lags by this many slots, it gets a record of its own
NEVER = 1 << 30  # a number of ticks or slots that is never reached


class PaxosReplica(ReplicatedLog):
    """Runs one replica of a Multi-Paxos group, by connecting its acceptor, its learner and its current role.

    The role is None for a follower, and otherwise a pre-vote, phase 1, or the leader. The epoch is the ballot.
    `LogFactory` describes the arguments. The constructor raises ValueError unless all members are node numbers 1..255.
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
        if not all(1 <= node <= MAX_NODE for node in (me, *config.members.all)):
            raise ValueError("members are node numbers 1..255")
        self._me = me
        self._rng = rng
        self._timing = timing
        self._acceptor = Acceptor(records, timing.max_batch_bytes, applied)
        self._outbox = self._acceptor.outbox
        if (joined := self._acceptor.joined) is not None:
            config = newer(config, joined.configuration)
        self._learner = Learner(self._acceptor, timing.retransmit, applied, config)
        self._role: PreVoteRound | PrepareRound | Leader | None = None
        self._leader: int | None = None
        self._reads: list[tuple[int, bool]] = []  # (token, confirmed) of the reads that the next drain reports
        # The highest promise that a Nack or a pre-vote has reported. The next ballot exceeds it and the own promise.
        self._highest_ballot = self._acceptor.promised
        self._now_ticks = 0
        self._leader_idle_ticks = NEVER  # the time since the last message from a leader
        self._was_transferred = False
        self._wait_ticks = rng.randint(1, 3) if preferred else self._timeout()  # the time until the next pre-vote
        self._resend_ticks = 0  # the time since a candidate last sent its requests
        self._clocks_ms = {me: 0}  # the latest wall clock that each node has reported, for `majority_clock_ms`
        self._pending_heartbeat: Heartbeat | None = None  # its answer waits for this node's heartbeat tick
        self._last_acked = (0, 0)  # (ballot, round) of the last answered heartbeat
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            PreVoteRequest: self._on_pre_vote_request,
            PreVoteResponse: self._on_pre_vote_response,
            Prepare: self._on_prepare,
            Promise: self._on_promise,
            Accept: self._on_accept,
            Accepted: self._on_accepted,
            Heartbeat: self._on_heartbeat,
            HeartbeatReply: self._on_heartbeat_reply,
            Nack: self._on_nack,
            Learn: self._on_learn,
            Chosen: self._on_chosen,
            TakeOver: self._on_take_over,
        }

    # -- events
    def tick(self, clock_ms: int) -> None:
        self._now_ticks += 1
        self._leader_idle_ticks += 1
        self._clocks_ms[self._me] = max(self._clocks_ms[self._me], clock_ms)
        if self._timing.is_heartbeat_tick(self._now_ticks):
            self._on_heartbeat_tick()
        if isinstance(self._role, Leader):
            if not self._role.tick(self._now_ticks):
                self._become_follower(None)
            return
        self._wait_ticks -= 1
        if self._wait_ticks <= 0:
            self._start_pre_vote()
        elif self._role is not None:
            self._resend(self._role)

    def _on_heartbeat_tick(self) -> None:
        if self._acceptor.unrecorded_chosen() >= MAX_UNRECORDED_CHOSEN:
            self._acceptor.write_records(max_lag=0)
        if self._pending_heartbeat is not None:
            self._ack_heartbeat(self._pending_heartbeat)

    def receive(self, sender: int, message: Any) -> None:
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def on_durable(self, write_seq: int) -> None:
        self._outbox.on_durable(write_seq)
        if isinstance(self._role, Leader):
            self._advance_chosen(self._role)
        elif isinstance(self._role, PrepareRound):
            self._lead_if_prepared(self._role)

    def on_peer_lost(self, peer: int) -> None:
        if isinstance(self._role, Leader):
            self._role.reads.ask_all_again()
        if peer != self._leader:
            return
        self._leader = None
        self._leader_idle_ticks = NEVER
        self._wait_at_most(FAST_ELECTION_TICKS)

    def on_contact(self, peer: int, ago_ticks: int) -> None:
        if isinstance(self._role, Leader):
            if (progress := self._role.peers.get(peer)) is not None:
                progress.idle_ticks = min(progress.idle_ticks, ago_ticks)
        elif peer == self._leader and ago_ticks < self._leader_idle_ticks:
            self._leader_idle_ticks = ago_ticks
            self._wait_ticks = self._timeout() + self._timing.grace - ago_ticks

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

    def reconfigure(self, members: Members, epoch: int) -> int:
        role = self._role
        if not isinstance(role, Leader) or role.ballot != epoch:
            raise NotLeader(self.leader)
        slot = self._acceptor.last_slot + 1
        role.reconfigure(slot, members, self._acceptor.chosen)
        return self.propose(encode_members(members), epoch)

    def read_index(self, token: int, is_read: bool = True) -> None:
        if isinstance(self._role, Leader):
            self._role.reads.add(token, is_read)
        else:
            self._reads.append((token, False))

    def transfer(self, to: int | None = None) -> None:
        role = self._role
        if isinstance(role, Leader):
            self._send_take_over(role, to)

    def decline_transfer(self, sender: int) -> None:
        """Does nothing, because a Paxos leader keeps serving until its successor has taken over."""

    def compact(self, slot: int) -> None:
        assert slot <= self._learner.delivered, "undelivered entries must not be compacted"
        if slot >= self._acceptor.first_slot:
            self._acceptor.trim(slot)

    def install(self, applied: LogPosition, epoch: int, config: Configuration | None = None) -> None:
        assert not self.is_leader, "a leader must not install a store"
        assert applied.slot > self._learner.delivered, "the store must be newer than the current one"
        assert applied.slot >= self._acceptor.first_slot - 1, "the store would leave a gap before the log"
        self._acceptor.install(applied)
        self._learner.install(applied, config)

    def drain(self) -> LogEffects:
        effects = LogEffects()
        role = self._role
        if isinstance(role, Leader):
            if role.wants_round():
                self._send_heartbeat(role)
            self._outbox.sends.extend(role.accepts(self._acceptor))
        effects.entries = self._learner.deliver()
        if isinstance(role, Leader):
            self._take_confirmed(role)
        self._acceptor.write_records(max_lag=NEVER)
        self._outbox.drain_into(effects, self._acceptor.promised)
        effects.reads = self._reads
        self._reads = []
        return effects

    # -- queries
    @property
    def is_leader(self) -> bool:
        return isinstance(self._role, Leader)

    @property
    def configuration(self) -> Configuration:
        return self._role.configuration if isinstance(self._role, Leader) else self._learner.configuration

    @property
    def is_config_stable(self) -> bool:
        return isinstance(self._role, Leader) and self._role.is_config_stable(self._learner.delivered)

    @property
    def was_transferred(self) -> bool:
        return self._was_transferred

    def is_active(self, peer: int) -> bool:
        return isinstance(self._role, Leader) and self._role.is_active(peer)

    def is_caught_up(self, peer: int) -> bool:
        return isinstance(self._role, Leader) and self._role.is_caught_up(peer, self._acceptor.last_slot)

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
    def needs_snapshot(self) -> bool:
        return self._learner.needs_snapshot

    @property
    def first_slot(self) -> int:
        return self._acceptor.first_slot

    def size_bytes(self) -> int:
        return sum(len(entry.data) for entry in self._acceptor.entries.values())

    def lagging_peers(self) -> list[int]:
        if not isinstance(self._role, Leader):
            return []
        return [node for node, peer in self._role.peers.items() if peer.needs_snapshot]

    def state_records(self, entries: bool) -> list[Any]:
        return list[Any](self._acceptor.state_records(entries))

    def tombstone(self, chosen: LogPosition) -> list[Any] | None:
        return self._acceptor.tombstone(chosen)

    @property
    def majority_clock_ms(self) -> int:
        members = self._members
        clocks = [self._clocks_ms.get(voter, 0) for voter in members.voters]
        return sorted(clocks, reverse=True)[members.quorum - 1]

    def progress(self) -> dict[int, int]:
        if not isinstance(self._role, Leader):
            return {}
        local = min(self._acceptor.last_slot, self._outbox.durable_slot())
        return {self._me: local, **{node: peer.durable_slot for node, peer in self._role.peers.items()}}

    def needs_drain(self) -> bool:
        role = self._role
        if isinstance(role, Leader) and (role.wants_round() or role.has_unsent(self._acceptor.last_slot)):
            return True
        return (
            self._outbox.has_any() or bool(self._reads) or self._acceptor.has_unrecorded() or self._learner.has_more()
        )

    # -- following
    def _timeout(self) -> int:
        """Draws a random election timeout, in ticks."""
        return self._rng.randint(self._timing.election_min, self._timing.election_max)

    def _wait_at_most(self, ticks: int) -> None:
        """Shortens the election timeout to a random one of at most `ticks`."""
        self._wait_ticks = min(self._wait_ticks, self._rng.randint(1, ticks))

    def _become_follower(self, leader: int | None) -> None:
        """Becomes a follower of `leader`, if one is known. If this node was leading, its waiting reads fail."""
        if isinstance(self._role, Leader):
            self._reads.extend((token, False) for token in self._role.reads.all_tokens())
        self._role = None
        self._leader = leader
        self._wait_ticks = self._timeout()

    def _on_leader_contact(self, leader: int) -> None:
        self._leader_idle_ticks = 0
        if self._role is not None:
            self._become_follower(leader)
        self._leader = leader
        self._wait_ticks = self._timeout() + self._timing.grace

    def _send_nack(self, sender: int, ballot: int) -> None:
        self._send(sender, Nack(ballot, self._acceptor.promised))

    def _on_nack(self, sender: int, message: Nack) -> None:
        self._highest_ballot = max(self._highest_ballot, message.promised)
        role = self._role
        if isinstance(role, PrepareRound | Leader) and role.ballot == message.ballot < message.promised:
            self._become_follower(None)
            # If the higher ballot has a live leader, this node hears from it before then. Otherwise it bids higher.
            self._wait_at_most(FAST_ELECTION_TICKS)

    # -- pre-vote
    @property
    def _members(self) -> Members:
        return self._learner.configuration.members

    def _may_campaign(self) -> bool:
        """Returns whether this replica has its store, and is a voter or a removed member.

        A removed member that still runs may be the only one that can lead, because the others may lack entries that it
        has trimmed. It hands over afterwards (`_step_down_if_removed`).
        """
        return self._me in self._members.voters + self._members.former and not self._learner.needs_snapshot

    def _start_pre_vote(self) -> None:
        self._leader = None
        self._wait_ticks = self._timeout()
        if not self._may_campaign():
            return
        self._role = role = PreVoteRound(self._rng.getrandbits(32), self._acceptor.chosen, self._me, self._members)
        self._resend_ticks = 0
        self._outbox.sends.extend(role.unanswered())
        self._prepare_if_granted(role)

    def _on_pre_vote_request(self, sender: int, message: PreVoteRequest) -> None:
        # A leader that starts a pre-vote has stepped down, so its followers need not wait for the timeout.
        misses_leader = self._leader_idle_ticks >= self._timing.leader_timeout or sender == self._leader
        # The candidate would ask for entries that this acceptor has trimmed.
        is_behind = message.chosen < self._acceptor.first_slot - 1
        granted = misses_leader and not is_behind and not isinstance(self._role, Leader)
        self._send(sender, PreVoteResponse(message.attempt, granted, self._acceptor.promised))

    def _on_pre_vote_response(self, sender: int, message: PreVoteResponse) -> None:
        self._highest_ballot = max(self._highest_ballot, message.promised)
        role = self._role
        if isinstance(role, PreVoteRound) and role.attempt == message.attempt and message.granted:
            role.granted.add(sender)
            self._prepare_if_granted(role)

    def _prepare_if_granted(self, role: PreVoteRound) -> None:
        if role.is_granted():
            self._was_transferred = False
            self._prepare()

    # -- phase 1
    def _prepare(self) -> None:
        """Promises a new ballot to this node itself. Prepare is sent once that promise is durable."""
        ballot = next_ballot(max(self._highest_ballot, self._acceptor.promised), self._me)
        self._become_follower(None)
        self._acceptor.promise(ballot)
        self._role = role = PrepareRound(ballot, self._acceptor.chosen + 1, self._me)
        self._resend_ticks = 0
        self._outbox.sends_after_sync.extend(role.prepares(self._members))

    def _on_prepare(self, sender: int, message: Prepare) -> None:
        """Promises the ballot unless a higher one is promised, and answers with one page of the accepted entries."""
        if node_of(message.ballot) != sender:
            return
        if message.ballot < self._acceptor.promised:
            self._send_nack(sender, message.ballot)
            return
        if message.ballot > self._acceptor.promised:
            self._become_follower(None)
            self._acceptor.promise(message.ballot)
        proposals, next_slot = self._acceptor.page(message.from_slot)
        trimmed = self._acceptor.first_slot - 1
        promise = Promise(message.ballot, message.from_slot, proposals, next_slot, trimmed)
        self._outbox.sends_after_sync.append((sender, promise))

    def _on_promise(self, sender: int, message: Promise) -> None:
        role = self._role
        if not isinstance(role, PrepareRound) or role.ballot != message.ballot:
            return
        if message.trimmed >= role.from_slot:
            # The answer lacks chosen entries, so it does not count. The candidate does not yield to the sender, which
            # may have lost its store and be unable to lead. The other answers may still form a majority.
            return
        if not role.add_promise(sender, message):
            return
        self._wait_ticks = self._timeout()
        if message.next_slot:
            self._send(sender, Prepare(role.ballot, message.next_slot))
        self._lead_if_prepared(role)

    def _lead_if_prepared(self, role: PrepareRound) -> None:
        """Becomes the leader once its own promise is durable, and a majority of each configuration in the recovered
        entries has answered completely.
        """
        if self._outbox.durable_ballot != role.ballot or not role.has_quorum(self._members):
            return
        assert self._acceptor.promised == role.ballot, "the candidate has promised another ballot"
        learnt, reproposed = role.recovered(self._acceptor.proposals(role.from_slot), self._acceptor.chosen)
        for configuration in self._learner.configurations(learnt + reproposed):
            if not role.has_quorum(configuration.members):
                self._outbox.sends.extend(role.prepares(configuration.members))  # the promise is durable
                return
        self._become_leader(role, learnt, reproposed)

    def _become_leader(self, role: PrepareRound, learnt: list[Entry], reproposed: list[Entry]) -> None:
        """Completes phase 1: proposes the recovered entries again, and appends this leader's no-op."""
        self._acceptor.learn(learnt)
        configurations = self._learner.configurations(reproposed)
        for entry in reproposed:
            self._acceptor.append(entry)
        chosen = self._acceptor.chosen
        noop_slot = self._acceptor.last_slot + 1
        self._role = Leader(role.ballot, self._me, configurations, self._timing, chosen, noop_slot)
        self._leader = self._me
        self._acceptor.append(Entry(noop_slot, role.ballot, b""))

    def _on_take_over(self, sender: int, message: TakeOver) -> None:
        if message.ballot == self._acceptor.promised and sender == self._leader and self._may_campaign():
            # A leader that was removed had to pass the group to somebody, so that is no deliberate handover.
            self._was_transferred = sender in self._members.voters
            self._prepare()

    # -- phase 2
    def _on_accept(self, sender: int, message: Accept) -> None:
        if not self._accept_leader(sender, message.ballot):
            return
        entries = message.entries
        if not entries or entries[-1].slot - entries[0].slot + 1 != len(entries):
            return
        self._acceptor.accept(message.ballot, entries)
        self._outbox.sends_after_sync.append((sender, Accepted(message.ballot, entries[0].slot, entries[-1].slot)))
        self._acceptor.learn_accepted(message.ballot, message.chosen)

    def _accept_leader(self, sender: int, ballot: int) -> bool:
        """Follows the sender and returns True if it owns `ballot` and no higher ballot is promised here."""
        if node_of(ballot) != sender:
            return False
        if ballot < self._acceptor.promised:
            self._send_nack(sender, ballot)
            return False
        self._on_leader_contact(sender)
        return True

    def _on_accepted(self, sender: int, message: Accepted) -> None:
        role = self._role
        peer = role.peers.get(sender) if isinstance(role, Leader) else None
        if isinstance(role, Leader) and role.ballot == message.ballot and peer is not None:
            peer.idle_ticks = 0
            peer.on_accepted(message.first, message.last)
            self._advance_chosen(role)

    def _advance_chosen(self, role: Leader) -> None:
        local = min(self._acceptor.last_slot, self._outbox.durable_slot())
        self._acceptor.learn_accepted(role.ballot, role.chosen(local, self._acceptor.chosen))
        self._step_down_if_removed(role)

    def _step_down_if_removed(self, role: Leader) -> None:
        """Hands over if an earlier leader's change has removed this one, once that change is settled.

        Without the handover, other removed nodes that do not know of their removal could win every election.
        """
        if role.is_removed and role.is_config_stable(self._learner.delivered):
            self._send_take_over(role)
            self._become_follower(None)

    def _send_take_over(self, role: Leader, to: int | None = None) -> None:
        """Asks `to`, or the best successor, to take over. Does nothing if there is no such voter."""
        successors = role.successors()
        successor = to or next(iter(successors), None)
        if successor in successors:
            self._send(successor, TakeOver(role.ballot))

    # -- heartbeats and read rounds
    def _send_heartbeat(self, role: Leader) -> None:
        receivers = role.begin_round(self._acceptor.chosen)
        heartbeat = Heartbeat(role.ballot, self._acceptor.chosen, role.reads.round)
        self._outbox.sends.extend((node, heartbeat) for node in receivers)

    def _on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        if not self._accept_leader(sender, message.ballot):
            return
        if message.ballot > self._acceptor.promised:
            self._acceptor.promise(message.ballot)
        self._acceptor.learn_accepted(message.ballot, message.chosen)
        if self._pending_heartbeat is not None or (message.ballot, message.round) > self._last_acked:
            self._ack_heartbeat(message)
        else:
            self._pending_heartbeat = message
        self._learn_up_to(sender, message.chosen)

    def _ack_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Answers a heartbeat. A new round is answered at once, because reads wait for it. Other answers wait for this
        node's own heartbeat tick, or for the next heartbeat if this node is slower than its leader."""
        self._pending_heartbeat = None
        self._last_acked = (heartbeat.ballot, heartbeat.round)
        clock_ms = self._clocks_ms[self._me]
        chosen = self._learner.deliverable()  # the reply counts only the chosen entries that are durable here
        deliverable_slot = NO_STORE if self.needs_snapshot else chosen
        self._send(node_of(heartbeat.ballot), HeartbeatReply(*self._last_acked, clock_ms, chosen, deliverable_slot))

    def _on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        self._clocks_ms[sender] = max(self._clocks_ms.get(sender, 0), message.clock_ms)
        role = self._role
        peer = role.peers.get(sender) if isinstance(role, Leader) else None
        if not isinstance(role, Leader) or role.ballot != message.ballot or peer is None:
            return
        peer.idle_ticks = 0
        if message.round > peer.round:
            peer.round = message.round
            role.reads.on_first_answer(sender, message.round)
        peer.deliverable_slot = message.deliverable_slot
        peer.on_stored(message.chosen)
        peer.known_slot = max(peer.known_slot, message.chosen)
        peer.needs_snapshot = peer.needs_snapshot and message.chosen < self._acceptor.first_slot - 1
        self._take_confirmed(role)
        self._step_down_if_removed(role)

    def _take_confirmed(self, role: Leader) -> None:
        self._reads.extend((token, True) for token in role.confirmed(self._learner.delivered))

    # -- learning
    def _learn_up_to(self, leader: int, chosen: int) -> None:
        """Asks `leader` for the entries up to `chosen` that are missing here."""
        if self._learner.should_fetch(chosen, self._now_ticks):
            self._send(leader, Learn(self._acceptor.chosen + 1))

    def _on_learn(self, sender: int, message: Learn) -> None:
        """Sends a page of chosen entries. A leader also notes whether the sender needs a snapshot instead."""
        if isinstance(self._role, Leader) and sender in self._role.peers:
            self._role.peers[sender].needs_snapshot = message.from_slot < self._acceptor.first_slot
        if self._acceptor.first_slot <= message.from_slot <= self._acceptor.chosen:
            entries = self._acceptor.batch(message.from_slot, self._acceptor.chosen)
            self._send(sender, Chosen(entries, self._acceptor.chosen))

    def _on_chosen(self, sender: int, message: Chosen) -> None:
        if isinstance(self._role, Leader):
            return
        self._learner.on_chosen(message.entries)
        self._learn_up_to(sender, message.chosen)

    # -- sending
    def _send(self, node: int, message: Message) -> None:
        self._outbox.sends.append((node, message))

    def _resend(self, role: PreVoteRound | PrepareRound) -> None:
        """Counts a tick, and repeats a candidate's unanswered requests when that is due."""
        self._resend_ticks += 1
        if self._resend_ticks >= self._timing.retransmit:
            self._resend_ticks = 0
            sends = self._outbox.sends if isinstance(role, PreVoteRound) else self._outbox.sends_after_sync
            sends.extend(role.unanswered())
