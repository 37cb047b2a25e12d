"""When two transactions want the same lock, the older one wins (nodes/core/locks.py). This module defines their ages.

An age is 20 bytes, compared bytewise: a time, then the unique part of the transaction's id. An interactive transaction
gets the oracle's time when it begins. A one-shot request saves that round trip and begins *undated*, which makes it
younger than every dated transaction. The gateway dates it after `DATED_AFTER_TICKS`, and before any retry.

*Invariant*: if B begins after A's begin was answered to its client, B is younger, on any two nodes.
*Proof*. A one-shot request is answered only at the end of an attempt. So A is either an interactive transaction or a
finished attempt that may be retried with its age. In both cases A has a date that the oracle issued before the client
was answered. If B is undated, it is younger by definition. Otherwise the oracle issued B's date after B began, so that
date is greater than A's (nodes/core/oracle.py).

*No deadlocks*: dating makes a transaction older, and happens only once. A shard may learn the date late, or never if it
has already prepared, and until then it treats the transaction as younger than it is. So a transaction that waits
without wounding waits for one whose final age is older, and such waits form no cycle. If a shard sends a wound because
it does not know the date, the gateway ignores that wound.

*Left out*: ordering concurrent one-shot requests. No client can observe which of them began first.
"""

from __future__ import annotations

from txstore.protocol import ids

DATED_AFTER_TICKS = 2  # most requests have finished by then and never need a date
_UNDATED = 0x80  # the top bit, which is clear in every oracle timestamp


def undated(txn: bytes) -> bytes:
    """Returns the initial age of a one-shot request with this id."""
    age = ids.age_of(txn)
    return bytes((age[0] | _UNDATED,)) + age[1:]


def dated(ts: int, txn: bytes) -> bytes:
    """Returns the age for `ts`, which the oracle must have issued after the transaction began."""
    return ts.to_bytes(8, "big") + ids.age_of(txn)[8:]


def is_dated(age: bytes) -> bool:
    return age[0] < _UNDATED
