"""A host stays in the load balancer during an election, unless it is cut off."""

from types import SimpleNamespace

from monitoring.checks.base import StatusPoll
from monitoring.health import overall


def is_ready(up: set[int], is_serving: bool = False, slow: tuple[int, ...] = ()) -> bool:
    groups = [{"members": [1, 2, 3]}, {"members": [3], "retired": True}]
    nodes = [{"node": node, "up": node in up, "since_ms": 59_900 if node in slow else 0} for node in (1, 2, 3)]
    status = {"nodes": nodes, "groups": groups, "clock_ms": 60_000}
    return overall.is_ready(SimpleNamespace(is_serving=is_serving), StatusPoll(status))


def test_only_a_host_with_a_majority_stays_ready_and_only_for_a_while(settings, monkeypatch):
    settings.HOST_NODE = 1
    monkeypatch.setattr(overall, "ELECTION_GRACE_S", 3_600)
    assert [is_ready({1, 2, 3}, is_serving=True), is_ready({1, 2}), is_ready({1})] == [True, True, False]
    monkeypatch.setattr(overall, "ELECTION_GRACE_S", 0)
    assert not is_ready({1, 2})


def test_a_host_stays_ready_for_as_long_as_the_other_nodes_are_only_too_slow_for_its_status(settings, monkeypatch):
    settings.HOST_NODE = 1
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(overall, "time", clock)
    monkeypatch.setattr(overall, "_served_at", 0.0)
    for now in range(60):
        assert is_ready({1}, slow=(2, 3)), now
    assert not is_ready({1})
