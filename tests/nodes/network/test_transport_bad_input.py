"""Bad input from unauthenticated clients, impostors and broken peers closes their connections only."""

from __future__ import annotations

import asyncio
import random
from datetime import timedelta
from typing import Any

import pytest

from nodes.throttled_log import MAX_LOG_LINES
from tests.nodes.network.harness import (
    SHORT_HANDSHAKE,
    Node,
    RunAsync,
    authenticate,
    free_ports,
    messages,
    must_be_closed,
    must_still_serve,
    open_socket,
    refusal,
    requests,
    running,
)
from tests.support.certificates import AUTHORITY, forged
from tests.support.waiting import TIMEOUT_S
from txstore.config.authority import SERVER, Subject
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.frames import MAX_CLIENT_BYTES, encode_frame

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("number", "changes", "reason"),
    [
        (2, {"secret": forged(CredentialRole.NODE)}, "not trust"),
        (0, {"secret": forged(CredentialRole.CLIENT)}, "not trust"),
        (0, {"secret": AUTHORITY.issue(Subject(CredentialRole.CLIENT), timedelta(hours=-1)).encode()}, "has expired"),
        (0, {"secret": AUTHORITY.issue(Subject(SERVER)).encode()}, "certificate"),
        (0, {"secret": AUTHORITY.issue(Subject("printer")).encode()}, "must name one of these roles"),
        (2, {"cluster": b"cluster 2"}, "another cluster"),
        (2, {"format": 99}, "a newer version of txstore"),
        (1, {}, "n1 is this node"),
    ],
)
def test_a_refused_peer_gets_the_reason_and_is_logged_once(
    run_async: RunAsync, number: int, changes: dict[str, Any], reason: str
) -> None:
    async def scenario() -> None:
        async with running(2) as (n1, _):
            n1.log_lines.clear()
            assert reason in await refusal(n1.transport.port, number, **changes)
            await n1.until(lambda: bool(n1.log_lines))
            assert len(n1.log_lines) == 1
            assert reason in n1.log_lines[0]
            assert (n1.lost, n1.lost_clients) == ([], [])
            await must_still_serve(n1)

    run_async(scenario)


def test_the_wrong_node_at_an_address_is_not_accepted(run_async: RunAsync) -> None:
    async def scenario() -> None:
        ports = free_ports(2)
        n2 = Node(2, ports, {})
        await n2.transport.start()
        misled = Node(1, {**free_ports(1), 3: ports[2]}, {})
        await misled.transport.start()
        await misled.until(lambda: any("n2 answers where n3 was dialled" in line for line in misled.log_lines))
        assert misled.up == []
        for node in (misled, n2):
            await node.transport.stop()

    run_async(scenario)


GARBAGE = [
    b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n",
    b"\0\0\0\0\0",
    b"\xff" * 100,
    b"\x16\x03\x03\xff\xff",
    encode_frame(b"\xc1" * 20),
    encode_frame(b"\x91" * 1000),
    *(b"\x16\x03\x01\x01\x2c\x01\0\x01\x28" + random.Random(seed).randbytes(296) for seed in range(20)),
]


def test_garbage_from_unauthenticated_clients_closes_only_their_connections(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(2) as (n1, _):
            n1.log_lines.clear()
            for garbage in GARBAGE:
                reader, writer = await open_socket(n1)
                writer.write(garbage)
                await must_be_closed(reader)
                writer.close()
            assert len(n1.log_lines) == MAX_LOG_LINES  # unauthenticated clients must not fill the log
            await must_still_serve(n1)
            assert n1.lost == []

    run_async(scenario)


BAD_FRAMES = [
    (MAX_CLIENT_BYTES + 1).to_bytes(4, "big"),
    b"\xff\xff\xff\xff",
    encode_frame(b""),
    encode_frame(b"\xc1"),
    encode_frame(messages.encode([1])),
    encode_frame(b"\x91" * 100_000),
    *(encode_frame(b"\xc1" + random.Random(seed).randbytes(50)) for seed in range(10)),
]


def test_a_bad_frame_of_a_client_closes_its_connection_and_what_follows_is_not_read(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            for count, bad in enumerate(BAD_FRAMES, start=1):
                n1.log_lines.clear()
                writer = await authenticate(n1)
                writer.write(encode_frame(requests.encode("good")) + bad + encode_frame(requests.encode("late")))
                await n1.until(lambda count=count: len(n1.lost_clients) == count)  # type: ignore[misc]
                assert len(n1.log_lines) == 1
                writer.close()
            assert [request for _, request in n1.client_requests] == ["good"] * len(BAD_FRAMES)
            await must_still_serve(n1)

    run_async(scenario)


def test_a_bad_frame_of_a_peer_closes_its_connection(run_async: RunAsync) -> None:
    async def scenario() -> None:
        ports = free_ports(2)
        n1 = Node(1, ports, {})
        await n1.transport.start()
        writer = await authenticate(n1, 2)
        writer.write(encode_frame(messages.encode([1])) + encode_frame(requests.encode("not for peers")))
        await n1.until(lambda: n1.lost == [2])
        assert n1.received == [(2, [1])]
        await must_still_serve(n1)
        writer.close()
        await n1.transport.stop()

    run_async(scenario)


def test_a_half_open_connection_is_closed_in_time(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1, limits=SHORT_HANDSHAKE) as (n1,):
            silent, silent_writer = await open_socket(n1)
            stalled, stalled_writer = await open_socket(n1)
            stalled_writer.write(b"\0\0")
            await must_be_closed(silent)
            await must_be_closed(stalled)
            assert sum("handshake was not done in time" in line for line in n1.log_lines) == 2
            silent_writer.close()
            stalled_writer.close()

    run_async(scenario)


def test_a_peer_that_accepts_and_says_nothing_is_dialled_again(run_async: RunAsync) -> None:
    async def scenario() -> None:
        ports = free_ports(2)
        dialled = asyncio.Semaphore(0)
        mute = await asyncio.start_server(lambda *_: dialled.release(), "127.0.0.1", ports[2])
        n1 = Node(1, ports, {"limits": SHORT_HANDSHAKE})
        await n1.transport.start()
        for _ in range(3):
            await asyncio.wait_for(dialled.acquire(), TIMEOUT_S)
        assert (n1.up, n1.lost) == ([], [])
        await n1.transport.stop()
        mute.close()

    run_async(scenario)
