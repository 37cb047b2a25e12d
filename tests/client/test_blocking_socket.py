"""The blocking socket waits until enough bytes have arrived, but never beyond its timeout."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.waiting import eventually
from txstore.client.exchange import MIN_RESPONSE_BYTES
from txstore.client.threads import BlockingSocket, run
from txstore.errors import StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.frames import encode_frame
from txstore.protocol.messages import AttemptStarted, ErrorResponse, ExecuteResponse, ToClient
from txstore.protocol.requests import COMMITTED, Reply, Result

Pair = tuple[BlockingSocket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        local_info = socket.create_connection(server.getsockname())
        other, _ = server.accept()
    with local_info, other:
        yield BlockingSocket(local_info), other


def test_receive_waits_for_enough_bytes_and_returns_all_of_them(pair: Pair) -> None:
    local_info, other = pair
    other.sendall(b"x" * 10)
    other.sendall(b"y" * 10)
    assert run(local_info.receive(30, min_bytes=20)) == b"x" * 10 + b"y" * 10


@pytest.mark.alone
def test_receive_returns_partial_data_at_the_timeout(pair: Pair) -> None:
    """Tries three times, because in rare cases an interruption makes the kernel return the data early."""
    local_info, other = pair
    waited_s = []
    for _ in range(3):
        other.sendall(b"x" * 10)
        started = time.monotonic()
        assert run(local_info.receive(0.2, min_bytes=20)) == b"x" * 10
        waited_s.append(time.monotonic() - started)
    assert max(waited_s) >= 0.15
    with pytest.raises(TimeoutError):
        run(local_info.receive(0.05))


def test_receive_returns_at_once_at_the_end_of_the_stream(pair: Pair) -> None:
    local_info, other = pair
    other.sendall(b"x" * 10)
    other.shutdown(socket.SHUT_WR)
    assert run(local_info.receive(30, min_bytes=20)) == b"x" * 10
    assert run(local_info.receive(30, min_bytes=20)) == b""


def test_a_socket_is_quiet_until_something_arrives(pair: Pair) -> None:
    local_info, other = pair
    assert local_info.is_idle()
    run(local_info.send(b"?", 30))
    other.sendall(b"x")
    assert run(local_info.receive(30)) == b"x"
    other.shutdown(socket.SHUT_WR)
    eventually(lambda: not local_info.is_idle())
    local_info.close()
    assert not local_info.is_idle()


def test_no_final_response_is_shorter_than_attempt_started() -> None:
    codec: Codec[ToClient] = Codec(ToClient)
    id = ids.to_text(ids.new_txn_id(1, 1, 1, 1, "c1", b"xyz"))
    kinds = [kind for kind in StoreError.__subclasses__() if kind is not Unavailable]
    shortest = [ErrorResponse(1, kind("of twenty characters").info) for kind in (*kinds, Unavailable)]
    for message in (ExecuteResponse(1, Reply(id, COMMITTED, 1, 1, ["s1"], [Result()])), *shortest):
        assert len(encode_frame(codec.encode(message))) >= MIN_RESPONSE_BYTES, message
    assert len(encode_frame(codec.encode(AttemptStarted(1, id)))) < MIN_RESPONSE_BYTES
