"""Tests the responses and the errors of GET transactions and GET transactions/ID/trace."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.fake_api import TXN, FakeCluster
from txstore.errors import BadRequest, NotFound, Unavailable
from txstore.protocol.requests import (
    DecisionInfo,
    InDoubtParticipant,
    StatementText,
    StatementTiming,
    TableLockCount,
    TimingKind,
    Trace,
    TraceStep,
    TxnState,
    TxnStatus,
    TxnSummary,
    TxnSummaryPage,
)

PATH = "/api/v1/transactions"
SUMMARY = TxnSummary(
    TXN,
    2,
    TxnState.ABORTED,
    1_700_000_000_123_456,
    1_700_000_000_129_756,
    attempt=3,
    shards=["s1", "s4"],
    statements=[StatementText("UPDATE t SET x = $1", ["integer"])],
    omitted=2,
    code="conflict",
    cause="was wounded",
    retried_as=TXN,
    in_doubt={"s4": 700},
    prepared=[InDoubtParticipant("s4", 2, 700, [TableLockCount("accounts", "X", 2)], [TXN], 3)],
    decision=DecisionInfo("c1", True, 5 << 16, "", "3.n2", 41, [1, 3], [1, 2, 3]),
    timings=[StatementTiming(TimingKind.COMMIT, "", 1_700_000_000_123_456, idle_us=1_500, busy_us=250)],
)


def test_the_list_has_every_recorded_field_of_a_transaction(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["transactions"] = TxnSummaryPage(
        [SUMMARY], "", {1: 1_700_000_000_000_000, 2: 1_600_000_000_000_000}, [3]
    )
    response = api.get(PATH)
    assert response.status_code == 200
    assert cluster.calls == [("transactions", ("newest", 50, ""))]
    assert response.json() == {
        "results": [
            {
                "id": TXN,
                "gateway": "n2",
                "state": "aborted",
                "begun_at": "2023-11-14T22:13:20.123456Z",
                "ended_at": "2023-11-14T22:13:20.129756Z",
                "duration_ms": 6.3,
                "attempt": 3,
                "shards": ["s1", "s4"],
                "statements": [{"sql": "UPDATE t SET x = $1", "params": ["integer"]}],
                "statements_left_out": 2,
                "commit_ts": None,
                "code": "conflict",
                "cause": "was wounded",
                "retried_as": TXN,
                "in_doubt": [
                    {
                        "shard": "s4",
                        "for_ms": 700,
                        "node": "n2",
                        "locks": [{"table": "accounts", "mode": "X", "keys": 2}],
                        "waiting": [TXN],
                        "waiting_count": 3,
                    }
                ],
                "decision": {
                    "home": "c1",
                    "commit": True,
                    "commit_ts": str(5 << 16),
                    "reason": None,
                    "ballot": "3.n2",
                    "slot": 41,
                    "held_by": ["n1", "n3"],
                    "members": ["n1", "n2", "n3"],
                },
            }
        ],
        "next": None,
        "known_since": "2023-11-14T22:13:20.000000Z",
        "silent": ["n3"],
    }


def test_the_link_to_the_next_page_works(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["transactions"] = TxnSummaryPage([SUMMARY], f"17.{TXN}", {1: 5}, [])
    next_url = api.get(f"{PATH}?filter=aborted&limit=1").json()["next"]
    assert next_url == f"{PATH}?filter=aborted&limit=1&after=17.{TXN}"
    assert api.get(next_url).status_code == 200
    assert cluster.calls[-1] == ("transactions", ("aborted", 1, f"17.{TXN}"))


@pytest.mark.parametrize("query", ["filter=fastest", "limit=0", "limit=201", "limit=x", "limit=", "page=2"])
def test_an_invalid_query_is_refused_before_the_store_is_asked(api: Any, cluster: FakeCluster, query: str) -> None:
    response = api.get(f"{PATH}?{query}")
    assert (response.status_code, response.json()["code"]) == (400, "bad_request")
    assert cluster.calls == []


def test_the_store_refuses_an_invalid_cursor(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["transactions"] = BadRequest("after must be the `next` of a page")
    assert api.get(f"{PATH}?after=x").status_code == 400


def test_post_refuses_the_query_parameters_of_the_list(api: Any, cluster: FakeCluster) -> None:
    response = api.post(f"{PATH}?filter=slow", {"statements": [{"sql": "SELECT 1"}]}, content_type="application/json")
    assert (response.status_code, cluster.calls) == (400, [])


def test_a_trace_has_the_ordered_steps_the_status_and_the_statements(api: Any, cluster: FakeCluster) -> None:
    steps = [
        TraceStep(1_700_000_000_000_001, 2, "", "begun", {"attempt": 1}),
        TraceStep(1_700_000_000_000_900, 1, "s1", "ended", {"commit_ts": 5 << 50}),
        TraceStep(1_700_000_000_001_000, 0, "billing", "committed"),
    ]
    txn_status = TxnStatus(TXN, TxnState.COMMITTED, "happened", 5 << 16)
    cluster.responses["trace"] = Trace(TXN, txn_status, SUMMARY, steps, {1: 1_600_000_000_000_000}, [2])
    body = api.get(f"{PATH}/{TXN}/trace").json()
    assert body["fate"] == {
        "id": TXN,
        "state": "committed",
        "outcome": "happened",
        "commit_ts": str(5 << 16),
        "reason": None,
        "transaction": None,
        "known_since": None,
    }
    assert body["transaction"]["statements"] == [{"sql": "UPDATE t SET x = $1", "params": ["integer"]}]
    (timing,) = body["timings"]
    assert [timing[name] for name in ("kind", "sql", "ended_at", "idle_ms", "busy_ms")] == [
        "commit",
        None,
        None,
        1.5,
        0.25,
    ]
    assert body["steps"] == [
        {
            "at": "2023-11-14T22:13:20.000001Z",
            "node": "n2",
            "group": None,
            "step": "begun",
            "detail": {"attempt": 1},
        },
        {
            "at": "2023-11-14T22:13:20.000900Z",
            "node": "n1",
            "group": "s1",
            "step": "ended",
            "detail": {"commit_ts": str(5 << 50)},
        },
        {
            "at": "2023-11-14T22:13:20.001000Z",
            "node": None,
            "group": "billing",
            "step": "committed",
            "detail": {},
        },
    ]
    assert (body["known_since"], body["silent"]) == ("2020-09-13T12:26:40.000000Z", ["n2"])


def test_a_trace_without_steps_still_has_the_status_and_known_since(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["trace"] = Trace(
        TXN, TxnStatus(TXN, "undecided", "unknown"), None, [], {1: 1_600_000_000_000_000}
    )
    response = api.get(f"{PATH}/{TXN}/trace")
    body = response.json()
    assert (response.status_code, body["steps"], body["transaction"]) == (200, [], None)
    assert (body["fate"]["state"], body["known_since"]) == ("undecided", "2020-09-13T12:26:40.000000Z")


def test_the_status_is_null_if_the_commit_group_did_not_answer(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["trace"] = Trace(TXN, None, None, [], {1: 5})
    assert api.get(f"{PATH}/{TXN}/trace").json()["fate"] is None


def test_a_foreign_id_is_not_found(api: Any, cluster: FakeCluster) -> None:
    assert api.get(f"{PATH}/t1/trace").status_code == 404
    assert cluster.calls == []
    cluster.responses["trace"] = NotFound("no such transaction: the id was issued by another cluster")
    assert api.get(f"{PATH}/{TXN}/trace").status_code == 404


def test_both_endpoints_need_a_token(client: Any, cluster: FakeCluster) -> None:
    assert [client.get(path).status_code for path in (PATH, f"{PATH}/{TXN}/trace")] == [401, 401]
    assert cluster.calls == []


def test_an_unreachable_cluster_gives_503(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["transactions"] = Unavailable("no node answers")
    assert api.get(PATH).status_code == 503
