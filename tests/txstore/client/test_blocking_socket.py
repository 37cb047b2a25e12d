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
from txstore.protocol.requests import Reply, Result, TxnState

Pair = tuple[BlockingSocket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        peer, _ = server.accept()
    with client, peer:
        yield BlockingSocket(client), peer


def test_receive_waits_for_enough_bytes_and_returns_all_of_them(pair: Pair) -> None:
    client, peer = pair
    peer.sendall(b"x" * 10)
    peer.sendall(b"y" * 10)
    assert run(client.receive(30, min_bytes=20)) == b"x" * 10 + b"y" * 10


@pytest.mark.alone
def test_receive_returns_partial_data_at_the_timeout(pair: Pair) -> None:
    """Tries three times, because in rare cases an interruption makes the kernel return the data early."""
    client, peer = pair
    waited_s = []
    for _ in range(3):
        peer.sendall(b"x" * 10)
        started = time.monotonic()
        assert run(client.receive(0.2, min_bytes=20)) == b"x" * 10
        waited_s.append(time.monotonic() - started)
    assert max(waited_s) >= 0.15
    with pytest.raises(TimeoutError):
        run(client.receive(0.05))


def test_receive_returns_at_once_at_the_end_of_the_stream(pair: Pair) -> None:
    client, peer = pair
    peer.sendall(b"x" * 10)
    peer.shutdown(socket.SHUT_WR)
    assert run(client.receive(30, min_bytes=20)) == b"x" * 10
    assert run(client.receive(30, min_bytes=20)) == b""


def test_a_socket_is_quiet_until_something_arrives(pair: Pair) -> None:
    client, peer = pair
    assert client.is_idle()
    run(client.send(b"?", 30))
    peer.sendall(b"x")
    assert run(client.receive(30)) == b"x"
    peer.shutdown(socket.SHUT_WR)
    eventually(lambda: not client.is_idle())
    client.close()
    assert not client.is_idle()


def test_no_final_response_is_shorter_than_attempt_started() -> None:
    codec: Codec[ToClient] = Codec(ToClient)
    id = ids.to_text(ids.new_txn_id(1, 1, 1, 1, "c1", b"xyz"))
    kinds = [kind for kind in StoreError.__subclasses__() if kind is not Unavailable]
    shortest = [ErrorResponse(1, kind("of twenty characters").info) for kind in (*kinds, Unavailable)]
    for message in (ExecuteResponse(1, Reply(id, TxnState.COMMITTED, 1, 1, ["s1"], [Result()])), *shortest):
        assert len(encode_frame(codec.encode(message))) >= MIN_RESPONSE_BYTES, message
    assert len(encode_frame(codec.encode(AttemptStarted(1, id)))) < MIN_RESPONSE_BYTES
