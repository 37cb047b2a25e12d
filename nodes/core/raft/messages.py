"""Defines Raft's messages and journal records. Start reading this folder here.

    candidate                   voter          leader                          follower
        │ RequestPreVote(T+1)     │               │ Append(prev, entries)          │
        │────────────────────────>│               │───────────────────────────────>│
        │<──────────────── PreVote│               │<────── Appended | AppendRefused│
        │ RequestVote(T+1)        │               │ Heartbeat(commit, round)       │
        │────────────────────────>│               │───────────────────────────────>│
        │<─────────────────── Vote│               │<───────── HeartbeatReply(round)│
                                                  │ TimeoutNow                     │ or TransferDeclined
     an outdated leader gets the answer HigherTerm│───────────────────────────────>│

`term` is the sender's current term, except in `RequestPreVote`, which names the term that it would start. An entry's
`epoch` is the term in which it was first proposed. "The Raft paper" is Ongaro and Ousterhout, In Search of an
Understandable Consensus Algorithm. "The dissertation" is Ongaro, Consensus: Bridging Theory and Practice. A *case* such
as R05 names a tested scenario. Most of them are transcripts in tests/nodes/core/raft/scripts/.

The messages here have tags from 100 up, and the records from 130 up. Each must be unique in its union in
nodes/messages.py.
A follower that needs compacted entries gets a copy of the store instead (nodes/core/snapshot_transfer.py).
"""

from __future__ import annotations

import msgspec

from nodes.core.entry import Entry
from nodes.core.membership import ReplicaAdded

NO_VOTE = 0  # No node has this number. It marks a vote that was not cast.


class RequestPreVote(msgspec.Struct, array_like=True, tag=100, frozen=True):
    """Asks whether the receiver would vote in `term` for a log with this last entry. It changes no term or vote.

    With `wants_entries`, it also asks for the entries that the sender lacks (see PreVote).
    """

    term: int
    last_slot: int
    last_epoch: int
    wants_entries: bool = False


class PreVote(msgspec.Struct, array_like=True, tag=101, frozen=True):
    """Answers a RequestPreVote for the term `proposed`. `term` is the voter's own term.

    A replica with a longer log refuses its vote. If it cannot lead either, as after the loss of its store, that could
    block every election. So it adds the next entries that are `missing` from the log of a candidate that wants them.
    """

    term: int
    proposed: int
    granted: bool
    missing: Append | None = None


class RequestVote(msgspec.Struct, array_like=True, tag=102, frozen=True):
    """Asks for a vote. With `transfer`, the leader wants this election, so a follower votes although it has just heard
    from it.
    """

    term: int
    last_slot: int
    last_epoch: int
    transfer: bool


class Vote(msgspec.Struct, array_like=True, tag=103, frozen=True):
    """Answers a RequestVote. A granted vote is durable before it is sent."""

    term: int
    granted: bool


class Append(msgspec.Struct, array_like=True, tag=104, frozen=True):
    """Carries the entries that follow (`prev_slot`, `prev_epoch`), and the leader's commit index."""

    term: int
    prev_slot: int
    prev_epoch: int
    entries: list[Entry]
    commit: int


class Appended(msgspec.Struct, array_like=True, tag=105, frozen=True):
    """Confirms that the follower's log durably matches the leader's up to `slot`."""

    term: int
    slot: int


class AppendRefused(msgspec.Struct, array_like=True, tag=106, frozen=True):
    """Reports that the follower has no matching entry at `prev_slot`. The logs can agree only at or below `hint_slot`,
    where the follower's entry has `hint_epoch`.
    """

    term: int
    prev_slot: int
    hint_slot: int
    hint_epoch: int


class Heartbeat(msgspec.Struct, array_like=True, tag=107, frozen=True):
    """Asserts leadership. `commit` never exceeds what this follower acknowledged. `round` numbers the read rounds."""

    term: int
    commit: int
    round: int


class HeartbeatReply(msgspec.Struct, array_like=True, tag=108, frozen=True):
    """Confirms the leadership for `round`, and reports the follower's wall clock."""

    term: int
    round: int
    clock_ms: int
    deliverable_slot: int = 0  # the last slot that is chosen and durable there, or NO_STORE (replicated_log.py)


class TimeoutNow(msgspec.Struct, array_like=True, tag=109, frozen=True):
    """Hands over the leadership by asking a follower that has the whole log to start an election at once."""

    term: int


class TransferDeclined(msgspec.Struct, array_like=True, tag=111, frozen=True):
    """Refuses a TimeoutNow."""

    term: int


class HigherTerm(msgspec.Struct, array_like=True, tag=110, frozen=True):
    """Informs an outdated leader of a newer term."""

    term: int


class HardState(msgspec.Struct, array_like=True, tag=130, frozen=True):
    """Records the current term and the vote cast in it, or NO_VOTE."""

    term: int
    vote: int


class LogSuffix(msgspec.Struct, array_like=True, tag=131, frozen=True):
    """Records that `entries`, which is never empty, replaces the log from its first slot on."""

    entries: list[Entry]


class Compacted(msgspec.Struct, array_like=True, tag=132, frozen=True):
    """Records that the store holds everything up to (`slot`, `epoch`), and that the log starts after it. `emptied` also
    discards all later entries recorded so far, because they conflict with an installed store."""

    slot: int
    epoch: int
    emptied: bool = False


Message = (
    RequestPreVote | PreVote | RequestVote | Vote | Append | Appended | AppendRefused
    | Heartbeat | HeartbeatReply | TimeoutNow | TransferDeclined | HigherTerm
)  # fmt: skip
Record = HardState | LogSuffix | Compacted | ReplicaAdded
