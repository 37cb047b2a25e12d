"""Tests what the endpoints of interactive transactions send to the store, and the JSON that they return."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from jsonschema import Draft202012Validator
from knox.models import AuthToken

from monitoring.server.api.openapi import document
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import KEY, TXN, FakeCluster
from txstore.errors import BadRequest, Conflict, OutcomeUnknown, TransactionAborted, Unavailable
from txstore.protocol.requests import Column, Result, Statement

PATH = "/api/v1/transactions"
TXN_PATH = f"{PATH}/{TXN}"
PRIORITY = "0123456789abcdef" * 4
RUN = {"statements": [{"sql": "SELECT 1"}]}
# path -> a valid body
ACTIONS: dict[str, dict[str, Any]] = {
    "statements": RUN,
    "commit": {},
    "rollback": {},
    "savepoints": {"name": "here"},
    "savepoints/here/rollback": {},
}


def post(api: Any, path: str, body: Any = None, **headers: Any) -> Any:
    return api.post(path, {} if body is None else body, content_type="application/json", **headers)


def validated(name: str, body: Any) -> Any:
    shape = {"$ref": f"#/components/schemas/{name}", "components": document()["components"]}
    Draft202012Validator(shape).validate(body)
    return body


# -- begin


def test_begin_returns_the_location_and_the_lifetime(api: Any, cluster: FakeCluster) -> None:
    before = datetime.now(UTC)
    response = post(api, PATH, {"mode": "interactive"})
    assert (response.status_code, response["Location"]) == (201, TXN_PATH)
    body = validated("Begun", response.json())
    assert (body["id"], body["state"], body["idle_ms"], body["lives_ms"]) == (TXN, "active", 30_000, 300_000)
    assert before <= datetime.fromisoformat(body["expires_at"]) - timedelta(seconds=30) <= datetime.now(UTC)
    assert cluster.calls == [("begin", (10.0, ""))]


def test_begin_accepts_an_age_and_a_timeout(api: Any, cluster: FakeCluster) -> None:
    body = validated("Transaction", {"mode": "interactive", "age": PRIORITY, "timeout_ms": 500})
    assert post(api, PATH, body).status_code == 201
    assert cluster.calls == [("begin", (0.5, PRIORITY))]


@pytest.mark.parametrize(
    "field",
    [
        {"statements": [{"sql": "SELECT 1"}]},
        {"read_only": True},
        {"as_of": "-5s"},
        {"max_staleness_ms": 5},
        {"session_token": "5"},
        {"age": PRIORITY[1:]},
        {"age": PRIORITY.upper()},
        {"age": ""},
        {"age": None},
        {"timeout_ms": 0},
    ],
    ids=str,
)
def test_begin_refuses_invalid_fields(api: Any, cluster: FakeCluster, field: dict[str, Any]) -> None:
    check_problem(post(api, PATH, {"mode": "interactive", **field}), 400, "bad_request")
    assert cluster.calls == []


def test_an_idempotency_key_is_refused(api: Any, cluster: FakeCluster) -> None:
    response = post(api, PATH, {"mode": "interactive"}, HTTP_IDEMPOTENCY_KEY=KEY)
    assert "Idempotency-Key" in check_problem(response, 400, "bad_request")["detail"]
    for action, body in ACTIONS.items():
        check_problem(post(api, f"{TXN_PATH}/{action}", body, HTTP_IDEMPOTENCY_KEY=KEY), 400, "bad_request")
    assert cluster.calls == []


def test_the_one_shot_mode_may_be_given_explicitly(api: Any, cluster: FakeCluster) -> None:
    assert post(api, PATH, validated("Transaction", {**RUN, "mode": "one-shot"})).status_code == 200
    assert [name for name, _ in cluster.calls] == ["submit"]


# -- calls within a transaction


def test_statements_are_run_and_answered(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["run"] = [Result([Column("b", "BIGINT")], [[2**60]], 1), Result()]
    body = {"statements": [{"sql": "SELECT b", "params": [1], "expect_rows": 1}, {"sql": "X"}], "timeout_ms": 700}
    response = post(api, f"{TXN_PATH}/statements", validated("Statements", body))
    assert validated("Ran", response.json()) == {
        "id": TXN,
        "state": "active",
        "results": [
            {"columns": ["b"], "rows": [[str(2**60)]], "row_count": 1},
            {"columns": [], "rows": [], "row_count": 0},
        ],
    }
    assert cluster.calls == [
        (
            "run",
            (TXN, 0.7, [Statement("SELECT b", [1], 1, True, settings=()), Statement("X", from_json=True, settings=())]),
        )
    ]


def test_a_commit_gets_the_same_reply_as_a_one_shot_transaction(api: Any, cluster: FakeCluster) -> None:
    response = post(api, f"{TXN_PATH}/commit", {"timeout_ms": 2_000})
    body = validated("Reply", response.json())
    assert (response.status_code, body["state"], body["commit_ts"]) == (200, "committed", str(5 << 16))
    assert cluster.calls == [("commit", (TXN, 2.0))]


def test_a_rollback_and_savepoints_are_answered_with_the_state(api: Any, cluster: FakeCluster) -> None:
    assert validated("RolledBack", post(api, f"{TXN_PATH}/rollback").json()) == {"id": TXN, "state": "aborted"}
    assert validated("Open", post(api, f"{TXN_PATH}/savepoints", {"name": "a_1"}).json()) == {
        "id": TXN,
        "state": "active",
    }
    assert validated("Open", post(api, f"{TXN_PATH}/savepoints/a_1/rollback").json()) == {"id": TXN, "state": "active"}
    assert cluster.calls == [
        ("rollback", (TXN, None)),
        ("savepoint", (TXN, None, "a_1")),
        ("rollback_to", (TXN, None, "a_1")),
    ]


def test_an_empty_body_counts_as_an_empty_object(api: Any, cluster: FakeCluster) -> None:
    for action in ("commit", "rollback", "savepoints/here/rollback"):
        assert api.generic("POST", f"{TXN_PATH}/{action}", b"", content_type="").status_code == 200


@pytest.mark.parametrize("name", ["", "1a", "a b", "a\0", "é", "a" * 64, None, 5, "a\n"])
def test_a_savepoint_name_must_be_an_identifier(api: Any, cluster: FakeCluster, name: Any) -> None:
    check_problem(post(api, f"{TXN_PATH}/savepoints", {"name": name}), 400, "bad_request")
    assert cluster.calls == []


def test_a_malformed_savepoint_name_is_not_found(api: Any, cluster: FakeCluster) -> None:
    check_problem(post(api, f"{TXN_PATH}/savepoints/a%20b/rollback"), 404, "not_found")
    assert cluster.calls == []


@pytest.mark.parametrize("action", ACTIONS)
def test_unknown_fields_and_parameters_are_refused(api: Any, cluster: FakeCluster, action: str) -> None:
    for body in ({**ACTIONS[action], "read_only": True}, [], None):
        if body is not None or action in ("statements", "savepoints"):
            check_problem(post(api, f"{TXN_PATH}/{action}", body), 400, "bad_request")
    check_problem(post(api, f"{TXN_PATH}/{action}?x=1", ACTIONS[action]), 400, "bad_request")
    assert cluster.calls == []


@pytest.mark.parametrize("action", ACTIONS)
def test_a_key_does_not_identify_an_open_transaction(api: Any, cluster: FakeCluster, action: str) -> None:
    check_problem(post(api, f"{PATH}/{KEY}/{action}", ACTIONS[action]), 404, "not_found")
    assert cluster.calls == []


# -- errors


def test_a_call_on_a_closed_transaction_gives_409(api: Any, cluster: FakeCluster) -> None:
    not_open = TransactionAborted("no such transaction is open", sqlstate="25P01", transaction=TXN)
    for name in ("run", "commit", "rollback", "savepoint", "rollback_to"):
        cluster.responses[name] = not_open
    for action, body in ACTIONS.items():
        problem = check_problem(post(api, f"{TXN_PATH}/{action}", body), 409, "aborted")
        assert (problem["sqlstate"], problem["transaction"]) == ("25P01", TXN)


@pytest.mark.parametrize(
    "error",
    [
        TransactionAborted("a statement failed: go back to a savepoint, or roll back", sqlstate="25P02"),
        TransactionAborted("the transaction was aborted; it can be tried again", retryable=True),
        TransactionAborted(
            "the transaction is committed: it is not open any more", sqlstate="25P01", outcome="happened"
        ),
    ],
    ids=["failed statement", "retryable", "committed"],
)
def test_the_title_of_aborted_does_not_claim_that_the_transaction_is_lost(
    api: Any, cluster: FakeCluster, error: TransactionAborted
) -> None:
    cluster.responses["run"] = error
    title = check_problem(post(api, f"{TXN_PATH}/statements", RUN), 409, "aborted")["title"]
    assert title == "The transaction cannot go on"


def test_a_conflict_carries_the_age_of_the_transaction(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["run"] = Conflict("lost to an older transaction", detail={"age": PRIORITY})
    problem = validated("Problem", check_problem(post(api, f"{TXN_PATH}/statements", RUN), 409, "conflict"))
    assert (problem["age"], problem["retryable"]) == (PRIORITY, True)


def test_a_lost_statement_and_a_lost_commit_give_different_errors(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["run"] = Unavailable("the answer was lost: roll it back", retryable=False)
    cluster.responses["commit"] = OutcomeUnknown("the answer was lost", transaction=TXN)
    problem = check_problem(post(api, f"{TXN_PATH}/statements", RUN), 503, "unavailable")
    assert (problem["retryable"], problem["outcome"]) == (False, "did_not_happen")
    response = post(api, f"{TXN_PATH}/commit")
    check_problem(response, 504, "outcome_unknown")
    assert response["Location"] == TXN_PATH


def test_an_unknown_savepoint_gives_3b001(api: Any, cluster: FakeCluster) -> None:
    cluster.responses["rollback_to"] = BadRequest("there is none", sqlstate="3B001")
    assert check_problem(post(api, f"{TXN_PATH}/savepoints/b/rollback"), 400, "bad_request")["sqlstate"] == "3B001"


# -- permissions


def as_user(client: Any, group: str) -> Any:
    user = User.objects.create_user("bob")
    user.groups.set(Group.objects.filter(name=group))
    client.defaults["HTTP_AUTHORIZATION"] = f"Bearer {AuthToken.objects.create(user)[1]}"
    return client


def test_a_reader_may_not_use_interactive_transactions(client: Any, cluster: FakeCluster) -> None:
    api = as_user(client, "readers")
    check_problem(post(api, PATH, {"mode": "interactive"}), 403, "forbidden")
    for action, body in ACTIONS.items():
        check_problem(post(api, f"{TXN_PATH}/{action}", body), 403, "forbidden")
    assert cluster.calls == []


def test_a_writer_may_use_interactive_transactions(client: Any, cluster: FakeCluster) -> None:
    api = as_user(client, "writers")
    assert post(api, PATH, {"mode": "interactive"}).status_code == 201
    for action, body in ACTIONS.items():
        assert post(api, f"{TXN_PATH}/{action}", body).status_code == 200
    assert len(cluster.calls) == 6
