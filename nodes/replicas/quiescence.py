"""Stops ticking the replicas of idle shards, and replaces their heartbeats by one for each node.

A `NodeHeartbeat` has two bits for each shard: "I lead you" and "I follow you". A replica makes this *claim* while all
its entries are chosen and none is recent. To the election timers, a claim counts as a heartbeat or its reply. A replica
*quiesces* when it has nothing to do and its partners make their claims. A follower's *partner* is its leader, and a
leader's partners are all other members. A replica wakes when

- it gets a message or a request, or one of its timers is due,
- a partner drops its claim, falls silent or loses its connection, or a silent one returns.

Its log then catches up on the time, so its timeouts end when they would have ended anyway. Every heartbeat repeats all
claims, so the next one makes up for a lost, late or duplicated one.

*Invariant*: a claim only moves timers. It chooses no entry and confirms no read, so safety does not depend on it.
*Left out*: `s0` and the coordinator groups, whose number does not grow with the data.
See docs/architecture/replication.md#quiescence.
"""

from __future__ import annotations

from collections import defaultdict
from enum import IntEnum
from typing import NamedTuple, cast

from nodes.constants import SYSTEM_SHARD
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import Timing
from nodes.messages import NodeHeartbeat
from nodes.replicas.interfaces import LocalNode, Replica

QUIET_TICKS = 20  # a replica makes no claim for this long after an entry


class ClaimedRole(IntEnum):
    """The role that a replica claims in a heartbeat. The value selects one of the shard's two bits."""

    LEADS = 0
    FOLLOWS = 1


def claim_bit(code: int, role: ClaimedRole) -> int:
    """Returns the bit of a heartbeat that claims `role` in the shard with this code. For `s3`, these are the bits 6
    (leads) and 7 (follows).
    """
    return 1 << (2 * code + role)


class _Peer:
    """Tracks the claims between this node and one other. Each set of claims is an integer of `claim_bit`s."""

    def __init__(self) -> None:
        self.sent = 0  # the claims that this node's heartbeats make
        self.received = 0  # the claims in the peer's last heartbeat
        self.received_at = 0  # the tick of that heartbeat
        self.expected = 0  # quiescent replicas wake when one of these is missing
        self.excused = 0  # those of replicas that quiesced while the peer was away, and wake on its return
        self.is_live = False  # a heartbeat has arrived recently, and the connection has not been lost since


class _Claim(NamedTuple):
    """A replica sends `bit` to its partners, and expects `answer` from them."""

    bit: int
    answer: int
    partners: tuple[int, ...]


_NO_CLAIM = _Claim(0, 0, ())


class Quiescence:
    """Decides which of a node's replicas need ticks, and sends and receives the node's heartbeats.

    `awake` has the replicas that need ticks, by their codes.
    """

    def __init__(self, driver: LocalNode, timing: Timing) -> None:
        self.awake: dict[int, Replica] = {}
        self._driver = driver
        self._timing = timing
        self._peers: defaultdict[int, _Peer] = defaultdict(_Peer)
        self._claims: dict[int, _Claim] = {}
        self._quiesced_at: dict[int, int] = {}
        self._alarms: dict[int, dict[int, None]] = {}  # the codes to wake for each tick

    def add(self, group: Replica) -> None:
        self.remove(group.code)
        self.awake[group.code] = group

    def remove(self, code: int) -> None:
        self.wake(code)
        self._set_claim(code, _NO_CLAIM)
        self.awake.pop(code, None)

    def wake(self, code: int) -> None:
        """Resumes a quiescent replica, whose log catches up on the ticks that it has missed.

        This must precede any event that reads or sets the timers of the log.
        """
        if code not in self._quiesced_at:
            return
        group = self.awake[code] = self._driver.groups[code]
        log = cast(RaftReplica, group.log)
        claim = self._claims[code]
        log.skip(self._driver.now - self._quiesced_at.pop(code))
        self._report_contacts(log, claim)
        for node in claim.partners:
            self._peers[node].expected &= ~claim.answer
            self._peers[node].excused &= ~claim.answer

    # -- other nodes

    def on_heartbeat(self, sender: int, message: NodeHeartbeat) -> None:
        """Records a peer's claims. It wakes the replicas that miss a claim, or that had quiesced while the peer was
        away.
        """
        peer = self._peers[sender]
        claims = int.from_bytes(message.claims, "little")
        self._wake_all(peer.expected & ~claims)
        self._wake_all(peer.excused)
        peer.received = claims
        peer.received_at = self._driver.now
        peer.is_live = True

    def on_busy(self, node: int) -> None:
        """Lets the last claims of a peer stand, because it is only too busy to repeat them (liveness.py)."""
        peer = self._peers[node]
        if peer.is_live:
            peer.received_at = self._driver.now

    def on_peer_lost(self, node: int) -> None:
        peer = self._peers[node]
        self._wake_all(peer.expected)
        peer.received = 0
        peer.is_live = False

    def _wake_all(self, claims: int) -> None:
        """Wakes the shard of each bit in `claims`."""
        while claims:
            position = claims.bit_length() - 1
            claims ^= 1 << position
            self.wake(position // 2)

    def _report_contacts(self, log: RaftReplica, claim: _Claim) -> None:
        """Tells the log when each partner last made its claim, which counts as a heartbeat or a reply."""
        for node in claim.partners:
            peer = self._peers[node]
            if peer.received & claim.answer:
                log.on_contact(node, self._driver.now - peer.received_at)

    # -- time

    def before_tick(self) -> None:
        """Wakes the replicas that are due. In a heartbeat tick, it also lets replicas quiesce, and sends the claims.

        It runs before the driver's time advances, so that a replica quiesces instead of sending a heartbeat.
        """
        driver = self._driver
        timing = self._timing
        for code in self._alarms.pop(driver.now + 1, {}):
            self.wake(code)
        if not timing.is_heartbeat_tick(driver.now + 1):
            return
        # A peer counts as lost early enough for its partners to wake before their election timeouts end.
        silent_since = driver.now - timing.election_min + 2 * timing.heartbeat
        for node, peer in self._peers.items():
            if peer.is_live and peer.received_at <= silent_since:
                self.on_peer_lost(node)
        for group in list(self.awake.values()):
            log = group.log
            if isinstance(log, RaftReplica) and group.group != SYSTEM_SHARD:
                self._review(group, log)
        for node, peer in self._peers.items():
            if peer.sent or peer.received:  # even a heartbeat without claims tells a leader that this node is back
                claims = peer.sent.to_bytes((peer.sent.bit_length() + 7) // 8, "little")
                driver.send(node, SYSTEM_SHARD, NodeHeartbeat(claims))

    def _review(self, group: Replica, log: RaftReplica) -> None:
        """Renews the claim of a replica that is awake, and lets it quiesce if it can."""
        code = group.code
        now = self._driver.now
        if now - group.applied_at < QUIET_TICKS or not log.is_settled:
            self._set_claim(code, _NO_CLAIM)
            return
        if log.is_leader:
            claim = _Claim(
                claim_bit(code, ClaimedRole.LEADS), claim_bit(code, ClaimedRole.FOLLOWS), log.members.others(log.me)
            )
        else:
            claim = _Claim(claim_bit(code, ClaimedRole.FOLLOWS), claim_bit(code, ClaimedRole.LEADS), (group.leader,))
        self._set_claim(code, claim)
        self._report_contacts(log, claim)
        # A leader needs no claim from a member that is away, as long as the log allows it with the `live` ones.
        live = [node for node in claim.partners if self._peers[node].is_live]
        if all(self._peers[node].received & claim.answer for node in live) and log.may_quiesce(live):
            due = group.idle_until()
            if due > now + 1:
                self._quiesce(code, claim, due)

    def _quiesce(self, code: int, claim: _Claim, due: int) -> None:
        """Stops ticking a replica until the tick `due`, or until a partner's claim changes."""
        del self.awake[code]
        self._quiesced_at[code] = self._driver.now
        self._alarms.setdefault(due, {})[code] = None
        for node in claim.partners:
            peer = self._peers[node]
            if peer.is_live:
                peer.expected |= claim.answer
            else:
                peer.excused |= claim.answer

    def _set_claim(self, code: int, claim: _Claim) -> None:
        old = self._claims.get(code, _NO_CLAIM)
        if claim != old:
            self._claims[code] = claim
            for node in old.partners:
                self._peers[node].sent &= ~old.bit
            for node in claim.partners:
                self._peers[node].sent |= claim.bit
