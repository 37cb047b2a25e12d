"""Tests the blocking and the async client connection against the real transport."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

from tests.nodes.network.harness import Node, RunAsync, free_ports, requests, running
from tests.support.certificates import AUTHORITY, SECRET, bundle, forged
from tests.support.waiting import TIMEOUT_S
from txstore.client.aio import AsyncioEnvironment
from txstore.client.connection import Connection, EndOfStream, Unreachable
from txstore.client.threads import BlockingEnvironment, run
from txstore.config.authority import SERVER, Subject
from txstore.errors import AuthenticationFailed
from txstore.protocol.credentials import CredentialRole


class ClientAdapter:
    """Makes either form of the client awaitable. The blocking form runs in a thread."""

    def __init__(self, name: str) -> None:
        self.env = BlockingEnvironment() if name == "blocking" else AsyncioEnvironment()
        self.does_block = name == "blocking"

    async def do(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return await asyncio.to_thread(run, coroutine) if self.does_block else await coroutine

    async def open(self, port: int, secret: bytes = SECRET, seconds: float = TIMEOUT_S) -> Connection:
        opened: Connection = await self.do(Connection.open(self.env, ("127.0.0.1", port), bundle(secret), seconds))
        return opened

    async def echo(self, client: Connection, text: str) -> None:
        await self.do(client.send(requests.encode(text), TIMEOUT_S))
        assert await self.do(client.receive(TIMEOUT_S)) == text.encode()


@pytest.fixture(params=["blocking", "awaited"])
def new_adapter(request: pytest.FixtureRequest) -> Callable[[], ClientAdapter]:
    return lambda: ClientAdapter(request.param)


async def until_not_idle(client: Connection) -> None:
    """Waits until the other side's action has reached the client."""
    async with asyncio.timeout(TIMEOUT_S):
        while client.is_idle():
            await asyncio.sleep(0)


def transport_of(node: Node) -> Any:
    return node.client_requests[0][0]._transport


def test_connection_errors_say_what_went_wrong(run_async: RunAsync, new_adapter: Callable[[], ClientAdapter]) -> None:
    async def scenario() -> None:
        adapter = new_adapter()
        async with running(1) as (n1,):
            port = n1.transport.port
            with pytest.raises(AuthenticationFailed, match="does not trust the authority"):
                await adapter.open(port, forged(CredentialRole.CLIENT))
            client = await adapter.open(port)
            with pytest.raises(TimeoutError, match="gave no answer in time"):
                await adapter.do(client.receive(0.01))
            await adapter.echo(client, "echo later")
            n1.client_requests[0][0].close()
            with pytest.raises(EndOfStream, match="closed by the other end"):
                await adapter.do(client.receive(TIMEOUT_S))
            with pytest.raises(ConnectionError):
                await adapter.do(client.send(b"more", TIMEOUT_S))
        with pytest.raises(Unreachable, match="cannot be reached"):
            await adapter.open(port)

    run_async(scenario)


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_reset_or_a_partial_message_is_not_a_clean_end(
    run_async: RunAsync, new_adapter: Callable[[], ClientAdapter], is_reset: bool
) -> None:
    async def scenario() -> None:
        adapter = new_adapter()
        async with running(1) as (n1,):
            client = await adapter.open(n1.transport.port)
            assert client.is_idle()
            await adapter.echo(client, "echo later")
            if is_reset:
                # This byte is unread at the close, so the kernel resets the connection.
                await adapter.do(client._socket.send(b"\0", TIMEOUT_S))
                linger = struct.pack("ii", 1, 0)
                transport_of(n1).get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                transport_of(n1).abort()
            else:
                transport_of(n1).write(b"\x17\x03\x03\0\x40half")
                transport_of(n1).close()
            with pytest.raises(ConnectionError) as caught:
                await adapter.do(client.receive(TIMEOUT_S))
            assert not isinstance(caught.value, EndOfStream)
            assert not client.is_idle()

    run_async(scenario)


def test_a_connection_that_the_node_closed_is_not_idle(
    run_async: RunAsync, new_adapter: Callable[[], ClientAdapter]
) -> None:
    async def scenario() -> None:
        adapter = new_adapter()
        async with running(1) as (n1,):
            client = await adapter.open(n1.transport.port)
            await adapter.echo(client, "echo once")
            assert client.is_idle()
            n1.client_requests[0][0].close()
            await n1.client_requests[0][0].ended
            await until_not_idle(client)

    run_async(scenario)


def test_a_client_gives_up_on_a_server_that_is_not_a_node(
    run_async: RunAsync, new_adapter: Callable[[], ClientAdapter]
) -> None:
    async def scenario() -> None:
        adapter = new_adapter()

        async def greet(greeting: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(ConnectionError):
                writer.write(greeting)
                await reader.read()  # the client closes first

        port = free_ports(1)[1]
        mail_server = b"220 mail.example.org ready\r\n"
        for greeting, reason, seconds in ((b"", "in time", 0.2), (mail_server, "TLS failed", TIMEOUT_S)):
            server = await asyncio.start_server(partial(greet, greeting), "127.0.0.1", port)
            with pytest.raises(Unreachable, match=reason):
                await adapter.open(port, seconds=seconds)
            server.close()
            await server.wait_closed()

    run_async(scenario)


@pytest.mark.parametrize("role", [CredentialRole.CLIENT, SERVER])
def test_no_other_certificate_of_the_cluster_passes_for_a_node(run_async: RunAsync, role: str) -> None:
    async def scenario() -> None:
        impostor = bundle(AUTHORITY.issue(Subject(role)).encode())
        async with running(1, credential=lambda: impostor) as (n1,):
            with pytest.raises(AuthenticationFailed):
                await ClientAdapter("awaited").open(n1.transport.port)

    run_async(scenario)
