"""Tests the journal on a fake disk: the order of its calls, I/O errors, a full disk, and the loss of unsynced
writes."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.nodes.storage.fake_disk import FakeDisk, JournalRunner, replay_of
from tests.support.waiting import TIMEOUT_S
from txstore.errors import Corrupt


def block_in_sync(run: JournalRunner, *records: bytes) -> int:
    """Submits a batch, and returns once its sync is blocked."""
    run.disk.gate.clear()
    while run.disk.in_sync.acquire(blocking=False):
        pass
    ticket = run.put(*records)
    assert run.disk.in_sync.acquire(timeout=TIMEOUT_S)
    return ticket


def test_records_submitted_during_a_sync_form_one_batch() -> None:
    run = JournalRunner(FakeDisk())
    run.disk.calls.clear()
    first = block_in_sync(run, b"a")
    later = [run.put(b"b"), run.put(b"c", b"d"), run.put(b"e")]
    assert run.journal.durable == 0
    assert run.tickets == []
    run.disk.gate.set()
    run.wait_until(lambda: run.tickets[-1:] == [later[-1]])
    assert run.tickets == [first, later[-1]]
    assert [call for call, _ in run.disk.calls] == ["write", "sync", "write", "sync"]
    run.journal.close()
    assert replay_of(run.disk) == [b"a", b"b", b"c", b"d", b"e"]


def test_every_write_is_synced_before_the_next_even_across_segments() -> None:
    run = JournalRunner(FakeDisk())
    for number in range(40):
        run.put_durably(b"%d" % number * 100)
    run.journal.close()
    calls = [(call, name) for call, name in run.disk.calls if call in ("write", "sync")]
    assert len({name for _, name in calls}) > 2
    for (call, name), (next_call, next_name) in zip(calls[::2], calls[1::2], strict=True):
        assert (call, next_call) == ("write", "sync")
        assert name == next_name


def test_a_new_segment_syncs_itself_and_its_directory_before_its_first_batch() -> None:
    run = JournalRunner(FakeDisk())
    for number in range(4):
        run.put_durably(b"%d" % number * 900)
    calls = run.disk.calls
    second = calls.index(("write", "segment-000000000002"))
    assert calls[second : second + 7] == [
        ("write", "segment-000000000002"),
        ("sync", "segment-000000000002"),
        ("sync directory", ""),
        ("remove", "begun-000000000001"),  # the marker of the second segment exists by now
        ("sync directory", ""),
        ("write", "segment-000000000002"),
        ("sync", "segment-000000000002"),
    ]


@pytest.mark.parametrize(("call", "number"), [("write", errno.EIO), ("sync", errno.EIO), ("sync", errno.ENOSPC)])
def test_after_a_failed_write_or_sync_nothing_is_ever_written(call: str, number: int) -> None:
    """Covers case P03."""
    run = JournalRunner(FakeDisk())
    run.put_durably(b"kept")
    run.disk.fail = {call: OSError(number, "injected")}
    lost = run.put(b"lost")
    run.wait_until(lambda: bool(run.failures))
    run.disk.fail = {}
    calls = list(run.disk.calls)
    run.put(b"never")
    run.journal.close()
    assert run.disk.calls == calls
    assert run.journal.durable < lost
    assert run.tickets == [1]
    assert [error.errno for error in run.failures if isinstance(error, OSError)] == [number]


def test_a_failed_new_segment_ends_all_writing() -> None:
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    run.put_durably(b"a" * 900)
    run.disk.fail = {"sync": OSError(errno.EIO, "injected")}
    run.put(b"b" * 900)
    run.wait_until(lambda: bool(run.failures))
    run.journal.close()
    assert replay_of(run.disk.after_crash(lambda length: length)) == [b"a" * 900]


def test_startup_syncs_a_batch_that_was_only_written() -> None:
    run = JournalRunner(FakeDisk())
    run.put_durably(b"a")
    block_in_sync(run, b"b")
    # The process is killed here: the kernel has the bytes, the disk does not.
    killed = FakeDisk()
    killed.cached = {name: bytearray(content) for name, content in run.disk.cached.items()}
    killed.synced = {name: bytearray(content) for name, content in run.disk.synced.items()}
    killed.entries = set(run.disk.entries)
    run.disk.gate.set()
    assert replay_of(killed) == [b"a", b"b"]
    # The batch is rewritten, because the kernel may treat pages that it failed to write as clean.
    assert [call for call, _ in killed.calls] == ["write", "sync", "sync directory"]
    assert replay_of(killed.after_crash(lambda _: 0)) == [b"a", b"b"]


batches = st.lists(st.lists(st.binary(max_size=200), min_size=1, max_size=5), min_size=1, max_size=12)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(batches, st.floats(0, 1)), min_size=1, max_size=4), batches)
def test_a_crash_keeps_all_durable_records_and_invents_none(
    runs: list[tuple[list[list[bytes]], float]], last: list[list[bytes]]
) -> None:
    disk = FakeDisk()
    expected = []
    for durable_batches, fraction in runs:
        run = JournalRunner(disk)
        assert run.replayed == expected
        for batch in durable_batches:
            run.put_durably(*batch)
            expected += batch
        block_in_sync(run, b"in the air")
        disk = run.disk.after_crash(lambda length, part=fraction: int(length * part))  # type: ignore[misc]
        run.disk.gate.set()
        run.journal.close()
        # The whole batch survives if the crash loses only its padding.
        if len(replay_of(disk)) > len(expected):
            expected.append(b"in the air")
    run = JournalRunner(disk)
    for batch in last:
        run.put(*batch)
    run.journal.close()
    assert replay_of(run.disk) == expected + [record for batch in last for record in batch]


def test_old_segments_are_deleted_only_after_the_new_header_is_durable() -> None:
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    for number in range(3):
        run.put_durably(b"%d" % number * 900)
    run.journal.release(3)
    run.disk.calls.clear()
    run.put_durably(b"3" * 900)
    new = "segment-000000000004"
    assert run.disk.calls[:8] == [
        ("write", new),
        ("sync", new),
        ("sync directory", ""),
        ("remove", "begun-000000000003"),
        ("sync directory", ""),
        ("remove", "segment-000000000001"),
        ("remove", "segment-000000000002"),
        ("sync directory", ""),
    ]
    run.journal.close()


def test_segments_released_while_a_header_is_written_wait_for_the_next_one() -> None:
    """The header names segment 1 as needed, so it must stay even though it was released since."""
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    for number in range(3):
        run.put_durably(b"%d" % number * 900)
    sync_directory = run.disk.sync_directory

    def release_within(directory: Path) -> None:
        run.journal.release(3)
        sync_directory(directory)

    run.disk.sync_directory = release_within  # type: ignore[method-assign]
    run.put_durably(b"3" * 900)
    run.disk.sync_directory = sync_directory  # type: ignore[method-assign]
    run.journal.close()
    assert replay_of(run.disk) == [b"%d" % number * 900 for number in range(4)]


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.integers(100, 900), st.booleans()), min_size=1, max_size=25), st.floats(0, 1))
def test_all_unreleased_records_survive_a_crash(steps: list[tuple[int, bool]], fraction: float) -> None:
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    where: list[tuple[int, bytes]] = []
    needed = 1
    for number, (size, releases) in enumerate(steps):
        record = b"%03d" % number * (size // 3)
        run.put_durably(record)
        where.append((run.journal.segment, record))
        if releases:
            needed = run.journal.segment
            run.journal.release(needed)
    block_in_sync(run, b"x" * 500)
    disk = run.disk.after_crash(lambda length: int(length * fraction))
    run.disk.gate.set()
    run.journal.close()
    found = replay_of(disk)
    wanted = [record for segment, record in where if segment >= needed]
    all_records = [record for _, record in where]
    found = [record for record in found if record != b"x" * 500]
    assert found == all_records[len(all_records) - len(found) :]
    assert len(found) >= len(wanted)
    assert replay_of(disk)[: len(found)] == found


@settings(max_examples=60, deadline=None)
@given(batches, st.data())
def test_damage_before_the_last_batch_never_goes_unnoticed(appended: list[list[bytes]], data: st.DataObject) -> None:
    run = JournalRunner(FakeDisk())
    for batch in appended:
        run.put_durably(*batch)
    # Only in the last batch is damage indistinguishable from a torn write.
    ends = len(run.disk.calls)
    before = {name: bytes(content) for name, content in run.disk.cached.items()}
    run.put_durably(b"the last")
    run.journal.close()
    assert ends < len(run.disk.calls)
    name = data.draw(st.sampled_from(sorted(name for name, content in before.items() if content)))
    written = len(before[name].rstrip(b"\0"))
    position = data.draw(st.integers(0, written - 1))
    run.disk.cached[name][position] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(Corrupt):
        replay_of(run.disk)


def fill_disk(run: JournalRunner, number: int, part: int, *records: bytes) -> None:
    """Submits records while each write fails with errno `number` after `part` bytes. Returns after a failure."""
    write = run.disk.write
    has_failed = threading.Event()

    def fail(fd: int, data: bytes, offset: int) -> None:
        write(fd, data[:part], offset)
        if run.journal.write_error:
            has_failed.set()
        raise OSError(number, "injected")

    run.disk.write = fail  # type: ignore[method-assign]
    run.put(*records)
    assert has_failed.wait(TIMEOUT_S)
    assert (run.journal.durable, run.failures) == (run.tickets[-1], [])


def free_disk(run: JournalRunner) -> None:
    del run.disk.write


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EMFILE, errno.EROFS])
@pytest.mark.parametrize("size", [100, 900])  # the second one needs a new segment
def test_a_write_without_space_is_repeated_until_there_is_some(number: int, size: int) -> None:
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    run.put_durably(b"a" * 500)
    fill_disk(run, number, 0, b"b" * size)
    free_disk(run)
    run.put_durably(b"c")
    assert run.journal.write_error == ""
    run.journal.close()
    assert replay_of(run.disk.after_crash(lambda _: 0)) == [b"a" * 500, b"b" * size, b"c"]


def test_a_partly_written_batch_is_completed_in_place() -> None:
    """A release may call for a new segment meanwhile, which would leave the partial batch behind as damage."""
    run = JournalRunner(FakeDisk(), segment_bytes=1000)
    for size in (900, 900, 500):
        run.put_durably(b"a" * size)
    fill_disk(run, errno.ENOSPC, 30, b"b" * 20)
    run.journal.release(3)
    free_disk(run)
    run.put_durably(b"c")
    run.journal.close()
    assert replay_of(run.disk) == [b"a" * 500, b"b" * 20, b"c"]


def test_a_journal_that_waits_for_space_can_be_closed() -> None:
    run = JournalRunner(FakeDisk())
    run.put_durably(b"a")
    fill_disk(run, errno.ENOSPC, 0, b"b")
    run.journal.close()
    assert run.failures == []
