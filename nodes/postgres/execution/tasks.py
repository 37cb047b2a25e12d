"""Defines what the gateway knows of each task that a worker gives to its embedded PostgreSQL."""

from __future__ import annotations

from typing import Any, Protocol


class EvaluationTask[T](Protocol):
    """A task whose run has an outcome of the type `T`, or None if the catalog has changed since it was planned."""

    def run(self, evaluator: Any) -> T | None: ...
