"""The watch on a database of its own, and a cluster that says what the test tells it to."""

from __future__ import annotations

from typing import Any

import pytest

from tests.monitoring.cluster import forget, status

answers: dict[str, Any] = {}


class FakeCluster:
    """Gives what is in `answers`, or raises it."""

    def status(self, wide: bool, timeout: float) -> Any:
        return self._answer("status")

    def metrics(self, timeout: float) -> list[Any]:
        return []

    def submit(self, request: Any) -> Any:
        return self._answer("submit")

    def _answer(self, question: str) -> Any:
        answer = answers[question]
        if isinstance(answer, Exception):
            raise answer
        return answer


def fake_cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def told(settings: Any, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """What the cluster says: `told["status"]`, a healthy one unless it is changed; every question asks anew."""
    settings.STORE_CLIENT = f"{__name__}.fake_cluster"
    forget(monkeypatch)
    answers["status"] = status()
    return answers
