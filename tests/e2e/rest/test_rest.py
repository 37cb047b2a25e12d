"""Tests REST on a real cluster: money moves, wrong input changes nothing, and a lost majority is reported."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import pytest

from monitoring.checks.rules import TITLES
from tests.support.cluster import LocalCluster
from tests.support.rest import LONGEST_TIMEOUT_MS, PATH, ApiClient, ApiResponse, check_problem, transfer
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.protocol import ids
from txstore.protocol.limits import MAX_MESSAGE_BYTES

pytestmark = pytest.mark.smoke


ACCOUNTS = 12
BALANCE = 100
TOTAL = ACCOUNTS * BALANCE


@pytest.fixture(scope="module")
def bank(web: WebServer) -> ApiClient:
    """Creates 12 accounts across the shards, and returns a REST client."""
    api = ApiClient(web.address, web.token)
    create = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0), note TEXT)"
    created = api.transact((create, []))
    assert created.status == 200, created
    assert len(created.body["shards"]) == 7
    insert = "INSERT INTO accounts (id, balance, note) VALUES ($1, $2, $3)"
    filled = api.transact(*((insert, [number, BALANCE, f"note {number}"], 1) for number in range(1, ACCOUNTS + 1)))
    assert filled.status == 200, filled
    assert len(filled.body["shards"]) > 1
    return api


def balances(api: ApiClient) -> dict[int, int]:
    return dict(api.rows("SELECT id, balance FROM accounts"))


def test_the_elements_of_an_array_have_the_json_form_of_their_type(bank: ApiClient) -> None:
    arrays = {
        "'{{1,NULL},{9007199254740993,2}}'::bigint[]": [[1, None], ["9007199254740993", 2]],
        "'{NaN,-Infinity,0.5}'::float8[]": ["NaN", "-Infinity", 0.5],
        "'{1.50,NULL}'::numeric[]": ["1.50", None],
        "ARRAY['\\x00ff'::bytea]": ["AP8="],
        "'{2026-01-02 03:04+01,infinity}'::timestamptz[]": ["2026-01-02T02:04:00.000000Z", "infinity"],
        "'{}'::bytea[]": [],
        "NULL::bytea[]": None,
        "'[0:1]={7,8}'::bigint[]": [7, 8],
    }
    assert bank.rows(f"SELECT {', '.join(arrays)}") == [list(arrays.values())]


# -- what the README shows


@pytest.mark.long
def test_dbname_chooses_the_database(bank: ApiClient) -> None:
    def post(sql: str) -> Any:
        return bank.request("POST", f"{PATH}?dbname=other", json.dumps({"statements": [{"sql": sql}]}).encode()).body

    assert post("SELECT 1")["sqlstate"] == "3D000"
    bank.transact(("CREATE DATABASE other", []))
    created = post("CREATE TABLE accounts (name text)")
    bank.request("POST", "/api/v1/rows/accounts?dbname=other", b"name\nAnn\n", Content_Type="text/csv")
    assert post("TABLE accounts")["results"][0]["rows"] == [["Ann"]]
    (table,) = bank.request("GET", "/api/v1/tables?dbname=other").body["results"]
    assert (table["name"], len(table["columns"])) == ("accounts", 1)
    feed = bank.request("GET", f"/api/v1/changes/accounts?dbname=other&after={created['commit_ts']}")
    assert [each["after"] for each in feed.body["changes"]] == [{"name": "Ann"}]


def test_a_transfer_is_one_request(bank: ApiClient) -> None:
    before = balances(bank)
    response = bank.transact(*transfer(1, 2), timeout_ms=30_000)
    assert response.status == 200, response
    body = response.body
    assert (body["state"], body["attempts"]) == ("committed", 1)
    assert int(body["commit_ts"]) > 0
    assert 1 <= len(body["shards"]) <= 2
    assert body["results"] == [
        {"columns": [], "rows": [], "row_count": 1},
        {"columns": ["balance"], "rows": [[before[2] + 10]], "row_count": 1},
    ]
    assert balances(bank) == before | {1: before[1] - 10, 2: before[2] + 10}


def test_a_status_is_the_same_from_every_node_and_over_http(bank: ApiClient, local_cluster: LocalCluster) -> None:
    response = bank.transact(*transfer(3, 4)).body
    expected = {"id": response["id"], "state": "committed", "outcome": "happened", "commit_ts": response["commit_ts"]}
    assert bank.txn_status(response["id"]).body == {
        **expected,
        "reason": None,
        "transaction": None,
        "known_since": None,
    }
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            status = client.txn_status(response["id"])
            assert (status.state, str(status.commit_ts)) == ("committed", response["commit_ts"])


def test_a_fence_does_not_affect_a_committed_transaction(bank: ApiClient) -> None:
    response = bank.transact(*transfer(5, 6)).body
    fenced = bank.fence(response["id"])
    assert (fenced.status, fenced.body["state"], fenced.body["outcome"]) == (200, "committed", "happened")
    assert fenced.body["commit_ts"] == response["commit_ts"]


def with_key(api: ApiClient, key: str, *statements: tuple[Any, ...]) -> ApiResponse:
    listed = [dict(zip(("sql", "params", "expect_rows"), each, strict=False)) for each in statements]
    return api.request(
        "POST", PATH, json.dumps({"statements": listed, "timeout_ms": LONGEST_TIMEOUT_MS}).encode(), Idempotency_Key=key
    )


def test_under_one_key_a_request_happens_once_and_a_fenced_key_never(bank: ApiClient) -> None:
    key = str(uuid4())
    before = balances(bank)
    response = [with_key(bank, key, *transfer(7, 8)) for _ in range(3)]
    assert [(each.status, each.body.get("repeated", False)) for each in response] == [
        (200, False),
        (200, True),
        (200, True),
    ]
    assert len({each.body["id"] for each in response}) == 1
    assert response[2].body["results"] == response[0].body["results"]
    problem = check_problem(with_key(bank, key, *transfer(8, 7)), 422, "key_reused")
    assert problem["outcome"] == "did_not_happen"
    status = bank.txn_status(key.upper()).body
    assert (status["id"], status["state"], status["transaction"]) == (key, "committed", response[0].body["id"])
    assert bank.request("GET", f"{PATH}/{key}/trace").body["id"] == response[0].body["id"]
    assert balances(bank) == before | {7: before[7] - 10, 8: before[8] + 10}
    unused = str(uuid4())
    assert "known_since" in check_problem(bank.txn_status(unused), 404, "not_found")
    assert bank.fence(unused).body["state"] == "aborted"
    assert with_key(bank, unused, *transfer(7, 8)).status == 409
    assert balances(bank) == before | {7: before[7] - 10, 8: before[8] + 10}


@pytest.mark.parametrize("commit_group", ["c1", "c2", "s0", "s3"])
def test_an_unused_id_is_undecided_until_a_fence_aborts_it(bank: ApiClient, commit_group: str) -> None:
    real_id = ids.from_text(bank.transact(*transfer(5, 6)).body["id"])
    unused = ids.to_text(ids.new_txn_id(ids.time_of(real_id), 1, 1, 1 << 39, commit_group, real_id[22:]))
    assert bank.txn_status(unused).body["state"] == "undecided"
    for response in (bank.fence(unused), bank.txn_status(unused), bank.fence(unused)):
        assert (response.status, response.body["state"], response.body["outcome"]) == (200, "aborted", "did_not_happen")


def test_a_select_reads_all_shards_at_one_timestamp(bank: ApiClient) -> None:
    response = bank.transact(("SELECT count(*), sum(balance) FROM accounts", []), read_only=True)
    assert response.status == 200, response
    assert response.body["results"][0]["rows"] == [[ACCOUNTS, str(TOTAL)]]
    assert (response.body["commit_ts"], response.body["shards"]) == (None, [f"s{number}" for number in range(1, 7)])
    assert int(response.body["ts"]) > 0
    ordered = bank.rows("SELECT id, note FROM accounts WHERE balance >= $1 ORDER BY id DESC LIMIT 2", 0)
    assert ordered == [[ACCOUNTS, f"note {ACCOUNTS}"], [ACCOUNTS - 1, f"note {ACCOUNTS - 1}"]]


def test_a_select_without_a_table_is_answered(bank: ApiClient) -> None:
    assert bank.rows("SELECT 1 + 1") == [[2]]
    assert bank.rows("SELECT $1 + 1", 41) == [[42]]


@pytest.mark.long
def test_concurrent_transfers_keep_the_sum_for_every_reader(bank: ApiClient) -> None:
    stopping = threading.Event()
    sums: list[list[Any]] = []

    def read() -> None:
        while not stopping.is_set():
            sums.extend(bank.rows("SELECT count(*), sum(balance) FROM accounts"))

    reader = threading.Thread(target=read)
    reader.start()
    try:
        with ThreadPoolExecutor(8) as threads:
            moves = [(1 + n % ACCOUNTS, 1 + (n * 5 + 1) % ACCOUNTS) for n in range(80)]
            responses = list(threads.map(lambda move: bank.transact(*transfer(*move, 1)), moves))
    finally:
        stopping.set()
        reader.join()
    assert {response.status for response in responses} == {200}, [
        response for response in responses if response.status != 200
    ]
    assert sums
    assert set(map(tuple, sums)) == {(ACCOUNTS, str(TOTAL))}


# -- requests that must change nothing


def test_a_row_count_that_is_not_met_undoes_the_other_statements(bank: ApiClient) -> None:
    before = balances(bank)
    for steps in (transfer(1, 2, 1_000_000), list(reversed(transfer(1, 2, 1_000_000))), transfer(1, 999)):
        problem = check_problem(bank.transact(*steps), 409, "expectation_failed")
        assert problem["statement"] == (1 if steps[0][1][1] != 1 or steps[1][1][1] == 999 else 0)
        assert not problem["retryable"]
    assert balances(bank) == before


VALID_UPDATE = ("UPDATE accounts SET note = 'changed' WHERE id = 1", [], 1)


INSERT = "INSERT INTO accounts (id, balance, note) VALUES ($1, $2, $3)"
# Each case is (statement, parameters, HTTP status, code, SQLSTATE).
INVALID: dict[str, tuple[str, list[Any], int, str, str]] = {
    "no SQL": ("UPDAET accounts", [], 400, "bad_request", "42601"),
    "two statements in one": ("SELECT 1; SELECT 2", [], 400, "not_supported", "0A000"),
    "unknown table": ("DELETE FROM nowhere", [], 400, "bad_request", "42P01"),
    "unknown column": ("UPDATE accounts SET nope = 1", [], 400, "bad_request", "42703"),
    "a parameter is missing": ("DELETE FROM accounts WHERE id = $1", [], 400, "bad_request", "42P02"),
    "a text for a number": (INSERT, ["x", 1, "n"], 400, "bad_request", "22P02"),
    "a fraction for a number": (INSERT, [50, 1.5, "n"], 400, "bad_request", "22P02"),
    "a number for a text": (INSERT, [50, 1, 5], 400, "bad_request", "22P02"),
    "a boolean for a number": (INSERT, [50, True, "n"], 400, "bad_request", "22P02"),
    "a NUL in text": (INSERT, [50, 1, "a\0b"], 400, "bad_request", "22021"),
    "out of range on the wire": (INSERT, [50, 2**63, "n"], 400, "bad_request", "22003"),
    "out of range in the sum": (
        "UPDATE accounts SET balance = balance + $1",
        [2**63 - 1],
        400,
        "bad_request",
        "22003",
    ),
    "division by zero": ("UPDATE accounts SET balance = balance / 0", [], 400, "bad_request", "22012"),
    "transaction control": ("COMMIT", [], 400, "not_supported", "0A000"),
    "a refused verb": ("CLUSTER accounts", [], 400, "not_supported", "0A000"),
    "a table dropped among others": ("DROP TABLE accounts", [], 400, "not_supported", "25001"),
    "DDL among others": ("CREATE TABLE late (id INT PRIMARY KEY)", [], 400, "not_supported", "25001"),
    "the key exists": (INSERT, [2, 1, "n"], 409, "constraint", "23505"),
    "a check": ("UPDATE accounts SET balance = -1 WHERE id = 2", [], 409, "constraint", "23514"),
    "not null": (INSERT, [50, None, "n"], 409, "constraint", "23502"),
}


@pytest.mark.parametrize(("sql", "params", "status", "code", "sqlstate"), INVALID.values(), ids=INVALID.keys())
def test_a_wrong_statement_undoes_the_right_one_before_it(
    bank: ApiClient, sql: str, params: list[Any], status: int, code: str, sqlstate: str
) -> None:
    before = bank.rows("SELECT * FROM accounts ORDER BY id")
    problem = check_problem(bank.transact(VALID_UPDATE, (sql, params)), status, code, sqlstate)
    assert problem["statement"] == 1
    assert bank.rows("SELECT * FROM accounts ORDER BY id") == before
    assert check_problem(bank.transact(("SELECT * FROM late", [])), 400, "bad_request", "42P01")


def test_creating_a_table_twice_is_refused_and_keeps_the_first(bank: ApiClient) -> None:
    again = bank.transact(("CREATE TABLE accounts (id INT PRIMARY KEY)", []))
    check_problem(again, 400, "bad_request", "42P07")
    assert bank.rows("SELECT count(*) FROM accounts") == [[ACCOUNTS]]


def test_a_read_only_request_does_not_write(bank: ApiClient) -> None:
    before = balances(bank)
    check_problem(bank.transact(("UPDATE accounts SET balance = 0", []), read_only=True), 400, "bad_request", "25006")
    assert balances(bank) == before


BODIES: dict[str, tuple[bytes, int, str]] = {
    "not JSON": (b'{"statements": [', 400, "bad_request"),
    "empty": (b"", 400, "bad_request"),
    "not UTF-8": (b'{"statements": [{"sql": "\xff"}]}', 400, "bad_request"),
    "NaN": (b'{"statements": [{"sql": "SELECT $1", "params": [NaN]}]}', 400, "bad_request"),
    "no statements": (b'{"statements": []}', 400, "bad_request"),
    "unknown field": (b'{"statements": [{"sql": "DELETE FROM accounts"}], "dry_run": true}', 400, "bad_request"),
    "old and written": (
        b'{"statements": [{"sql": "DELETE FROM accounts"}], "max_staleness_ms": 5}',
        400,
        "bad_request",
    ),
    "interactive and read-only": (b'{"mode": "interactive", "read_only": true}', 400, "bad_request"),
    "another mode": (b'{"mode": "batch", "statements": [{"sql": "DELETE FROM accounts"}]}', 400, "bad_request"),
    "no time": (b'{"statements": [{"sql": "DELETE FROM accounts"}], "timeout_ms": 0}', 400, "bad_request"),
    "too many statements": (
        json.dumps({"statements": [{"sql": "DELETE FROM accounts"}] * 1_001}).encode(),
        413,
        "too_large",
    ),
    "too many bytes": (
        b'{"statements": [{"sql": "DELETE FROM accounts"}], "x": "' + b"x" * MAX_MESSAGE_BYTES + b'"}',
        413,
        "too_large",
    ),
}


@pytest.mark.parametrize(("body", "status", "code"), BODIES.values(), ids=BODIES.keys())
def test_a_malformed_body_changes_nothing(bank: ApiClient, body: bytes, status: int, code: str) -> None:
    before = balances(bank)
    check_problem(bank.request("POST", PATH, body), status, code)
    assert balances(bank) == before


def test_headers_and_paths_that_are_not_known_are_refused(bank: ApiClient) -> None:
    before = balances(bank)
    body = b'{"statements": [{"sql": "DELETE FROM accounts"}]}'
    check_problem(bank.request("POST", PATH, body, Content_Type="text/plain"), 415, "unsupported_media_type")
    check_problem(bank.request("POST", PATH, body, Idempotency_Key="0197"), 400, "bad_request")
    check_problem(bank.request("POST", f"{PATH}?dry_run=1", body), 400, "bad_request")
    check_problem(bank.request("DELETE", PATH), 405, "method_not_allowed")
    check_problem(bank.request("GET", "/api/v1/nothing"), 404, "not_found")
    assert balances(bank) == before


@pytest.mark.parametrize("header", ["", "Bearer wrong", "Bearer", "Basic eDp5", "Bearer é"])
def test_every_request_needs_a_valid_token(bank: ApiClient, header: str) -> None:
    before = balances(bank)
    body = b'{"statements": [{"sql": "DELETE FROM accounts"}]}'
    for method, path in (
        ("POST", PATH),
        ("GET", f"{PATH}/t1"),
        ("POST", f"{PATH}/t1/fence"),
        ("GET", "/api/v1/cluster"),
    ):
        response = bank.request(method, path, body, Authorization=header)
        check_problem(response, 401, "unauthenticated")
        assert response.headers["www-authenticate"].startswith("Bearer")
    assert balances(bank) == before


def test_a_malformed_or_foreign_id_is_not_found(bank: ApiClient) -> None:
    foreign = ids.to_text(ids.new_txn_id(1 << 20, 1, 1, 1, "c1", b"another cluster!"))
    for text in ("t1", "nonsense", "t" + "a" * 500, foreign):
        check_problem(bank.txn_status(text), 404, "not_found")
        check_problem(bank.fence(text), 404, "not_found")


# -- health


def test_readiness_needs_no_token_and_names_only_the_checks(web: WebServer, bank: ApiClient) -> None:
    anonymous = ApiClient(web.address, "")
    assert anonymous.request("GET", "/healthz")[::2] == (200, "ok\n")
    ready = eventually(lambda: (response := anonymous.request("GET", "/readyz")).status == 200 and response)
    lines = [line.split("\t") for line in ready.body.splitlines()]
    assert lines[0][1] == "ready"
    assert {name for _, name in lines[1:]} == TITLES.keys() - {"self_check"}


def test_the_cluster_is_shown(bank: ApiClient) -> None:
    def complete_report() -> dict[str, Any]:
        body = bank.request("GET", "/api/v1/cluster").body
        return body if all(node["up"] for node in body["nodes"]) else {}

    cluster = eventually(complete_report)
    assert [node["name"] for node in cluster["nodes"] if node["up"]] == ["n1", "n2", "n3"]
    assert len(cluster["groups"]) == 10
    assert all(len(group["replicas"]) == 3 for group in cluster["groups"])


# -- a lost majority


def move(api: ApiClient, number: int) -> ApiResponse:
    """Runs a transfer that also inserts its number."""
    insert = ("INSERT INTO moves (id) VALUES ($1)", [number], 1)
    return api.transact(insert, *transfer(1 + number % ACCOUNTS, 1 + (number + 1) % ACCOUNTS, 1), timeout_ms=2_000)


def outcome_of(api: ApiClient, response: ApiResponse) -> str:
    """Returns "committed", "aborted", or "" if there is no id. After a 504 it fences the transaction at Location."""
    if response.status == 200:
        return "committed"
    if response.status != 504:
        assert (response.status, response.body["code"]) in ((503, "unavailable"), (409, "conflict")), response
        check_problem(response, response.status, response.body["code"])
        return "aborted"
    body = check_problem(response, 504, "outcome_unknown")
    if "location" not in response.headers:
        assert "transaction" not in body
        return ""
    assert response.headers["location"] == f"{PATH}/{body['transaction']}"
    fenced = api.request("POST", response.headers["location"] + "/fence")
    lookup = api.request("GET", response.headers["location"])
    assert fenced.status == lookup.status == 200, (fenced, lookup)
    assert lookup.body["state"] == fenced.body["state"]
    assert lookup.body["state"] in ("committed", "aborted")
    return str(lookup.body["state"])


@pytest.mark.long
def test_without_a_majority_nothing_is_claimed_and_afterwards_every_status_is_known(
    bank: ApiClient, local_cluster: LocalCluster
) -> None:
    assert bank.transact(("CREATE TABLE moves (id BIGINT PRIMARY KEY)", [])).status == 200
    txn_id = bank.transact(*transfer(1, 2)).body["id"]
    try:
        local_cluster.restart_s = None
        is_killed = threading.Event()
        responses: dict[int, ApiResponse] = {}

        def work(thread: int) -> None:
            number = thread * 1_000
            while not is_killed.is_set():
                number += 1
                responses[number] = move(bank, number)
            responses[number + 1] = move(bank, number + 1)

        with ThreadPoolExecutor(9) as threads:
            workers = [threads.submit(work, thread) for thread in range(8)]
            eventually(lambda: len(responses) > 40)
            for node in (2, 3):
                local_cluster.kill(node)
            is_killed.set()
            lost = threads.submit(bank.txn_status, txn_id)
            for worker in workers:
                worker.result()
        assert any(response.status == 503 for response in responses.values())
        check_problem(lost.result(), 504, "outcome_unknown", "08007")
        assert lost.result().headers["location"] == f"{PATH}/{txn_id}"
        ready = bank.request("GET", "/readyz")
        assert ready.status == 503
        assert ready.body.startswith("fail\tnot ready\nfail\tnode_answers\nfail\tgroup_leader\n")
        assert bank.request("GET", "/healthz").status == 200
        check_problem(bank.transact(("SELECT sum(balance) FROM accounts", []), timeout_ms=500), 503, "unavailable")
    finally:
        local_cluster.restart_s = 0.0
    local_cluster.wait_ready()
    eventually(lambda: bank.request("GET", "/readyz").status == 200)
    outcomes = {number: outcome_of(bank, response) for number, response in responses.items()}
    done = {number for (number,) in bank.rows("SELECT id FROM moves")}
    assert {number for number, outcome in outcomes.items() if outcome == "committed"} <= done
    assert {number for number, outcome in outcomes.items() if outcome == "aborted"}.isdisjoint(done)
    assert bank.rows("SELECT count(*), sum(balance) FROM accounts") == [[ACCOUNTS, str(TOTAL)]]
    assert bank.txn_status(txn_id).body["state"] == "committed"
    assert bank.transact(*transfer(1, 2)).status == 200
