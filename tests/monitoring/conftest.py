"""Provides a fake cluster whose answers each test can set."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.statuses import reset_caches, status

_responses: dict[str, Any] = {}


class FakeCluster:
    """Returns or raises the entry in `_responses`."""

    def on_behalf_of(self, user: int) -> FakeCluster:
        return self

    def status(self, wide: bool, timeout: float) -> Any:
        return self._answer("status")

    def metrics(self, timeout: float) -> list[Any]:
        return []

    def submit(self, request: Any) -> Any:
        return self._answer("submit")

    def _answer(self, query: str) -> Any:
        answer = _responses[query]
        if isinstance(answer, Exception):
            raise answer
        return answer


def fake_cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def responses(settings: Any, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Returns the fake cluster's answers. The status is healthy until a test changes it, and is never cached."""
    settings.STORE_CLIENT = f"{__name__}.fake_cluster"
    reset_caches(monkeypatch)
    _responses["status"] = status()
    return _responses
