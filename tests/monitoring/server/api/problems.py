"""Checks the form of an error that the API returns."""

from __future__ import annotations

from typing import Any


def check_problem(response: Any, status: int, code: str) -> dict[str, Any]:
    """Asserts that the response is a complete problem+json document, and returns its body."""
    assert response.status_code == status, response.content
    assert response["Content-Type"] == "application/problem+json"
    body: dict[str, Any] = response.json()
    assert (body["status"], body["code"], body["type"]) == (status, code, f"/docs/errors#{code}")
    assert all(body[field] for field in ("title", "detail", "outcome"))
    assert isinstance(body["retryable"], bool)
    return body
