"""Answers requests for pre-votes and votes, in every role.

A replica votes once per term, durably (case R01), and never for a less up-to-date log (R02). While it hears from a
leader it ignores requests (R12, R20), unless that leader asked for the election (R22). A learner answers too, because
it may be a voter without knowing it yet (R21). The candidate decides whose votes count.

*Invariants*: a pre-vote changes no persistent state. A granted vote is sent only when it is durable.
See the Raft paper, section 5.4.1, and the dissertation, sections 4.2.3 and 9.6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.core.raft.candidate import PreCandidate
from nodes.core.raft.messages import NOBODY, PreVote, RequestPreVote, RequestVote, Vote

if TYPE_CHECKING:
    from nodes.core.raft.replica import RaftReplica


def is_up_to_date(replica: RaftReplica, message: RequestPreVote | RequestVote) -> bool:
    """Returns whether the candidate's log ends in a higher epoch than ours, or in the same one and is no shorter."""
    return (message.last_epoch, message.last_slot) >= (replica.log.last_epoch, replica.log.last_slot)


def on_request_pre_vote(replica: RaftReplica, sender: int, message: RequestPreVote) -> None:
    if replica.protects_a_leader():
        return
    granted = message.term > replica.term and is_up_to_date(replica, message)
    # A refusal carries our term, so that a candidate that has missed terms asks for a later one next time.
    replica.outbox.reply(sender, PreVote(replica.term, message.term, granted))
    if granted and isinstance(replica.role, PreCandidate):
        replica.role.yield_to(sender)


def on_request_vote(replica: RaftReplica, sender: int, message: RequestVote) -> None:
    if message.term < replica.term:
        replica.outbox.reply(sender, Vote(replica.term, False))
        return
    if replica.protects_a_leader() and not message.transfer:
        return
    if message.term > replica.term:
        replica.follow(message.term, None)
    if replica.vote not in (NOBODY, sender) or not is_up_to_date(replica, message):
        replica.outbox.reply(sender, Vote(replica.term, False))
        return
    replica.give_vote(sender)
    replica.outbox.promises.append((sender, Vote(replica.term, True)))
