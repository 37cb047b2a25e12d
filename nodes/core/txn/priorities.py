"""Defines priorities: if two transactions want a lock, the older one comes first (nodes/core/locks.py).

A priority is 20 bytes, compared bytewise: a time, then the unique part of the transaction's id. The BEGIN of a remote
client gets the oracle's time. Every other transaction saves that round trip and begins with a *provisional* priority,
which makes it younger than every timestamped transaction. One in steps asks the oracle at once, and its first step
ends only with that answer (gateway/session.py). A single attempt gets its timestamp after `TIMESTAMP_AFTER_TICKS`, and
before any retry.

*Invariant*: if B begins after A's begin was answered to its client, B is younger, on any two nodes. The transaction of
an SQL session begins with its first step.
*Proof*. A one-shot request is answered only at the end of an attempt. So A is either an interactive transaction or a
finished attempt that may be retried with its priority. In both cases A has a timestamp that the oracle issued before
the client was answered. If B has a provisional priority, it is younger by definition. Otherwise the oracle issued B's
timestamp after B began, so that timestamp is greater than A's (nodes/core/oracle.py).

*One-shot requests* prevent deadlocks among themselves by wound-wait: an older one aborts (*wounds*) a younger one that
is in its way, and a younger one waits. deadlocks.py finds all other deadlocks. The timestamp makes a transaction older,
and is set only once. A shard may learn the timestamp late, or never if it has already prepared, and until then it
treats the transaction as younger than it is. So a request that waits without wounding waits for one that is really
older, and such waits form no cycle. If a shard sends a wound because it does not know the timestamp, the gateway
ignores that wound (`Attempt.on_wound`).

*Left out*: ordering concurrent one-shot requests. No client can observe which of them began first.
"""

from __future__ import annotations

from txstore.protocol import ids

TIMESTAMP_AFTER_TICKS = 2  # most requests have finished by then and never need a timestamp
_PROVISIONAL = 0x80  # the top bit, which is clear in every oracle timestamp


def provisional_priority(txn: bytes) -> bytes:
    """Returns the priority with which the transaction with this id begins, until it has a timestamp."""
    priority = ids.priority_of(txn)
    return bytes((priority[0] | _PROVISIONAL,)) + priority[1:]


def timestamp_priority(ts: int, txn: bytes) -> bytes:
    """Returns the priority for `ts`, which the oracle must have issued after the transaction began. `ts` replaces the
    time in the first eight bytes of the id, or of an earlier priority.
    """
    return ts.to_bytes(8, "big") + origin_of(txn)


def origin_of(priority: bytes) -> bytes:
    """Returns the part of a priority that no timestamp replaces, which tells its first transaction from all others."""
    return ids.priority_of(priority)[8:]


def has_timestamp(priority: bytes) -> bool:
    """Returns False if the priority is still provisional."""
    return priority[0] < _PROVISIONAL
