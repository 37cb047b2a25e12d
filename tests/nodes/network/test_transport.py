"""Tests the transport's connections, and the order and batching of its messages."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest
import uvloop

from nodes.network.transport import Connection, ConnectionLimits
from tests.nodes.network.harness import Node, RunAsync, authenticate, free_ports, messages, requests, running
from tests.support.waiting import eventually_async
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.frames import encode_frame


def test_messages_arrive_in_order_and_a_turn_of_the_loop_is_one_write(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(3) as (n1, n2, n3):
            for number in range(500):
                n1.transport.send(2, messages.encode([number]))
                n1.transport.send(3, messages.encode([-number]))
                if number % 50 == 0:
                    n1.transport.flush()
            n1.transport.flush()
            n3.transport.send(2, messages.encode([b"x" * (8 << 20)]))
            await n2.until(lambda: len(n2.received) == 501)
            await n3.until(lambda: len(n3.received) == 500)
            assert n2.received_from(1) == list(range(500))
            assert n3.received_from(1) == [-number for number in range(500)]
            assert n2.received_from(3) == [b"x" * (8 << 20)]
            assert n1.received == []

    run_async(scenario)


def test_queued_messages_leave_in_one_write_and_clients_come_first(
    run_async: RunAsync, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[tuple[str, list[bytes]]] = []
    flush = Connection.flush

    def recorded(connection: Connection) -> None:
        flushed.append((connection.role, list(connection._output)))
        flush(connection)

    async def scenario() -> None:
        async with running(2) as (n1, n2):
            await authenticate(n1)
            writer = await authenticate(n1)
            writer.write(encode_frame(requests.encode("hello")))
            await n1.until(lambda: len(n1.client_requests) == 1)
            with monkeypatch.context() as patch:
                patch.setattr(Connection, "flush", recorded)
                n1.transport.send(2, messages.encode([1]))
                n1.client_requests[0][0].send(b"named")
                n1.transport.send(2, messages.encode([2]))
                await n2.until(lambda: len(n2.received) == 2)
            writer.close()

    run_async(scenario)
    assert [(role, output[1::2]) for role, output in flushed] == [
        (CredentialRole.CLIENT, [b"named"]),
        (CredentialRole.NODE, [messages.encode([1]), messages.encode([2])]),
    ]


def test_a_message_to_a_peer_that_is_not_connected_is_dropped(run_async: RunAsync) -> None:
    async def scenario() -> None:
        ports = free_ports(2)
        n1 = Node(1, ports, {})
        await n1.transport.start()
        n1.transport.send(2, messages.encode([1]))
        n2 = Node(2, ports, {})
        await n2.transport.start()
        await n1.until(lambda: n1.up == [2])
        n1.transport.send(2, messages.encode([2]))
        await n2.until(lambda: bool(n2.received))
        assert n2.received == [(1, [2])]
        for node in (n1, n2):
            await node.transport.stop()

    run_async(scenario)


def test_a_lost_peer_is_reported_once_and_reconnects_after_its_restart(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(2) as (n1, n2):
            for round_number in (1, 2):
                await n2.transport.stop()
                await n1.until(lambda count=round_number: len(n1.lost) == count)  # type: ignore[misc]
                n2 = Node(2, n1.ports, {})
                await n2.transport.start()
                await n1.until(lambda count=round_number: len(n1.up) == 1 + count)  # type: ignore[misc]
                await n2.until(lambda node=n2: node.up == [1])  # type: ignore[misc]
                n1.transport.send(2, messages.encode([round_number]))
                await n2.until(lambda node=n2: bool(node.received))  # type: ignore[misc]
            assert (n1.lost, n1.up) == ([2, 2], [2, 2, 2])
            await n2.transport.stop()

    run_async(scenario)


def test_a_loss_is_reported_again_after_the_last_message_of_the_dead_peer(run_async: RunAsync) -> None:
    """Otherwise that message would make a follower wait a whole election timeout for its dead leader."""

    async def scenario() -> None:
        ports = free_ports(2)
        n1 = Node(1, ports, {})
        dialled = Node(2, {2: ports[2]}, {})
        await dialled.transport.start()
        await n1.transport.start()
        incoming = await authenticate(n1, 2)
        await n1.until(lambda: n1.up == [2])
        incoming.write(encode_frame(messages.encode([1])))
        await n1.until(lambda: len(n1.received) == 1)
        await dialled.transport.stop()
        await n1.until(lambda: n1.lost == [2])
        incoming.write(encode_frame(messages.encode([2])))
        incoming.transport.abort()
        await eventually_async(lambda: not n1.transport.is_active(2))
        assert (n1.received_from(2), n1.lost) == ([1, 2], [2, 2])
        await n1.transport.stop()

    run_async(scenario)


def test_a_newer_connection_of_a_peer_ends_the_older_one(run_async: RunAsync) -> None:
    async def scenario() -> None:
        ports = free_ports(2)
        n1 = Node(1, ports, {})
        await n1.transport.start()
        older = await authenticate(n1, 2)
        older.write(encode_frame(messages.encode([1])))
        await n1.until(lambda: len(n1.received) == 1)
        newer = await authenticate(n1, 2)
        newer.write(encode_frame(messages.encode([2])))
        await n1.until(lambda: len(n1.received) == 2)
        assert n1.lost == [2]
        older.write(encode_frame(messages.encode([3])))
        newer.write(encode_frame(messages.encode([4])))
        await n1.until(lambda: len(n1.received) == 3)
        assert n1.received_from(2) == [1, 2, 4]
        newer.transport.abort()
        await n1.until(lambda: n1.lost == [2, 2])
        older.transport.abort()
        await n1.transport.stop()

    run_async(scenario)


def test_a_client_that_does_not_read_is_dropped_and_holds_up_nobody(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(2, limits=ConnectionLimits(buffer_bytes=8 << 20)) as (n1, n2):
            writer = await authenticate(n1)
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            writer.write(encode_frame(requests.encode("much")))
            await n1.until(lambda: len(n1.client_requests) == 1)
            slow = n1.client_requests[0][0]
            for number in range(40):
                slow.send(bytes(1 << 20))
                n1.transport.send(2, messages.encode([number]))
                n1.transport.flush()
            await n1.until(lambda: n1.lost_clients == [slow])
            await n2.until(lambda: n2.received_from(1) == list(range(40)))
            assert sum("wait to be read" in line for line in n1.log_lines) == 1
            writer.close()

    run_async(scenario)


def test_closing_a_client_flushes_its_output_and_ignores_its_input(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            writer = await authenticate(n1)
            writer.write(encode_frame(requests.encode("one")))
            await n1.until(lambda: len(n1.client_requests) == 1)
            connection = n1.client_requests[0][0]
            connection.send(b"farewell")
            connection.close()
            connection.send(b"too late")
            writer.write(encode_frame(requests.encode("two")))
            await n1.until(lambda: n1.lost_clients == [connection])
            assert len(n1.client_requests) == 1
            writer.close()

    run_async(scenario)


def test_initial_nodes_without_a_cluster_id_find_each_other(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(3, cluster_id=lambda: b"") as nodes:
            assert all(sorted(node.up) == [n for n in (1, 2, 3) if n != node.number] for node in nodes)

    run_async(scenario)


def test_an_exception_in_a_handler_is_not_blamed_on_the_sender() -> None:
    seen: list[BaseException] = []

    async def scenario() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context["exception"]))
        async with running(1) as (n1,):
            n1.on_request = lambda *_: 1 / 0
            writer = await authenticate(n1)
            writer.write(encode_frame(requests.encode("hello")))
            await n1.until(lambda: len(n1.lost_clients) == 1)
            assert not any("closed" in line for line in n1.log_lines)
            writer.close()

    for loop_factory in (asyncio.new_event_loop, uvloop.new_event_loop):
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(scenario())
    assert [type(error) for error in seen] == [ZeroDivisionError] * 2


@pytest.mark.parametrize("is_connected", [True, False])
def test_a_removed_node_learns_of_its_removal_whenever_it_dials(run_async: RunAsync, is_connected: bool) -> None:
    async def scenario() -> None:
        responses: list[str] = []
        async with running(3) as (n1, n2, n3):
            n2.transport.on_removed = lambda: n2._record(responses, "removed")
            if not is_connected:
                n2.transport.add_peer(1, ("127.0.0.1", 1))
                n1.transport.remove_peer(2)
                await n2.until(lambda: bool(responses))
                responses.clear()
                n2.transport.add_peer(1, ("127.0.0.1", n1.transport.port))
            else:
                n1.transport.remove_peer(2)
            await n2.until(lambda: bool(responses))
            n1.received.clear()
            n2.transport.send(1, messages.encode([7]))
            n3.transport.send(1, messages.encode([8]))
            await n1.until(lambda: bool(n1.received))
            assert n1.received == [(3, [8])]
            assert not n1.transport.is_connected(2)

    run_async(scenario)


def test_lookups_that_hang_hold_up_neither_another_peer_nor_the_stop(
    run_async: RunAsync, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    real_lookup = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        if host.startswith("stopped"):
            released.wait()
        # Nobody listens at the first address of the running peer.
        addresses = ["127.0.0.2", "127.0.0.1"] if host == "running.test" else ["127.0.0.1"]
        return [info for address in addresses for info in real_lookup(address, *arguments, **options)]

    async def scenario() -> None:
        ports = free_ports(9)
        addresses = {
            number: ("running.test" if number == 9 else f"stopped{number}.test", port) for number, port in ports.items()
        }
        nodes = [Node(1, ports, {"addresses": addresses}), Node(9, ports, {})]
        for node in nodes:
            await node.transport.start()
        await eventually_async(lambda: nodes[0].transport.is_connected(9))
        for node in nodes:
            await node.transport.stop()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        run_async(scenario)
    finally:
        released.set()
