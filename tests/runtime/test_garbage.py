"""Garbage is collected when it takes much memory, even if it consists of few objects."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

from nodes.runtime import garbage
from nodes.runtime.garbage import GROWN_BYTES, Garbage
from tests.support.cluster import ROOT

# This runs in a new process, because the resident size depends on all that a process has done before.
MAKES_GARBAGE = """
import gc
from nodes.runtime.garbage import GROWN_BYTES, Garbage, resident_bytes

SIZE = 1 << 16  # malloc takes blocks of this size from its heap, which shrinks only from the top
gc.disable()
garbage, before, grown = Garbage(), resident_bytes(), []
for _ in range(30):
    for _ in range(GROWN_BYTES // SIZE):
        cycle = [b"x" * SIZE]  # the last one survives the collection, at the top of the heap
        cycle.append(cycle)
    garbage.look()
    grown.append(resident_bytes() - before)
print(max(grown))
"""


def test_few_large_objects_are_freed_when_memory_has_grown() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", MAKES_GARBAGE], cwd=ROOT)) < 3 * GROWN_BYTES


def test_nothing_is_collected_while_memory_has_not_grown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "resident_bytes", iter([0, GROWN_BYTES - 1]).__next__)
    monkeypatch.setattr(gc, "collect", lambda generation: pytest.fail("it collected"))
    Garbage().look()
