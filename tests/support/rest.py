"""Sends REST requests for tests, and checks the form of errors."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import httpx

from tests.support.waiting import TIMEOUT_S

PATH = "/api/v1/transactions"
PROBLEM = "application/problem+json"
LONGEST_TIMEOUT_MS = 60_000  # REST allows no more

Step = tuple[str, list[Any]] | tuple[str, list[Any], int]


def http_client(address: str, token: str = "") -> httpx.Client:
    """Returns a client for plain HTTP. It ignores proxies, and saves the time for loading certificates."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(base_url=f"http://{address}", headers=headers, timeout=TIMEOUT_S, trust_env=False, verify=False)


class ApiResponse(NamedTuple):
    """Header names are lower-case. `body` is decoded if it is JSON, and text otherwise."""

    status: int
    headers: dict[str, str]
    body: Any


class ApiClient:
    """Sends each request to `address` over a new connection, so threads may share it."""

    def __init__(self, address: str, token: str) -> None:
        self.address = address
        self.token = token

    def request(self, method: str, path: str, body: bytes | None = None, **headers: str) -> ApiResponse:
        """Sends a raw request. `headers` can override the token and the content type, or omit them with ""."""
        sent = {"Authorization": self.token and f"Bearer {self.token}", "Content-Type": "application/json"}
        sent.update({name.replace("_", "-"): value for name, value in headers.items()})
        encoded = {name: value.encode("latin-1") for name, value in sent.items() if value}
        with http_client(self.address) as client:  # `target` keeps httpx from normalizing the path
            response = client.request(method, "/", content=body, headers=encoded, extensions={"target": path.encode()})
        is_json = "json" in response.headers.get("content-type", "")
        return ApiResponse(response.status_code, dict(response.headers), response.json() if is_json else response.text)

    def transact(self, *steps: Step, **fields: Any) -> ApiResponse:
        """Sends a one-shot request. Each step is (sql, params) or (sql, params, expect_rows)."""
        fields.setdefault("timeout_ms", LONGEST_TIMEOUT_MS)
        return self.request(
            "POST", PATH, json.dumps({"statements": [statement(*step) for step in steps], **fields}).encode()
        )

    def rows(self, sql: str, *params: Any) -> list[list[Any]]:
        """Returns the rows of a SELECT."""
        response = self.transact((sql, list(params)))
        assert response.status == 200, response
        found: list[list[Any]] = response.body["results"][0]["rows"]
        return found

    def txn_status(self, transaction: str) -> ApiResponse:
        return self.request("GET", f"{PATH}/{transaction}")

    def fence(self, transaction: str) -> ApiResponse:
        return self.request("POST", f"{PATH}/{transaction}/fence")


def statement(sql: str, params: list[Any], expect_rows: int = -1) -> dict[str, Any]:
    return {"sql": sql, "params": params, **({"expect_rows": expect_rows} if expect_rows >= 0 else {})}


def transfer(source: int, target: int, amount: int = 10) -> list[Step]:
    """Returns the two statements that the README shows."""
    return [
        ("UPDATE accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1", [amount, source], 1),
        ("UPDATE accounts SET balance = balance + $1 WHERE id = $2 RETURNING balance", [amount, target], 1),
    ]


def check_problem(
    response: ApiResponse, status: int, code: str, sqlstate: str = "", outcome: str = "did_not_happen"
) -> dict[str, Any]:
    """Asserts that the answer is an error as docs/reference/errors.md describes it, and returns its body."""
    assert response.status == status, response
    assert response.headers["content-type"] == PROBLEM
    body: dict[str, Any] = response.body
    assert (body["status"], body["code"], body["type"]) == (status, code, f"/docs/errors#{code}")
    assert body.get("sqlstate", "") == sqlstate or not sqlstate, body
    assert body["title"]
    assert body["detail"]
    assert "Traceback" not in body["detail"]
    assert body["outcome"] == ("unknown" if status == 504 else outcome)
    if status == 503:
        assert int(response.headers["retry-after"]) >= 1
        assert body["retryable"]
    return body


def post(api: ApiClient, path: str, **fields: Any) -> ApiResponse:
    return api.request("POST", path, json.dumps(fields).encode())
