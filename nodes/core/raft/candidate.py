"""Runs Raft elections. A pre-candidate asks whether it could win, and only then does a candidate ask for votes.

A pre-vote changes no state, so a partitioned node keeps its term and disturbs nobody when it returns (case R11). Both
roles resend unanswered requests, and start over after an election timeout.

*Invariants*: a node starts a term only after it has won a pre-vote, or at the leader's request. Its own vote counts
once it is durable. It sends RequestVote only when its term, its vote and the log that it describes are durable.
See the Raft paper, section 5.2, and the dissertation, sections 9.6 and 3.10.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from nodes.core.raft.messages import PreVote, RequestPreVote, RequestVote, Vote
from nodes.core.raft.role import Role

if TYPE_CHECKING:
    from nodes.core.raft.replica import RaftReplica


class Campaign(Role, ABC):
    """Asks all voters, counts their answers, and resends unanswered requests."""

    __slots__ = ("_answers", "_asked_at")

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self._answers: dict[int, bool] = {}
        self._asked_at = replica.now

    def tick(self) -> None:
        replica = self.replica
        if replica.now >= replica.election_at:
            replica.campaign()
        elif replica.now - self._asked_at >= replica.timing.retransmit:
            self._ask()

    def _ask(self) -> None:
        self._asked_at = self.replica.now
        for peer in self.replica.members.voters:
            if peer not in self._answers and peer != self.replica.me:
                self._request(peer)

    @abstractmethod
    def _request(self, peer: int) -> None:
        """Sends this role's request to one peer."""

    def _count(self, voter: int, granted: bool) -> bool:
        """Records an answer and returns whether a majority has now agreed."""
        members = self.replica.members
        self._answers[voter] = granted
        return sum(self._answers.get(each, False) for each in members.voters) >= members.quorum


class PreCandidate(Campaign):
    """Stays in its current term and asks which voters would elect it in the next one."""

    __slots__ = ()

    def __init__(self, replica: RaftReplica) -> None:
        super().__init__(replica)
        self.handlers = {PreVote: self.on_pre_vote}

    def start(self) -> None:
        self.replica.leader = None
        self.replica.arm_election()
        if self._count(self.replica.me, True):
            self.replica.stand(transfer=False)
        else:
            self._ask()

    def on_pre_vote(self, sender: int, message: PreVote) -> None:
        if message.proposed != self.replica.term + 1:
            return
        if self._count(sender, message.granted):
            self.replica.stand(transfer=False)

    def yield_to(self, other: int) -> None:
        """Withdraws in favour of a viable pre-candidate with a smaller node number, to avoid a split vote."""
        if other < self.replica.me:
            self.replica.follow(self.replica.term, None)

    def _request(self, peer: int) -> None:
        replica, log = self.replica, self.replica.log
        replica.outbox.sends.append((peer, RequestPreVote(replica.term + 1, log.last_slot, log.last_epoch)))


class Candidate(Campaign):
    """Starts a new term and votes for itself. `transfer` means that the previous leader asked for the election."""

    __slots__ = ("_transfer",)

    def __init__(self, replica: RaftReplica, transfer: bool) -> None:
        super().__init__(replica)
        self._transfer = transfer
        self.handlers = {Vote: self.on_vote}

    def start(self) -> None:
        replica = self.replica
        replica.leader = None
        replica.enter_term(replica.term + 1, vote=replica.me)
        replica.arm_election()
        self._ask()

    def on_durable(self) -> None:
        if self.replica.outbox.term_is_durable:
            self._take_vote(self.replica.me, True)

    def on_vote(self, sender: int, message: Vote) -> None:
        self._take_vote(sender, message.granted)

    def _take_vote(self, voter: int, granted: bool) -> None:
        if not self._count(voter, granted):
            return
        # Other nodes vote only after our own vote is durable, but their votes may arrive before `on_durable`.
        if self.replica.outbox.term_is_durable:
            self.replica.lead()

    def _request(self, peer: int) -> None:
        replica, log = self.replica, self.replica.log
        request = RequestVote(replica.term, log.last_slot, log.last_epoch, self._transfer)
        replica.outbox.promises.append((peer, request))
