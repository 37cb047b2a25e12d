"""A candidate runs a pre-vote, and then phase 1 for all slots that are not known to be chosen.

Each open slot keeps the value with the highest ballot among the *complete* answers of a majority (cases P04, P17).
Answers arrive in pages. These are consistent, because an acceptor accepts no lower ballot after its promise.

*Invariants*: answers to other attempts or ballots never count (P12), and each acceptor counts once (P13). For every
membership change that phase 1 finds, a majority of the new members must answer too, because they may have chosen later
slots. An empty slot gets a no-op, so the log has no gaps (P16). An acceptor that has trimmed a requested slot does
not count, because its answer lacks that value.
See Paxos Made Simple, section 3, and docs/architecture/replication.md. messages.py explains the cases.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.entry import Entry
from nodes.core.membership import Members
from nodes.core.paxos.ballots import CHOSEN
from nodes.core.paxos.messages import Message, Prepare, PreVoteRequest, Promise, Proposal


class PreVoteRound:
    """Tracks one pre-vote, which asks whether the others miss their leader too before this node raises the ballot.

    `granted` holds the nodes that have agreed so far. `attempt` tells the answers to this round from those to earlier
    ones.
    """

    __slots__ = ("_chosen", "_members", "attempt", "granted")

    def __init__(self, attempt: int, chosen: int, me: int, members: Members) -> None:
        self.attempt = attempt
        self._chosen = chosen
        self.granted = {me}
        self._members = members

    def unanswered(self) -> list[tuple[int, Message]]:
        request = PreVoteRequest(self.attempt, self._chosen)
        return [(node, request) for node in self._members.voters if node not in self.granted]

    def is_granted(self) -> bool:
        return len(self.granted.intersection(self._members.voters)) >= self._members.quorum


class PrepareRound:
    """Tracks phase 1 under `ballot`, for all slots from `from_slot` on."""

    __slots__ = ("_proposals", "_next_slot", "ballot", "from_slot")

    def __init__(self, ballot: int, from_slot: int, me: int) -> None:
        self.ballot = ballot
        self.from_slot = from_slot
        # Maps a node to the first slot of its next page, or to 0 after its last page. This node needs no pages.
        self._next_slot = {me: 0}
        self._proposals: dict[int, list[Proposal]] = {}

    def prepares(self, members: Members) -> list[tuple[int, Message]]:
        """Returns a Prepare for each voter that has not been asked yet."""
        new = [node for node in members.voters if node not in self._next_slot]
        self._next_slot.update(dict.fromkeys(new, self.from_slot))
        self._proposals.update({node: [] for node in new})
        return [(node, Prepare(self.ballot, self.from_slot)) for node in new]

    def unanswered(self) -> list[tuple[int, Message]]:
        """Returns a Prepare for the next page of each voter whose answer is incomplete."""
        return [(node, Prepare(self.ballot, slot)) for node, slot in self._next_slot.items() if slot]

    def add_promise(self, sender: int, page: Promise) -> bool:
        """Keeps the page and returns True if it is the next one expected from `sender`."""
        if page.from_slot != self._next_slot.get(sender) or 0 < page.next_slot <= page.from_slot:
            return False
        self._proposals[sender].extend(page.proposals)
        self._next_slot[sender] = page.next_slot
        return True

    def has_quorum(self, members: Members) -> bool:
        """Returns whether a majority of these members has sent all its pages."""
        return sum(self._next_slot.get(node) == 0 for node in members.voters) >= members.quorum

    def recovered(self, local: Iterable[Proposal], chosen: int) -> tuple[list[Entry], list[Entry]]:
        """Returns the consecutive entries above `chosen` in two lists: those already chosen, and those to propose.

        `local` has the proposals of this node's own acceptor.
        """
        best: dict[int, Proposal] = {}
        complete = [proposals for node, proposals in self._proposals.items() if self._next_slot[node] == 0]
        for answer in (local, *complete):
            for proposal in answer:
                slot = proposal.entry.slot
                if slot > chosen and (slot not in best or best[slot].ballot < proposal.ballot):
                    best[slot] = proposal
        first_open = chosen + 1
        while first_open in best and best[first_open].ballot == CHOSEN:
            first_open += 1
        # An acceptor may learn more between two pages. Chosen entries above an open slot are simply proposed again.
        learnt = [best[slot].entry for slot in range(chosen + 1, first_open)]
        open_slots = range(first_open, max(best, default=0) + 1)
        reproposed = [best[slot].entry if slot in best else Entry(slot, 0, b"") for slot in open_slots]
        return learnt, reproposed
