"""Writing a large entry blocks a node's event loop, so its followers take turns."""

from __future__ import annotations

from collections import Counter

import pytest

from nodes.core.entry import Entry
from nodes.replicas import group
from tests.sim.test_feeds import Run

LARGE_BYTES = 100


@pytest.mark.parametrize("profile", ["calm", "partition"])
def test_the_followers_of_a_node_apply_one_large_entry_in_a_tick(monkeypatch: pytest.MonkeyPatch, profile: str) -> None:
    applied, apply = Counter[object](), group.Group._apply

    def counting(self: group.Group, entries: list[Entry]) -> None:
        if not self.log.leads and self.group != "s0":
            applied[self.driver, self.driver.now] += sum(len(each.data) > LARGE_BYTES for each in entries)
        apply(self, entries)

    monkeypatch.setattr(group, "LARGE_ENTRY_BYTES", LARGE_BYTES)
    monkeypatch.setattr(group.Group, "_apply", counting)
    Run(0, profile).check()
    assert max(applied.values()) == 1
