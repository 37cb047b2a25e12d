"""Forwards a call in an interactive transaction to the node that holds the transaction, and returns the answer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.core.host import GATEWAY
from nodes.gateway.base.host import GatewayHost
from nodes.gateway.base.tasks import deadline_after
from nodes.messages import ForwardRequest, ForwardResponse
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.ids import node_name
from txstore.protocol.messages import COMMIT, TxnRequest
from txstore.protocol.requests import Reply, Results

Answer = Callable[[Any], None]
RESEND_TICKS = 20
RESPONSES_KEPT = 1_000


class _ForwardedCall:
    def __init__(self, node: int, request: ForwardRequest, deadline: int, callback: Answer) -> None:
        self.node, self.request, self.deadline, self.callback = node, request, deadline, callback
        self.sent_at = 0


class Forwarder:
    """Resends a call until it is answered, while the holder is connected. The holder recognizes a repeat by its number,
    and runs `call_request(message, callback)` only once."""

    def __init__(self, host: GatewayHost, call_request: Callable[[TxnRequest, Answer], None]) -> None:
        self._host = host
        self._handle = call_request
        self._forwarded: dict[int, _ForwardedCall] = {}
        self._responses: dict[tuple[int, int], ForwardResponse | None] = {}  # answers to other nodes, oldest first
        self._number = host.boot << 40

    def forward(self, node: int, message: TxnRequest, callback: Answer) -> None:
        host = self._host
        if not host.is_connected(node):
            callback(_not_connected(node, host.node, message))
            return
        self._number += 1
        deadline = deadline_after(host.now, message.timeout_ms) + 1  # lets the holder's own timeout error come first
        call = _ForwardedCall(node, ForwardRequest(self._number, host.node, message), deadline, callback)
        self._forwarded[self._number] = call
        self._send(call)

    def _send(self, call: _ForwardedCall) -> None:
        call.sent_at = self._host.now
        self._host.send(call.node, GATEWAY, call.request)

    def on_request(self, message: ForwardRequest) -> None:
        """Runs a forwarded call once. A repeat gets the same answer."""
        key = (message.node, message.number)
        if key in self._responses:
            if (answer := self._responses[key]) is not None:
                self._host.send(message.node, GATEWAY, answer)
            return
        self._responses[key] = None
        if len(self._responses) > RESPONSES_KEPT:
            del self._responses[next(iter(self._responses))]

        def callback(end: Reply | Results | StoreError) -> None:
            answer = ForwardResponse(message.number)
            if isinstance(end, StoreError):
                answer.error = end.info
            elif isinstance(end, Reply):
                answer.reply = end
            else:
                answer.results = end
            if key in self._responses:
                self._responses[key] = answer
            self._host.send(message.node, GATEWAY, answer)

        self._handle(message.call_request, callback)

    def on_response(self, message: ForwardResponse) -> None:
        call = self._forwarded.pop(message.number, None)
        if call is None:
            return
        if message.error is not None:
            call.callback(StoreError.of(message.error))
        else:
            call.callback(message.reply if message.reply is not None else message.results)

    def tick(self) -> None:
        now = self._host.now
        for number, call in list(self._forwarded.items()):
            is_due = now - call.sent_at >= RESEND_TICKS
            if now >= call.deadline:
                del self._forwarded[number]
                call.callback(_lost(call, "did not answer by the deadline"))
            elif is_due and not self._host.is_connected(call.node):
                del self._forwarded[number]
                call.callback(_lost(call, f"is not connected to {node_name(self._host.node)} any more"))
            elif is_due:
                self._send(call)


def _not_connected(node: int, here: int, call_request: TxnRequest) -> StoreError:
    who = f"{node_name(node)}, which holds the transaction, is not connected to {node_name(here)}"
    message = f"{who}: this was not done. Ask again, or begin anew, because a node that dies loses its transactions"
    return Unavailable(f"{message} (a fence makes that certain)", transaction=call_request.id)


def _lost(call: _ForwardedCall, why: str) -> StoreError:
    call_request = call.request.call_request
    who = f"{node_name(call.node)}, which holds the transaction, {why}"
    if call_request.verb == COMMIT:
        return OutcomeUnknown(f"{who}: ask for the fate of the transaction, or fence it", transaction=call_request.id)
    message = f"{who}; it is not committed, but this request may have run in it: do not repeat it, but roll it back"
    return Unavailable(message, retryable=False, transaction=call_request.id)
