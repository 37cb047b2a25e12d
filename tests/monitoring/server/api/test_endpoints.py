"""Tests what the endpoints send to the store, and the JSON that they return."""

from __future__ import annotations

import math
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from django.db import OperationalError

from monitoring.checks.rules import TITLES
from monitoring.health import overall
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import KEY, TXN, FakeCluster, status
from txstore.errors import NotFound, Unavailable
from txstore.protocol.requests import Column, Reply, Request, Result, Statement, TxnStatus

PATH = "/api/v1/transactions"


def test_a_request_reaches_the_store_as_it_was_written(api: Any, cluster: FakeCluster) -> None:
    body = {
        "statements": [
            {"sql": "UPDATE a SET b = $1", "params": [10, "12345678901234567", None, True, 1.5, "é"], "expect_rows": 0},
            {"sql": "SELECT :x", "params": {"x": -(2**63)}},
        ],
        "timeout_ms": 60_000,
        "read_only": False,
    }
    assert api.post(PATH, body, content_type="application/json").status_code == 200
    first = Statement("UPDATE a SET b = $1", [10, "12345678901234567", None, True, 1.5, "é"], 0, True, settings=())
    second = Statement("SELECT :x", {"x": -(2**63)}, from_json=True, settings=())
    assert cluster.calls == [("submit", Request([first, second], 60_000, False))]


def test_max_staleness_and_the_session_token_reach_the_store(api: Any, cluster: FakeCluster) -> None:
    body = {"statements": [{"sql": "SELECT 1"}], "max_staleness_ms": 3_600_000, "session_token": str(2**63 - 1)}
    assert api.post(PATH, body, content_type="application/json").status_code == 200
    (_, request) = cluster.calls[-1]
    assert (request.max_staleness_ms, request.session_token) == (3_600_000, 2**63 - 1)


def test_omitted_fields_get_their_defaults(api: Any, cluster: FakeCluster) -> None:
    api.post(PATH, {"statements": [{"sql": "SELECT 1"}]}, content_type="application/json")
    assert cluster.calls == [("submit", Request([Statement("SELECT 1", [], -1, True, settings=())], 10_000, None))]


def test_a_reply_is_encoded_as_documented(api: Any, cluster: FakeCluster) -> None:
    columns = [Column("i", "INT"), Column("b", "BIGINT"), Column("t", "TEXT"), Column("o", "BOOLEAN")]
    columns.append(Column("n", "NUMERIC"))
    rows = [[1, 2**53, "é", True, 12], [-1, 2**53 + 1, "", False, "1.50"], [0, -(2**63), "1", None, None], [None] * 5]
    cluster.responses["submit"] = Reply(TXN, "committed", 2**60, 2, ["s1", "s4"], [Result(columns, rows, 4), Result()])
    response = api.post(PATH, {"statements": [{"sql": "SELECT 1"}]}, content_type="application/json")
    assert response["Content-Type"] == "application/json"
    assert response.json() == {
        "id": TXN,
        "state": "committed",
        "commit_ts": str(2**60),
        "ts": None,
        "session_token": str(2**60),
        "attempts": 2,
        "shards": ["s1", "s4"],
        "results": [
            {
                "columns": ["i", "b", "t", "o", "n"],
                "rows": [
                    [1, 2**53, "é", True, "12"],
                    [-1, str(2**53 + 1), "", False, "1.50"],
                    [0, str(-(2**63)), "1", None, None],
                    [None, None, None, None, None],
                ],
                "row_count": 4,
            },
            {"columns": [], "rows": [], "row_count": 0},
        ],
    }


VALUES: list[tuple[str, Any, Any]] = [
    ("DOUBLE PRECISION", 1.5, 1.5),
    ("DOUBLE PRECISION", -0.0, -0.0),
    ("DOUBLE PRECISION", 1e308, 1e308),
    ("DOUBLE PRECISION", math.nan, "NaN"),
    ("DOUBLE PRECISION", math.inf, "Infinity"),
    ("DOUBLE PRECISION", -math.inf, "-Infinity"),
    ("BYTEA", b"\x00\xff\xfe", "AP/+"),
    ("BYTEA", b"", ""),
    ("UUID", "00000000-0000-0000-0000-0000000000ff", "00000000-0000-0000-0000-0000000000ff"),
    ("TIMESTAMPTZ", datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC), "2026-01-02T03:04:05.000006Z"),
    ("TIMESTAMPTZ", datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=5))), "2026-01-01T19:00:00.000000Z"),
    *((type, None, None) for type in ("DOUBLE PRECISION", "BYTEA", "UUID", "TIMESTAMPTZ")),
]


@pytest.mark.parametrize(("type", "value", "encoded"), VALUES)
def test_a_value_is_encoded_as_documented(api: Any, cluster: FakeCluster, type: str, value: Any, encoded: Any) -> None:
    cluster.responses["submit"] = Reply(TXN, "committed", 9, 1, [], [Result([Column("v", type)], [[value]], 1)])
    response = api.post(PATH, {"statements": [{"sql": "SELECT 1"}]}, content_type="application/json")
    assert response.json()["results"][0]["rows"] == [[encoded]]


def test_a_commit_whose_results_were_lost_says_so(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["submit"] = Reply(TXN, "committed", 9, 1, [], [], results_lost=True)
    response = api.post(PATH, {"statements": [{"sql": "SELECT 1"}]}, content_type="application/json").json()
    assert (response["state"], response["commit_ts"], response["results"], response["results_lost"]) == (
        "committed",
        "9",
        [],
        True,
    )


def test_get_returns_the_status_of_a_transaction(api: Any, cluster: FakeCluster) -> None:
    assert api.get(f"{PATH}/{TXN}").json() == {
        "id": TXN,
        "state": "committed",
        "outcome": "happened",
        "commit_ts": str(5 << 16),
        "reason": None,
        "transaction": None,
        "known_since": None,
    }
    assert cluster.calls == [("txn_status", TXN)]


def test_an_expired_status_says_since_when_outcomes_are_known(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["txn_status"] = TxnStatus(TXN, "expired", "unknown", 0, "", known_since=1_999 << 16)
    assert api.get(f"{PATH}/{TXN}").json()["known_since"] == "1970-01-01T00:00:02.000000Z"


def test_a_key_reaches_the_store_and_a_repeat_is_marked(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["submit"] = Reply(TXN, "committed", 5 << 16, 1, ["s1"], [], repeated=True)
    body = {"statements": [{"sql": "SELECT 1"}]}
    response = api.post(PATH, body, content_type="application/json", HTTP_IDEMPOTENCY_KEY=KEY.upper())
    assert response.json()["repeated"] is True
    assert cluster.calls == [
        ("submit", Request([Statement("SELECT 1", from_json=True, settings=())], 10_000, None, KEY))
    ]


def test_a_key_can_be_used_in_place_of_an_id(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["txn_status"] = TxnStatus(KEY, "committed", "happened", 5 << 16, "", TXN)
    cluster.responses["fence"] = NotFound("nothing is known", transaction=KEY, detail={"known_since": 1 << 16})
    encoded = api.get(f"{PATH}/{KEY}").json()
    assert (encoded["id"], encoded["transaction"], encoded["known_since"]) == (KEY, TXN, None)
    problem = check_problem(api.post(f"{PATH}/{KEY.upper()}/fence", content_type="application/json"), 404, "not_found")
    assert problem["known_since"].startswith("1970-01-01T00:00:00.00")
    assert [argument for _, argument in cluster.calls] == [KEY, KEY]


def test_a_fence_needs_no_body(api: Any, cluster: FakeCluster) -> None:
    response = api.generic("POST", f"{PATH}/{TXN}/fence", b"", content_type="").json()
    assert (response["state"], response["outcome"], response["commit_ts"]) == ("aborted", "did_not_happen", None)
    assert cluster.calls == [("fence", TXN)]


def test_the_cluster_status_is_passed_on_unchanged(api: Any, cluster: FakeCluster) -> None:
    assert api.get("/api/v1/cluster").json() == status()


def test_healthz_needs_neither_the_store_nor_a_token(client: Any, cluster: FakeCluster) -> None:
    response = client.get("/healthz")
    assert (response.status_code, response.content) == (200, b"ok\n")
    assert cluster.calls == []


def test_readyz_lists_each_check_without_naming_nodes(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = status(second_up=False)
    response = client.get("/readyz")
    assert response.status_code == 200
    first, *lines = response.content.decode().splitlines()
    assert first == "fail\tready"
    states = dict(line.split("\t")[::-1] for line in lines)
    assert states.keys() == TITLES.keys() - {"self_check"}, "the self-check is disabled"
    assert (states["node_answers"], states["canary"]) == ("fail", "unknown")


def test_readyz_is_503_while_a_group_has_no_leader(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = status(leader=None)
    response = client.get("/readyz")
    assert response.status_code == 503
    assert response.content.decode().startswith("fail\tnot ready\n")
    assert "fail\tgroup_leader" in response.content.decode().splitlines()


@pytest.mark.parametrize("error", [Unavailable("no node answers")])
def test_readyz_is_503_while_the_store_does_not_answer(client: Any, cluster: FakeCluster, error: Exception) -> None:
    cluster.responses["status"] = error
    response = client.get("/readyz")
    assert response.status_code == 503
    assert response.content.decode().startswith("fail\tnot ready\nfail\tnode_answers\n")
    assert "no node answers" not in response.content.decode()


def test_readyz_is_503_without_djangos_database(
    client: Any, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_database(*_: Any) -> None:
        raise OperationalError("could not connect to 10.0.0.7")

    monkeypatch.setattr(overall, "schedules", no_database)
    response = client.get("/readyz")
    assert (response.status_code, response.content) == (503, b"fail\tnot ready\nfail\tdatabase\n")


def test_a_data_dir_without_a_cluster_is_unavailable(api: Any) -> None:
    check_problem(api.get("/api/v1/cluster"), 503, "unavailable")
