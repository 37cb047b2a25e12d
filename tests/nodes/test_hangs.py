"""Tells real processes that hang from slow ones. The watcher's clock is virtual, so it can run ahead of them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator

import psutil
import pytest

from nodes.hangs import KEEP_HUNG, UNLIMITED, Hang, HangDetector, Patience
from tests.support.waiting import eventually

LOOPS = "while True: pass"
SLEEPS = "import signal; signal.pause()"


class Watcher:
    def __init__(self, process: psutil.Process) -> None:
        self.process = process
        self._now = 0.0
        self.detector = HangDetector(process, lambda: self._now)

    def poll(self, patience: Patience = UNLIMITED, after_s: float = 1.0, has_progressed: bool = False) -> Hang | None:
        self._now += after_s
        return self.detector.poll(has_progressed, patience)

    def stop(self) -> None:
        self.process.suspend()
        eventually(lambda: self.process.status() == psutil.STATUS_STOPPED)


@pytest.fixture
def watch() -> Iterator[Callable[[str], Watcher]]:
    processes = []

    def start(code: str) -> Watcher:
        processes.append(psutil.Popen([sys.executable, "-S", "-c", code]))
        return Watcher(processes[-1])

    yield start
    for process in processes:
        process.kill()
        process.wait()


def test_a_stopped_process_hangs_after_four_seconds_unless_hung_ones_are_kept(watch, monkeypatch):
    watcher = watch(SLEEPS)
    watcher.stop()
    assert [watcher.poll() for _ in range(4)] == [None, None, None, Hang.STOPPED]
    monkeypatch.setenv(KEEP_HUNG, "1")
    assert watcher.poll() is None


def test_a_process_that_was_suspended_with_its_watcher_may_resume_a_little_later(watch):
    watcher = watch(SLEEPS)
    watcher.stop()
    assert [watcher.poll(after_s=3_600), watcher.poll()] == [None, None]


def test_an_endless_loop_is_charged_only_for_the_cpu_time_that_it_gets(watch):
    """In the watcher's time, the process gets the CPU for a tiny share of five minutes, as on an overloaded machine."""
    watcher = watch(LOOPS)
    eventually(lambda: watcher.process.cpu_times().user > 0.1)
    assert not any(watcher.poll(Patience(computing_s=100, waiting_s=100)) for _ in range(300))
    assert eventually(lambda: watcher.poll(Patience(computing_s=0.2))) is Hang.COMPUTING


def test_a_loop_is_reported_before_it_is_killed_but_only_for_its_cpu_time(watch):
    watcher = watch(LOOPS)
    patience = Patience(computing_s=10_000, stalling_s=100)
    assert not any(watcher.poll(patience) or watcher.detector.is_stalling(patience) for _ in range(300))
    patience = Patience(computing_s=10_000, stalling_s=0.05)
    assert eventually(lambda: watcher.poll(patience) or watcher.detector.is_stalling(patience)) is True
    watcher.poll(patience, has_progressed=True)
    assert not watcher.detector.is_stalling(patience)


def test_a_process_that_sleeps_hangs_only_without_progress(watch):
    watcher = watch(SLEEPS)
    patience = Patience(waiting_s=3)
    assert eventually(lambda: watcher.poll(patience)) is Hang.WAITING
    assert not any(watcher.poll(patience, has_progressed=second % 3 == 0) for second in range(30))
