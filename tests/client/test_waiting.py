"""The blocking socket waits until enough bytes have arrived, but never beyond its timeout."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.waiting import eventually
from txstore.client.exchange import LEAST_ANSWER
from txstore.client.threads import BlockingSocket, run
from txstore.errors import StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.frames import encode_frame
from txstore.protocol.messages import Done, Failed, Named, ToClient
from txstore.protocol.requests import COMMITTED, Reply, Result

Pair = tuple[BlockingSocket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        mine = socket.create_connection(server.getsockname())
        other, _ = server.accept()
    with mine, other:
        yield BlockingSocket(mine), other


def test_receive_waits_for_enough_bytes_and_returns_all_of_them(pair: Pair) -> None:
    mine, other = pair
    other.sendall(b"x" * 10)
    other.sendall(b"y" * 10)
    assert run(mine.receive(30, least=20)) == b"x" * 10 + b"y" * 10


@pytest.mark.alone
def test_receive_returns_partial_data_at_the_timeout(pair: Pair) -> None:
    """Tries three times, because in rare cases an interruption makes the kernel return the data early."""
    mine, other = pair
    waited_s = []
    for _ in range(3):
        other.sendall(b"x" * 10)
        begun = time.monotonic()
        assert run(mine.receive(0.2, least=20)) == b"x" * 10
        waited_s.append(time.monotonic() - begun)
    assert max(waited_s) >= 0.15
    with pytest.raises(TimeoutError):
        run(mine.receive(0.05))


def test_receive_returns_at_once_at_the_end_of_the_stream(pair: Pair) -> None:
    mine, other = pair
    other.sendall(b"x" * 10)
    other.shutdown(socket.SHUT_WR)
    assert run(mine.receive(30, least=20)) == b"x" * 10
    assert run(mine.receive(30, least=20)) == b""


def test_a_socket_is_quiet_until_something_arrives(pair: Pair) -> None:
    mine, other = pair
    assert mine.is_quiet()
    run(mine.send(b"?", 30))
    other.sendall(b"x")
    assert run(mine.receive(30)) == b"x"
    other.shutdown(socket.SHUT_WR)
    eventually(lambda: not mine.is_quiet())
    mine.close()
    assert not mine.is_quiet()


def test_no_answer_to_a_named_call_is_shorter_than_a_name() -> None:
    codec: Codec[ToClient] = Codec(ToClient)
    id = ids.to_text(ids.mint(1, 1, 1, 1, "c1", b"xyz"))
    kinds = [kind for kind in StoreError.__subclasses__() if kind is not Unavailable]
    shortest = [Failed(1, kind("of twenty characters").info) for kind in (*kinds, Unavailable)]
    for message in (Done(1, Reply(id, COMMITTED, 1, 1, ["s1"], [Result()])), *shortest):
        assert len(encode_frame(codec.encode(message))) >= LEAST_ANSWER, message
    assert len(encode_frame(codec.encode(Named(1, id)))) < LEAST_ANSWER
