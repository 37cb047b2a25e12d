"""Sends a store in chunks over a network that loses, duplicates and reorders, to a lagging replica that may restart."""

from __future__ import annotations

import random

import pytest

from nodes.core.snapshot_transfer import (
    NOT_STARTED,
    RESEND_TICKS,
    WINDOW,
    ChunkAck,
    SnapshotChunk,
    SnapshotReceiver,
    SnapshotSender,
)

TRANSFER_ID = 7
EPOCH = 3
SLOT = 40
CHUNK_BYTES = 10


def chunk(offset: int, number: int = TRANSFER_ID, epoch: int = EPOCH, size: int = 95) -> SnapshotChunk:
    return SnapshotChunk(number, epoch, SLOT, size, offset, bytes(min(CHUNK_BYTES, size - offset)))


def test_at_most_one_window_of_chunks_is_in_flight() -> None:
    sender = SnapshotSender(TRANSFER_ID, 95, CHUNK_BYTES)
    assert list(sender.due()) == [0, 10, 20, 30][:WINDOW]
    assert list(sender.due()) == []
    sender.on_ack(ChunkAck(TRANSFER_ID, 20))
    assert list(sender.due()) == [40, 50]
    sender.on_ack(ChunkAck(TRANSFER_ID + 1, 95))
    sender.on_ack(ChunkAck(TRANSFER_ID, 10))
    assert (sender.acknowledged, sender.is_done) == (20, False)


def test_unacknowledged_chunks_are_resent() -> None:
    sender = SnapshotSender(TRANSFER_ID, 95, CHUNK_BYTES)
    list(sender.due())
    sender.on_ack(ChunkAck(TRANSFER_ID, 10))
    for _ in range(RESEND_TICKS - 1):
        sender.tick()
    assert list(sender.due()) == [40]
    sender.tick()
    assert list(sender.due()) == [10, 20, 30, 40]


def test_a_transfer_unknown_to_the_lagging_replica_starts_over() -> None:
    sender = SnapshotSender(TRANSFER_ID, 95, CHUNK_BYTES)
    list(sender.due())
    sender.on_ack(ChunkAck(TRANSFER_ID, 30))
    sender.on_ack(ChunkAck(TRANSFER_ID, NOT_STARTED))
    for _ in range(RESEND_TICKS):
        sender.tick()
    assert list(sender.due()) == [0, 10, 20, 30]


def test_the_sender_rewinds_for_a_lagging_replica_that_started_over() -> None:
    """The lagging replica crashed halfway, and then received a late duplicate of the first chunk."""
    sender = SnapshotSender(TRANSFER_ID, 95, CHUNK_BYTES)
    list(sender.due())
    sender.on_ack(ChunkAck(TRANSFER_ID, 40))
    list(sender.due())
    sender.on_ack(ChunkAck(TRANSFER_ID, 10))
    for _ in range(RESEND_TICKS):
        sender.tick()
    assert next(sender.due()) == 10


def test_a_later_acknowledgement_overrides_not_begun() -> None:
    sender = SnapshotSender(TRANSFER_ID, 95, CHUNK_BYTES)
    list(sender.due())
    sender.on_ack(ChunkAck(TRANSFER_ID, NOT_STARTED))
    sender.on_ack(ChunkAck(TRANSFER_ID, 30))
    for _ in range(RESEND_TICKS):
        sender.tick()
    assert next(sender.due()) == 30


@pytest.mark.parametrize(("number", "epoch", "is_old"), [(6, 3, True), (8, 3, False), (9, 2, True), (1, 4, False)])
def test_an_older_transfer_does_not_replace_a_newer_one(number: int, epoch: int, is_old: bool) -> None:
    assert SnapshotReceiver(1, chunk(0)).is_newer_than(chunk(0, number, epoch)) is is_old


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(200))
def test_the_store_arrives_intact_despite_any_fault(seed: int, offset: int) -> None:
    """The lagging replica restarts up to three times. It writes all chunks, and writes them in order."""
    rng = random.Random(seed + offset)
    content = rng.randbytes(rng.randint(1, 150))
    sender = SnapshotSender(TRANSFER_ID, len(content), CHUNK_BYTES)
    receiver: SnapshotReceiver | None = None
    written = bytearray()
    restarts = 3
    in_flight: list[SnapshotChunk | ChunkAck] = []
    for _ in range(20_000):
        if sender.is_done:
            break
        if not in_flight or rng.random() < 0.1:  # messages usually arrive before the timeout
            sender.tick()
        for offset in sender.due():
            data = content[offset : offset + CHUNK_BYTES]
            in_flight.append(SnapshotChunk(TRANSFER_ID, EPOCH, SLOT, len(content), offset, data))
        if restarts and rng.random() < 0.02:
            receiver = None
            restarts = restarts - 1
            written.clear()
        if not in_flight or rng.random() < 0.1:
            continue
        message = in_flight[rng.randrange(len(in_flight))]
        if rng.random() < 0.8:
            in_flight.remove(message)
        if rng.random() < 0.1:
            continue
        if isinstance(message, ChunkAck):
            sender.on_ack(message)
        elif receiver is None and message.offset:
            in_flight.append(ChunkAck(TRANSFER_ID, NOT_STARTED))
        else:
            receiver = receiver or SnapshotReceiver(1, message)
            if receiver.accept(message):
                assert len(written) == message.offset
                written += message.data
            in_flight.append(ChunkAck(TRANSFER_ID, receiver.received))
    assert sender.is_done
    assert receiver is None or not receiver.is_complete or bytes(written) == content


def test_the_same_number_in_another_epoch_is_another_transfer() -> None:
    receiver = SnapshotReceiver(1, chunk(0))
    assert receiver.matches(1, chunk(10))
    assert not receiver.matches(1, chunk(10, epoch=EPOCH - 1))
