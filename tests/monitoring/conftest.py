"""Provides a fake cluster whose answers each test can set."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.statuses import forget, status

answers: dict[str, Any] = {}


class FakeCluster:
    """Returns or raises the entry in `answers`."""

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
    """Returns the fake cluster's answers. `told["status"]` is healthy until a test changes it, and is never cached."""
    settings.STORE_CLIENT = f"{__name__}.fake_cluster"
    forget(monkeypatch)
    answers["status"] = status()
    return answers
