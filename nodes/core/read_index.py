"""Confirms in batches that this replica still leads (read index; Ongaro's dissertation, section 6.4).

A *drain* is a call that collects the log's pending output (replicated_log.py). All requests between two drains share
one *round*: a numbered heartbeat that the second drain sends. Once a majority has answered that round or a later one,
this replica was the leader when the round began.

The round's *read index* is the last slot that was then known here as chosen, or the slot of this leader's first entry
if that is later. No replica can have applied more by then. A read also waits until that slot is delivered here, because
the leader's disk may be the slowest. A caller that reads no state, such as the oracle, asks only for the *proof* of
leadership and skips that wait.

Rounds are *thrifty*, as in Egalitarian Paxos (Moraru et al. 2013): once a majority has answered one, further rounds ask
only these voters. If a tick finds a round unanswered, the leader repeats it to all, and the quickest are chosen anew.

*Invariants*: only a round that began after a token was requested confirms it, and a read also needs its index
delivered. Rounds are numbered within an epoch, and answers carry the epoch. Each token is reported once.
*Left out*: leases. See docs/architecture/replication.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence


class ReadIndexQueue:
    """Holds the tokens that wait for a leader's confirmation. A *token* is a number by which the caller knows its
    request.

    Raft's and Paxos' leaders each have one queue. `round` is the number of the latest round. Rounds travel in
    heartbeats, so the queue also decides when all peers get one: it sets `is_heartbeat_due`, and the leader clears that
    when it sends them.
    """

    __slots__ = (
        "is_heartbeat_due", "round", "_answers_needed", "_leadership_checks", "_other_voters", "_quickest", "_reads",
        "_running",
    )  # fmt: skip

    def __init__(self) -> None:
        self.round = 0
        self.is_heartbeat_due = True  # the first heartbeat announces the leadership
        self._reads: list[int] = []  # tokens requested since the last round began
        self._leadership_checks: list[int] = []  # the same, for tokens that need only the proof
        self._running: deque[tuple[int, int, list[int]]] = deque()  # (round, read index, tokens)
        self._other_voters: list[int] = []
        self._answers_needed = 0
        self._quickest: list[int] = []  # the peers, learners included, in the order in which they have answered

    @property
    def has_requests(self) -> bool:
        return bool(self._reads or self._leadership_checks)

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    def add(self, token: int, is_read: bool) -> None:
        """Requests a confirmation. Without `is_read`, the token does not wait for the read index."""
        (self._reads if is_read else self._leadership_checks).append(token)

    def begin(self, read_slot: int) -> None:
        """Starts a round for all requested tokens. Reads also wait until `read_slot` is delivered here."""
        self.round += 1
        # A mere proof gets the read index 0, which is always delivered.
        for slot, tokens in ((0, self._leadership_checks), (read_slot, self._reads)):
            if tokens:
                self._running.append((self.round, slot, tokens))
        self._reads = []
        self._leadership_checks = []

    def set_voters(self, other_voters: list[int], answers_needed: int) -> None:
        """Adopts new members. The leader has a majority once `answers_needed` of the `other_voters` have answered."""
        self._other_voters = other_voters
        self._answers_needed = answers_needed
        self.ask_all_again()

    def voters_to_ask(self) -> Sequence[int]:
        """Returns who gets the next round if no heartbeat is due."""
        quickest = [node for node in self._quickest if node in self._other_voters]
        return quickest[: self._answers_needed] if len(quickest) >= self._answers_needed else self._other_voters

    def on_first_answer(self, node: int, answered_round: int) -> None:
        """Notes that a node has answered a round for the first time. Only the latest round shows that it is quick."""
        if answered_round == self.round and node not in self._quickest:
            self._quickest.append(node)

    def tick(self, is_heartbeat_tick: bool, acked_round: int) -> None:
        """Makes the regular heartbeat due, and asks all again if no majority has answered the latest round."""
        self.is_heartbeat_due |= is_heartbeat_tick
        if acked_round < self.round:
            self.ask_all_again()

    def ask_all_again(self) -> None:
        """Makes the next round go to all voters. If the last one may have left some out, a heartbeat repeats it."""
        if self._quickest:
            self._quickest = []
            self.is_heartbeat_due = True

    def is_ready(self, acked_round: int, delivered_slot: int) -> bool:
        """Returns whether `confirmed` would return any token."""
        for number, slot, _ in self._running:
            if number > acked_round:
                break
            if slot <= delivered_slot:
                return True
        return False

    def confirmed(self, acked_round: int, delivered_slot: int) -> list[int]:
        """Removes and returns the tokens of the rounds up to `acked_round`, which a majority has answered.

        A read stays until `delivered_slot` has reached its read index.
        """
        tokens: list[int] = []
        undelivered = []
        while self._running and self._running[0][0] <= acked_round:
            batch = self._running.popleft()
            _, read_slot, batch_tokens = batch
            if read_slot <= delivered_slot:
                tokens += batch_tokens
            else:
                undelivered.append(batch)
        self._running.extendleft(reversed(undelivered))
        return tokens

    def all_tokens(self) -> list[int]:
        """Returns all waiting tokens, oldest first. They fail when the leadership ends."""
        waiting = [token for _, _, tokens in self._running for token in tokens]
        return waiting + self._leadership_checks + self._reads
