"""A shard's leader hands out the values of its sequences from durable reservations.

A sequence keeps its state in one row of a shard. A *draw* is one request of a gateway for values. The leader advances
the row in transactions of its own, and from the second draw on takes more values than are needed: a *reservation*.
It writes the true state back before any other transaction may lock the row, and when the sequence is idle. So `setval`
and ALTER SEQUENCE know nothing of reservations. A new leader skips the reserved values, like PostgreSQL after a crash.

*Invariants*: a value is handed out only if the applied row is at or beyond it, and no write-back has begun. While a
reservation exists, no other transaction holds or requests a lock on its row. So its own transactions wait for no lock,
and nothing that waits here can be part of a deadlock.
See docs/architecture/sql.md#gathered-statements.
"""

from __future__ import annotations

from collections.abc import Sequence

from nodes.core.host import GATEWAY, Host
from nodes.core.locks import MODES
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import priorities
from nodes.core.txn.messages import Execute, Finish, SequenceRequest, SequenceResponse
from nodes.core.txn.participant.active_txn import ActiveState
from nodes.core.txn.participant.execution import Participant
from nodes.sql import sequences
from nodes.sql.fragments import Fragment
from nodes.sql.locks import LockMode
from nodes.sql.schema import SequenceState, TableDef
from nodes.sql.sequences import SequenceUpdate

RESERVED_VALUES = 32  # as in PostgreSQL; more are reserved in the background when half of them are left
IDLE_TICKS = 3_000 // TICK_MS  # a reservation ends when it has not been used for this long
TIMEOUT_MS = 5_000  # limits each transaction on a sequence's row
MAX_RESPONSES = 1_000  # this many answers are kept for duplicates


class SequenceReservation:
    """Holds the values of one sequence that are durably reserved, and not handed out yet.

    `state` is the sequence's true state, or None until the first transaction has read the row. The stored row is `left`
    values beyond it.
    """

    def __init__(self, sequence: TableDef, now: int) -> None:
        self.sequence = sequence
        self.state: SequenceState | None = None
        self.left = 0
        self.used_at = now
        self.is_in_use = False  # it has handed out a value
        self.last_draw: tuple[SequenceRequest, SequenceState] | None = None  # with the state before it
        self.is_closing = False  # the true state is being written back, so no value may be handed out
        self.txn = b""  # the running transaction on the row
        self.added = 0  # what its commit adds to `left`


class SequenceServer:
    """Answers the gateways' requests for sequence values. Each leadership has its own instance.

    An answer without a state tells the gateway to draw in a transaction of its own.
    """

    def __init__(self, participant: Participant, host: Host) -> None:
        self.reservations: dict[int, SequenceReservation] = {}
        self.is_suspended = False
        self._participant = participant
        self._host = host
        self._requests: list[SequenceRequest] = []  # these wait for a transaction on their sequence's row
        self._delayed: list[Execute] = []  # these wait for the end of a reservation
        self._responses: dict[tuple[int, int], SequenceResponse] = {}  # so that a duplicate leaves no gap

    def waiting(self) -> list[SequenceRequest | Execute]:
        return [*self._requests, *self._delayed]

    def suspend(self) -> None:
        """Skips the reserved values, like a new leader, and leaves all draws to the gateways' own transactions."""
        self.is_suspended = True
        self.reservations.clear()

    def on_request(self, request: SequenceRequest) -> None:
        """Answers a request for which the leadership is confirmed, or keeps it for `resume`."""
        self._participant.max_seen_ts = max(self._participant.max_seen_ts, request.ts)
        if (response := self._responses.get((request.gateway, request.request_id))) is not None:
            self._host.send(request.gateway, GATEWAY, response)
            return
        sequence = self._participant.state.engine.table(request.sequence)
        is_closed = self.is_suspended or self._participant.state.split is not None
        if is_closed or sequence is None or not sequence.fits(request.version):
            self._respond(request, None)
        elif request.corrects is not None:
            self._take_back(request)
            self._respond(request, None)
        elif sequence.id in self.reservations:
            self._draw(self.reservations[sequence.id], request)
        else:
            self._open(sequence, request)

    def _open(self, sequence: TableDef, request: SequenceRequest) -> None:
        """Begins a reservation, or leaves the draw to the gateway if a transaction uses the row.

        If a transaction on the row is about to commit, the request waits instead. That is usually another gateway's
        draw. Under load, each such draw would otherwise cause the next one, and no reservation would ever begin.
        """
        participant = self._participant
        users = [active for active in participant.active.values() if sequence.id in _locked_tables(active.fragments)]
        is_brief = any(
            active.finish == Finish.COMMIT and active.state in (ActiveState.TIMESTAMPING, ActiveState.APPENDED)
            for active in users
        )
        if is_brief or any(sequence.id in _locked_tables(message.fragments) for message in self._delayed):
            self._requests.append(request)
        elif users or not self._is_unlocked(sequence):
            self._respond(request, None)
        else:
            reservation = self.reservations[sequence.id] = SequenceReservation(sequence, self._host.now)
            self._draw(reservation, request)

    def _is_unlocked(self, sequence: TableDef) -> bool:
        required = [((lock.table, lock.key), MODES[lock.mode]) for lock in sequences.locks_of(sequence)]
        txn = self._new_txn_id()
        return self._participant.locks.is_free(txn, priorities.provisional_priority(txn), required)

    def _draw(self, reservation: SequenceReservation, request: SequenceRequest) -> None:
        """Answers from the reservation if it has enough values, and otherwise lets the request wait for more."""
        state = reservation.state
        count = request.count
        # The first draw reserves nothing extra, so a sequence that is used only once needs no write-back.
        spare = RESERVED_VALUES if reservation.is_in_use and count else 0
        reservation.used_at = self._host.now
        if state is None or count > reservation.left or reservation.is_closing:
            self._requests.append(request)
            self._reserve(reservation, count + (spare if reservation.left < spare // 2 else 0))
            return
        reservation.state = sequences.after(reservation.sequence, state, count)
        reservation.left -= count
        reservation.is_in_use |= count > 0
        reservation.last_draw = (request, state)
        self._respond(request, state)
        if reservation.left < spare // 2:
            self._reserve(reservation, spare)

    def _take_back(self, request: SequenceRequest) -> None:
        """Returns unused values to the reservation. Only the last draw can be corrected, and only once. A `setval`
        after it has ended the reservation.
        """
        reservation = self.reservations.get(request.sequence)
        if reservation is None or reservation.is_closing or reservation.last_draw is None:
            return
        draw, before = reservation.last_draw
        if (draw.gateway, draw.request_id) == (request.gateway, request.corrects):
            returned = min(request.count, draw.count)
            reservation.state = sequences.after(reservation.sequence, before, draw.count - returned)
            reservation.left += returned
            reservation.last_draw = None

    def _respond(self, request: SequenceRequest, state: SequenceState | None) -> None:
        response = self._responses[request.gateway, request.request_id] = SequenceResponse(request.request_id, state)
        if len(self._responses) > MAX_RESPONSES:
            del self._responses[next(iter(self._responses))]
        self._host.send(request.gateway, GATEWAY, response)

    # -- writing the row

    def _reserve(self, reservation: SequenceReservation, count: int) -> None:
        if not reservation.txn:
            self._write(reservation, sequences.update_to_advance(reservation.sequence, count), count)

    def _close(self, reservation: SequenceReservation) -> None:
        """Writes the true state back, and ends the reservation once nothing is left to write.

        While a transaction runs on the row, the reservation stays. `_on_written` then calls this again.
        """
        sequence = reservation.sequence
        state = reservation.state
        reservation.is_closing = True
        if reservation.txn:
            return
        if state is not None and reservation.left:
            self._write(reservation, sequences.update_to_set(sequence, state, only_ahead=False), -reservation.left)
        else:
            del self.reservations[sequence.id]

    def _write(self, reservation: SequenceReservation, update: SequenceUpdate, added: int) -> None:
        """Starts a one-shard transaction that updates the row. Its commit adds `added` to the values that are left."""
        txn = reservation.txn = self._new_txn_id()
        reservation.added = added
        priority = priorities.provisional_priority(txn)
        fragments = sequences.fragments_of(reservation.sequence, update)
        self._participant.on_execute(Execute(txn, priority, self._host.node, Finish.COMMIT, fragments, TIMEOUT_MS))

    def _new_txn_id(self) -> bytes:
        return self._host.new_txn_id(self._participant.max_seen_ts)

    def _on_written(self, reservation: SequenceReservation) -> None:
        """Updates the reservation after its transaction has ended, or gives it up if that transaction has failed."""
        sequence = reservation.sequence
        outcome = self._participant.state.outcome(reservation.txn)
        reservation.txn = b""
        if outcome is None or not outcome.commit:  # the gateways' own transactions will report the reason
            del self.reservations[sequence.id]
            for request in self._requests:
                if request.sequence == sequence.id:
                    self._respond(request, None)
            return
        if reservation.state is None:
            # The second fragment has read the row before the update.
            reservation.state = sequences.from_row(outcome.rows[1].rows[0])
        reservation.left += reservation.added
        if reservation.is_closing:
            self._close(reservation)

    # -- other transactions, applied entries and time

    def delays(self, message: Execute) -> bool:
        """Ends the reservations whose rows the message locks. Returns True if it has to wait for that."""
        if not self.reservations:
            return False
        reserved = [table for table in _locked_tables(message.fragments) if table in self.reservations]
        for table in reserved:
            self._close(self.reservations[table])
        is_delayed = any(table in self.reservations for table in reserved)
        if is_delayed:
            self._delayed.append(message)
        return is_delayed

    def resume(self) -> None:
        """Handles the transactions that have ended, and then tries again everything that waits."""
        for reservation in [candidate for candidate in self.reservations.values() if candidate.txn]:
            if reservation.txn not in self._participant.active:
                self._on_written(reservation)
        delayed = self._delayed
        self._delayed = []
        for message in delayed:
            if not self.delays(message):
                self._participant.on_execute(message)
        requests = self._requests
        self._requests = []
        for request in requests:
            self.on_request(request)

    def tick(self) -> None:
        for reservation in [
            candidate for candidate in self.reservations.values() if self._host.now - candidate.used_at >= IDLE_TICKS
        ]:
            self._close(reservation)
        self.resume()


def _locked_tables(fragments: Sequence[Fragment]) -> dict[int, None]:
    """Returns the ids of the tables and sequences that the fragments lock. Leaves out IS, with which a statement only
    keeps the definition from changing.
    """
    return {lock.table: None for fragment in fragments for lock in fragment.locks if lock.mode != LockMode.IS}
