"""Connects the roles of one Multi-Paxos member and handles its messages (docs/architecture/3-replicated-logs.md).

A follower that hears no leader for a random timeout starts a pre-vote. If a majority agrees, it runs phase 1 for all
slots not known to be chosen. It then proposes the entries that it found, appends a no-op, and leads.

*Invariants*: a message with a ballot below the promised one changes nothing. A leader steps down when it learns of a
higher ballot. A node sends its ballot only after it has durably promised it. A node cannot lead if it lacks entries
that a member of its majority has trimmed. A membership change takes effect at the following slot, and a new voter may
stand for election once it has delivered that change.
*Left out*: leases. See Lamport, Paxos Made Simple, and Chandra et al., Paxos Made Live.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Members, newer
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.ballots import next_ballot, node_of
from nodes.core.paxos.candidate import Asking, Preparing
from nodes.core.paxos.leader import Leader
from nodes.core.paxos.learner import Learner
from nodes.core.paxos.messages import (
    Accept,
    Accepted,
    Ask,
    AskReply,
    Chosen,
    Heartbeat,
    HeartbeatReply,
    Learn,
    Message,
    Prepare,
    Promise,
    Refused,
    TakeOver,
)
from nodes.core.replicated_log import START, Point, ReplicatedLog, Timing
from txstore.protocol.ids import MAX_NODE

SOON_TICKS = 4  # the longest election timeout after a sign of trouble, such as a broken connection to the leader
NEVER = 1 << 30  # ticks


class Member(ReplicatedLog):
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
        if not all(1 <= node <= MAX_NODE for node in (me, *known.members.all)):
            raise ValueError("members are node numbers 1..255")
        self._me = me
        self._rng = rng
        self._timing = timing
        self._acceptor = Acceptor(records, timing.max_batch_bytes, applied)
        self._outbox = self._acceptor.outbox
        if (joined := self._acceptor.joined) is not None:
            known = newer(known, joined.configuration)
        self._learner = Learner(self._acceptor, timing.retransmit, applied, known)
        self._role: Asking | Preparing | Leader | None = None
        self._leader: int | None = None
        self._reads: list[tuple[int, bool]] = []
        self._seen = self._acceptor.promised  # the highest ballot seen; this node's next ballot must exceed it
        self._now_ticks = 0
        self._heard_ticks = NEVER  # the time since the last message from a leader
        self._handed_over = False
        self._wait_ticks = rng.randint(1, 3) if eager else self._timeout()
        self._resend_ticks = 0
        self._clocks_ms = {me: 0}
        self._unanswered: Heartbeat | None = None
        self._answered = (0, 0)  # (ballot, round) of the last answered heartbeat
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            Ask: self._on_ask,
            AskReply: self._on_ask_reply,
            Prepare: self._on_prepare,
            Promise: self._on_promise,
            Accept: self._on_accept,
            Accepted: self._on_accepted,
            Heartbeat: self._on_heartbeat,
            HeartbeatReply: self._on_heartbeat_reply,
            Refused: self._on_refused,
            Learn: self._on_learn,
            Chosen: self._on_chosen,
            TakeOver: self._on_take_over,
        }

    # -- following
    def _timeout(self) -> int:
        return self._rng.randint(self._timing.election_min, self._timing.election_max)

    def _wait_at_most(self, ticks: int) -> None:
        self._wait_ticks = min(self._wait_ticks, self._rng.randint(1, ticks))

    def _follow(self, leader: int | None) -> None:
        """Becomes a follower of `leader`, if one is known. If this node was leading, its waiting reads fail."""
        if isinstance(self._role, Leader):
            self._reads.extend((token, False) for token in self._role.reads.all_tokens())
        self._role = None
        self._leader = leader
        self._wait_ticks = self._timeout()

    def _hear_leader(self, leader: int) -> None:
        self._heard_ticks = 0
        if self._role is not None:
            self._follow(leader)
        self._leader = leader
        self._wait_ticks = self._timeout()

    def _refuse(self, sender: int, ballot: int) -> None:
        self._send(sender, Refused(ballot, self._acceptor.promised))

    def _on_refused(self, sender: int, message: Refused) -> None:
        self._seen = max(self._seen, message.promised)
        role = self._role
        if isinstance(role, Preparing | Leader) and role.ballot == message.ballot < message.promised:
            self._follow(None)
            self._wait_at_most(SOON_TICKS)  # a live rival is heard before then; an old promise is simply outbid

    # -- pre-vote
    @property
    def _members(self) -> Members:
        return self._learner.configuration.members

    def _may_stand(self) -> bool:
        """Voters may stand. So may a removed member that still runs, because others may lack entries it has trimmed."""
        return self._me in self._members.voters + self._members.former and not self._learner.lacks_store

    def _ask(self) -> None:
        self._leader = None
        self._wait_ticks = self._timeout()
        if not self._may_stand():
            return
        self._role = role = Asking(self._rng.getrandbits(32), self._acceptor.chosen, self._me, self._members)
        self._resend_ticks = 0
        self._outbox.sends.extend(role.unanswered())
        self._prepare_if_granted(role)

    def _on_ask(self, sender: int, message: Ask) -> None:
        misses_leader = self._heard_ticks >= self._timing.election_min or sender == self._leader
        is_behind = message.chosen < self._acceptor.first_slot - 1
        # A leader that starts a pre-vote has stepped down, so its followers may grant it.
        granted = misses_leader and not is_behind and not isinstance(self._role, Leader)
        self._send(sender, AskReply(message.attempt, granted, self._acceptor.promised))

    def _on_ask_reply(self, sender: int, message: AskReply) -> None:
        self._seen = max(self._seen, message.promised)
        role = self._role
        if isinstance(role, Asking) and role.attempt == message.attempt and message.granted:
            role.granted.add(sender)
            self._prepare_if_granted(role)

    def _prepare_if_granted(self, role: Asking) -> None:
        if role.is_granted():
            self._handed_over = False
            self._prepare()

    # -- phase 1
    def _prepare(self) -> None:
        """Promises a new ballot to this node itself. Prepare is sent once that promise is durable."""
        ballot = next_ballot(max(self._seen, self._acceptor.promised), self._me)
        self._follow(None)
        self._acceptor.promise(ballot)
        self._role = role = Preparing(ballot, self._acceptor.chosen + 1, self._me)
        self._resend_ticks = 0
        self._outbox.promises.extend(role.ask(self._members))

    def _on_prepare(self, sender: int, message: Prepare) -> None:
        if node_of(message.ballot) != sender:
            return
        if message.ballot < self._acceptor.promised:
            self._refuse(sender, message.ballot)
            return
        if message.ballot > self._acceptor.promised:
            self._follow(None)
            self._acceptor.promise(message.ballot)
        proposals, next_slot = self._acceptor.page(message.from_slot)
        trimmed = self._acceptor.first_slot - 1
        promise = Promise(message.ballot, message.from_slot, proposals, next_slot, trimmed)
        self._outbox.promises.append((sender, promise))

    def _on_promise(self, sender: int, message: Promise) -> None:
        role = self._role
        if not isinstance(role, Preparing) or role.ballot != message.ballot:
            return
        if message.trimmed >= role.from_slot:
            return  # the others may still form a majority, and the sender cannot lead if it has lost its store
        if not role.take_page(sender, message):
            return
        self._wait_ticks = self._timeout()
        if message.next_slot:
            self._send(sender, Prepare(role.ballot, message.next_slot))
        self._lead_if_prepared(role)

    def _lead_if_prepared(self, role: Preparing) -> None:
        if self._outbox.durable_ballot != role.ballot or not role.is_answered(self._members):
            return
        assert self._acceptor.promised == role.ballot, "the candidate has promised another ballot"
        learnt, again = role.recovered(self._acceptor.proposals(role.from_slot), self._acceptor.chosen)
        for configuration in self._learner.configurations(learnt + again):
            if not role.is_answered(configuration.members):
                self._outbox.sends.extend(role.ask(configuration.members))  # the promise is durable
                return
        self._lead(role, learnt, again)

    def _lead(self, role: Preparing, learnt: list[Entry], again: list[Entry]) -> None:
        """Completes phase 1: proposes the recovered entries again, and appends this leader's no-op."""
        self._acceptor.learn(learnt)
        configurations = self._learner.configurations(again)
        for entry in again:
            self._acceptor.append(entry)
        chosen, first_own = self._acceptor.chosen, self._acceptor.last_slot + 1
        self._role = Leader(role.ballot, self._me, configurations, self._timing, chosen, first_own)
        self._leader = self._me
        self._acceptor.append(Entry(first_own, role.ballot, b""))

    def _on_take_over(self, sender: int, message: TakeOver) -> None:
        if message.ballot == self._acceptor.promised and sender == self._leader and self._may_stand():
            self._handed_over = sender in self._members.voters  # a removed leader had no choice but to go
            self._prepare()

    # -- phase 2
    def _on_accept(self, sender: int, message: Accept) -> None:
        if not self._obeys(sender, message.ballot):
            return
        entries = message.entries
        if not entries or entries[-1].slot - entries[0].slot + 1 != len(entries):
            return
        self._acceptor.accept(message.ballot, entries)
        self._outbox.promises.append((sender, Accepted(message.ballot, entries[0].slot, entries[-1].slot)))
        self._acceptor.learn_accepted(message.ballot, message.chosen)

    def _obeys(self, sender: int, ballot: int) -> bool:
        """Follows the sender and returns True if it owns `ballot` and no higher ballot is promised here."""
        if node_of(ballot) != sender:
            return False
        if ballot < self._acceptor.promised:
            self._refuse(sender, ballot)
            return False
        self._hear_leader(sender)
        return True

    def _on_accepted(self, sender: int, message: Accepted) -> None:
        role = self._role
        peer = role.peers.get(sender) if isinstance(role, Leader) else None
        if isinstance(role, Leader) and role.ballot == message.ballot and peer is not None:
            peer.heard_ticks = 0
            peer.on_accepted(message.first, message.last)
            self._count(role)

    def _count(self, role: Leader) -> None:
        own = min(self._acceptor.last_slot, self._outbox.durable_slot())
        self._acceptor.learn_accepted(role.ballot, role.chosen(own, self._acceptor.chosen))
        self._end_if_dismissed(role)

    def _end_if_dismissed(self, role: Leader) -> None:
        """If an earlier leader's change has removed this one, it leads until that change is settled. It then hands
        over, because otherwise other removed nodes that do not know of their removal could win every election."""
        if role.is_dismissed and role.is_settled(self._learner.delivered):
            self._hand_over(role)
            self._follow(None)

    def _hand_over(self, role: Leader, to: int | None = None) -> None:
        """Asks `to`, or the best successor, to take over. Does nothing if there is no such voter."""
        heirs = role.heirs()
        heir = to or next(iter(heirs), None)
        if heir in heirs:
            self._send(heir, TakeOver(role.ballot))

    # -- heartbeats and read rounds
    def _broadcast_heartbeat(self, role: Leader) -> None:
        heartbeat = Heartbeat(role.ballot, self._acceptor.chosen, role.begin_round(self._acceptor.chosen))
        self._outbox.sends.extend((node, heartbeat) for node in role.peers)

    def _on_heartbeat(self, sender: int, message: Heartbeat) -> None:
        if not self._obeys(sender, message.ballot):
            return
        if message.ballot > self._acceptor.promised:
            self._acceptor.promise(message.ballot)
        self._acceptor.learn_accepted(message.ballot, message.chosen)
        if self._unanswered is not None or (message.ballot, message.round) > self._answered:
            self._answer(message)
        else:
            self._unanswered = message
        self._learn_up_to(sender, message.chosen)

    def _answer(self, heartbeat: Heartbeat) -> None:
        """Answers a heartbeat. A new round is answered at once, because reads wait for it. Other answers wait for this
        node's own heartbeat tick, or for the next heartbeat if this node is slower than its leader."""
        self._unanswered, self._answered = None, (heartbeat.ballot, heartbeat.round)
        clock_ms, chosen = self._clocks_ms[self._me], self._learner.deliverable()
        self._send(node_of(heartbeat.ballot), HeartbeatReply(*self._answered, clock_ms, chosen))

    def _on_heartbeat_reply(self, sender: int, message: HeartbeatReply) -> None:
        self._clocks_ms[sender] = max(self._clocks_ms.get(sender, 0), message.clock_ms)
        role = self._role
        peer = role.peers.get(sender) if isinstance(role, Leader) else None
        if not isinstance(role, Leader) or role.ballot != message.ballot or peer is None:
            return
        peer.heard_ticks = 0
        peer.round = max(peer.round, message.round)
        peer.on_holds(message.chosen)
        peer.known_slot = max(peer.known_slot, message.chosen)
        peer.needs_store = peer.needs_store and message.chosen < self._acceptor.first_slot - 1
        self._take_confirmed(role)
        self._end_if_dismissed(role)

    def _take_confirmed(self, role: Leader) -> None:
        self._reads.extend((token, True) for token in role.confirmed(self._learner.delivered))

    # -- learning
    def _learn_up_to(self, leader: int, chosen: int) -> None:
        if self._learner.should_ask(chosen, self._now_ticks):
            self._send(leader, Learn(self._acceptor.chosen + 1))

    def _on_learn(self, sender: int, message: Learn) -> None:
        if isinstance(self._role, Leader) and sender in self._role.peers:
            self._role.peers[sender].needs_store = message.from_slot < self._acceptor.first_slot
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

    def _resend(self, role: Asking | Preparing) -> None:
        self._resend_ticks += 1
        if self._resend_ticks >= self._timing.retransmit:
            self._resend_ticks = 0
            box = self._outbox.sends if isinstance(role, Asking) else self._outbox.promises
            box.extend(role.unanswered())
