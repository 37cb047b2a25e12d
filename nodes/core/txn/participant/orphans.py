"""Decides when a shard gives up on the gateway of a transaction, whether that is idle, running or prepared.

The shard asks the gateway about each transaction of which it has not heard for a while (InDoubt). A gateway that is
only slow to answer has not gone, as long as its node sends other messages (nodes/replicas/liveness.py). But one that
sends and never answers is probably cut off in one direction.
"""

from __future__ import annotations

from nodes.core.host import Host
from nodes.core.replicated_log import TICK_MS

MAX_UNANSWERED_TICKS = 300  # well above the longest pass of a node that counts as busy


def is_orphan(host: Host, gateway: int, unanswered_ticks: int, patience_ticks: int) -> bool:
    """Returns whether to give up a transaction about which its gateway has said nothing for `unanswered_ticks`.

    That takes at least `patience_ticks`. They are enough if the gateway's node is disconnected, or has been silent for
    as long and for an election timeout.
    """
    if unanswered_ticks < patience_ticks:
        return False
    silence_ticks = max(patience_ticks, host.constants.election_timeout_ms // TICK_MS)
    is_cut_off = unanswered_ticks >= max(MAX_UNANSWERED_TICKS, silence_ticks)
    return is_cut_off or not host.has_heard_from(gateway, silence_ticks)
