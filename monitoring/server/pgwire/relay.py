"""Passes bytes between one client and its session in a node, without reading them.

It stops reading from the client once WINDOW_BYTES are under way that the node has not acknowledged as `taken`
(txstore/protocol/relay.py). It acknowledges the node's output only while the client keeps up with it. So a slow client
or a slow session holds up only itself.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any, Protocol

from monitoring.server.pgwire.channel import FrontendChannel
from nodes.pgwire import messages
from nodes.pgwire.errors import ClientDisconnected, FatalError, error_fields
from txstore.client.aio import AsyncCluster
from txstore.errors import OutcomeUnknown, ResultsLost, StoreError, TxnOutcome
from txstore.protocol import relay
from txstore.protocol.handshake import Introduction
from txstore.protocol.relay import ACKNOWLEDGE_BYTES, WINDOW_BYTES, Input, Output, Phase

FENCE_S = 10.0  # after its node has failed, a client waits this long for the outcome of its transaction
_CLOSED = Phase.CLOSED


class NodeLink(Protocol):
    """The link to a session's node, as the users of a relay see it. `Link` in links.py implements it."""

    relays: dict[int, Relay]
    node: Introduction

    def send(self, item: relay.ToNode, size: int = 0) -> None: ...

    def list_sessions(self) -> asyncio.Future[dict[int, relay.SessionState]]: ...


class Relay(asyncio.Protocol):
    """Stands for one session in the SQL server, and forwards the bytes of its client in both directions.

    It sends `request` to the node, and takes over the connection of `channel` when the node has answered. The future
    `is_answered` then becomes True. It becomes False if the link fails before, and another node may be tried.
    """

    def __init__(self, link: NodeLink, channel: FrontendChannel, request: relay.Open, session_version: str) -> None:
        self.link = link
        self.session_version = session_version  # see revocation.py
        self.pid = request.pid
        self.account = request.account
        self.database = request.database
        self.address = channel.address
        self.port = 0  # of the client, once this has its connection
        self.is_encrypted = channel.is_encrypted
        self.connected_at = time.monotonic()
        self.connected_ms = round(time.time() * 1_000)
        self.is_answered: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.channel = channel
        self._transport: Any = None
        self._last = Output(self.pid, b"", 0, Phase.BUSY)  # the node's latest output, without its data
        # These count bytes since the session began.
        self._input_count = 0
        self._output_count = 0
        self._output_taken = 0
        self._is_reading = True
        self._is_full = False  # the client reads too slowly, so output is not acknowledged
        self._fencing: asyncio.Task[None] | None = None  # the loop itself holds only a weak reference
        link.relays[self.pid] = self
        link.send(request)

    def cancel(self) -> None:
        """Cancels the session's running statement."""
        self.link.send(relay.Cancel(self.pid))

    def terminate(self, reason: str = relay.ADMIN_COMMAND) -> None:
        """Asks the node to end the session with a fatal error."""
        self.link.send(relay.Terminate(self.pid, reason))

    def close(self) -> None:
        """Ends the session, and the connection if it has taken that over."""
        if self.link.relays.pop(self.pid, None) is not None:
            self.link.send(relay.Disconnect(self.pid))
        if self._transport is not None:
            self._transport.abort()
        elif not self.is_answered.done():
            self.is_answered.set_result(False)

    # -- events of the link

    def on_output(self, output: Output) -> None:
        """Writes the session's bytes to the client, and keeps both windows moving."""
        if self._transport is None and not self._take_over():
            return
        self._last = output
        if output.data and not self._transport.is_closing():
            self._transport.write(output.data)
            self._output_count += len(output.data)
            output.data = b""
        if output.phase is _CLOSED:
            self.close()
            return
        if self._output_count - self._output_taken >= ACKNOWLEDGE_BYTES and not self._is_full:
            self.data_received(b"")  # an empty input carries the acknowledgement
        if not self._is_reading and self._input_count - output.taken < WINDOW_BYTES:
            self._is_reading = True
            if not self._transport.is_closing():
                self._transport.resume_reading()

    def _take_over(self) -> bool:
        """Takes the client's connection from the channel. Returns False if the client has gone."""
        if not self.is_answered.done():
            self.is_answered.set_result(True)
        try:
            self.channel.hand_over(self)
        except ClientDisconnected:
            self.close()
            return False
        return True

    def on_link_lost(self, reason: str, store: AsyncCluster | None) -> None:
        """Tells the client what has become of its transaction, and closes the connection.

        The node's last announcement says what may have committed (`Output`). If that is one transaction, a fence
        settles its outcome, unless there is no `store` to ask. An idle transaction is fenced too, so that the cluster
        gives the same answer about it as the client gets.
        """
        del self.link.relays[self.pid]
        last = self._last
        has_all_answers = last.phase is Phase.IDLE and last.taken == self._input_count
        txn = last.txn or ""
        outcome = TxnOutcome.DID_NOT_HAPPEN if has_all_answers or last.txn == "" else TxnOutcome.UNKNOWN
        # In the middle of another message, the client could not read the error.
        if self._transport is None or self._transport.is_closing() or last.phase is Phase.WITHIN_MESSAGE:
            self.close()
        elif txn and store is not None:
            self._transport.pause_reading()
            self._fencing = asyncio.create_task(self._fence(reason, txn, outcome, store))
        else:
            self._end(reason, txn, outcome)

    async def _fence(self, reason: str, txn: str, outcome: TxnOutcome, store: AsyncCluster) -> None:
        """Ends the connection after a fence. `outcome` is what is known without one."""
        try:
            with suppress(StoreError):
                status = await store.on_behalf_of(self.account.id).fence(txn, FENCE_S)
                outcome = status.outcome if outcome == TxnOutcome.UNKNOWN else outcome
        finally:
            self._end(reason, txn, outcome)

    def _end(self, reason: str, txn: str, outcome: TxnOutcome) -> None:
        if not self._transport.is_closing():
            self._transport.write(messages.error_response(_loss_fields(reason, txn, outcome)))
        self.close()

    # -- events of the loop

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self.port = (transport.get_extra_info("peername") or ("", 0))[1]

    def data_received(self, data: bytes) -> None:
        if not self._is_full:
            self._output_taken = self._output_count
        self._input_count += len(data)
        self.link.send(Input(self.pid, data, self._output_taken), len(data))
        if self._is_reading and self._input_count - self._last.taken >= WINDOW_BYTES:
            self._is_reading = False
            self._transport.pause_reading()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self.data_received(b"")

    def connection_lost(self, error: Exception | None) -> None:
        self.close()


def _loss_fields(reason: str, txn: str, outcome: TxnOutcome) -> dict[str, str]:
    """Returns the fatal error of a session whose node has failed. `txn` is the transaction with this outcome, or ""."""
    ending = f"terminating connection because {reason}"
    if outcome == TxnOutcome.DID_NOT_HAPPEN:
        hint = (
            "Connect again, and run the transaction again. Earlier ones of the same query or pipeline stay committed."
        )
        return FatalError(f"{ending}; its transaction is rolled back", "57P01", hint).fields
    error: StoreError
    if outcome == TxnOutcome.HAPPENED:
        error = ResultsLost(f"{ending}; the transaction is committed, but its answer was lost", transaction=txn)
    else:
        error = OutcomeUnknown(f"{ending}; the outcome of its last statement is unknown", transaction=txn)
    fields = FatalError(ending, hint="Connect again, and look at the data before you repeat a write.").fields
    fields |= error_fields(error) | {"S": "FATAL", "V": "FATAL"}
    if txn:
        fields["D"] += " Earlier transactions of the same query or pipeline stay committed; no later one has committed."
    return fields
