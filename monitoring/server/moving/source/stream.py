"""Receives the source's committed changes from a slot.

It follows the chapter "Streaming Replication Protocol" of PostgreSQL's manual. psycopg 3 has no client for that, so
this module uses its wrapper of libpq. It reads from the socket only when no whole message is buffered, which bounds its
memory by the largest row.

*Invariants*:

- The slot moves only to positions that `acknowledge` was given.
- The stream never counts as a synchronous standby. PostgreSQL takes any client for one that reports a flushed position
  and matches synchronous_standby_names (syncrep.c), and only that position moves a slot that is in use. So while that
  setting matches, the stream reports none. Instead it stops now and then, moves the slot by SQL, and starts again.
"""

from __future__ import annotations

import select
import time
from collections.abc import Iterable
from struct import Struct
from typing import NamedTuple, Self

import psycopg
from psycopg.errors import ObjectInUse, UndefinedFile, error_from_result
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from monitoring.server.moving.changes import Change, Table, Truncate
from monitoring.server.moving.errors import MoveError, SchemaChanged, SlotLost, SourceUnavailable
from monitoring.server.moving.source.address import Connection, Source, move_error, source_errors
from monitoring.server.moving.source.pgoutput import EPOCH_S, Begin, Commit, Decoder
from monitoring.server.moving.source.publication import unpublished
from monitoring.server.moving.source.slots import format_lsn, release_slot, slot_status

__all__ = ["Begin", "ChangeStream", "Commit", "Event", "Reached"]

_PING_S = 0.04
_REPEAT_REACHED_S = 1.0
_SHORTEST_RUN_S = 5.0  # between two restarts
_RUN_PER_RESTART = 20  # a restart reads the log that the slot keeps, so a slow one is rare
_POSTPONED_S = 30.0
_DATA = ord("w")
_DATA_HEADER_BYTES = 25
_KEEPALIVE = Struct("!xQ8x?")  # the position, and whether the source wants a reply
_STATUS = Struct("!cQQQq?")  # the received, flushed and applied positions, the time, and whether we want a reply
_NO_LSN = 0
_GENERATED = "SELECT attrelid, array_agg(attname::text) FROM pg_attribute WHERE attgenerated <> '' GROUP BY attrelid"
_MAY_BE_SYNCHRONOUS = """SELECT strpos(names, '*') > 0 OR strpos(names, lower(current_setting('application_name'))) > 0
    FROM lower(current_setting('synchronous_standby_names')) AS names"""
_ADVANCE = """SELECT pg_replication_slot_advance(slot_name, %(lsn)s::pg_lsn) FROM pg_replication_slots
    WHERE slot_name = %(name)s AND confirmed_flush_lsn < %(lsn)s::pg_lsn"""


class Reached(NamedTuple):
    """Says that all commits below `lsn` have been delivered. It comes only between transactions."""

    lsn: int


Event = Begin | Change | Truncate | Commit | Reached


class ChangeStream:
    """The transactions that commit at or above `start_lsn`, from the slot and publication `name`.

    It is a context manager for one thread. Entering it takes the slot from any other reader, and raises SlotLost if the
    slot cannot deliver all those transactions. After any error, the stream must be left.
    """

    def __init__(self, source: Source, name: str, tables: Iterable[Table], start_lsn: int) -> None:
        self._source = source
        self._name = name
        self._tables = list(tables)
        self._delivered_lsn = start_lsn
        self._received_lsn = _NO_LSN  # the source's position in its last keepalive
        self._reached = Reached(_NO_LSN)
        self._is_in_transaction = False
        self._next_ping_at = 0.0
        self._repeat_reached_at = 0.0
        self._acknowledged_lsn = _NO_LSN
        self._next_restart_at = 0.0

    def __enter__(self) -> Self:
        self._sql_connection = self._source.connect()
        try:
            self._connect()
        except BaseException:
            self._sql_connection.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()
        self._sql_connection.close()

    @source_errors()
    def _connect(self) -> None:
        conn = self._sql_connection
        release_slot(conn, self._name)
        self._check_slot(conn)
        self._check_publication(conn)
        self._decoder = Decoder(self._tables, dict(conn.execute(_GENERATED).fetchall()))
        self._connection = self._source.connect(is_replication=True)
        try:
            self._start()
        except BaseException:
            self._connection.close()
            raise

    def read(self, timeout_s: float) -> Event | None:
        """Returns the next event, or None after `timeout_s`. An idle stream repeats Reached once a second."""
        deadline = time.monotonic() + timeout_s
        try:
            while (message := self._receive(deadline)) is not None:
                event = self._on_data(message) if message[0] == _DATA else self._on_keepalive(message)
                if event is not None:
                    return event
        except psycopg.Error as error:
            raise move_error(error) from error
        return None

    @source_errors()
    def acknowledge(self, lsn: int) -> None:
        """Lets the source forget the commits below `lsn`, now or later. No later stream can start below it."""
        if self._sql_connection.execute(_MAY_BE_SYNCHRONOUS).fetchone() == (False,):
            self._send_status(lsn, wants_reply=False)
            self._send_status(_NO_LSN, wants_reply=False)  # the source forgets the position, as the setting may change
        elif lsn > self._acknowledged_lsn and not self._is_in_transaction and time.monotonic() >= self._next_restart_at:
            self._restart_with_slot_at(lsn)

    def postpone_restart(self) -> None:
        """Keeps `acknowledge` quick for a while, because writes are about to pause."""
        self._next_restart_at = max(self._next_restart_at, time.monotonic() + _POSTPONED_S)

    def _restart_with_slot_at(self, lsn: int) -> None:
        started_at = time.monotonic()
        self._connection.close()
        release_slot(self._sql_connection, self._name)
        try:
            self._sql_connection.execute(_ADVANCE, {"name": self._name, "lsn": format_lsn(lsn)})
        except ObjectInUse:
            raise SourceUnavailable(f"another process has just taken the source's slot {self._name}") from None
        self._acknowledged_lsn = lsn
        self._connect()
        now = time.monotonic()
        self._next_restart_at = now + max(_SHORTEST_RUN_S, _RUN_PER_RESTART * (now - started_at))

    def _check_slot(self, conn: Connection) -> None:
        status = slot_status(conn, self._name)
        if status is None:
            raise self._slot_lost("no longer exists")
        if status.is_lost:
            raise self._slot_lost("was invalidated, as happens when it exceeds max_slot_wal_keep_size")
        if status.confirmed_lsn > self._delivered_lsn:
            # PostgreSQL would silently start at the later position.
            positions = f"{format_lsn(status.confirmed_lsn)}, but the store is at {format_lsn(self._delivered_lsn)}"
            raise self._slot_lost(f"has moved on to {positions}")

    def _check_publication(self, conn: Connection) -> None:
        if missing := unpublished(conn, self._name, self._tables):
            raise SchemaChanged(
                f"the source's publication {self._name} lacks {', '.join(map(str, missing))}, so changes may be "
                "missing: run `txstore move abandon`, and start again"
            )

    def _slot_lost(self, reason: str) -> SlotLost:
        return SlotLost(
            f"the source's replication slot {self._name} {reason}, so the store cannot catch up: "
            "run `txstore move abandon`, and start again"
        )

    @source_errors()
    def _start(self) -> None:
        self._libpq = self._connection.pgconn
        options = f"proto_version '1', publication_names '{self._name}'"
        command = f"START_REPLICATION SLOT {self._name} LOGICAL {format_lsn(self._delivered_lsn)} ({options})"
        result = self._libpq.exec_(command.encode())
        if result.status != ExecStatus.COPY_BOTH:
            raise self._failure(result)
        self._poll = select.poll()
        self._poll.register(self._libpq.socket, select.POLLIN)

    def _receive(self, deadline: float) -> memoryview | None:
        is_late = False
        while True:
            size, message = self._libpq.get_copy_data(1)
            if size > 0:
                return message
            if size < 0:
                raise self._failure(self._libpq.get_result())
            if is_late:
                return None
            now = time.monotonic()
            if now >= self._next_ping_at:
                self._next_ping_at = now + _PING_S
                self._send_status(_NO_LSN, wants_reply=True)
            is_late = now >= deadline
            self._poll.poll(max(0.0, min(deadline, self._next_ping_at) - now) * 1000)
            self._libpq.consume_input()

    def _on_data(self, message: memoryview) -> Event | None:
        event = self._decoder.decode(bytes(message[_DATA_HEADER_BYTES:]))
        if isinstance(event, Begin):
            self._is_in_transaction = True
        elif isinstance(event, Commit):
            self._is_in_transaction = False
            self._delivered_lsn = event.end_lsn
        return event

    def _on_keepalive(self, message: memoryview) -> Reached | None:
        self._received_lsn, wants_reply = _KEEPALIVE.unpack_from(message)
        if wants_reply:
            self._send_status(_NO_LSN, wants_reply=False)
        if self._is_in_transaction:
            return None
        # A new stream first reads the log that lies before its start.
        self._delivered_lsn = max(self._delivered_lsn, self._received_lsn)
        now = time.monotonic()
        if self._delivered_lsn == self._reached.lsn and now < self._repeat_reached_at:
            return None
        self._repeat_reached_at = now + _REPEAT_REACHED_S
        self._reached = Reached(self._delivered_lsn)
        return self._reached

    def _send_status(self, flushed_lsn: int, wants_reply: bool) -> None:
        """A source that shuts down waits until the flushed position is its own, or else the received one if a status
        has no flushed position. So only an acknowledgement has one, and the shutdown never waits for the store."""
        now_us = round((time.time() - EPOCH_S) * 1e6)
        received_lsn = max(self._received_lsn, flushed_lsn)
        self._libpq.put_copy_data(_STATUS.pack(b"r", received_lsn, flushed_lsn, flushed_lsn, now_us, wants_reply))
        self._libpq.flush()

    def _failure(self, result: PGresult | None) -> MoveError:
        if result is None or result.status != ExecStatus.FATAL_ERROR:
            return SourceUnavailable("the source has ended the stream of changes, as it does when it shuts down")
        error = error_from_result(result)
        if error.sqlstate is None or isinstance(error, ObjectInUse):
            return SourceUnavailable(f"the source has ended the stream of changes ({' '.join(str(error).split())})")
        if isinstance(error, UndefinedFile):
            return self._slot_lost(f"needs a file that is gone ({error.diag.message_primary})")
        return move_error(error)
