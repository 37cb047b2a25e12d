"""A ballot is the integer `number * 256 + node`. Ballots order a group's leaders (Paxos Made Simple, section 2.2).

*Invariants*: no two nodes share a ballot (case P08). A node never reuses one, because it picks a ballot above its own
durable promise, and durably promises the new ballot before using it (P09). messages.py explains the cases.
"""

from __future__ import annotations

CHOSEN = 1 << 62  # a chosen value is reported under this ballot, which outranks all others


def ballot_of(number: int, node: int) -> int:
    return number << 8 | node


def node_of(ballot: int) -> int:
    """Returns the node that owns the ballot."""
    return ballot & 255


def next_ballot(above: int, node: int) -> int:
    """Returns the lowest ballot of `node` whose number is greater than that of `above`.

    For example, node 1 outbids 515 (number 2, node 3) with 769 (number 3, node 1).
    """
    return ballot_of((above >> 8) + 1, node)
