"""Tests REST transactions over registered databases, with two PostgreSQL servers, a cluster and its web server."""

from __future__ import annotations

import html
import http.client
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import psycopg
import pytest

from tests.support.cluster import ROOT, LocalCluster
from tests.support.external_databases import PASSWORD, DatabaseTestbed, add, admin_form, send, start_server
from tests.support.rest import PATH, ApiClient, check_problem
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.atomic import barrier, commands
from txstore.atomic.databases import IDENTITY


@pytest.fixture(scope="module")
def testbed(web: WebServer) -> Iterator[DatabaseTestbed]:
    testbed = DatabaseTestbed(web)
    try:
        create = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))"
        assert send(testbed.apis["admin"], {"sql": create}).status == 200
        insert = f"INSERT INTO accounts VALUES {', '.join(f'({id}, 100)' for id in range(1, 51))}"
        assert send(testbed.apis["admin"], {"sql": insert}).status == 200
        yield testbed
    finally:
        testbed.end()


@pytest.fixture
def alice(testbed: DatabaseTestbed) -> ApiClient:
    return testbed.apis["alice"]


def test_the_openapi_example_works(testbed: DatabaseTestbed) -> None:
    response = testbed.apis["admin"].request("GET", "/api/schema/").body
    content = response["paths"][PATH]["post"]["requestBody"]["content"]["application/json"]
    examples = [each["value"] for each in content["examples"].values()]
    (example,) = [each for each in examples if any("database" in one for one in each.get("statements", ()))]
    assert send(testbed.apis["admin"], *example["statements"]).status == 200
    # Restores the balances for the other tests.
    assert send(testbed.apis["admin"], add(10, 1, "billing"), add(-10, 1)).status == 200


def store_balance(api: ApiClient, account: int) -> int:
    return int(api.rows("SELECT balance FROM accounts WHERE id = $1", account)[0][0])


def test_money_moves_between_two_databases_and_a_table_of_the_store(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    response = send(alice, add(-10, 1, "billing"), add(4, 1), add(6, 1, "shipping"))
    assert response.status == 200, response
    assert [result["rows"] for result in response.body["results"]] == [[[90]], [[104]], [[106]]]
    assert alice.txn_status(response.body["id"]).body["state"] == "committed"
    assert (testbed.balance("billing", 1), store_balance(alice, 1), testbed.balance("shipping", 1)) == (90, 104, 106)
    assert testbed.count_prepared() == 0


# -- all or nothing


@pytest.mark.parametrize(
    ("statement", "code", "sqlstate", "index", "database"),
    [
        (add(-1000, 2), "constraint", "23514", 1, None),
        (add(1, 999), "expectation_failed", "02000", 1, None),
        (add(-1000, 2, "shipping"), "constraint", "23514", 1, "shipping"),
        (add(1, 999, "shipping"), "expectation_failed", "02000", 1, "shipping"),
        ({"database": "shipping", "sql": "SELECT nothing FROM accounts"}, "bad_request", "42703", 1, "shipping"),
        ({"database": "shipping", "sql": "DELETE FROM pg_class"}, "bad_request", "42501", 1, "shipping"),
        ({"sql": "DELETE FROM txstore_decisions"}, "bad_request", "42501", None, None),
    ],
)
def test_a_refusal_by_one_participant_aborts_all(
    testbed: DatabaseTestbed,
    alice: ApiClient,
    statement: dict[str, object],
    code: str,
    sqlstate: str,
    index: int | None,
    database: str | None,
) -> None:
    response = send(alice, add(-10, 2, "billing"), statement, add(10, 2))
    problem = check_problem(response, 400 if code == "bad_request" else 409, code, sqlstate)
    assert (problem.get("statement"), problem.get("database")) == (index, database)
    assert (testbed.balance("billing", 2), store_balance(alice, 2), testbed.balance("shipping", 2)) == (100, 100, 100)
    assert testbed.count_prepared() == 0


@pytest.mark.long
def test_many_transfers_at_once_keep_the_sum_whatever_their_order(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    """They lock two rows in opposite orders, in databases that do not see each other's locks."""

    def transfer(number: int) -> int:
        databases = ["billing", "shipping"] if number % 2 else ["shipping", "billing"]
        return send(alice, add(-1, 3, databases[0]), add(1, 3, databases[1]), timeout_ms=30_000).status

    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(transfer, range(12))) == {200}
    assert (testbed.balance("billing", 3), testbed.balance("shipping", 3)) == (100, 100)


# -- keys


@pytest.mark.parametrize("others", [[], [add(1, 4)], [add(1, 4, "shipping")]])
def test_a_request_with_a_key_happens_once_and_a_repeat_gets_the_first_outcome(
    testbed: DatabaseTestbed, alice: ApiClient, others: list[dict[str, object]]
) -> None:
    key = str(uuid4())
    before = testbed.balance("billing", 4)
    response = [send(alice, *others, add(-1, 4, "billing"), key=key) for _ in range(3)]
    assert [(each.status, each.body.get("repeated", False)) for each in response] == [
        (200, False),
        (200, True),
        (200, True),
    ]
    assert response[0].body["results"] == response[1].body["results"] == response[2].body["results"]
    assert response[0].body["results"][-1]["rows"] == [[before - 1]]
    assert testbed.balance("billing", 4) == before - 1
    assert alice.txn_status(key).body["transaction"] == response[0].body["id"]
    check_problem(send(alice, *others, add(-2, 4, "billing"), key=key), 422, "key_reused")
    assert testbed.balance("billing", 4) == before - 1


STORE_KEY = """
from django.contrib.auth.models import User
from txstore.protocol.requests import Request, Statement
from monitoring.server.databases import transaction
transaction.digest_of = lambda _: {digest!r}
request = Request([Statement("SELECT 'first'")], key={key!r}, timeout_ms=60_000)
transaction.transact(User.objects.get(username="alice"), request, ["billing"])
"""


@pytest.mark.parametrize(
    "digest", ["a9d028f1d1493f4c7f37df608a9e1899", "7d87e01a81e4f5401f8ae0ad4636ce79"], ids=["0.4.0", "0.5.0"]
)
def test_a_key_of_an_earlier_release_is_recognized(testbed: DatabaseTestbed, alice: ApiClient, digest: str) -> None:
    """That release has computed `digest` for this statement."""
    statement = {"database": "billing", "sql": "SELECT $1::float8", "params": [1.5]}
    key = str(uuid4())
    testbed.web.manage("shell", "-c", STORE_KEY.format(digest=digest, key=key))
    response = send(alice, statement, key=key)
    assert (response.body.get("repeated"), response.body["results"][0]["rows"]) == (True, [["first"]]), response
    check_problem(send(alice, statement | {"params": [2.5]}, key=key), 422, "key_reused")


def test_a_repeat_returns_json_that_python_cannot_decode(alice: ApiClient) -> None:
    key = str(uuid4())
    sql = """SELECT '[1e999, "\\ud800"]'::json"""
    response = [send(alice, {"database": "billing", "sql": sql}, key=key) for _ in range(2)]
    assert [each.status for each in response] == [200, 200], response
    assert response[0].body["results"] == response[1].body["results"]


def test_only_one_of_several_concurrent_requests_with_the_same_key_happens(
    testbed: DatabaseTestbed, alice: ApiClient
) -> None:
    for _ in range(5):
        key = str(uuid4())
        before = testbed.balance("billing", 5)
        with ThreadPoolExecutor(4) as threads:
            response = list(threads.map(lambda _, key=key: send(alice, add(-1, 5, "billing"), key=key), range(4)))
        assert [each.status for each in response] == [200] * 4, response
        assert sorted(each.body.get("repeated", False) for each in response) == [False, True, True, True]
        assert len({each.body["id"] for each in response}) == 1
        assert testbed.balance("billing", 5) == before - 1
    assert testbed.count_prepared() == 0


def test_under_a_fenced_key_nothing_happens(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    key = str(uuid4())
    before = testbed.balance("billing", 6)
    assert alice.fence(key).body["state"] == "aborted"
    check_problem(send(alice, add(-1, 6, "billing"), key=key), 409, "aborted")
    assert testbed.balance("billing", 6) == before


# -- who may do what


def test_a_forbidden_database_looks_like_a_missing_one(testbed: DatabaseTestbed) -> None:
    mallory = testbed.apis["mallory"]
    forbidden = check_problem(send(mallory, add(1, 7, "billing")), 400, "bad_request", "3D000")
    unknown = check_problem(send(mallory, add(1, 7, "nowhere")), 400, "bad_request", "3D000")
    assert forbidden["detail"].replace("billing", "nowhere") == unknown["detail"]
    assert send(testbed.apis["admin"], add(0, 7, "billing")).status == 200, "a superuser may use all"
    assert testbed.balance("billing", 7) == 100


def test_a_database_that_is_only_locked_takes_part(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    lock = {"database": "billing", "sql": "SELECT pg_advisory_xact_lock(7)"}
    response = send(alice, lock, add(0, 8, "shipping"))
    assert alice.txn_status(response.body["id"]).body["state"] == "committed"  # only a decision has an id
    assert send(testbed.apis["rita"], lock, {"sql": "SELECT 1"}).status == 200
    assert testbed.count_prepared() == 0


def test_a_reader_can_only_read(testbed: DatabaseTestbed) -> None:
    rita = testbed.apis["rita"]
    read = {"database": "billing", "sql": "SELECT balance FROM accounts WHERE id = 8"}
    response = send(rita, read, {"sql": "SELECT balance FROM accounts WHERE id = 8"})
    assert [each["rows"] for each in response.body["results"]] == [[[100]], [[100]]], response
    key = str(uuid4())
    assert [send(rita, read, key=key).body["results"][0]["rows"] for _ in range(2)] == [[[100]], [[100]]]
    check_problem(send(rita, add(1, 8, "billing")), 403, "forbidden", "42501")
    escape = {"database": "billing", "sql": "SELECT set_config('transaction_read_only', 'off', true)"}
    assert send(rita, escape, add(1, 8, "billing")).status in (400, 403)
    assert testbed.balance("billing", 8) == 100


@pytest.mark.parametrize(
    "sql",
    [
        "COMMIT", "/* SELECT */ COMMIT", "-- SELECT\nCOMMIT", "/* /* */ SELECT */ COMMIT", "; COMMIT", "ROLLBACK",
        "BEGIN", "SELECT 1; COMMIT", "UPDATE accounts SET balance = 0; COMMIT; SELECT 1", "END",
        "PREPARE TRANSACTION 'mine'",
        "SET SESSION AUTHORIZATION postgres", "COPY accounts TO STDOUT", "DO $$ BEGIN COMMIT; END $$", "(COMMIT)",
        "CALL ends()",
        "--\rCOMMIT /*\nSELECT */",  # for PostgreSQL a comment ends at \r, too
    ],
)  # fmt: skip
def test_no_statement_ends_the_transaction(testbed: DatabaseTestbed, alice: ApiClient, sql: str) -> None:
    create = "CREATE OR REPLACE PROCEDURE ends() LANGUAGE plpgsql AS 'BEGIN COMMIT; END'"
    testbed.query("billing", create)
    response = send(alice, add(-1, 9, "billing"), {"database": "billing", "sql": sql}, add(1, 9, "shipping"))
    assert (response.status, response.body["statement"], response.body["outcome"]) == (400, 1, "did_not_happen"), (
        response
    )
    assert (testbed.balance("billing", 9), testbed.balance("shipping", 9)) == (100, 100)


# -- values, limits and secrets


def test_values_go_in_and_out_as_the_table_of_the_api_says(alice: ApiClient) -> None:
    types = [
        "int",
        "bigint",
        "numeric(9,2)",
        "float8",
        "boolean",
        "text",
        "bytea",
        "uuid",
        "timestamptz",
        "jsonb",
        "date",
        "int[]",
    ]
    values = [1, "9007199254740993", "1.50", 0.5, True, "ü", "AAE=", str(uuid4()), "2026-01-31T13:00:00+01:00",
              '{"a": [1, null]}', "2026-01-31", "{1,2}"]  # fmt: skip
    sql = "SELECT " + ", ".join(f"${at}::{type}" for at, type in enumerate(types, 1))
    response = send(alice, {"database": "billing", "sql": sql, "params": values})
    expected = [*values[:8], "2026-01-31T12:00:00.000000Z", {"a": [1, None]}, *values[10:]]
    assert response.body["results"][0]["rows"] == [expected], response
    nothing = send(alice, {"database": "billing", "sql": sql, "params": [None] * len(types)})
    assert nothing.body["results"][0]["rows"] == [[None] * len(types)]
    odd = "SELECT 'NaN'::float8, 'infinity'::timestamptz, ''::bytea, 7::smallint"
    assert send(alice, {"database": "billing", "sql": odd}).body["results"][0]["rows"] == [["NaN", "infinity", "", 7]]
    wrong = {"database": "billing", "sql": "SELECT $1::bytea", "params": ["no base64"]}
    check_problem(send(alice, wrong), 400, "bad_request", "22P02")


def test_values_do_not_depend_on_the_output_settings_of_the_database(
    testbed: DatabaseTestbed, alice: ApiClient
) -> None:
    settings = "bytea_output = escape", "extra_float_digits = -9", "DateStyle = 'SQL, DMY'", "client_encoding = LATIN1"
    values = {
        "'cafe42'::bytea": "Y2FmZTQy",
        r"'\x005cff'::bytea": "AFz/",
        "0.1::float8 + 0.2": 0.30000000000000004,
        "1.2345678::real": 1.2345678,
        "'2026-02-01 12:00+00'::timestamptz": "2026-02-01T12:00:00.000000Z",
        "'01/02/2026'::date": "2026-02-01",
        "'ü€'": "ü€",
    }
    with psycopg.connect(testbed.servers["billing"].address, autocommit=True) as owner:
        try:
            for setting in settings:
                owner.execute(f"ALTER DATABASE postgres SET {setting}")
            response = send(alice, {"database": "billing", "sql": f"SELECT {', '.join(values)}"})
        finally:
            owner.execute("ALTER DATABASE postgres RESET ALL")
    assert response.body["results"][0]["rows"] == [list(values.values())], response


@pytest.mark.long
def test_a_result_that_is_too_large_is_refused(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    wide = {"database": "billing", "sql": "SELECT repeat('x', 1000000) FROM generate_series(1, 100)"}
    long = {"database": "billing", "sql": "SELECT id FROM generate_series(1, 10000000) id"}
    for statement in (wide, long):
        problem = check_problem(send(alice, add(1, 10, "shipping"), statement), 413, "too_large")
        assert (problem["statement"], problem["database"]) == (1, "billing")
    assert testbed.balance("shipping", 10) == 100


@pytest.mark.long
def test_statements_and_lock_waits_end_at_the_requests_timeout(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    slow = {"database": "billing", "sql": "SELECT pg_sleep(8)"}  # the default timeout would let it finish
    problem = check_problem(send(alice, slow, timeout_ms=4_000), 503, "unavailable", "57014")
    assert (problem["statement"], problem["database"]) == (0, "billing")
    with psycopg.connect(testbed.servers["billing"].address) as other:
        other.execute("UPDATE accounts SET balance = 1 WHERE id = 11")
        check_problem(send(alice, add(1, 11, "billing"), timeout_ms=4_000), 409, "lock_not_available", "55P03")
        other.rollback()


def test_a_statement_ends_when_its_caller_hangs_up(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    running = "SELECT count(*) FROM pg_stat_activity WHERE query ~ 'pg_sleep.25' AND pid != pg_backend_pid()"
    testbed.query("billing", "CREATE SEQUENCE finished; GRANT ALL ON finished TO PUBLIC")
    slow = {"database": "billing", "sql": "SELECT nextval('finished') FROM pg_sleep(25)"}
    body = json.dumps({"statements": [add(1, 17, "billing"), slow], "timeout_ms": 30_000}).encode()
    headers = {"Authorization": f"Bearer {alice.token}", "Content-Type": "application/json"}
    caller = http.client.HTTPConnection(alice.address)
    caller.request("POST", PATH, body, headers)
    eventually(lambda: testbed.query("billing", running) == [(1,)])
    caller.close()
    eventually(lambda: testbed.query("billing", running) == [(0,)])
    assert testbed.query("billing", "SELECT is_called FROM finished") == [(False,)]
    assert testbed.balance("billing", 17) == 100


def test_no_answer_no_page_and_no_log_has_the_password(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    """This also holds when the server rejects the password or is unreachable."""
    list_page = testbed.admin.get("/admin/databases/database/")
    path = re.search(r"/admin/databases/database/\d+/change/", list_page)
    assert path
    change = {
        **admin_form("billing", testbed.servers["billing"], [testbed.ids["alice"], testbed.ids["rita"]]),
        "password": "",
    }
    pages = [list_page, testbed.admin.get(path[0]), testbed.admin.post(path[0], change | {"port": "x"})]
    pages += [testbed.admin.post(path[0], change), testbed.admin.get(path[0].replace("change", "history"))]
    assert "Changed" not in pages[2]
    assert send(alice, add(0, 12, "billing")).status == 200, "an empty field keeps the password"
    testbed.register("refused", testbed.servers["billing"], password="wrong " + PASSWORD)
    testbed.register("gone", testbed.servers["billing"], port=1)
    for name in ("refused", "gone"):
        problem = check_problem(send(alice, add(0, 12, name)), 503, "unavailable", "08001")
        assert problem["database"] == name
        assert "127.0.0.1" not in str(problem)
        assert '"app"' not in problem["detail"]
        pages.append(str(problem))
    logs = [file.read_text() for file in testbed.web.log.parent.iterdir() if file.is_file()]
    assert any("password authentication failed" in log for log in logs)
    for text in (*pages, *logs, testbed.web.manage("dumpdata", "databases", "admin")):
        assert PASSWORD not in text
        assert json.dumps(PASSWORD)[1:-1] not in text
        assert html.escape(PASSWORD) not in text


@pytest.mark.alone
def test_a_database_that_does_not_answer_holds_nobody_else_up(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    with socket.socket() as silent:  # accepts connections but never answers
        silent.bind(("127.0.0.1", 0))
        silent.listen(100)
        testbed.register("silent", testbed.servers["billing"], port=silent.getsockname()[1])
        with ThreadPoolExecutor(12) as threads:
            began = time.monotonic()
            lost = [threads.submit(send, alice, add(0, 13, "silent")) for _ in range(24)]
            for _ in range(10):
                sent_at = time.monotonic()
                assert send(alice, add(0, 13, "billing")).status == 200
                assert time.monotonic() - sent_at < 2
            assert {response.result().status for response in lost} == {503}
            assert time.monotonic() - began < 15


def test_an_abandoned_prepared_transaction_is_resolved(
    testbed: DatabaseTestbed, web: WebServer, local_cluster: LocalCluster
) -> None:
    cluster = local_cluster.status()["cluster_id"]
    with psycopg.connect(
        testbed.servers["billing"].address.replace("user=postgres", "user=app"), password=PASSWORD
    ) as connection:
        connection.execute("UPDATE accounts SET balance = 0 WHERE id = 14")
        prepared = connection.execute(f"PREPARE TRANSACTION 'txstore:{cluster}:{uuid4()}:{uuid4()}:0'")
        assert prepared.statusmessage == "PREPARE TRANSACTION"
        connection.commit()
    eventually(lambda: testbed.count_prepared() == 0)
    assert testbed.balance("billing", 14) == 100


@pytest.mark.long
def test_a_request_with_a_lock_does_not_pass_a_commit_that_is_half_done(
    testbed: DatabaseTestbed, alice: ApiClient
) -> None:
    [(billing, xid)] = testbed.query("billing", f"SELECT {IDENTITY}, pg_current_xact_id()::text")
    sibling_lock = commands.SIBLING_LOCK.format(*barrier.sibling_key(commands.Effects(billing, xid=int(xid))))
    statements = add(0, 14, "billing"), add(0, 14, "shipping")
    with psycopg.connect(testbed.servers["shipping"].address, autocommit=True) as other:
        other.execute(f"BEGIN; SELECT {sibling_lock}; PREPARE TRANSACTION 'txstore:elsewhere'")
        response = send(alice, *statements, timeout_ms=5_000)
        other.execute("COMMIT PREPARED 'txstore:elsewhere'")
    assert (response.body["sqlstate"], response.body["statement"], response.body["database"]) == (
        "55P03",
        1,
        "shipping",
    )
    assert send(alice, *statements).status == 200


@pytest.mark.long
def test_a_database_that_allows_no_prepared_transactions_gets_a_helpful_error(
    testbed: DatabaseTestbed, alice: ApiClient
) -> None:
    no_2pc = start_server()
    try:
        testbed.register("small", no_2pc)
        assert send(alice, add(1, 15, "small")).status == 200, "alone it needs none"
        problem = check_problem(send(alice, add(1, 15, "small"), add(1, 15, "billing")), 400, "bad_request")
        assert "`max_prepared_transactions = 100`" in problem["detail"]
        assert "the database small has" in problem["detail"]
    finally:
        no_2pc.end()
    assert testbed.balance("billing", 15) == 100


@pytest.mark.long
def test_a_changed_registration_applies_at_once(testbed: DatabaseTestbed, alice: ApiClient) -> None:
    testbed.register("moving", testbed.servers["billing"])
    assert send(alice, add(1, 16, "moving")).status == 200
    (number,) = re.findall(r"/database/(\d+)/change/[^>]*>moving<", testbed.admin.get("/admin/databases/database/"))
    new_form = admin_form("moving", testbed.servers["shipping"], [testbed.ids["alice"]])
    refused = testbed.admin.post(f"/admin/databases/database/{number}/change/", new_form | {"password": ""})
    assert "Another server gets the password" in refused
    testbed.admin.post(f"/admin/databases/database/{number}/change/", new_form)
    assert send(alice, add(1, 16, "moving")).status == 200
    assert (testbed.balance("billing", 16), testbed.balance("shipping", 16)) == (101, 101)
    testbed.admin.post(f"/admin/databases/database/{number}/delete/", {"post": "yes"})
    check_problem(send(alice, add(1, 16, "moving")), 400, "bad_request", "3D000")
    time.sleep(5)  # so that the web server has forgotten it
    testbed.register("moving", testbed.servers["billing"])
    assert {send(alice, add(1, 16, "moving")).status for _ in range(9)} == {200}
    assert (testbed.balance("billing", 16), testbed.balance("shipping", 16)) == (110, 101)


# -- what the health check says

HEALTH_CHECK = """
from monitoring.collect import databases
from monitoring.checks.rules import DatabasesCheck
for each in DatabasesCheck().evaluate(databases(), {}):
    print(each.subject, each.state, each.message, sep="|")
"""
SYSTEM_CHECK = """
import sys, django
from django.conf import settings
from django.core.management import call_command
host, port, user, name = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "PORT": port, "USER": user, "NAME": name}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["txstore.atomic"])
django.setup()
call_command("check", databases=["default"])
"""


@pytest.mark.long
def test_the_health_check_and_djangos_system_check_agree(testbed: DatabaseTestbed, web: WebServer) -> None:
    no_2pc = start_server()
    try:
        testbed.register("bare", no_2pc)
        output = web.manage("shell", "--verbosity", "0", "-c", HEALTH_CHECK).splitlines()
        found = {name: (state, message) for name, state, message in (line.split("|") for line in output)}
        assert found["billing"][0] == "ok"
        assert found["bare"][0] == "fail"
        assert "set `max_prepared_transactions = 100` in its postgresql.conf" in found["bare"][1]
        command = [sys.executable, "-c", SYSTEM_CHECK, *(part.split("=")[1] for part in no_2pc.address.split())]
        response = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stderr
        assert found["bare"][1].removeprefix("bare") in response
    finally:
        no_2pc.end()
    output = web.manage("shell", "--verbosity", "0", "-c", HEALTH_CHECK).splitlines()
    (gone,) = [line for line in output if line.startswith("bare|")]
    assert gone == "bare|fail|bare cannot be reached: Connection refused"
