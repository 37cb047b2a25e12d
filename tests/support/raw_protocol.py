"""Speaks the protocol message by message, for sequences that no driver sends."""

from __future__ import annotations

import os
import socket
import struct
from typing import Any

import psycopg

from nodes.pgwire.messages import MessageReader, cells, framed, strings
from tests.support.waiting import TIMEOUT_S

SYNC = framed(b"S")
FLUSH = framed(b"H")


def query(sql: str) -> bytes:
    return framed(b"Q", strings(sql))


def parse(sql: str, name: str = "", *oids: int) -> bytes:
    return framed(b"P", strings(name, sql) + struct.pack(f">H{len(oids)}I", len(oids), *oids))


def bind(*values: bytes | None, statement: str = "", portal: str = "", results: tuple[int, ...] = ()) -> bytes:
    formats = struct.pack(f">H{len(results)}H", len(results), *results)
    return framed(b"B", strings(portal, statement) + struct.pack(">HH", 0, len(values)) + cells(values) + formats)


def describe(kind: str, name: str = "") -> bytes:
    return framed(b"D", kind.encode() + strings(name))


def execute(portal: str = "", max_rows: int = 0) -> bytes:
    return framed(b"E", strings(portal) + struct.pack(">I", max_rows))


def startup(**parameters: str) -> bytes:
    return framed(b"", struct.pack(">I", 3 << 16) + strings(*(x for each in parameters.items() for x in each), ""))


def _columns(body: bytes) -> list[tuple[Any, ...]]:
    """Returns each column's name, type, size, modifier and format. The store does not tell the tables."""
    fields = MessageReader(body)
    return [(fields.string(), *struct.unpack(">6xIhiH", fields.take(18))) for _ in range(fields.count())]


class RawConnection:
    """Takes over the socket of a connection that libpq has opened."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.socket = socket.socket(fileno=os.dup(connection.fileno()))
        self.socket.settimeout(TIMEOUT_S)
        self._file = self.socket.makefile("rb")

    def close(self) -> None:
        self._file.close()
        self.socket.close()

    def send(self, *messages: bytes) -> list[str]:
        self.socket.sendall(b"".join(messages))
        return self.responses()

    def responses(self) -> list[str]:
        """Returns the answers until ReadyForQuery or the end, without the parts in which servers differ."""
        responses: list[str] = []
        while head := self._file.read(5):
            kind = chr(head[0])
            body = self._file.read(int.from_bytes(head[1:], "big") - 4)
            if kind == "E":
                responses.append("E " + next(each[1:] for each in body.split(b"\0") if each[:1] == b"C").decode())
            elif kind == "T":
                responses.append(f"T {_columns(body)}")
            elif kind not in "NS":
                responses.append(f"{kind} {body!r}" if kind in "CDtZd" else kind)
            if kind == "Z":
                break
        return responses
