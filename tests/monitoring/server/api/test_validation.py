"""Every kind of invalid input is refused with an explanation. None is ignored, and none reaches the store."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import KEY, TXN, FakeCluster
from txstore.protocol.limits import MAX_MESSAGE_BYTES

PATH = "/api/v1/transactions"

NOT_JSON = {
    "empty": b"",
    "half": b'{"statements": [',
    "nan": b'{"statements": [{"sql": "SELECT $1", "params": [NaN]}]}',
    "infinity": b'{"statements": [{"sql": "SELECT $1", "params": [-Infinity]}]}',
    "key twice": b'{"timeout_ms": 1, "timeout_ms": 2, "statements": [{"sql": "SELECT 1"}]}',
    "key twice below": b'{"statements": [{"sql": "SELECT 1", "sql": "DELETE FROM t"}]}',
    "not utf-8": b'{"statements": [{"sql": "\xff"}]}',
    "utf-16": '{"statements": []}'.encode("utf-16"),
    "deep": b"[" * 100_000,
    "raw control character": b'{"statements": [{"sql": "a\nb"}]}',
    "two values": b"{} {}",
    "comment": b"{} // all",
}


@pytest.mark.parametrize("body", NOT_JSON.values(), ids=NOT_JSON.keys())
def test_a_body_that_is_not_one_json_value_is_refused(api: Any, cluster: FakeCluster, body: bytes) -> None:
    check_problem(api.generic("POST", PATH, body, content_type="application/json"), 400, "bad_request")
    assert cluster.calls == []


@pytest.mark.parametrize(
    "number",
    [b"1e400", b"-1e999", b"1" * 5000],
)
def test_a_number_that_no_type_holds_is_out_of_range(api: Any, cluster: FakeCluster, number: bytes) -> None:
    body = b'{"statements": [{"sql": "SELECT $1", "params": [' + number + b"]}]}"
    problem = check_problem(api.generic("POST", PATH, body, content_type="application/json"), 400, "bad_request")
    assert problem["sqlstate"] == "22003"


def statement(**fields: Any) -> dict[str, Any]:
    return {"statements": [{"sql": "SELECT 1"}, {"sql": "SELECT $1", "params": [1], **fields}]}


VALID = {"statements": [{"sql": "SELECT 1"}]}
MALFORMED: dict[str, Any] = {
    "a list": [VALID],
    "null": None,
    "a text": "SELECT 1",
    "nothing": {},
    "no statements": {"statements": []},
    "statements an object": {"statements": {"sql": "SELECT 1"}},
    "statement a text": {"statements": ["SELECT 1"]},
    "unknown field": {**VALID, "isolation": "serializable"},
    "timeout 0": {**VALID, "timeout_ms": 0},
    "timeout too long": {**VALID, "timeout_ms": 60_001},
    "timeout a text": {**VALID, "timeout_ms": "100"},
    "timeout a float": {**VALID, "timeout_ms": 1.0},
    "timeout true": {**VALID, "timeout_ms": True},
    "timeout null": {**VALID, "timeout_ms": None},
    "read_only a number": {**VALID, "read_only": 1},
    "another mode": {**VALID, "mode": "batch"},
    "mode a list": {**VALID, "mode": ["interactive"]},
    "mode null": {**VALID, "mode": None},
    "half a surrogate in a field's name": {**VALID, "\ud800": 1},
    "half a surrogate in as_of": {**VALID, "as_of": "\ud800"},
    "session_token with a newline": {**VALID, "session_token": "5\n"},
    "timeout beyond 64 bits": {**VALID, "timeout_ms": 2**70},
    "as_of a number": {**VALID, "as_of": 5},
    "as_of empty": {**VALID, "as_of": ""},
    "as_of null": {**VALID, "as_of": None},
    "max_staleness_ms 0": {**VALID, "max_staleness_ms": 0},
    "max_staleness_ms a text": {**VALID, "max_staleness_ms": "5"},
    "max_staleness_ms null": {**VALID, "max_staleness_ms": None},
    "max_staleness_ms of two hours": {**VALID, "max_staleness_ms": 7_200_000},
    "session_token a number": {**VALID, "session_token": 5},
    "session_token empty": {**VALID, "session_token": ""},
    "session_token null": {**VALID, "session_token": None},
    "session_token signed": {**VALID, "session_token": "+5"},
    "session_token of other digits": {**VALID, "session_token": "\u0665"},
    "session_token too large": {**VALID, "session_token": "9223372036854775808"},
}
WRONG_STATEMENT: dict[str, Any] = {
    "unknown statement field": statement(args=[]),
    "no sql": {"statements": [{"sql": "SELECT 1"}, {"params": []}]},
    "sql null": statement(sql=None),
    "sql blank": statement(sql="  \n"),
    "params a text": statement(params="1"),
    "params null": statement(params=None),
    "expect_rows negative": statement(expect_rows=-1),
    "expect_rows null": statement(expect_rows=None),
    "expect_rows true": statement(expect_rows=True),
}
WRONG_VALUE = {
    "deep list": (statement(params=[json.loads("[" * 101 + "]" * 101)]), "22P02"),
    "half a surrogate in a list": (statement(params=[["\ud800"]]), "22P02"),
    "nul in text": (statement(params=["a\0b"]), "22021"),
    "nul in sql": (statement(sql="SELECT '\0'"), "22021"),
    "nul in name": (statement(params={"a\0": 1}), "22021"),
    "half a surrogate in sql": (statement(sql="SELECT '\ud800'"), "22021"),
    "half a surrogate in a name": (statement(params={"\ud800": 1}), "22021"),
    "half a surrogate": (statement(params=["\ud800"]), "22021"),
}


@pytest.mark.parametrize("body", MALFORMED.values(), ids=MALFORMED.keys())
def test_a_malformed_request_is_refused(api: Any, cluster: FakeCluster, body: Any) -> None:
    problem = check_problem(api.post(PATH, body, content_type="application/json"), 400, "bad_request")
    assert problem["outcome"] == "did_not_happen"
    assert cluster.calls == []


@pytest.mark.parametrize("body", WRONG_STATEMENT.values(), ids=WRONG_STATEMENT.keys())
def test_a_malformed_statement_is_refused_with_its_index(api: Any, cluster: FakeCluster, body: Any) -> None:
    assert check_problem(api.post(PATH, body, content_type="application/json"), 400, "bad_request")["statement"] == 1
    assert cluster.calls == []


@pytest.mark.parametrize(("body", "sqlstate"), WRONG_VALUE.values(), ids=WRONG_VALUE.keys())
def test_a_value_that_cannot_be_sent_is_refused(api: Any, cluster: FakeCluster, body: Any, sqlstate: str) -> None:
    problem = check_problem(api.post(PATH, body, content_type="application/json"), 400, "bad_request")
    assert (problem["sqlstate"], problem["statement"]) == (sqlstate, 1)
    assert cluster.calls == []


@pytest.mark.parametrize("key", ["", "0197", KEY.replace("-", ""), f"{{{KEY}}}", KEY.replace("0", "x")])
def test_a_key_that_is_not_a_uuid_is_refused(api: Any, cluster: FakeCluster, key: str) -> None:
    response = api.post(PATH, VALID, content_type="application/json", HTTP_IDEMPOTENCY_KEY=key)
    assert "Idempotency-Key" in check_problem(response, 400, "bad_request")["detail"]
    assert cluster.calls == []


def test_a_key_is_refused_where_it_has_no_meaning(api: Any, cluster: FakeCluster) -> None:
    for method, path in (("get", PATH), ("get", f"{PATH}/{TXN}"), ("post", f"{PATH}/{TXN}/fence")):
        response = getattr(api, method)(path, HTTP_IDEMPOTENCY_KEY=KEY)
        assert "Idempotency-Key" in check_problem(response, 400, "bad_request")["detail"]
    assert cluster.calls == []


def test_a_query_parameter_is_refused_not_ignored(api: Any, cluster: FakeCluster) -> None:
    check_problem(api.get("/api/v1/cluster?wide=0"), 400, "bad_request")
    check_problem(api.post(f"{PATH}?timeout_ms=1", VALID, content_type="application/json"), 400, "bad_request")
    assert cluster.calls == []


def test_a_body_without_a_length_is_refused_not_ignored(api: Any, cluster: FakeCluster) -> None:
    response = api.generic("POST", f"{PATH}/{TXN}/fence", b"", HTTP_TRANSFER_ENCODING="chunked")
    assert "Content-Length" in check_problem(response, 400, "bad_request")["detail"]
    assert cluster.calls == []


def test_a_fence_takes_no_fields(api: Any, cluster: FakeCluster) -> None:
    for body in (b'{"timeout_ms": 1}', b"[]", b"null", b"0"):
        response = api.generic("POST", f"{PATH}/{TXN}/fence", body, content_type="application/json")
        check_problem(response, 400, "bad_request")
    assert cluster.calls == []


def test_too_many_statements_are_too_large(api: Any, cluster: FakeCluster) -> None:
    body = {"statements": [{"sql": "SELECT 1"}] * 1_001}
    check_problem(api.post(PATH, body, content_type="application/json"), 413, "too_large")
    assert cluster.calls == []


def test_only_strings_may_make_a_body_long(api: Any, cluster: FakeCluster) -> None:
    body = b'{"statements": [{"sql": "SELECT $1", "params": [["\\\\"%b]]}]}' % (b",0" * (3 << 20))
    check_problem(api.generic("POST", PATH, body, content_type="application/json"), 413, "too_large")


def test_a_body_over_the_limit_is_too_large_and_one_at_the_limit_is_read(api: Any, cluster: FakeCluster) -> None:
    limit = MAX_MESSAGE_BYTES
    frame = b'{"statements": [{"sql": "SELECT $1", "params": [""]}]}'
    body = frame.replace(b'""', b'"' + b"x" * (limit - len(frame)) + b'"')
    assert api.generic("POST", PATH, body, content_type="application/json").status_code == 200
    check_problem(api.generic("POST", PATH, body + b" ", content_type="application/json"), 413, "too_large")
