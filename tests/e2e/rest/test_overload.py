"""Checks that one caller cannot monopolize the web server with incomplete requests or with too many."""

from __future__ import annotations

import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest

from monitoring.server.web.jobs import MAX_BLOCKED_BODY_BYTES
from nodes.network.listener import raise_descriptor_limit
from tests.e2e.faults.soak import pss_mb
from tests.support.cluster import LocalCluster
from tests.support.logs import log_errors
from tests.support.rest import LONGEST_TIMEOUT_MS, PATH, ApiClient, check_problem
from tests.support.tiers import long, sampled
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer

FOR_EVER = "100000"
# the lenient server's limits per user
THREADS = 4
QUEUE = 3
CREATE_USERS = """
import json
from django.contrib.auth.models import Group, User
from knox.models import AuthToken
tokens = {}
for name in ("greedy", "bystander"):
    user, _ = User.objects.get_or_create(username=name)
    user.groups.set(Group.objects.filter(name="writers"))
    tokens[name] = AuthToken.objects.create(user)[1]
print(json.dumps(tokens))
"""


def run_server(cluster: LocalCluster, **settings: str) -> Iterator[WebServer]:
    server = WebServer(cluster, **settings)
    try:
        server.start()
        yield server
    finally:
        server.stop()
    assert log_errors(cluster.directory) == []


@pytest.fixture(scope="module")
def lenient(local_cluster: LocalCluster) -> Iterator[WebServer]:
    """This server never times out, so an answer proves that incomplete requests did not block it."""
    limits = {"READ_S": FOR_EVER, "QUEUE_S": FOR_EVER, "THREADS_PER_USER": str(THREADS), "QUEUE_PER_USER": str(QUEUE)}
    limits["BLOCKED"] = "1"
    yield from run_server(local_cluster, **{f"TXSTORE_WEB_{name}": value for name, value in limits.items()})


@pytest.fixture(scope="module")
def strict(local_cluster: LocalCluster) -> Iterator[WebServer]:
    """This server times out after a second or two, and allows 64 connections, 8 of them anonymous."""
    limits = {"READ_S": "1", "REQUEST_S": "2", "CONNECTIONS": "64"}
    yield from run_server(local_cluster, **{f"TXSTORE_WEB_{name}": value for name, value in limits.items()})


@pytest.fixture(scope="module")
def tokens(lenient: WebServer) -> dict[str, str]:
    """Creates the users and the table, and returns each user's token."""
    found: dict[str, str] = json.loads(lenient.manage("shell", "--verbosity", "0", "-c", CREATE_USERS).splitlines()[-1])
    api = ApiClient(lenient.address, found["bystander"])
    assert api.transact(("CREATE TABLE rows (id BIGINT PRIMARY KEY, v BIGINT, t TEXT)", [])).status == 200
    assert api.transact(("INSERT INTO rows (id, v) VALUES (2, 0)", [])).status == 200
    return found


@pytest.fixture(scope="module")
def bystander(lenient: WebServer, tokens: dict[str, str]) -> ApiClient:
    """Returns the client of a user who reads one row at a time."""
    return ApiClient(lenient.address, tokens["bystander"])


@pytest.fixture
def locked_row(bystander: ApiClient) -> Iterator[int]:
    """Yields a new row that an open transaction has locked."""
    row = 1 + bystander.rows("SELECT max(id) FROM rows")[0][0]
    assert bystander.transact(("INSERT INTO rows (id, v) VALUES ($1, 0)", [row])).status == 200
    begun = bystander.request("POST", PATH, b'{"mode": "interactive"}').body
    url = f"{PATH}/{begun['id']}"
    assert (
        bystander.request("POST", f"{url}/statements", json.dumps({"statements": [increment(row)]}).encode()).status
        == 200
    )
    yield row
    assert bystander.request("GET", url).body["state"] == "active", "the row was locked during the whole test"
    assert bystander.request("POST", f"{url}/rollback").status == 200


def connect(server: WebServer, data: bytes = b"") -> socket.socket:
    host, _, port = server.address.partition(":")
    sock = socket.create_connection((host, int(port)), timeout=TIMEOUT_S)
    sock.sendall(data)
    return sock


def post(token: str, body: bytes, path: str = PATH, length: int = -1) -> bytes:
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    head += f"Authorization: Bearer {token}\r\n" if token else ""
    return f"{head}Content-Length: {len(body) if length < 0 else length}\r\n\r\n".encode() + body


def increment(row: int) -> dict[str, Any]:
    return {"sql": "UPDATE rows SET v = v + 1 WHERE id = $1", "params": [row]}


def waiter(token: str, row: int, size: int = 0) -> bytes:
    """Returns a request that will wait for a locked row. Spaces fill its body up to `size`."""
    body = json.dumps({"statements": [increment(row)], "timeout_ms": LONGEST_TIMEOUT_MS})
    return post(token, body.ljust(size).encode())


def check_others_are_served(server: WebServer, bystander: ApiClient) -> None:
    assert bystander.rows("SELECT v FROM rows WHERE id = 2") == [[0]]
    for path in ("/healthz", "/readyz", "/api/v1/health", "/admin/login/"):
        assert bystander.request("GET", path).status == 200, path


def read_to_eof(sock: socket.socket) -> bytes:
    """Reads until the server closes the connection, and times out if it does not."""
    found = b""
    try:
        while piece := sock.recv(65_536):
            found += piece
    except ConnectionResetError:
        pass
    return found


INCOMPLETE: dict[str, Callable[[str], bytes]] = {
    "nothing": lambda token: b"",
    "half a head": lambda token: b"POST /admin/login/ HTTP/1.1\r\nHost: local",
    "half a form": lambda token: post("", b"x=", "/admin/login/", 1_000),
    "half a body of an anonymous client": lambda token: post("", b"{", length=1_000),
    "half a body of a user": lambda token: post(token, b"{", length=1_000),
    "a large body that never ends": lambda token: post(token, b"x" * 300_000, length=4_000_000),
    "half a chunk": lambda token: post(token, b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked") + b"ff",
    "half a body behind a whole one": lambda token: post(token, b"{}") + post(token, b"{", length=1_000),
}


@pytest.mark.parametrize("incomplete", sampled(INCOMPLETE.values(), 3), ids=INCOMPLETE.keys())
def test_incomplete_requests_hold_nobody_up(
    lenient: WebServer, bystander: ApiClient, tokens: dict[str, str], incomplete: Callable[[str], bytes]
) -> None:
    with ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(closing(connect(lenient, incomplete(tokens["greedy"]))))
        check_others_are_served(lenient, bystander)


@pytest.mark.parametrize("incomplete", sampled(INCOMPLETE.values(), 4), ids=INCOMPLETE.keys())
def test_an_incomplete_request_loses_its_connection(
    strict: WebServer, tokens: dict[str, str], incomplete: Callable[[str], bytes]
) -> None:
    with connect(strict, incomplete(tokens["greedy"])) as sock:
        response = read_to_eof(sock)
    assert not response or b" 400 " in response or b" 401 " in response, response


@pytest.mark.parametrize("requests", [0, long(1)])
@pytest.mark.parametrize("rest", [b"", long(b"\r\n")], ids=["silence", "an empty line"])
def test_an_idle_connection_is_closed_without_an_answer(strict: WebServer, requests: int, rest: bytes) -> None:
    """A browser opens connections in advance. It would mistake an answer for the response to its next request."""
    with connect(strict, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n" * requests + rest) as sock:
        assert re.findall(rb"HTTP/1.1 (\d+)", read_to_eof(sock)) == [b"200"] * requests


def test_oversized_headers_are_refused(strict: WebServer) -> None:
    with connect(strict, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Long: ") as sock:
        try:
            for _ in range(1_000):
                sock.sendall(b"x" * 10_000)
        except OSError:
            pass
        else:
            raise AssertionError("10 MB of a head were taken")


@pytest.mark.long
@pytest.mark.parametrize(
    "flood",
    [b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 14_000, b"GET / HTTP/1.1\r\n" + b"a:\r\n" * 62_000],
    ids=["requests", "headers"],
)
def test_one_packet_does_not_fill_the_memory(lenient: WebServer, bystander: ApiClient, flood: bytes) -> None:
    """Each flood would take about 100 MB if the server parsed all of it."""

    def send(_: int) -> None:
        with suppress(OSError), closing(connect(lenient)) as sock:
            sock.sendall(flood)
            read_to_eof(sock)

    before = sum(map(pss_mb, lenient.pids()))
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(send, range(24)))
    assert sum(map(pss_mb, lenient.pids())) < before + 200
    check_others_are_served(lenient, bystander)


def test_a_write_that_waits_for_a_lock_gives_up_its_place(
    lenient: WebServer, tokens: dict[str, str], locked_row: int
) -> None:
    greedy = ApiClient(lenient.address, tokens["greedy"])
    with ExitStack() as stack:
        for _ in range(THREADS):
            stack.enter_context(closing(connect(lenient, waiter(greedy.token, locked_row))))
            assert greedy.rows("SELECT v FROM rows WHERE id = 2") == [[0]]


def test_a_user_with_too_many_requests_gets_retry_after_and_others_are_served(
    lenient: WebServer, bystander: ApiClient, tokens: dict[str, str], locked_row: int
) -> None:
    greedy = ApiClient(lenient.address, tokens["greedy"])
    assert greedy.rows("SELECT v FROM rows WHERE id = 2") == [[0]]
    large = waiter(greedy.token, locked_row, MAX_BLOCKED_BODY_BYTES + 1)  # it keeps its place while it waits
    with ExitStack() as stack:
        for _ in range(THREADS + QUEUE):
            stack.enter_context(closing(connect(lenient, large)))

        def is_refused() -> bool:
            """Some requests above may have met a queue that was full for a moment, so this one stays if it gets in."""
            sock = stack.enter_context(connect(lenient, large))
            sock.settimeout(1)
            try:
                return b" 429 " in sock.recv(65_536)
            except TimeoutError:
                return False

        eventually(is_refused)
        refused = greedy.transact(("SELECT v FROM rows WHERE id = 2", []))
        check_problem(refused, 429, "too_many_requests")
        assert int(refused.headers["retry-after"]) >= 1
        check_others_are_served(lenient, bystander)


def test_requests_whose_callers_hang_up_are_dropped(
    lenient: WebServer, bystander: ApiClient, tokens: dict[str, str], locked_row: int
) -> None:
    """They release their threads and queue slots long before their timeout."""
    greedy = ApiClient(lenient.address, tokens["greedy"])
    for _ in range(3):
        for _ in range(THREADS + QUEUE):
            connect(lenient, waiter(greedy.token, locked_row)).close()
        eventually(lambda: greedy.transact(("SELECT v FROM rows WHERE id = 2", [])).status == 200)


def test_a_disconnect_after_pipelined_requests_is_noticed(
    lenient: WebServer, bystander: ApiClient, tokens: dict[str, str], locked_row: int
) -> None:
    for _ in range(THREADS + QUEUE):
        connect(lenient, waiter(tokens["greedy"], locked_row) * 20).close()
    greedy = ApiClient(lenient.address, tokens["greedy"])
    eventually(lambda: greedy.transact(("SELECT v FROM rows WHERE id = 2", [])).status == 200)


def test_a_request_ends_at_the_servers_timeout(strict: WebServer, tokens: dict[str, str], locked_row: int) -> None:
    update = ("UPDATE rows SET v = v + 1 WHERE id = $1", [locked_row])
    response = ApiClient(strict.address, tokens["bystander"]).transact(update)
    check_problem(response, 504, "outcome_unknown")


def test_a_stopped_statement_may_be_part_of_its_open_transaction(
    strict: WebServer, tokens: dict[str, str], locked_row: int
) -> None:
    api = ApiClient(strict.address, tokens["bystander"])
    url = api.request("POST", PATH, b'{"mode": "interactive"}').headers["location"]
    update = {"sql": "UPDATE rows SET v = v + 1 WHERE id = $1", "params": [locked_row]}
    response = api.request("POST", f"{url}/statements", json.dumps({"statements": [update]}).encode())
    check_problem(response, 504, "outcome_unknown")


@pytest.fixture
def few_connections(local_cluster: LocalCluster) -> Iterator[WebServer]:
    """This server allows 64 connections, and never times out."""
    yield from run_server(local_cluster, TXSTORE_WEB_CONNECTIONS="64", TXSTORE_WEB_READ_S=FOR_EVER)


@pytest.mark.long
def test_idle_connections_keep_nobody_out(few_connections: WebServer, tokens: dict[str, str]) -> None:
    with ExitStack() as stack:
        for _ in range(500):
            stack.enter_context(closing(connect(few_connections)))
        assert ApiClient(few_connections.address, tokens["bystander"]).rows("SELECT v FROM rows WHERE id = 2") == [[0]]


@pytest.mark.long
def test_a_request_that_loses_its_connection_learns_why(few_connections: WebServer, tokens: dict[str, str]) -> None:
    with ExitStack() as stack:
        unfinished = stack.enter_context(closing(connect(few_connections, post("", b"{", length=2))))
        assert ApiClient(few_connections.address, tokens["bystander"]).request("GET", "/healthz").status == 200
        for _ in range(100):
            stack.enter_context(closing(connect(few_connections)))
        assert re.match(rb"HTTP/1.1 503 .*limit of 64 connections", read_to_eof(unfinished), re.DOTALL)
    assert "limit of 64 connections" in few_connections.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("count", [700, 4_000])
def test_all_clients_may_connect_at_once(local_cluster: LocalCluster, count: int) -> None:
    raise_descriptor_limit()
    for server in run_server(local_cluster, TXSTORE_WEB_READ_S=FOR_EVER):
        with ExitStack() as stack:
            clients = [stack.enter_context(closing(connect(server))) for _ in range(count)]
            for client in clients:
                client.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
                assert client.recv(1_000).startswith(b"HTTP/1.1 200")


@pytest.fixture
def impatient(local_cluster: LocalCluster) -> Iterator[WebServer]:
    """This server waits one second for a client. Unlike with `strict`, a request may take long on a slow machine."""
    yield from run_server(local_cluster, TXSTORE_WEB_READ_S="1")


@pytest.mark.long
def test_an_unread_response_loses_its_connection(
    impatient: WebServer, bystander: ApiClient, tokens: dict[str, str]
) -> None:
    insert = "INSERT INTO rows (id, v, t) VALUES ($1, 0, $2)"
    for first in range(10_000, 11_000, 500):
        rows = [(insert, [number, "x" * 6_000]) for number in range(first, first + 500)]
        assert bystander.transact(*rows).status == 200
    body = json.dumps({"statements": [{"sql": "SELECT t FROM rows WHERE id >= 10000"}]}).encode()
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        host, _, port = impatient.address.partition(":")
        sock.connect((host, int(port)))
        sock.sendall(post(tokens["bystander"], body))
        sock.settimeout(TIMEOUT_S)
        beginning = sock.recv(1_000)
        assert b" 200 " in beginning
        threading.Event().wait(5)  # longer than the server's timeout
        assert len(read_to_eof(sock)) < 6_000_000


@pytest.mark.long
def test_a_flood_of_wrong_tokens_refuses_no_user(lenient: WebServer, bystander: ApiClient) -> None:
    stop = threading.Event()

    def anonymous(number: int) -> set[int]:
        api = ApiClient(lenient.address, f"wrong{number}")
        seen = set()
        while not stop.is_set():
            seen.add(api.request("GET", "/api/v1/cluster").status)
        return seen

    with ThreadPoolExecutor(16) as executor:
        floods = [executor.submit(anonymous, number) for number in range(16)]
        try:
            for _ in range(5):
                check_others_are_served(lenient, bystander)
        finally:
            stop.set()
        responses: set[Any] = set().union(*(flood.result() for flood in floods))
    assert responses <= {401, 429, 503}


def test_a_client_that_offers_http_2_is_answered_all_the_same(lenient: WebServer, bystander: ApiClient) -> None:
    """Java's client does this in its first request. uvicorn's parser would mistake the body for another protocol."""
    body = b'{"statements": [{"sql": "SELECT v FROM rows WHERE id = 2"}]}'
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2_Settings": "AAMAAABkAAQAoAAAAAIAAAAA"}
    assert bystander.request("POST", PATH, body, **offer).status == 200


def test_pipelined_requests_are_answered_in_order(lenient: WebServer, bystander: ApiClient) -> None:
    queries = [f"SELECT v + {number} FROM rows WHERE id = 2" for number in range(20)]
    bodies = [json.dumps({"statements": [{"sql": sql}]}).encode() for sql in queries]
    found = b""
    with connect(lenient, b"".join(post(bystander.token, body) for body in bodies)) as sock:
        while found.count(b'"rows"') < len(queries):
            found += sock.recv(65_536)
    assert [int(number) for number in re.findall(rb'"rows":\[\[(\d+)\]\]', found)] == list(range(20))
