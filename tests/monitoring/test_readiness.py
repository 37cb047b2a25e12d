"""A host stays in the load balancer during an election, unless it is cut off."""

from types import SimpleNamespace

from monitoring.checks.base import StatusPoll
from monitoring.health import overall


def is_ready(up: set[int], is_serving: bool = False) -> bool:
    groups = [{"members": [1, 2, 3]}, {"members": [3], "retired": True}]
    status = {"nodes": [{"node": node, "up": node in up} for node in (1, 2, 3)], "groups": groups}
    return overall.is_ready(SimpleNamespace(is_serving=is_serving), StatusPoll(status))


def test_only_a_host_with_a_majority_stays_ready_and_only_for_a_while(settings, monkeypatch):
    settings.HOST_NODE = 1
    monkeypatch.setattr(overall, "ELECTION_GRACE_S", 3_600)
    assert [is_ready({1, 2, 3}, is_serving=True), is_ready({1, 2}), is_ready({1})] == [True, True, False]
    monkeypatch.setattr(overall, "ELECTION_GRACE_S", 0)
    assert not is_ready({1, 2})
