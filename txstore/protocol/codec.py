"""Encodes and decodes messages as MessagePack. Each kind of connection has one union of `msgspec.Struct`s.

Data that matches none of these types is refused, so later code never sees another shape. The wire carries no pickles
and no class names. `frames.py` handles lengths and limits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from txstore.protocol.frames import FrameError
from txstore.protocol.json_numbers import JsonFloat, JsonInteger, for_message


def plain_value(value: Any) -> Any:
    """Converts a subclass of str, such as Django's SafeString, to a plain string, and a number with its digits."""
    if isinstance(value, JsonFloat | JsonInteger):
        return for_message(value)
    if isinstance(value, str):
        return str.__str__(value)
    raise TypeError(f"a value of type {type(value).__name__} cannot be sent")


class Codec[Message]:
    """Encodes and decodes the messages of one kind of connection. A codec is thread-safe.

    `types` is a Struct, a union of tagged Structs, or a list of those. `ext_hook` is as in msgspec.
    """

    __slots__ = ("_decoder", "encode")

    def __init__(self, types: Any, ext_hook: Callable[[int, memoryview], Any] | None = None) -> None:
        self._decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(types, ext_hook=ext_hook)
        self.encode = msgspec.msgpack.Encoder(enc_hook=plain_value).encode  # returns the bytes of a message

    def decode(self, data: bytes) -> Message:
        """Raises FrameError unless `data` is exactly one message of these types."""
        try:
            return self._decoder.decode(data)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise FrameError(f"not a message of this protocol: {error}") from error
