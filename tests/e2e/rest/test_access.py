"""Tests users, groups and the life cycle of tokens on a real cluster and web server."""

from __future__ import annotations

import json
import stat
from collections.abc import Iterator
from uuid import uuid4

import pytest

from tests.support.cluster import LocalCluster
from tests.support.logs import log_errors
from tests.support.rest import PATH, ApiClient, ApiResponse, check_problem
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir

# Creates three users with their tokens, and one expired token.
CREATE_USERS = """
import json
from datetime import timedelta
from django.contrib.auth.models import Group, User
from knox.models import AuthToken
tokens = {}
for name, groups in (("nobody", []), ("reader", ["readers"]), ("writer", ["writers"])):
    user = User.objects.create_user(name)
    user.groups.set(Group.objects.filter(name__in=groups))
    tokens[name] = AuthToken.objects.create(user)[1]
tokens["expired"] = AuthToken.objects.create(user, timedelta(seconds=-1))[1]
print(json.dumps(tokens))
"""


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster, TXSTORE_THROTTLE_TOKENS="50/day")
    try:
        server.start()
        yield server
    finally:
        server.stop()
    assert log_errors(local_cluster.directory) == []


@pytest.fixture(scope="module")
def data_dir(local_cluster: LocalCluster) -> DataDir:
    return DataDir(local_cluster.directory)


@pytest.fixture(scope="module")
def apis(web: WebServer) -> dict[str, ApiClient]:
    """Returns a client for each user by name. `admin` has the data directory's token."""
    tokens = json.loads(web.manage("shell", "--verbosity", "0", "-c", CREATE_USERS).splitlines()[-1])
    return {name: ApiClient(web.address, token) for name, token in {**tokens, "admin": web.token}.items()}


@pytest.fixture(scope="module")
def admin_api(apis: dict[str, ApiClient]) -> ApiClient:
    """Creates a table with one row, and returns the admin's client."""
    admin = apis["admin"]
    assert admin.transact(("CREATE TABLE kept (id BIGINT PRIMARY KEY, b BIGINT)", [])).status == 200
    assert admin.transact(("INSERT INTO kept (id, b) VALUES (1, 1)", [])).status == 200
    return admin


def test_the_openapi_examples_work_in_order(web: WebServer, apis: dict[str, ApiClient]) -> None:
    schema = ApiClient(web.address, "").request("GET", "/api/schema/").body
    content = schema["paths"][PATH]["post"]["requestBody"]["content"]["application/json"]
    responses: list[ApiResponse] = []
    for example in content["examples"].values():
        body = example["value"]
        if any("database" in statement for statement in body.get("statements", ())):
            continue  # test_databases.py runs this example with a registered database
        if "as_of" in body:  # five seconds ago there was nothing yet
            body = {**body, "as_of": responses[-1].body["session_token"]}
        if "max_staleness_ms" in body:  # without a token, it may rightly read the table before its first rows
            body = {**body, "session_token": responses[-1].body["session_token"]}
        responses.append(apis["admin"].request("POST", PATH, json.dumps(body).encode()))
    assert [response.status for response in responses] == [200] * 6 + [201], responses
    assert responses[2].body["results"][1] == {"columns": ["balance"], "rows": [[110]], "row_count": 1}
    assert responses[3].body["results"][0]["rows"] == [[1, 90]]
    assert responses[4].body["results"][0]["rows"] == [["200", 2]]
    assert responses[5].body["results"][0]["row_count"] == 2
    url = f"{PATH}/{responses[6].body['id']}"
    for action in ("statements", "savepoints"):
        content = schema["paths"][f"{PATH}/{{id}}/{action}"]["post"]["requestBody"]["content"]["application/json"]
        for each in content["examples"].values():
            response = apis["admin"].request("POST", f"{url}/{action}", json.dumps(each["value"]).encode())
            assert response.status == 200, response
    assert apis["admin"].request("POST", f"{url}/commit", b"{}").status == 200


def test_a_new_table_is_listed_at_every_node(admin_api: ApiClient, local_cluster: LocalCluster) -> None:
    for number in range(3):
        create = f"CREATE TABLE fresh{number} (id INT PRIMARY KEY, t TEXT DEFAULT 'x' NOT NULL)"
        assert admin_api.transact((create, [])).status == 200
        for node in local_cluster.node_ids:
            with local_cluster.client(node) as client:
                assert f"fresh{number}" in [table.name for table in client.tables()]
        response = admin_api.request("GET", f"/api/v1/tables/fresh{number}")
        assert response.status == 200, response
        columns = [(column["name"], column["nullable"], column["default"]) for column in response.body["columns"]]
        assert columns == [("id", False, None), ("t", False, "x")]


def test_every_type_goes_in_and_out_as_the_values_table_says(admin_api: ApiClient) -> None:
    types = "i INT, b BIGINT, d DOUBLE PRECISION, o BOOLEAN, t TEXT, y BYTEA, u UUID, z TIMESTAMPTZ DEFAULT now()"
    assert admin_api.transact((f"CREATE TABLE typed (id INT PRIMARY KEY, {types})", [])).status == 200
    uuid = "0197a0b1-0000-7000-8000-0000000000ff"
    rows = [
        [1, -5, 2**53, 1.5, True, "é\u2028", "AP/+", uuid, "2026-01-02T03:04:05.000006Z"],
        [2, "7", str(2**63 - 1), "NaN", False, "", "", uuid, "2026-01-02T05:04:05.5+02:00"],
        [3, None, None, "-Infinity", None, None, None, None, None],
    ]
    insert = "INSERT INTO typed (id, i, b, d, o, t, y, u, z) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)"
    created = admin_api.transact(*((insert, row) for row in rows))
    assert created.status == 200, created
    expected = [rows[0], [2, 7, *rows[1][2:8], "2026-01-02T03:04:05.500000Z"], rows[2]]
    assert admin_api.rows("SELECT * FROM typed ORDER BY id") == expected
    assert admin_api.rows("SELECT avg(i), sum(b) FROM typed WHERE id < 3") == [
        ["1.00000000000000000000", str(2**63 - 1 + 2**53)]
    ]
    response = admin_api.request("GET", "/api/v1/tables/typed").body["columns"]
    assert [column["type"] for column in response] == [
        "INT", "INT", "BIGINT", "DOUBLE PRECISION", "BOOLEAN", "TEXT", "BYTEA", "UUID", "TIMESTAMPTZ",
    ]  # fmt: skip
    assert (response[8]["has_default"], response[8]["default"], response[8]["default_is_now"]) == (True, None, True)


def test_shards_have_the_leaders_that_the_cluster_has(admin_api: ApiClient) -> None:
    def leaders_match() -> bool:
        groups = {group["group"]: group for group in admin_api.request("GET", "/api/v1/cluster").body["groups"]}
        shards = admin_api.request("GET", "/api/v1/shards").body["results"]
        assert [shard["name"] for shard in shards] == [f"s{number}" for number in range(7)]
        assert all(shard["members"] == groups[shard["name"]]["members"] for shard in shards)
        return all(shard["leader"] == groups[shard["name"]]["leader"] for shard in shards)

    eventually(leaders_match)


def test_a_reader_reads_and_does_not_write(apis: dict[str, ApiClient], admin_api: ApiClient) -> None:
    reader = apis["reader"]
    assert reader.rows("SELECT * FROM kept") == [[1, 1]]
    for path in ("cluster", "tables", "shards", "tables/kept"):
        assert reader.request("GET", f"/api/v1/{path}").status == 200
    for sql in ("UPDATE kept SET b = 2", "DELETE FROM kept", "CREATE TABLE late (id INT PRIMARY KEY)"):
        for fields in ({}, {"read_only": True}, {"read_only": False}):
            problem = check_problem(reader.transact((sql, []), **fields), 403, "forbidden", "42501")
            assert problem["outcome"] == "did_not_happen"
    mixed = reader.transact(("SELECT * FROM kept", []), ("DELETE FROM kept", []))
    check_problem(mixed, 403, "forbidden", "42501")
    assert admin_api.rows("SELECT * FROM kept") == [[1, 1]]


def test_a_key_does_not_make_a_reader_take_locks(apis: dict[str, ApiClient], admin_api: ApiClient) -> None:
    def send(sql: str) -> ApiResponse:
        body = json.dumps({"statements": [{"sql": sql}]}).encode()
        return apis["reader"].request("POST", "/api/v1/transactions", body, Idempotency_Key=str(uuid4()))

    read = send("SELECT * FROM kept")
    assert (read.status, read.body["id"]) == (200, ""), "only a read of a snapshot has no id"
    check_problem(send("DELETE FROM kept"), 403, "forbidden", "42501")


def test_a_writer_writes_and_a_user_without_permissions_can_do_nothing(
    apis: dict[str, ApiClient], admin_api: ApiClient
) -> None:
    update = ("UPDATE kept SET b = b + 1 WHERE id = 1 RETURNING b", [])
    check_problem(apis["nobody"].transact(update), 403, "forbidden")
    check_problem(apis["nobody"].transact(("SELECT 1", [])), 403, "forbidden")
    check_problem(apis["nobody"].request("GET", "/api/v1/cluster"), 403, "forbidden")
    done = apis["writer"].transact(update)
    assert done.status == 200, done
    for name, status in (("nobody", 403), ("reader", 403), ("writer", 200)):
        assert apis[name].fence(done.body["id"]).status == status
    assert apis["reader"].txn_status(done.body["id"]).body["state"] == "committed"
    assert admin_api.transact(("UPDATE kept SET b = 1", [])).status == 200


def test_an_expired_token_is_refused(apis: dict[str, ApiClient], admin_api: ApiClient) -> None:
    check_problem(apis["expired"].transact(("DELETE FROM kept", [])), 401, "unauthenticated")
    assert admin_api.rows("SELECT count(*) FROM kept") == [[1]]


@pytest.mark.long
def test_revocation_applies_at_once_here_and_within_seconds_from_another_process(
    web: WebServer, apis: dict[str, ApiClient]
) -> None:
    def make() -> tuple[ApiClient, str]:
        created = apis["reader"].request("POST", "/api/v1/tokens", b'{"lifetime_s": 600}')
        assert created.status == 201, created
        api = ApiClient(web.address, created.body["token"])
        assert api.request("GET", "/api/v1/cluster").status == 200
        return api, created.headers["location"]

    here, location = make()
    assert apis["reader"].request("DELETE", location).status == 204
    check_problem(here.request("GET", "/api/v1/cluster"), 401, "unauthenticated")

    elsewhere, location = make()
    id = location.rpartition("/")[2]
    web.manage("shell", "-c", f"from knox.models import AuthToken; AuthToken.objects.get(token_key='{id}').delete()")
    eventually(lambda: elsewhere.request("GET", "/api/v1/cluster").status == 401)


@pytest.mark.long
def test_too_many_requests_get_retry_after(web: WebServer, apis: dict[str, ApiClient]) -> None:
    responses = [apis["nobody"].request("POST", "/api/v1/tokens", b"{}") for _ in range(51)]
    assert [response.status for response in responses] == [201] * 50 + [429]
    check_problem(responses[-1], 429, "too_many_requests")
    assert 1 <= int(responses[-1].headers["retry-after"]) <= 86_400 / 50


def test_the_status_is_printed(web: WebServer) -> None:
    printed = eventually(lambda: "down:" not in (text := web.manage("cluster", "status")) and text)
    for message in ("n1", "n3", "c1", "s6", "coordinator", "In doubt: 0"):
        assert message in printed
    assert "none" not in printed


@pytest.mark.long
def test_a_rotated_token_is_refused_at_once(web: WebServer, apis: dict[str, ApiClient], data_dir: DataDir) -> None:
    for _ in range(3):
        old = ApiClient(web.address, data_dir.api_token())
        assert old.request("GET", "/api/v1/cluster").status == 200
        assert str(data_dir.api_token_file) in web.manage("cluster", "rotate-token")
        check_problem(old.request("GET", "/api/v1/cluster"), 401, "unauthenticated")
        apis["admin"].token = data_dir.api_token()
        assert apis["admin"].request("GET", "/api/v1/cluster").status == 200
    assert stat.S_IMODE(data_dir.api_token_file.stat().st_mode) == 0o600
    assert apis["reader"].request("GET", "/api/v1/cluster").status == 200


def test_no_log_contains_a_secret(apis: dict[str, ApiClient], data_dir: DataDir) -> None:
    logs = [*data_dir.path.glob("logs/*"), *data_dir.path.glob("nodes/*/log")]
    response = "".join(log.read_text(errors="replace") for log in logs)
    credentials = [data_dir.credential_file(role).read_text().strip() for role in ("node", "client", "operator")]
    secrets = [data_dir.api_token(), data_dir.admin_password(), *credentials]
    assert not [secret for secret in [*secrets, *(api.token for api in apis.values())] if secret in response]
