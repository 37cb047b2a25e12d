"""Forwards a call in an interactive transaction to the node that holds the transaction, and returns the answer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.core.host import GATEWAY
from nodes.gateway.questions import deadline_after
from nodes.gateway.surroundings import Surroundings
from nodes.runtime.messages import Relay, Relayed
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.ids import node_name
from txstore.protocol.messages import COMMIT, Within
from txstore.protocol.requests import Reply, Results

Answer = Callable[[Any], None]
AGAIN_TICKS = 20
ANSWERS_KEPT = 1_000


class _Forwarded:
    def __init__(self, node: int, relay: Relay, deadline: int, then: Answer) -> None:
        self.node, self.relay, self.deadline, self.then = node, relay, deadline, then
        self.sent_at = 0


class Relays:
    """Resends a call until it is answered, while the holder is connected. The holder recognizes a repeat by its number,
    and runs `within(message, then)` only once."""

    def __init__(self, surroundings: Surroundings, within: Callable[[Within, Answer], None]) -> None:
        self._surroundings = surroundings
        self._within = within
        self._forwarded: dict[int, _Forwarded] = {}
        self._answers: dict[tuple[int, int], Relayed | None] = {}  # answers to other nodes, oldest first
        self._number = surroundings.boot << 40

    def ask(self, node: int, message: Within, then: Answer) -> None:
        around = self._surroundings
        if not around.is_connected(node):
            then(_not_connected(node, around.node, message))
            return
        self._number += 1
        deadline = deadline_after(around.now, message.timeout_ms) + 1  # lets the holder's own timeout error come first
        call = _Forwarded(node, Relay(self._number, around.node, message), deadline, then)
        self._forwarded[self._number] = call
        self._send(call)

    def _send(self, call: _Forwarded) -> None:
        call.sent_at = self._surroundings.now
        self._surroundings.send(call.node, GATEWAY, call.relay)

    def on_relay(self, message: Relay) -> None:
        """Runs a forwarded call once. A repeat gets the same answer."""
        asked = (message.node, message.number)
        if asked in self._answers:
            if (answer := self._answers[asked]) is not None:
                self._surroundings.send(message.node, GATEWAY, answer)
            return
        self._answers[asked] = None
        if len(self._answers) > ANSWERS_KEPT:
            del self._answers[next(iter(self._answers))]

        def then(end: Reply | Results | StoreError) -> None:
            answer = Relayed(message.number)
            if isinstance(end, StoreError):
                answer.error = end.info
            elif isinstance(end, Reply):
                answer.reply = end
            else:
                answer.results = end
            if asked in self._answers:
                self._answers[asked] = answer
            self._surroundings.send(message.node, GATEWAY, answer)

        self._within(message.within, then)

    def on_relayed(self, message: Relayed) -> None:
        call = self._forwarded.pop(message.number, None)
        if call is None:
            return
        if message.error is not None:
            call.then(StoreError.of(message.error))
        else:
            call.then(message.reply if message.reply is not None else message.results)

    def tick(self) -> None:
        now = self._surroundings.now
        for number, call in list(self._forwarded.items()):
            is_due = now - call.sent_at >= AGAIN_TICKS
            if now >= call.deadline:
                del self._forwarded[number]
                call.then(_lost(call, "did not answer by the deadline"))
            elif is_due and not self._surroundings.is_connected(call.node):
                del self._forwarded[number]
                call.then(_lost(call, f"is not connected to {node_name(self._surroundings.node)} any more"))
            elif is_due:
                self._send(call)


def _not_connected(node: int, here: int, within: Within) -> StoreError:
    who = f"{node_name(node)}, which holds the transaction, is not connected to {node_name(here)}"
    words = f"{who}: this was not done. Ask again, or begin anew, because a node that dies loses its transactions"
    return Unavailable(f"{words} (a fence makes that certain)", transaction=within.id)


def _lost(call: _Forwarded, why: str) -> StoreError:
    within = call.relay.within
    who = f"{node_name(call.node)}, which holds the transaction, {why}"
    if within.verb == COMMIT:
        return OutcomeUnknown(f"{who}: ask for the fate of the transaction, or fence it", transaction=within.id)
    words = f"{who}; it is not committed, but this request may have run in it: do not repeat it, but roll it back"
    return Unavailable(words, retryable=False, transaction=within.id)
