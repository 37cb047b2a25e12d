"""The leader runs phase 2 and tracks what each peer has accepted (Paxos Made Simple, section 3).

A slot is chosen when a majority has durably accepted it and all earlier slots under this ballot (cases P10, P11). The
leader's own acceptance also counts only once it is durable. A membership change takes effect at the following slot.

*Invariants*: `chosen` never decreases. *Left out*: choosing slots out of order.
messages.py has a chart of the protocol and explains the cases. nodes/core/read_index.py explains the rounds of reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

from nodes.core.entry import Entry
from nodes.core.membership import ChangeRefused, Configuration, Members, check_change
from nodes.core.paxos.acceptor import ENTRY_OVERHEAD, Acceptor
from nodes.core.paxos.messages import Accept
from nodes.core.read_index import ReadIndexQueue
from nodes.core.replicated_log import MAX_LAG_ENTRIES, NO_STORE, Timing, has_usable_store


class PeerProgress:
    """Holds what the leader knows about another member.

    `accepted` decides what is chosen and what is sent next. It skips the slots that were chosen without this peer, so
    it does not say what the peer has. `durable_slot` does, and tells whether the peer has caught up.
    """

    __slots__ = (
        "_last_range", "accepted", "durable_slot", "idle_ticks", "inflight", "inflight_bytes", "known_slot",
        "deliverable_slot", "needs_snapshot", "next_slot", "ranges", "round", "stalled_ticks",
    )  # fmt: skip

    def __init__(self, chosen: int) -> None:
        self.accepted = chosen  # every slot up to this one is accepted by the peer, or chosen without it
        self.ranges: dict[int, int] = {}  # the ranges (first -> last slot) that it accepted after a gap
        self.next_slot = chosen + 1
        self.inflight: deque[tuple[int, int]] = deque()  # (last slot, bytes) of each unanswered batch
        self.inflight_bytes = 0
        self.stalled_ticks = 0  # how long the leader has waited for an answer that advances `accepted`
        self.idle_ticks = 0  # the time since its last answer
        self.round = 0  # the last read round that it has answered
        self.needs_snapshot = False  # the peer asked for entries that the leader has trimmed
        self.deliverable_slot = NO_STORE  # the peer reports this when it answers a heartbeat
        self.durable_slot = 0  # the peer holds all entries up to this slot
        self.known_slot = 0  # the peer durably knows that the membership changes up to this slot are chosen
        self._last_range = (0, 0)  # its latest accepted range without gaps, which may later extend `durable_slot`

    def on_accepted(self, first: int, last: int) -> None:
        """Records that the peer has durably accepted `first`..`last` under the leader's ballot."""
        begun, ended = self._last_range
        self._last_range = (begun, max(ended, last)) if begun <= first <= ended + 1 else (first, last)
        self.on_stored(self.durable_slot)
        if first <= self.accepted + 1:
            if last > self.accepted:
                self.stalled_ticks = 0
            self._raise_accepted(last)
        else:
            self.ranges[first] = max(last, self.ranges.get(first, 0))
        while self.inflight and self.inflight[0][0] <= last:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def on_stored(self, slot: int) -> None:
        """Records that the peer holds all entries up to `slot`, and so also those of its last accepted range if that
        follows.
        """
        first, last = self._last_range
        self.durable_slot = max(self.durable_slot, slot, last if first <= slot + 1 else 0)

    def skip_to(self, chosen: int) -> None:
        """Stops sending chosen entries. The peer fetches them with Learn instead."""
        self._raise_accepted(chosen)
        self.next_slot = max(self.next_slot, self.accepted + 1)

    def _raise_accepted(self, last: int) -> None:
        """Raises `accepted` to `last`, and on through the `ranges` that then follow without a gap."""
        if last <= self.accepted:
            return
        self.accepted = last
        while joined := [first for first in self.ranges if first <= self.accepted + 1]:
            for first in joined:
                self.accepted = max(self.accepted, self.ranges.pop(first))

    def has_unacknowledged(self) -> bool:
        """Returns whether a batch is unanswered. Even a chosen batch uses the window until its answer or timeout."""
        return bool(self.inflight) or self.accepted + 1 < self.next_slot

    def sent(self, entries: list[Entry]) -> None:
        """Records that a batch of consecutive entries was sent to the peer."""
        if not self.has_unacknowledged():
            self.stalled_ticks = 0
        size = sum(len(entry.data) + ENTRY_OVERHEAD for entry in entries)
        self.inflight.append((entries[-1].slot, size))
        self.inflight_bytes += size
        self.next_slot = entries[-1].slot + 1

    def retransmit(self) -> None:
        """Treats all unanswered batches as lost, so that they are sent again."""
        self.next_slot = self.accepted + 1
        self.inflight.clear()
        self.inflight_bytes = self.stalled_ticks = 0


class Leader:
    """Holds all state of one leadership, and is discarded when that ends."""

    __slots__ = (
        "_configurations", "_noop_slot", "_is_voter", "_me", "_quorum", "_timing", "_voting", "ballot", "peers",
        "reads",
    )  # fmt: skip

    def __init__(
        self, ballot: int, me: int, configurations: list[Configuration], timing: Timing, chosen: int, noop_slot: int
    ) -> None:
        """`configurations` lists the members in effect after `chosen`, and then each change that is not chosen yet."""
        self.ballot = ballot
        self.peers: dict[int, PeerProgress] = {}
        self._me = me
        self._configurations = configurations
        self._noop_slot = noop_slot
        self.reads = ReadIndexQueue()
        self._update_members(chosen)
        self._timing = timing

    # -- members
    @property
    def configuration(self) -> Configuration:
        """Returns the members in effect for the first slot that is not chosen."""
        return self._configurations[0]

    def is_config_stable(self, own_known_slot: int) -> bool:
        """Implements `ReplicatedLog.is_config_stable`. `own_known_slot` is this node's `PeerProgress.known_slot`."""
        known_slot = self._majority_of(own_known_slot, [peer.known_slot for peer in self._voting])
        return len(self._configurations) == 1 and known_slot >= self.configuration.slot

    @property
    def is_removed(self) -> bool:
        """Returns whether this node is no longer a voter."""
        return not self._is_voter

    def reconfigure(self, slot: int, members: Members, chosen: int) -> None:
        """Registers a change that will be appended at `slot`. Raises ChangeRefused if it is unsafe or too early."""
        if len(self._configurations) > 1 or chosen < self._noop_slot:
            raise ChangeRefused("the last membership change or the first entry of this ballot is not chosen yet")
        check_change(self.configuration.members, members, self._me)
        self._configurations.append(Configuration(slot, members))
        self._update_members(chosen)

    def _update_members(self, chosen: int) -> None:
        """Updates the peers to the members of all configurations. Only the voters of the first one count for a
        majority.
        """
        previous = self.peers
        nodes = dict.fromkeys(
            node for configuration in self._configurations for node in configuration.members.others(self._me)
        )
        self.peers = {node: previous.get(node) or PeerProgress(chosen) for node in nodes}
        voters = self.configuration.members.voters
        other_voters = [node for node in voters if node != self._me]
        self._voting = [self.peers[node] for node in other_voters]
        self._is_voter = self._me in voters
        self._quorum = self.configuration.members.quorum
        self.reads.set_voters(other_voters, self._quorum - self._is_voter)

    def _majority_of(self, local: int, others: list[int]) -> int:
        """Returns the largest value that a majority of the voters has reached."""
        values = sorted([local, *others] if self._is_voter else others, reverse=True)
        return values[self._quorum - 1]

    def is_caught_up(self, node: int, last_slot: int) -> bool:
        """Returns whether the peer was heard recently, has its store, and lags by at most MAX_LAG_ENTRIES."""
        has_entries = self.is_active(node) and self.peers[node].durable_slot >= max(1, last_slot - MAX_LAG_ENTRIES)
        return has_entries and has_usable_store(node, self.peers[node].deliverable_slot, self._configurations[-1])

    def is_active(self, node: int) -> bool:
        return node in self.peers and self.peers[node].idle_ticks <= self._timing.election_min

    def successors(self) -> list[int]:
        """Returns the other voters, preferring those that were heard recently, and then the longest logs."""

        def rank(node: int) -> tuple[bool, int, int]:
            return self.is_active(node), self.peers[node].durable_slot, -node

        voters = [node for node in self.configuration.members.voters if node != self._me]
        return sorted(voters, key=rank, reverse=True)

    # -- accepting
    def accepts(self, acceptor: Acceptor) -> Iterator[tuple[int, Accept]]:
        """Yields each peer's unsent entries as far as its window allows. Equal messages share one object."""
        cache: dict[int, Accept] = {}
        for node, peer in self.peers.items():
            while self._may_send(peer, acceptor.last_slot):
                message = cache.get(peer.next_slot)
                if message is None:
                    entries = acceptor.batch(peer.next_slot, acceptor.last_slot)
                    message = cache[peer.next_slot] = Accept(self.ballot, acceptor.chosen, entries)
                peer.sent(message.entries)
                yield node, message

    def chosen(self, own_durable: int, before: int) -> int:
        """Returns the slot up to which a majority has accepted all entries. `before` is the previous value.

        The membership changes up to that slot take effect, and the peers are sent no more of these entries.
        """
        chosen = max(before, self._majority_of(own_durable, [peer.accepted for peer in self._voting]))
        while len(self._configurations) > 1 and chosen >= self._configurations[1].slot:
            chosen = self._configurations[1].slot  # the new members choose all later slots
            del self._configurations[0]
            self._update_members(chosen)
            chosen = max(chosen, self._majority_of(own_durable, [peer.accepted for peer in self._voting]))
        for peer in self.peers.values():
            peer.skip_to(chosen)
        return chosen

    def has_unsent(self, last_slot: int) -> bool:
        return any(self._may_send(peer, last_slot) for peer in self.peers.values())

    def _may_send(self, peer: PeerProgress, last_slot: int) -> bool:
        return peer.next_slot <= last_slot and peer.inflight_bytes < self._timing.max_inflight_bytes

    # -- rounds
    def wants_round(self) -> bool:
        return self.reads.is_heartbeat_due or self.reads.has_requests

    def begin_round(self, chosen: int) -> Sequence[int]:
        """Starts a new round if any token waits for one, and returns the peers that get the heartbeat.

        A regular heartbeat goes to all, and a mere round only to enough voters (read_index.py).
        """
        if self.reads.has_requests:
            self.reads.begin(max(chosen, self._noop_slot))
        if self.reads.is_heartbeat_due:
            self.reads.is_heartbeat_due = False
            return list(self.peers)
        return self.reads.voters_to_ask()

    def confirmed(self, delivered: int) -> list[int]:
        """Removes and returns the tokens whose round a majority has answered and whose read index is delivered."""
        if not self.reads.is_running:
            return []
        return self.reads.confirmed(self._answered_round(), delivered)

    def _answered_round(self) -> int:
        """Returns the latest round that a majority has answered."""
        return self._majority_of(self.reads.round, [peer.round for peer in self._voting])

    # -- time
    def tick(self, now: int) -> bool:
        """Advances the timers. Returns False if no majority has answered within the leader timeout, which ends this
        leadership.
        """
        self.reads.tick(self._timing.is_heartbeat_tick(now), self._answered_round())
        for peer in self.peers.values():
            peer.idle_ticks += 1
            if peer.has_unacknowledged():
                peer.stalled_ticks += 1
                if peer.stalled_ticks >= self._timing.retransmit:
                    peer.retransmit()
        timeout = self._timing.leader_timeout
        responsive = sum(peer.idle_ticks <= timeout for peer in self._voting)
        return responsive + self._is_voter >= self._quorum
