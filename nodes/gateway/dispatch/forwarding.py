"""Forwards a call in an interactive transaction to the node that holds the transaction, and returns the answer.

A client may send its calls to any node, but only the *holder*, which generated the id, has the transaction's state
(interactive.py). Each node plays both parts: `forward` and `on_response` are the sender's, and `on_request` is the
holder's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.core.host import GATEWAY
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import deadline_after
from nodes.messages import ForwardRequest, ForwardResponse
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.ids import node_name
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Reply, Results

Respond = Callable[[Any], None]
RESEND_TICKS = 20
MAX_RESPONSES = 1_000  # the holder remembers this many answers for repeats


class _ForwardedCall:
    """A call that waits for the answer of the holder `node`. `deadline` and `sent_at` are ticks."""

    def __init__(self, node: int, request: ForwardRequest, deadline: int, callback: Respond) -> None:
        self.node = node
        self.request = request
        self.deadline = deadline
        self.callback = callback
        self.sent_at = 0


class Forwarder:
    """Sends calls to other nodes, and runs those that they send here.

    It resends a call until it is answered, while the holder is connected. The holder runs `handle(message, callback)`
    for the first copy. It recognizes a repeat by its request id, while the call runs and while its answer is among the
    last MAX_RESPONSES.
    """

    def __init__(self, host: GatewayHost, handle: Callable[[TxnRequest, Respond], None]) -> None:
        self._host = host
        self._handle = handle
        self._forwarded: dict[int, _ForwardedCall] = {}  # by request id
        # A call of another node is known by that node and its request id.
        self._running: set[tuple[int, int]] = set()
        self._responses: dict[tuple[int, int], ForwardResponse] = {}  # oldest first
        self._request_id = host.boot << 40  # ids stay unique across restarts

    def forward(self, node: int, message: TxnRequest, callback: Respond) -> None:
        """Sends the call to its holder `node`. Calls `callback` once, with a Reply, Results or a StoreError."""
        host = self._host
        if not host.is_connected(node):
            callback(_not_connected(node, host.node, message))
            return
        self._request_id += 1
        deadline = deadline_after(host.now, message.timeout_ms) + 1  # lets the holder's own timeout error come first
        call = _ForwardedCall(node, ForwardRequest(self._request_id, host.node, message), deadline, callback)
        self._forwarded[self._request_id] = call
        self._send(call)

    def _send(self, call: _ForwardedCall) -> None:
        call.sent_at = self._host.now
        self._host.send(call.node, GATEWAY, call.request)

    def on_request(self, message: ForwardRequest) -> None:
        """Runs a forwarded call once. A repeat gets the same answer."""
        key = (message.node, message.request_id)
        if key in self._running:
            return
        if key in self._responses:
            self._host.send(message.node, GATEWAY, self._responses[key])
            return
        self._running.add(key)

        def callback(outcome: Reply | Results | StoreError) -> None:
            response = ForwardResponse(message.request_id)
            if isinstance(outcome, StoreError):
                response.error = outcome.info
            elif isinstance(outcome, Reply):
                response.reply = outcome
            else:
                response.results = outcome
            self._running.discard(key)
            self._responses[key] = response
            if len(self._responses) > MAX_RESPONSES:
                del self._responses[next(iter(self._responses))]
            self._host.send(message.node, GATEWAY, response)

        self._handle(message.txn_request, callback)

    def on_response(self, message: ForwardResponse) -> None:
        """Passes the holder's answer to the caller, unless the call has ended."""
        call = self._forwarded.pop(message.request_id, None)
        if call is None:
            return
        if message.error is not None:
            call.callback(StoreError.of(message.error))
        else:
            call.callback(message.reply if message.reply is not None else message.results)

    def tick(self) -> None:
        """Resends the calls that are due, and fails those whose time is up or whose holder is disconnected."""
        now = self._host.now
        for request_id, call in list(self._forwarded.items()):
            is_due = now - call.sent_at >= RESEND_TICKS
            if now >= call.deadline:
                del self._forwarded[request_id]
                call.callback(_lost(call, "did not answer by the deadline"))
            elif is_due and not self._host.is_connected(call.node):
                del self._forwarded[request_id]
                call.callback(_lost(call, f"is not connected to {node_name(self._host.node)} any more"))
            elif is_due:
                self._send(call)


def _not_connected(node: int, local_node: int, txn_request: TxnRequest) -> StoreError:
    """Returns the error for a call that was never sent."""
    holder = f"{node_name(node)}, which holds the transaction, is not connected to {node_name(local_node)}"
    message = f"{holder}: this was not done. Ask again, or begin anew, because a node that dies loses its transactions"
    return Unavailable(f"{message} (a fence makes that certain)", transaction=txn_request.id)


def _lost(call: _ForwardedCall, reason: str) -> StoreError:
    """Returns the error for a call that was sent, and so may have run."""
    txn_request = call.request.txn_request
    holder = f"{node_name(call.node)}, which holds the transaction, {reason}"
    if txn_request.op == TxnOp.COMMIT:
        return OutcomeUnknown(f"{holder}: ask for the transaction status, or fence it", transaction=txn_request.id)
    message = f"{holder}; it is not committed, but this request may have run in it: do not repeat it, but roll it back"
    return Unavailable(message, retryable=False, transaction=txn_request.id)
