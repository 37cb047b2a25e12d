"""The journal waits for disk space and file descriptors, instead of stopping the node."""

from __future__ import annotations

import errno
import threading

import pytest

from tests.storage.fake_disk import Disk, Run, replay_of
from tests.support.waiting import TIMEOUT_S


def run_out_of_room(run: Run, number: int, part: int, *records: bytes) -> None:
    """Submits records while each write fails with errno `number` after `part` bytes. Returns after a failure."""
    write, has_failed = run.disk.write, threading.Event()

    def fail(fd: int, data: bytes, offset: int) -> None:
        write(fd, data[:part], offset)
        if run.journal.trouble:
            has_failed.set()
        raise OSError(number, "planted")

    run.disk.write = fail  # type: ignore[method-assign]
    run.put(*records)
    assert has_failed.wait(TIMEOUT_S)
    assert (run.journal.durable, run.failures) == (run.tickets[-1], [])


def make_room(run: Run) -> None:
    del run.disk.write


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EMFILE, errno.EROFS])
@pytest.mark.parametrize("size", [100, 900])  # the second one needs a new segment
def test_a_write_without_room_is_repeated_until_there_is_some(number: int, size: int) -> None:
    run = Run(Disk(), segment_bytes=1000)
    run.put_durably(b"a" * 500)
    run_out_of_room(run, number, 0, b"b" * size)
    make_room(run)
    run.put_durably(b"c")
    assert run.journal.trouble == ""
    run.journal.close()
    assert replay_of(run.disk.after_crash(lambda _: 0)) == [b"a" * 500, b"b" * size, b"c"]


def test_a_partly_written_batch_is_completed_in_place() -> None:
    """A release may call for a new segment meanwhile, which would leave the partial batch behind as damage."""
    run = Run(Disk(), segment_bytes=1000)
    for size in (900, 900, 500):
        run.put_durably(b"a" * size)
    run_out_of_room(run, errno.ENOSPC, 30, b"b" * 20)
    run.journal.release(3)
    make_room(run)
    run.put_durably(b"c")
    run.journal.close()
    assert replay_of(run.disk) == [b"a" * 500, b"b" * 20, b"c"]


def test_a_journal_that_waits_for_room_can_be_closed() -> None:
    run = Run(Disk())
    run.put_durably(b"a")
    run_out_of_room(run, errno.ENOSPC, 0, b"b")
    run.journal.close()
    assert run.failures == []
