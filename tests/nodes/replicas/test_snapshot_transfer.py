"""Tests when a leader sends its store to a replica that cannot catch up from the log."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.membership import initial_configuration
from nodes.core.replicated_log import TICK_MS
from nodes.core.snapshot_transfer import NOT_STARTED, ChunkAck, RateLimit, SnapshotChunk, SnapshotRequest
from nodes.replicas.snapshot_transfer import REQUEST_TTL_TICKS, SnapshotTransfer

STORE = b"all of it"
LAGGING = 2


class Group:
    """A fake group on a leader that has not yet applied its own first entry."""

    group = "s1"
    now = 0
    served_epoch = 0
    expects_local_store = False
    flush: Callable[[], None]
    stopped: str
    leader: int
    delivered_slot: int
    log = SimpleNamespace(is_leader=True, epoch=3, lagging_peers=lambda: [LAGGING], needs_snapshot=False)
    driver = SimpleNamespace(log=logging.getLogger(__name__), constants=Constants(), copy_limit=RateLimit())
    configuration = initial_configuration(1, LAGGING)
    store = SimpleNamespace(
        applied=5,
        has_room_for_copy=lambda: True,
        copy=lambda: SimpleNamespace(
            size=len(STORE), read=lambda at, limit: STORE[at : at + limit], close=lambda: None
        ),
    )

    def __init__(self) -> None:
        self.sent: list[tuple[int, Any]] = []

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        callback(job(), None)

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((node, message))


def test_a_leader_sends_its_store_to_a_lagging_replica_before_it_serves() -> None:
    group = Group()
    SnapshotTransfer(group, None, 0).tick()  # type: ignore[arg-type]
    assert [(node, type(each), each.data) for node, each in group.sent] == [(LAGGING, SnapshotChunk, STORE)]


def test_a_replica_that_lost_its_store_gets_one_that_connects_to_its_log() -> None:
    """The leader's store lags behind its applied slot, so the leader flushes it first."""
    group = Group()
    group.log = SimpleNamespace(is_leader=True, epoch=3, lagging_peers=list, needs_snapshot=False)
    group.store = SimpleNamespace(**vars(Group.store))
    group.stopped = ""

    def flush() -> None:
        group.store.applied = 8

    group.flush = flush
    transfer = SnapshotTransfer(group, None, 0)  # type: ignore[arg-type]
    transfer.receive(LAGGING, SnapshotRequest(9))
    transfer.tick()
    assert group.sent == []
    transfer.receive(LAGGING, SnapshotRequest(8))
    transfer.tick()
    assert [(node, each.slot, each.data) for node, each in group.sent] == [(LAGGING, 8, STORE)]
    group.now = REQUEST_TTL_TICKS
    assert not transfer.needs_snapshot(LAGGING)


def test_a_replica_that_lost_its_store_asks_the_leader_and_refuses_one_that_is_too_old() -> None:
    group = Group()
    group.leader = 1
    group.delivered_slot = 0
    group.log = SimpleNamespace(is_leader=False, first_slot=9, lagging_peers=list, needs_snapshot=True)

    def incoming(group: str) -> None:
        raise AssertionError(f"{group} accepted a store that does not connect to its log")

    stores = SimpleNamespace(incoming=incoming)
    transfer = SnapshotTransfer(group, stores, 0)  # type: ignore[arg-type]
    transfer.tick()
    transfer.receive(1, SnapshotChunk(7, 3, 7, len(STORE), 0, STORE))
    assert group.sent == [(1, SnapshotRequest(8)), (1, ChunkAck(7, len(STORE)))]  # the replica needs no further chunks


@pytest.mark.parametrize(("voters", "chunks"), [((1,), 12), ((1, LAGGING), 20)], ids=["learner", "voter"])
def test_the_copies_for_learners_share_the_rate_limit_of_their_node(voters: tuple[int, ...], chunks: int) -> None:
    limit = RateLimit()
    limit.bytes_per_s = 1_000
    copy = SimpleNamespace(size=10_000, read=lambda at, size: bytes(size), close=lambda: None)
    transfers = {}
    for group in (Group(), Group()):
        group.driver = SimpleNamespace(log=Group.driver.log, constants=Constants(chunk_bytes=1_000), copy_limit=limit)
        group.store = SimpleNamespace(applied=5, has_room_for_copy=lambda: True, copy=lambda: copy)
        group.configuration = initial_configuration(*voters)
        transfers[group] = SnapshotTransfer(group, None, 0)  # type: ignore[arg-type]
    for _ in range(12_000 // TICK_MS):
        limit.tick()
        for group, transfer in transfers.items():
            transfer.tick()
            for _, chunk in group.sent[-1:]:
                transfer.receive(LAGGING, ChunkAck(chunk.transfer_id, chunk.offset + len(chunk.data)))
    assert sum(len(group.sent) for group in transfers) == chunks
    assert transfer.progress() == ({} if LAGGING in voters else {LAGGING: (2_000, 10_000)})


def test_a_copy_that_the_disk_refuses_is_discarded_and_asked_for_again() -> None:
    group = Group()
    group.delivered_slot = 0
    group.log = SimpleNamespace(is_leader=False, first_slot=1)
    discarded = []

    def write(offset: int, data: bytes) -> None:
        if offset:
            raise OSError(errno.ENOSPC, "No space left on device")

    incoming = SimpleNamespace(write=write, discard=lambda: discarded.append(True))
    transfer = SnapshotTransfer(group, SimpleNamespace(incoming=lambda group: incoming), 0)  # type: ignore[arg-type]
    for offset in (0, 3, 3, 0):
        transfer.receive(1, SnapshotChunk(7, 3, 7, len(STORE), offset, STORE[offset : offset + 3]))
    assert discarded == [True]
    assert group.sent == [(1, ChunkAck(7, 3)), (1, ChunkAck(7, NOT_STARTED)), (1, ChunkAck(7, 3))]
