"""Holds the state of a session's transaction block. transactions.py changes it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from txstore.client.aio import Transaction
from txstore.errors import StoreError
from txstore.protocol.requests import Result
from txstore.server.pgwire.settings import Saved


def clock_us() -> int:
    """Returns the time in whole milliseconds, as the gateways have it."""
    return time.time_ns() // 1_000_000 * 1_000


class Order(NamedTuple):
    """A LISTEN, UNLISTEN or NOTIFY waits for the commit. `size` counts its bytes and those of all earlier ones."""

    verb: str
    channel: str
    payload: str
    size: int


@dataclass
class Savepoint:
    """The block had this many `orders`. `number` names the node's savepoint. It is -1 until a statement needs that."""

    name: str
    settings: Saved
    orders: int
    number: int = -1
    made_at: int = field(default_factory=time.monotonic_ns)


@dataclass
class Block:
    """Without BEGIN, a block holds the statements of one query, or those until the next Sync. `snapshot` is the
    timestamp of a read-only block, once it has read. `loss` says why the store has ended the transaction."""

    settings: Saved
    is_read_only: bool
    is_explicit: bool = False
    has_mode: bool = False  # the client has chosen `is_read_only`
    inherited_mode: bool | None = None  # the `is_read_only` with which AND CHAIN has begun it
    is_failed: bool = False
    has_written: bool = False
    has_changed_schema: bool = False
    has_lost_locks: bool = False  # a schema change has ended the transaction of its earlier reads
    snapshot: int = 0
    object_ids: str = ""  # their checksum, once a query of the snapshot's catalogs has used some
    commit_ts: int = 0
    now_us: int = field(default_factory=clock_us)
    open: Transaction | None = None
    step: asyncio.Task[list[Result]] | None = None  # a statement after a savepoint, which may outlast its timeout
    loss: StoreError | None = None
    savepoints: list[Savepoint] = field(default_factory=list)
    orders: list[Order] = field(default_factory=list)

    def on_step_done(self, step: asyncio.Task[list[Result]]) -> None:
        self.step = None
        if not step.cancelled():
            step.exception()  # asyncio would log an error that comes after the timeout
