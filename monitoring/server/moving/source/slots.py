"""Makes, inspects and drops the replication slots of a move. A slot makes the source keep its log from an LSN on."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

import psycopg
from psycopg.errors import ConfigurationLimitExceeded, LockNotAvailable, ObjectInUse, UndefinedObject

from monitoring.server.moving.errors import MoveError, SourceUnavailable
from monitoring.server.moving.source.address import Connection, Source, source_errors

_RELEASE_TIMEOUT_S = 30.0
_POLL_S = 0.02
_STATUS = """SELECT restart_lsn::text, safe_wal_size, confirmed_flush_lsn::text, pg_current_wal_lsn()::text,
                    wal_status IS NOT DISTINCT FROM 'lost'
             FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"""
_END_HOLDER = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = %s AND active"


class ExportedSnapshot(NamedTuple):
    """A snapshot that other connections can import by its `name`. It shows exactly the commits below `lsn`."""

    name: str
    lsn: int


class SlotStatus(NamedTuple):
    """The state of a slot, which makes the source keep `retained_bytes` of its log.

    The source gives up on the slot after `room_bytes` more, or never if that is None. Then the slot `is_lost`.
    """

    retained_bytes: int
    room_bytes: int | None
    confirmed_lsn: int
    current_lsn: int
    is_lost: bool = False


def parse_lsn(text: str) -> int:
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


@contextmanager
def create_slot(source: Source, name: str, is_temporary: bool = False, wait_s: int = 0) -> Iterator[ExportedSnapshot]:
    """Makes a slot, and yields its snapshot, which can be imported until the block ends.

    A permanent slot replaces one of the same name. A temporary one gets a name of its own, and ends with the block.
    PostgreSQL first waits for all transactions that have written, in all its databases. Unless `wait_s` is 0, this
    raises MoveError once it has waited that long for one of them.
    """
    if is_temporary:
        name = f"{name}_{secrets.token_hex(4)}"
    else:
        with closing(source.connect()) as conn:
            drop_slot(conn, name)
    with closing(source.connect(is_replication=True)) as replication:
        yield _create(replication, name, is_temporary, wait_s)
        if is_temporary:
            # The end of the connection drops it too, but the next slot might then find no room yet.
            with suppress(psycopg.Error):
                replication.execute(f"DROP_REPLICATION_SLOT {name}")


@source_errors()
def _create(replication: Connection, name: str, is_temporary: bool, wait_s: int) -> ExportedSnapshot:
    command = f"CREATE_REPLICATION_SLOT {name} {'TEMPORARY' if is_temporary else ''} LOGICAL pgoutput EXPORT_SNAPSHOT"
    replication.execute(f"SET lock_timeout = '{wait_s}s'")
    try:
        [(_, lsn, snapshot_name, _)] = replication.execute(command).fetchall()
    except LockNotAvailable:
        raise MoveError(
            f"a transaction that has written on the source's server is still open after {wait_s} s, and a snapshot "
            "must wait for it: find it by its backend_xid in pg_stat_activity, and try again when it has ended"
        ) from None
    except ConfigurationLimitExceeded:
        raise MoveError(
            "the source has no free replication slot, and a move needs two: "
            "drop an unused one (see pg_replication_slots), or raise max_replication_slots"
        ) from None
    return ExportedSnapshot(snapshot_name, parse_lsn(lsn))


@source_errors()
def release_slot(conn: Connection, name: str) -> None:
    """Ends the process that holds the slot. That may serve a mover whose end the source has not noticed yet."""
    deadline = time.monotonic() + _RELEASE_TIMEOUT_S
    while conn.execute(_END_HOLDER, [name]).rowcount:
        if time.monotonic() > deadline:
            raise SourceUnavailable(f"the source's process that holds the slot {name} does not end")
        time.sleep(_POLL_S)


@source_errors()
def drop_slot(conn: Connection, name: str) -> None:
    """Drops the slot if it exists."""
    release_slot(conn, name)
    try:
        with suppress(UndefinedObject):
            conn.execute(
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", [name]
            )
    except ObjectInUse:
        raise SourceUnavailable(f"another process has just taken the source's slot {name}") from None


@source_errors()
def slot_status(conn: Connection, name: str) -> SlotStatus | None:
    """Returns None if the slot does not exist."""
    for restart, room_bytes, confirmed, current, is_lost in conn.execute(_STATUS, [name]):
        current_lsn = parse_lsn(current)
        retained_bytes = current_lsn - parse_lsn(restart or current)
        room_bytes = 0 if is_lost else room_bytes
        return SlotStatus(retained_bytes, room_bytes, parse_lsn(confirmed or "0/0"), current_lsn, is_lost)
    return None


@source_errors()
def flush_lsn(conn: Connection) -> int:
    """Returns an LSN above all commits so far, which the stream will reach without any further write."""
    # The stream has only what is flushed, which an asynchronous commit may not be. This commit flushes all before it.
    [(lsn,)] = conn.execute("SELECT pg_logical_emit_message(true, 'txstore move', '')::text").fetchall()
    return parse_lsn(lsn)
