"""Sends wrong input to a real cluster, over HTTP and from a client that validates nothing.

Each request must get its documented error, change nothing, and leave no traceback in any log.
"""

from __future__ import annotations

import json
import socket
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster import LocalCluster
from tests.support.logs import log_errors
from tests.support.rest import PATH, ApiClient, check_problem
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore.errors import BadRequest
from txstore.protocol import ids
from txstore.protocol.requests import Request, Statement

ROWS = [[1, 100, "one"], [2, 200, "two"], [3, 300, None]]
DELETE = {"sql": "DELETE FROM kept"}
MIB = 1 << 20


@pytest.fixture(scope="module")
def api(web: WebServer) -> ApiClient:
    api = ApiClient(web.address, web.token)
    create = "CREATE TABLE kept (id BIGINT PRIMARY KEY, b BIGINT NOT NULL CHECK (b >= 0), n TEXT)"
    assert api.transact((create, [])).status == 200
    insert = "INSERT INTO kept (id, b, n) VALUES ($1, $2, $3)"
    assert api.transact(*((insert, row) for row in ROWS)).status == 200
    return api


@pytest.fixture(autouse=True)
def unchanged(api: ApiClient, local_cluster: LocalCluster) -> Iterator[None]:
    """Asserts after each test that rows and tables are unchanged, and that no program logged an unexpected error."""
    yield
    assert api.rows("SELECT * FROM kept ORDER BY id") == ROWS
    listed = api.request("GET", "/api/v1/tables").body["results"]
    assert [each["name"] for each in listed] == ["kept"]
    assert log_errors(local_cluster.directory) == []


def body_of(*statements: dict[str, Any], **fields: Any) -> bytes:
    return json.dumps({"statements": list(statements), **fields}).encode()


BODIES: dict[str, tuple[bytes, int, str, str]] = {
    "not JSON": (b'{"statements": [', 400, "bad_request", ""),
    "no object": (b'[{"sql": "DELETE FROM kept"}]', 400, "bad_request", ""),
    "a text for statements": (b'{"statements": "DELETE FROM kept"}', 400, "bad_request", ""),
    "a number for sql": (body_of({"sql": 1}), 400, "bad_request", ""),
    "a text for the time": (body_of(DELETE, timeout_ms="10"), 400, "bad_request", ""),
    "a text for read_only": (body_of(DELETE, read_only="yes"), 400, "bad_request", ""),
    "the same key twice": (b'{"statements": [{"sql": "DELETE FROM kept", "sql": "SELECT 1"}]}', 400, "bad_request", ""),
    "nested deeply": (b"[" * 200_000, 400, "bad_request", ""),
    "34 MB": (body_of(DELETE, x="x" * (34 * MIB)), 413, "too_large", ""),
    "10 MB of SQL": (body_of(DELETE, {"sql": "x" * (10 * MIB)}), 413, "too_large", ""),
    "10,000 statements": (body_of(*[DELETE] * 10_000), 413, "too_large", "54000"),
}
# Each of these follows a statement that would delete all rows.
STATEMENTS: dict[str, tuple[str, Any, str]] = {
    "NUL in a parameter": ("SELECT $1", ["a\0b"], "22021"),
    "NUL in SQL": ("SELECT 'a\0b'", [], "22021"),
    "a parameter is missing": ("UPDATE kept SET b = $1 WHERE id = $2", [1], "42P02"),
    "a name is missing": ("DELETE FROM kept WHERE id = :b", {"a": 1}, "42P02"),
    "an unknown table": ("DELETE FROM nowhere", [], "42P01"),
    "an unknown column": ("UPDATE kept SET x = 1", [], "42703"),
    "the catalog's table": ("DELETE FROM txstore_tables", [], "42501"),
    "no SQL": ("Lorem ipsum", [], "42601"),
    "a wrong type": ("UPDATE kept SET b = $1", ["x"], "22P02"),
    "beyond every number": ("UPDATE kept SET b = $1", [2**63], "22003"),
}


@pytest.mark.parametrize(("sql", "params", "sqlstate"), STATEMENTS.values(), ids=STATEMENTS.keys())
def test_a_wrong_statement_undoes_the_rest(api: ApiClient, sql: str, params: Any, sqlstate: str) -> None:
    problem = check_problem(api.transact(("DELETE FROM kept", []), (sql, params)), 400, "bad_request", sqlstate)
    assert problem["statement"] == 1


@pytest.mark.parametrize(("body", "status", "code", "sqlstate"), BODIES.values(), ids=BODIES.keys())
def test_a_wrong_body_is_refused(api: ApiClient, body: bytes, status: int, code: str, sqlstate: str) -> None:
    check_problem(api.request("POST", PATH, body), status, code, sqlstate)


UNSUPPORTED = [
    "CREATE FUNCTION f() RETURNS INT AS 'system' LANGUAGE C",
    "CREATE TRIGGER t BEFORE INSERT ON kept EXECUTE FUNCTION f()",
    "CREATE TABLE late AS EXECUTE kept",
    "CREATE TEMPORARY TABLE late (id BIGINT PRIMARY KEY)",
    "BEGIN",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT s",
    "PREPARE p AS SELECT 1",
    "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    "SHOW ALL",
    "VACUUM",
    "COPY kept TO STDOUT",
    "LISTEN x",
    "CREATE ROLE bob",
    "PRAGMA journal_mode = DELETE",
    "ATTACH DATABASE 'x' AS y",
    "SELECT load_extension('x')",
    "SELECT pg_read_file('/etc/passwd')",
    "COPY kept FROM PROGRAM 'id'",
    "CREATE EXTENSION dblink",
    "DO $$ BEGIN DELETE FROM kept; COMMIT; END $$",
    "SELECT 1; DELETE FROM kept",
]


@pytest.mark.parametrize("sql", UNSUPPORTED)
def test_unsupported_sql_is_refused_and_undoes_the_rest(api: ApiClient, sql: str) -> None:
    for steps in ([(sql, [])], [("DELETE FROM kept", []), (sql, [])]):
        response = api.transact(*steps)
        assert response.body.get("code") in ("not_supported", "bad_request"), response
        problem = check_problem(response, 400, response.body["code"])
        assert problem["sqlstate"]
        assert problem["statement"] == len(steps) - 1


def test_a_malformed_or_foreign_id_is_not_found(api: ApiClient) -> None:
    foreign = ids.to_text(ids.new_txn_id(1 << 20, 1, 1, 1, "c1", b"another cluster!"))
    for text in ("x", "t1", foreign, "T" + foreign[1:], foreign[:-1], foreign + "a", "%00", "%F0%9F", "..%2F..%2Fx"):
        check_problem(api.txn_status(text), 404, "not_found")
        check_problem(api.fence(text), 404, "not_found")


@pytest.mark.parametrize("path", ["%00", "%FF", "a%20b", "x" * 4_000, "..", "nowhere", "txstore_tables", "'; DROP"])
def test_a_table_that_is_not_there_is_not_found(api: ApiClient, path: str) -> None:
    check_problem(api.request("GET", f"/api/v1/tables/{path.replace(' ', '%20')}"), 404, "not_found")


HEADERS: dict[str, tuple[dict[str, str], int, str]] = {
    "no token": ({"Authorization": ""}, 401, "unauthenticated"),
    "a wrong token": ({"Authorization": "Bearer wrong"}, 401, "unauthenticated"),
    "a token of the right length": ({"Authorization": "Bearer " + "0" * 64}, 401, "unauthenticated"),
    "a password": ({"Authorization": "Basic YWRtaW46YWRtaW4="}, 401, "unauthenticated"),
    "another kind of body": ({"Content_Type": "text/plain"}, 415, "unsupported_media_type"),
    "a form": ({"Content_Type": "multipart/form-data; boundary=x"}, 415, "unsupported_media_type"),
    "another host": ({"Host": "example.org"}, 400, "bad_request"),
}


@pytest.mark.parametrize(("headers", "status", "code"), HEADERS.values(), ids=HEADERS.keys())
def test_a_wrong_header_is_refused(api: ApiClient, headers: dict[str, str], status: int, code: str) -> None:
    check_problem(api.request("POST", PATH, body_of(DELETE), **headers), status, code)


@pytest.mark.parametrize(
    "length",
    ["", "Content-Length: -1\r\n", "Content-Length: x\r\n", "Content-Length: 99999999999999999999\r\n",
     "Content-Length: 5\r\nContent-Length: 6\r\n", "Transfer-Encoding: chunked\r\n", "Transfer-Encoding: x\r\n"],
)  # fmt: skip
def test_a_body_without_a_valid_length_is_refused(web: WebServer, api: ApiClient, length: str) -> None:
    """The test uses a raw socket and closes its side, because a body shorter than announced would never end."""
    host, port = web.address.split(":")
    body = body_of(DELETE)
    head = f"POST {PATH} HTTP/1.1\r\nHost: {web.address}\r\nAuthorization: Bearer {web.token}\r\n"
    head += f"Content-Type: application/json\r\nConnection: close\r\n{length}\r\n"
    if "chunked" in length:
        body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as sock:
        sock.sendall(head.encode() + body)
        sock.shutdown(socket.SHUT_WR)
        response = sock.recv(65_536)
    status = response.split(b" ")[1:2]
    assert not response or status[0].startswith(b"4"), response


def test_an_unknown_path_or_method_is_refused(api: ApiClient) -> None:
    for path in ("/api", "/api/", "/api/v1", "/api/v2/cluster", "/api/v1/transactions/", "/api/v1/nothing"):
        check_problem(api.request("GET", path), 404, "not_found")
    for method in ("PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "QUERY"):
        response = api.request(method, PATH)
        check_problem(response, 405, "method_not_allowed")
        assert "POST" in response.headers["allow"]


def test_too_many_query_parameters_are_refused(api: ApiClient) -> None:
    many = "&".join(f"a{number}=1" for number in range(3_000))
    for path in ("/api/v1/tables", "/api/docs/"):
        check_problem(api.request("GET", f"{path}?{many}"), 400, "bad_request")


def test_a_parameter_of_an_unsupported_type_crashes_no_node(api: ApiClient, local_cluster: LocalCluster) -> None:
    """A node must encode the parameter if the request has a key or is forwarded to another node."""
    statements = [Statement("SELECT $1::text", [{1: 2}])]
    with local_cluster.client() as client, client.transaction() as txn:
        for node in local_cluster.node_ids:
            with local_cluster.client(node) as other:
                with pytest.raises(BadRequest, match="a type that no column has"):
                    other.submit(Request(statements, key=str(uuid.uuid4())))
                with pytest.raises(BadRequest, match="a type that no column has"):
                    other.attach(txn.id).submit(statements)
        assert list(txn.execute("SELECT 1").rows) == [[1]]
