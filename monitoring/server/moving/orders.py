"""Has the mover carry out an action for a command, which stands in for the mover if none is running."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from uuid import uuid4

from msgspec.structs import replace

from monitoring.server.moving import schema
from monitoring.server.moving.access import Access, access_change
from monitoring.server.moving.errors import MoveError, is_transient
from monitoring.server.moving.mover import Mover, Terminal, end_deserted_return, refusal
from monitoring.server.moving.record import Action, Answer, Identity, Order, Phase, Progress, Record, State
from monitoring.server.moving.source.address import Source
from monitoring.server.moving.status import MEANINGS
from txstore.errors import StoreError

POLL_S = 0.2
RENEW_S = 1.0
LOCKED_OUT = (
    "another mover has the source's lock, but does not report on this move. This command waits until that one goes on "
    "or ends, so end it if it hangs"
)


def carry_out(
    record: Record, identity: Identity, action: Action, terminal: Terminal, accepts_differences: bool = False
) -> Answer:
    """Waits for the answer, and outlasts outages. Any action but VERIFY replaces the order of another command.

    Raises MoveError or StoreError. At Ctrl-C, it withdraws the order, and waits until one side takes writes.
    """
    # A scheduled verification must not stop a cutover.
    if action == Action.VERIFY and (other := record.open_order()) is not None and other.action != Action.VERIFY:
        raise MoveError(f"another command is waiting for `{other.action}`, so nothing was compared: try again later")
    order = Order(uuid4().hex, action, accepts_differences=accepts_differences)
    waiter = _Waiter(record, identity, order, terminal)
    try:
        with _kept_open(record, order):
            return waiter.await_answer()
    except KeyboardInterrupt:
        waiter.await_writable_side()
        raise
    except MoveError as error:
        end_deserted_return(record)
        if (state := record.read(State)) is None:
            raise
        raise MoveError(f"{error}. {MEANINGS[state.phase]}") from error


def end_without_source(record: Record, action: Action) -> None:
    """Does the store's part of FINISH or ABANDON. Raises MoveError if that does not fit the phase."""
    record.take_over()
    if reason := refusal(action, record.state.phase):
        raise MoveError(reason)
    if action == Action.ABANDON:
        record.advance(replace(record.state, phase=Phase.ABANDONING))
        schema.drop_database(record.cluster, record.database, record.guard())
    elif record.state.phase != Phase.FINISHING:
        record.advance(replace(record.state, phase=Phase.FINISHING), access_change(record.database, Access.OPEN))
    record.delete()


@contextmanager
def _kept_open(record: Record, order: Order) -> Iterator[None]:
    """Places the order, and withdraws it after the block. A thread renews it, because a stand-in is busy."""
    has_ended = threading.Event()

    def keep_renewing() -> None:
        while not has_ended.wait(RENEW_S):
            with suppress(StoreError):
                record.renew(order)

    thread = threading.Thread(target=keep_renewing, daemon=True)
    thread.start()
    try:
        record.place(order)  # the order may have been placed even if this fails
        yield
    finally:
        has_ended.set()
        thread.join()
        with suppress(StoreError):  # then it expires
            record.withdraw(order)


class _Waiter:
    """Watches the record for a command that has placed the `order`."""

    def __init__(self, record: Record, identity: Identity, order: Order, terminal: Terminal) -> None:
        self._record = record
        self._identity = identity
        self._order = order
        self._terminal = terminal
        self._has_told_of_lock = False

    def await_answer(self) -> Answer:
        while True:
            with _outlasting_outages():
                # The order is read first, because another command may replace it just after it was answered.
                order = self._record.read(Order)
                answer = self._record.read(Answer)
                if order is None or answer is None:
                    return self._after_end()
                if answer.id == self._order.id:
                    return answer
                if order.id != self._order.id:
                    raise MoveError(f"another command has ordered `{order.action}` meanwhile")
                self._watch_mover()
            time.sleep(POLL_S)

    def await_writable_side(self) -> None:
        while True:
            with _outlasting_outages():
                end_deserted_return(self._record)
                state = self._record.read(State)
                if state is None or state.phase not in (Phase.CUTTING_OVER, Phase.RETURNING, Phase.REOPENING):
                    return
                self._watch_mover()
            time.sleep(POLL_S)

    def _after_end(self) -> Answer:
        if self._order.action not in (Action.FINISH, Action.ABANDON):
            raise MoveError("another command has ended the move meanwhile")
        return Answer(self._order.id, is_success=True)

    def _watch_mover(self) -> None:
        progress = self._record.read(Progress)
        state = self._record.read(State)
        if progress is None or state is None:
            return
        if progress.is_alive:
            self._terminal.show(state, progress)
        else:
            self._stand_in()

    def _stand_in(self) -> None:
        source = Source(self._identity.source)
        mover = Mover(self._record, source, self._identity, self._terminal, only_order=self._order.id)
        try:
            mover.run()
        except MoveError as error:
            # The answer decides the exit status. A return has happened even if the removal after it fails.
            answer = self._record.read(Answer)
            if answer is None or answer.id != self._order.id:
                raise
            if answer.is_success:
                self._terminal.say(f"the order was carried out, but then the mover has stopped: {error}")
        if mover.is_locked_out and not self._has_told_of_lock:
            self._has_told_of_lock = True
            self._terminal.say(LOCKED_OUT)


@contextmanager
def _outlasting_outages() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        if not is_transient(error):
            raise
