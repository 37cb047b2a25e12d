"""Garbage is collected when it takes much memory, even if it consists of few objects."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from nodes.runtime.garbage import GROWN_BYTES, Garbage, resident_bytes


@pytest.fixture
def seldom() -> Iterator[None]:
    """Raises the threshold so that Python starts no collection during the test."""
    before = gc.get_threshold()
    gc.collect()
    gc.set_threshold(1_000_000)
    yield
    gc.set_threshold(*before)


class Held:
    """Forms a reference cycle, as callbacks that wait for an answer do."""

    def __init__(self) -> None:
        self.data = bytes(b"x" * (1 << 20))
        self.me = self


@pytest.mark.usefixtures("seldom")
def test_few_large_objects_are_freed_when_memory_has_grown() -> None:
    garbage, before = Garbage(), resident_bytes()
    grown = []
    for _ in range(10):
        for _ in range(GROWN_BYTES >> 20):
            Held()
        garbage.look()
        grown.append(resident_bytes() - before)
    print(grown)
    assert max(grown) < 3 * GROWN_BYTES


@pytest.mark.usefixtures("seldom")
def test_nothing_is_collected_while_memory_has_not_grown(monkeypatch: pytest.MonkeyPatch) -> None:
    garbage = Garbage()
    monkeypatch.setattr(gc, "collect", lambda generation: pytest.fail("it collected"))
    garbage.look()
