"""Defines the interface of a replicated log, which Raft (`raft/`) and Multi-Paxos (`paxos/`) implement.

A log is a pure state machine. It takes events (`receive`, `tick`, `on_durable`, `on_peer_lost`) and requests
(`propose`, `read_index`), and `drain()` returns the resulting effects. It reads no clock, does no I/O, and takes all
randomness from its `rng`. It recovers by being constructed from its saved records. It accepts any well-formed message
in any state. Time passes in ticks of TICK_MS.

An *epoch* is Raft's term or Paxos' ballot. A *slot* is an entry's place in the log, and an entry is *chosen* once it is
fixed there for ever. It is *delivered* when `drain` hands it out to be applied to the replica's *store*, its local
database. *Records* are what the log asks to have written to the node's journal.

Both protocols guarantee the following (docs/architecture/replication.md):

- Every replica gets the same `entries` in slot order, from slot 1 and without gaps. An entry is delivered only when it
  is chosen *and* durable in this replica's own journal.
- `propose(data, epoch)` raises `NotLeader` unless this replica leads in exactly that epoch. A proposed entry guarantees
  nothing until it is applied.
- An entry that follows an entry of a newer epoch is delivered as a no-op (`data == b""`). A leader's first entry is a
  no-op that follows all recovered entries. The leader must not serve before it is delivered, even if it `is_leader`.
- After `read_index(token)`, `reads` has (token, True) once a quorum round that *began after the call* has confirmed
  the leadership in this epoch. A read also waits for every entry that was delivered on any replica before the call.
  `reads` contains (token, False) as soon as the confirmation becomes impossible.
- Delivery starts after the slot that the store has applied. `compact` drops entries that the store holds durably. A
  peer that needs dropped entries appears in the leader's `lagging_peers`, gets a copy of the store, and calls
  `install`.
- A replica that has lost its store starts with an empty one. If the log is complete, it is delivered again. Otherwise
  the replica `needs_snapshot` until `install`. It still votes and acknowledges, because its votes and entries are in
  the journal, but it delivers nothing, does not stand for election and does not lead.
- Members change one voter at a time, through entries that are delivered like all others (nodes/core/membership.py).
  `reconfigure` is refused until the previous change and an entry of the leader's own epoch are chosen.
- `sends` may be sent at once, but `sends_after_sync` only when the records of the same drain are durable. A replica
  counts its own vote or acknowledgement only after `on_durable(write_seq)`.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import msgspec

from nodes.core.entry import Entry
from nodes.core.membership import Configuration, Members

TICK_MS = 50


class LogPosition(NamedTuple):
    """Names a chosen slot and the newest epoch among the entries up to it. (0, 0) precedes the first entry."""

    slot: int
    epoch: int


START = LogPosition(0, 0)


@dataclass(slots=True, frozen=True)
class Timing:
    """Holds the timeouts of a log and the limits of its messages. All times are in ticks.

    Each election timeout is drawn uniformly from [election_min, election_max]. A leader and its followers wait `grace`
    longer for each other, so a configuration can make them more patient without slowing down a repeated election.
    Unanswered messages are sent again after `retransmit`.
    """

    heartbeat: int = 2
    election_min: int = 16
    election_max: int = 32
    grace: int = 0
    retransmit: int = 6
    max_batch_bytes: int = 1 << 20  # limits the entries of one Append or Accept; a larger entry is sent alone
    max_inflight_bytes: int = 8 << 20  # limits the unacknowledged entries per peer

    @property
    def leader_timeout(self) -> int:
        """Returns how long a leadership outlasts the silence of the leader, or of its majority."""
        return self.election_min + self.grace

    def is_heartbeat_tick(self, tick: int) -> bool:
        """Returns whether heartbeats are due. Groups that started together send theirs in the same tick, so that they
        share one message.
        """
        return tick % self.heartbeat == 0


def timing_for(election_timeout_ms: int) -> Timing:
    """Returns the default times, with the grace that makes `leader_timeout` this long."""
    return Timing(grace=election_timeout_ms // TICK_MS - Timing().election_min)


MAX_LAG_ENTRIES = 100  # a peer that lags by at most this many entries can take over the leadership at once
NO_STORE = -1  # a peer's `deliverable_slot` while it has no store, or has not reported yet


def has_usable_store(peer: int, deliverable_slot: int, configuration: Configuration) -> bool:
    """Returns whether a peer has a store, judged by the slot up to which it has reported that it can apply entries.

    A learner must have reached the slot of the current members, because its node may have been in the group before. A
    lower report could come from that earlier replica. And until the new one has reached that slot, a late announcement
    of the earlier removal could still delete it.
    """
    return deliverable_slot >= (0 if peer in configuration.members.voters else configuration.slot)


class NotLeader(Exception):
    """The replica does not lead in the given epoch. `leader` is the number of the presumed leader, or None."""

    def __init__(self, leader: int | None) -> None:
        super().__init__(f"not the leader; perhaps n{leader}" if leader else "not the leader; none is known")
        self.leader = leader


class LogEffects(msgspec.Struct):
    """Lists what a log's caller has to do after a `drain`.

    `write_seq` rises with each drain that has records, and is 0 for the others. The caller passes it to `on_durable`.
    """

    records: list[Any] = []  # members of the protocol's Record union, to be journalled in order
    write_seq: int = 0
    sends: list[tuple[int, Any]] = []  # (node, message) pairs that may be sent at once
    sends_after_sync: list[tuple[int, Any]] = []  # may be sent only when the records of this drain are durable
    entries: list[Entry] = []  # to be applied, in order
    reads: list[tuple[int, bool]] = []  # (token, confirmed)


class ReplicatedLog(ABC):
    """Represents one replica of a log. `LogFactory` describes its constructor."""

    # -- events
    @abstractmethod
    def tick(self, clock_ms: int) -> None:
        """Advances time by one tick. `clock_ms` is this node's wall clock, which is reported but decides nothing."""

    @abstractmethod
    def receive(self, sender: int, message: Any) -> None:
        """Handles a message from the node `sender`."""

    @abstractmethod
    def on_durable(self, write_seq: int) -> None:
        """Reports that all records up to this write are durable."""

    @abstractmethod
    def on_peer_lost(self, peer: int) -> None:
        """Reports a broken connection. This is only a hint, which may shorten the election timeout."""

    @abstractmethod
    def on_contact(self, peer: int, ago_ticks: int) -> None:
        """Learns that `peer` still led or followed this replica `ago_ticks` ago. This only moves timers."""

    # -- requests
    @abstractmethod
    def propose(self, data: bytes, epoch: int) -> int:
        """Appends nonempty `data` and returns its slot. Raises NotLeader unless this replica leads in `epoch`."""

    @abstractmethod
    def read_index(self, token: int, is_read: bool = True) -> None:
        """Requests a read index, or only a proof of leadership. All requests between two drains share one round."""

    @abstractmethod
    def reconfigure(self, members: Members, epoch: int) -> int:
        """Proposes new members and returns the slot. Raises NotLeader or ChangeRefused without appending anything."""

    @abstractmethod
    def transfer(self, to: int | None = None) -> None:
        """Hands the leadership to `to`, or to the most up-to-date peer. Does nothing unless this replica leads."""

    @abstractmethod
    def decline_transfer(self, sender: int) -> None:
        """Refuses a handover, so that the leader `sender` need not wait. Call it instead of passing the leader's
        request to `receive`.
        """

    @abstractmethod
    def compact(self, slot: int) -> None:
        """Drops the entries up to `slot`, which must be delivered and durable in the store."""

    @abstractmethod
    def install(self, applied: LogPosition, epoch: int, config: Configuration | None = None) -> None:
        """Reports that a copy from the leader of `epoch`, with the members `config`, has durably replaced the store.

        Delivery continues after `applied`, which must be above the delivered slot and not below the compacted one.
        Later entries stay if they are consistent with it. This replica must not be the leader.
        """

    @abstractmethod
    def drain(self) -> LogEffects:
        """Returns and clears all accumulated effects."""

    # -- queries
    @property
    @abstractmethod
    def is_leader(self) -> bool: ...

    @property
    @abstractmethod
    def configuration(self) -> Configuration:
        """Returns the newest members that are in effect here under the protocol's rules."""

    @property
    @abstractmethod
    def is_config_stable(self) -> bool:
        """Returns whether this replica leads and knows that a majority will never again use the previous members.
        Removed nodes are no longer needed then."""

    @property
    @abstractmethod
    def was_transferred(self) -> bool:
        """Returns whether this replica's leadership, or its last candidacy, began with a handover."""

    @abstractmethod
    def is_active(self, peer: int) -> bool:
        """Returns whether this replica leads and has heard from `peer` within the minimum election timeout."""

    @abstractmethod
    def is_caught_up(self, peer: int) -> bool:
        """Returns whether `peer` is active, has its store, and lags by at most MAX_LAG_ENTRIES. A new leader returns
        False until the peer has answered.
        """

    @property
    @abstractmethod
    def epoch(self) -> int:
        """Returns the current Raft term or Paxos ballot. It never decreases, even across restarts."""

    @property
    @abstractmethod
    def leader(self) -> int | None:
        """Returns the presumed leader."""

    @property
    @abstractmethod
    def chosen_slot(self) -> int:
        """Returns the slot up to which this replica knows all entries to be chosen."""

    @property
    @abstractmethod
    def last_slot(self) -> int:
        """Returns the slot of this replica's last entry."""

    @property
    @abstractmethod
    def highest_slot(self) -> int:
        """Returns an upper bound for the slots in all records of this replica, including truncated entries.

        Compaction uses it to tell when an old segment of the journal is no longer needed.
        """

    @abstractmethod
    def size_bytes(self) -> int:
        """Returns the size of the data in all retained entries. Takes linear time."""

    @property
    @abstractmethod
    def needs_snapshot(self) -> bool:
        """Returns whether the log has dropped entries that the store does not contain."""

    @property
    @abstractmethod
    def first_slot(self) -> int:
        """Returns the first slot that has not been compacted. It may still be empty."""

    @abstractmethod
    def lagging_peers(self) -> list[int]:
        """Returns the peers that need entries that this leader has dropped, or [] if this replica does not lead."""

    @abstractmethod
    def state_records(self, entries: bool) -> list[Any]:
        """Returns records that replace all older ones in the journal, with or without the entries. The log must be
        fully drained, and these records must be journalled after those of all earlier drains."""

    @abstractmethod
    def tombstone(self, chosen: LogPosition) -> list[Any] | None:
        """Returns the few records that a node must keep after its replica was removed.

        They are those of a replica that has just installed a store at `chosen`. If the node returns to the group, a
        replica that is built from them is like one that has lost its store, so it cannot vote twice in one epoch.

        Returns None if the log has later entries that may count, as after the node has been added again.
        See docs/architecture/cluster.md#members.
        """

    @property
    @abstractmethod
    def majority_clock_ms(self) -> int:
        """Returns the latest wall time that a majority of the voters is known to have reached.

        The oracle uses it, so that a single clock that runs ahead does not move the timestamps.
        """

    @abstractmethod
    def progress(self) -> dict[int, int]:
        """Maps each member to its last slot known to be durable. Only a leader has any."""

    @abstractmethod
    def needs_drain(self) -> bool:
        """Returns whether `drain` would return any effect."""


class LogFactory(Protocol):
    """Describes the constructor that both protocols share."""

    def __call__(
        self,
        me: int,
        config: Configuration,
        records: list[Any],
        rng: random.Random,
        timing: Timing,
        preferred: bool,
        applied: LogPosition = START,
    ) -> ReplicatedLog:
        """Builds the replica of node `me` from the group's journal records, oldest first ([] for a new group).

        `applied` must already be durable in the store. `config` holds the members in the store, or else the initial
        members, which also suffice for a replica that `needs_snapshot`. `preferred` marks the preferred leader, whose
        first election timeout is 1 to 3 ticks (pre-vote still applies). Inconsistent records raise Corrupt in Raft,
        and fail an assertion in Paxos.
        """
