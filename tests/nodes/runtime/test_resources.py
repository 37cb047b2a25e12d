"""Tests garbage collection by memory growth, and how the load of an event loop is measured."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

from nodes import resources
from nodes.resources import GC_GROWTH_BYTES, HIGH_LOAD, WINDOW_S, GcTrigger, LoopLoad
from tests.support.cluster import ROOT

# This runs in a new process, because the resident size depends on all that a process has done before.
MAKES_GARBAGE = """
import gc
from nodes import resources
from nodes.resources import GC_GROWTH_BYTES, GcTrigger, resident_bytes

SIZE = 1 << 16  # malloc takes blocks of this size from its heap, which shrinks only from the top
resources.GC_POLL_S = 0
gc.disable()
garbage, before, grown = GcTrigger(), resident_bytes(), []
for _ in range(30):
    for _ in range(GC_GROWTH_BYTES // SIZE):
        cycle = [b"x" * SIZE]  # the last one survives the collection, at the top of the heap
        cycle.append(cycle)
    garbage.poll()
    grown.append(resident_bytes() - before)
print(max(grown))
"""
WORKER_WITH_GARBAGE = """
import socket
from nodes import resources
from nodes.resources import resident_bytes
from nodes.workers import process

def leave_a_cycle(runner, body):
    cycle = [b"x" * (1 << 20)]
    cycle.append(cycle)
    return process.TaskResult()

process.TaskRunner.run, resources.GC_POLL_S, before = leave_a_cycle, 0, resident_bytes()
node, worker = socket.socketpair()
node.sendall(process.encode_frame(b"task") * 60)
node.shutdown(socket.SHUT_WR)
process.serve(worker)
print(resident_bytes() - before)
"""


@pytest.mark.parametrize("program", [MAKES_GARBAGE, WORKER_WITH_GARBAGE], ids=["node", "worker"])
def test_few_large_objects_are_freed_when_memory_has_grown(program: str) -> None:
    assert int(subprocess.check_output([sys.executable, "-c", program], cwd=ROOT)) < 3 * GC_GROWTH_BYTES


def test_nothing_is_collected_while_memory_has_not_grown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "resident_bytes", iter([0, GC_GROWTH_BYTES - 1]).__next__)
    monkeypatch.setattr(gc, "collect", lambda generation: pytest.fail("it collected"))
    GcTrigger().poll()


class Meter:
    """A fake clock and a thread's CPU time."""

    def __init__(self) -> None:
        self.now = self.used = 0.0
        self.load = LoopLoad(lambda: self.now, lambda: self.used)

    def after(self, seconds: float, share: float) -> bool:
        self.now += seconds
        self.used += seconds * share
        return self.load.is_high()


def test_the_last_complete_window_decides_whether_the_load_is_high() -> None:
    meter = Meter()
    assert not meter.after(WINDOW_S / 2, 1.0)
    assert meter.after(WINDOW_S / 2, 1.0)
    assert meter.after(WINDOW_S / 2, 0.0)
    assert not meter.after(WINDOW_S / 2, 1.0)


def test_a_window_lasts_until_the_next_query() -> None:
    meter = Meter()
    assert not meter.after(10 * WINDOW_S, HIGH_LOAD - 0.01)
    assert meter.after(10 * WINDOW_S, HIGH_LOAD + 0.01)
