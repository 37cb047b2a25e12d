"""The codec decodes what it encoded, and raises FrameError for all other input."""

from __future__ import annotations

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from txstore.protocol.codec import Codec
from txstore.protocol.frames import FrameError


class Ping(msgspec.Struct, array_like=True, tag=1):
    number: int


class Pong(msgspec.Struct, array_like=True, tag=2):
    message: bytes


codec: Codec[list[Ping | Pong]] = Codec(list[Ping | Pong])


def test_messages_survive_a_round_trip() -> None:
    messages = [Ping(1), Pong(b"two")]
    assert codec.decode(codec.encode(messages)) == messages


def test_a_subclass_of_str_is_sent_as_a_string() -> None:
    class SafeString(str):
        """Stands in for Django's class."""

    sent: Codec[list[str]] = Codec(list[str])
    assert sent.decode(sent.encode([SafeString("<b>")])) == ["<b>"]
    with pytest.raises(TypeError, match="a value of type object cannot be sent"):
        sent.encode([object()])


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        codec.encode([Ping(1)])[:-1],
        codec.encode([Ping(1)]) + b"\0",
        msgspec.msgpack.encode([[3, 1]]),
        msgspec.msgpack.encode([[1, "one"]]),
        msgspec.msgpack.encode({}),
        b"\x91" * 100_000,
    ],
)
def test_malformed_data_is_refused(data: bytes) -> None:
    with pytest.raises(FrameError):
        codec.decode(data)


@given(st.binary(max_size=100))
def test_random_bytes_decode_or_are_refused(data: bytes) -> None:
    with contextlib.suppress(FrameError):
        assert isinstance(codec.decode(data), list)
