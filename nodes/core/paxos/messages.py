"""Defines the messages and journal records of Multi-Paxos. Start reading this folder here.

                candidate / leader                                acceptor (every member)
    pre-vote    PreVoteRequest(attempt)    ───>   PreVoteResponse(attempt, granted, promised)
    phase 1     Prepare(ballot, from)      ───>   Promise(ballot, from, one page, next)   durable first
    phase 2     Accept(ballot, entries)    ───>   Accepted(ballot, first, last)           durable first
    every beat  Heartbeat(ballot, round)   ───>   HeartbeatReply(ballot, round, clock)
    too late    any of the last three      ───>   Nack(ballot, promised)
    learning    Chosen(entries, chosen)    <───   Learn(from)
    hand over   TakeOver(ballot)           ───>   starts phase 1 at once

Ballots are integers (ballots.py), and slots count from 1. See Lamport, Paxos Made Simple, sections 2.2 and 3.
The other modules of this folder cite tested scenarios as *cases*, such as P04. Most of them are transcripts in
tests/nodes/core/paxos/scripts/.
"""

from __future__ import annotations

import msgspec

from nodes.core.entry import Entry
from nodes.core.membership import ReplicaAdded


class Proposal(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Holds an acceptor's entry for a slot, and the last ballot under which it was accepted."""

    ballot: int
    entry: Entry


class PreVoteRequest(msgspec.Struct, array_like=True, frozen=True, tag=150):
    """Requests a pre-vote, which changes no state. `attempt` is a random number that the answer repeats. The sender
    knows all slots up to `chosen` to be chosen.
    """

    attempt: int
    chosen: int


class PreVoteResponse(msgspec.Struct, array_like=True, frozen=True, tag=151):
    """Answers a pre-vote. It is `granted` if the sender does not lead, has heard no leader but the candidate within the
    leader timeout, and still has all entries that the candidate would ask for in phase 1."""

    attempt: int
    granted: bool
    promised: int


class Prepare(msgspec.Struct, array_like=True, frozen=True, tag=152):
    """Asks for a promise of `ballot`, and for one page of the entries accepted from `from_slot` on."""

    ballot: int
    from_slot: int


class Promise(msgspec.Struct, array_like=True, frozen=True, tag=153):
    """Carries one page of proposals. `next_slot` is 0 on the last page. The slots up to `trimmed` are chosen and their
    entries are dropped, so their absence does not mean that they are free."""

    ballot: int
    from_slot: int
    proposals: list[Proposal]
    next_slot: int
    trimmed: int = 0


class Accept(msgspec.Struct, array_like=True, frozen=True, tag=154):
    """Proposes consecutive entries under `ballot`, and reports that all slots up to `chosen` are chosen."""

    ballot: int
    chosen: int
    entries: list[Entry]


class Accepted(msgspec.Struct, array_like=True, frozen=True, tag=155):
    """Confirms that the sender has durably accepted the slots `first`..`last` under `ballot`."""

    ballot: int
    first: int
    last: int


class Heartbeat(msgspec.Struct, array_like=True, frozen=True, tag=156):
    """Asserts leadership under `ballot`. `round` rises with each round that reads wait for."""

    ballot: int
    chosen: int
    round: int


class HeartbeatReply(msgspec.Struct, array_like=True, frozen=True, tag=157):
    """Confirms that the sender had promised nothing above `ballot` when `round` arrived, and reports its wall clock. It
    has the entries up to `chosen` durably, and knows them to be chosen.
    """

    ballot: int
    round: int
    clock_ms: int
    chosen: int
    deliverable_slot: int = 0  # equals `chosen`, or NO_STORE if the sender needs a snapshot (replicated_log.py)


class Nack(msgspec.Struct, array_like=True, frozen=True, tag=158):
    """Rejects a message under `ballot`, because the sender has `promised` a higher one."""

    ballot: int
    promised: int


class Learn(msgspec.Struct, array_like=True, frozen=True, tag=159):
    """Asks for the chosen entries from `from_slot` on."""

    from_slot: int


class Chosen(msgspec.Struct, array_like=True, frozen=True, tag=160):
    """Carries one page of consecutive chosen entries, and reports that all slots up to `chosen` are chosen."""

    entries: list[Entry]
    chosen: int


class TakeOver(msgspec.Struct, array_like=True, frozen=True, tag=161):
    """The leader of `ballot` asks the receiver to take over at once."""

    ballot: int


class PromiseRecord(msgspec.Struct, array_like=True, frozen=True, tag=180):
    """Records that this acceptor no longer promises or accepts anything below `ballot`."""

    ballot: int


class AcceptRecord(msgspec.Struct, array_like=True, frozen=True, tag=181):
    """Records that `entries` are accepted under `ballot`, which also promises that ballot."""

    ballot: int
    entries: list[Entry]


class ChosenRecord(msgspec.Struct, array_like=True, frozen=True, tag=182):
    """Records that the entries up to `up_to` are chosen. This hint shortens phase 1, and is written lazily."""

    up_to: int


class LearntRecord(msgspec.Struct, array_like=True, frozen=True, tag=183):
    """Records consecutive chosen entries, which implies that all earlier entries are chosen too."""

    entries: list[Entry]


class Trimmed(msgspec.Struct, array_like=True, frozen=True, tag=184):
    """Records that the slots up to `slot` are chosen and in the store. `epoch` is the newest epoch among them."""

    slot: int
    epoch: int


Message = (
    PreVoteRequest
    | PreVoteResponse
    | Prepare
    | Promise
    | Accept
    | Accepted
    | Heartbeat
    | HeartbeatReply
    | Nack
    | Learn
    | Chosen
    | TakeOver
)
Record = PromiseRecord | AcceptRecord | ChosenRecord | LearntRecord | Trimmed | ReplicaAdded
