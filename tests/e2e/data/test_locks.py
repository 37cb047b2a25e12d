"""Uses named locks and the service registry through every interface, on one real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
from django.test import RequestFactory

from monitoring.server import store
from tests.e2e.faults import leases
from tests.support.cluster import HOST, ROOT, LocalCluster, free_ports
from tests.support.docs import DOCS, examples, run_python_examples
from tests.support.rest import ApiClient, ApiResponse
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster, aio
from txstore.config.data_dir import DataDir
from txstore.errors import BadRequest, Forbidden, LockLost, LockNotAvailable, NotSupported
from txstore.locks import locked
from txstore.transactions import current_transaction, transactional

ADD = "UPDATE counters SET n = n + 1"
COUNT = "SELECT n FROM counters"
REVOKE = "DELETE FROM txstore_locks WHERE name = $1"


@pytest.fixture(scope="module")
def server(local_cluster: LocalCluster) -> Iterator[SqlServer]:
    with SqlServer(local_cluster) as started, started.cluster.client() as client:
        client.execute("CREATE TABLE counters (id INT PRIMARY KEY, n INT)")
        client.execute("INSERT INTO counters VALUES (1, 0)")
        started.web.start()
        yield started
        started.web.stop()


@pytest.fixture
def cluster(server: SqlServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setenv("TXSTORE_HOME", str(server.cluster.directory))
    with server.cluster.client() as client:
        client.execute("UPDATE counters SET n = 0")
        monkeypatch.setattr(store, "cluster", lambda: client)
        yield client


def call_api(server: SqlServer, method: str, path: str, /, **body: Any) -> ApiResponse:
    return ApiClient(server.web.address, server.web.token).request(method, f"/api/v1/{path}", json.dumps(body).encode())


def wait_for_claims(cluster: Cluster, name: str, count: int) -> None:
    eventually(lambda: len(cluster.locks(name)) == count)


@pytest.mark.smoke
def test_the_examples_of_the_guides_run(server: SqlServer, cluster: Cluster) -> None:
    run_python_examples(DOCS / "how-to/locks.md")["cluster"].close()
    with server.connect() as connection:
        connection.execute("".join(code for code, _ in examples(DOCS / "how-to/locks.md", "sql")))
    assert cluster.query("SELECT * FROM reports")[:] == [[2, 1]]
    script = "".join(code for code, _ in examples(DOCS / "how-to/locks.md", "sh"))
    environment = {**os.environ, "TXSTORE_WEB_PORT": server.web.address.rpartition(":")[2]}
    output = subprocess.check_output(["sh", "-ec", script], cwd=ROOT, env=environment, text=True)
    assert ('"code"' in output, output.count('"is_healthy":true')) == (False, 5), output
    assert (cluster.query("SELECT * FROM reports")[:], cluster.locks("nightly-report")) == ([], [])


def test_waiters_get_the_lock_in_order_and_shared_ones_together(cluster: Cluster, monkeypatch) -> None:
    for name in ("WAITER_TTL_S", "WITHDRAW_TIMEOUT_S"):  # a slow waiter would lose its place
        monkeypatch.setattr(f"txstore.protocol.leases.{name}", TIMEOUT_S)
    order = []
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)

    def hold(name: str, is_shared: bool) -> None:
        with cluster.lock("fair", shared=is_shared, timeout=TIMEOUT_S) as lock:
            order.append((lock.token, name))
            if is_shared:
                barrier.wait()

    with ThreadPoolExecutor(4) as threads:
        with cluster.lock("fair", shared=True):
            waiters = []
            for name, is_shared in [("first", False), ("shared", True), ("shared", True), ("last", False)]:
                waiters.append(threads.submit(hold, name, is_shared))
                wait_for_claims(cluster, "fair", 1 + len(waiters))
            with pytest.raises(LockNotAvailable), cluster.lock("fair", shared=True, timeout=0.05):
                pass
        assert [each.result() for each in waiters] == [None] * 4
    assert [name for _, name in sorted(order)] == ["first", "shared", "shared", "last"]
    assert cluster.locks("fair") == []


def test_a_lease_is_renewed_and_its_loss_is_reported(cluster: Cluster) -> None:
    lost = threading.Event()
    lock = cluster.lock("renewed", ttl=9, on_lost=lost.set)
    assert lock.acquire()
    first = cluster.locks("renewed")[0].expires_at
    eventually(lambda: cluster.locks("renewed")[0].expires_at > first)
    cluster.execute(REVOKE, ["renewed"])
    with pytest.raises(LockLost):
        cluster.execute(ADD, fence=lock)
    assert (lost.wait(TIMEOUT_S), lock.is_lost, cluster.query(COUNT)[:]) == (True, True, [[0]])
    with pytest.raises(LockLost):
        lock.release()


def test_a_lease_ends_without_a_successor_and_belongs_to_its_user(server: SqlServer, cluster: Cluster) -> None:
    with server.connect() as session:
        session.execute("CREATE USER bob IN ROLE writers")
    alice = cluster.on_behalf_of(1)
    bob = cluster.on_behalf_of(2)
    lease = alice.take_lease("owned", 600).id
    assert not bob.release_lease(lease)
    with pytest.raises(LockLost):
        bob.renew_lease(lease, 1)
    with pytest.raises(BadRequest, match="permission denied"):
        bob.execute(REVOKE, ["owned"])
    with pytest.raises(NotSupported, match="would stop everybody else"):
        bob.run(lambda txn: txn.query("SELECT * FROM txstore_locks"))
    with pytest.raises(NotSupported, match="would stop everybody else"):
        bob.execute(f"{ADD} + (SELECT count(*) FROM txstore_locks)")
    with pytest.raises(Forbidden):
        bob.take_lease("txstore.beat", 1)
    with contextlib.ExitStack() as stack:
        txn = stack.enter_context(alice.transaction(fence=lease))
        txn.execute(ADD)
        alice.renew_lease(lease, 0.1)
        wait_for_claims(cluster, "owned", 0)
        with pytest.raises(LockLost):
            txn.commit()
    assert cluster.query(COUNT)[:] == [[0]]


def test_a_fenced_write_that_waits_for_a_row_lets_its_lease_be_renewed_and_sees_its_end(cluster: Cluster) -> None:
    lease = cluster.take_lease("waiting", 600).id
    with ThreadPoolExecutor(1) as threads:
        with cluster.transaction() as blocker:
            blocker.execute(ADD)
            write = threads.submit(cluster.execute, ADD, timeout=TIMEOUT_S, fence=lease)
            eventually(lambda: any(each.blocker == blocker.id for each in cluster.running().locks))
            cluster.renew_lease(lease, 0.1)
            wait_for_claims(cluster, "waiting", 0)
        with pytest.raises(LockLost):
            write.result()


def test_asyncio_has_locks_and_a_cancelled_waiter_leaves(server: SqlServer) -> None:
    async def work() -> None:
        secret = DataDir(server.cluster.directory).cluster_secret()
        async with (
            aio.AsyncCluster.connect(server.cluster.endpoints(), secret=secret, timeout=TIMEOUT_S) as client,
            client.lock("aio") as lock,
        ):
            waiter = asyncio.create_task(client.lock("aio").acquire())
            while len(await client.locks("aio")) < 2:
                assert not waiter.done()
            waiter.cancel()
            await asyncio.wait([waiter])
            while len(await client.locks("aio")) > 1:
                pass
            assert (await client.execute("SELECT 1", fence=lock)).rows == [[1]]

    asyncio.run(work())


def test_asyncio_watches_each_change_of_a_leader(server: SqlServer) -> None:
    async def work() -> None:
        secret = DataDir(server.cluster.directory).cluster_secret()
        async with aio.AsyncCluster.connect(server.cluster.endpoints(), secret=secret, timeout=TIMEOUT_S) as client:
            leaders = client.watch_leader("watched")
            assert await anext(leaders) is None
            for holder in ("first", "second"):
                async with client.campaign("watched", ttl=600, holder=holder):
                    assert (await anext(leaders)).holder == holder
            assert await anext(leaders) is None

    asyncio.run(work())


def test_a_locked_view_fences_its_transaction_and_answers_409(cluster: Cluster) -> None:
    @locked("order-{order}", blocking=False)
    @transactional
    def view(request: object, order: int) -> Any:
        current_transaction().execute(ADD)
        if order == 3:
            cluster.execute(REVOKE, ["order-3"])

    request = RequestFactory().post("/")
    with cluster.lock("order-1"):
        assert (view(request, order=1).status_code, view(request, 2)) == (409, None)
        with pytest.raises(LockNotAvailable):
            view(None, 1)
    with pytest.raises(LockLost):
        view(request, 3)
    assert cluster.query(COUNT)[:] == [[1]]


def test_rest_fences_both_kinds_of_transactions(server: SqlServer, cluster: Cluster) -> None:
    lease = call_api(server, "POST", "locks", name="rest").body["id"]
    add = [{"sql": ADD}]
    assert call_api(server, "POST", "locks", name="rest", wait_ms=20).body["code"] == "lock_not_available"
    assert len(call_api(server, "POST", "transactions", statements=add, fence=lease).body["results"]) == 1
    txn = call_api(server, "POST", "transactions", mode="interactive").body["id"]
    assert call_api(server, "POST", f"transactions/{txn}/statements", statements=add).status == 200
    assert [call_api(server, "DELETE", f"locks/{lease}").status for _ in range(2)] == [204, 404]
    assert call_api(server, "POST", f"transactions/{txn}/commit", fence=lease).body["code"] == "lock_lost"
    assert call_api(server, "POST", "transactions", statements=add, fence=lease).body["code"] == "lock_lost"
    assert call_api(server, "POST", f"locks/{lease}/renew").body["code"] == "lock_lost"
    assert cluster.query(COUNT)[:] == [[1]]


def test_every_later_call_learns_which_lost_lock_has_ended_the_transaction(server: SqlServer, cluster: Cluster) -> None:
    """The node repeats the error of the first commit, whatever fence a later call has."""
    held = cluster.take_lease("still held", 600).id
    lost = cluster.take_lease("given up", 600).id
    assert cluster.release_lease(lost)
    txn = f"transactions/{call_api(server, 'POST', 'transactions', mode='interactive').body['id']}"
    responses = [call_api(server, "POST", f"{txn}/commit", **body) for body in ({"fence": lost}, {}, {"fence": held})]
    responses.append(call_api(server, "POST", f"{txn}/statements", statements=[{"sql": ADD}]))
    for response in responses:
        assert (response.status, response.body["code"], response.body["outcome"]) == (
            409,
            "lock_lost",
            "did_not_happen",
        )
        assert "'given up'" in response.body["detail"]
    with pytest.raises(LockLost, match="'given up'"):
        cluster.execute(ADD, fence=(held, lost))
    assert cluster.release_lease(held)


def test_advisory_locks_count_end_with_their_scope_and_fence(server: SqlServer, cluster: Cluster) -> None:
    def call(connection: psycopg.Connection[Any], function: str, *params: int) -> Any:
        return connection.execute(f"SELECT pg_{function}", params or None).fetchall()[0][0]

    with server.connect() as one, server.connect() as two:
        assert [call(one, "try_advisory_lock(%s)", 7) for _ in range(2)] == [True, True]
        assert (call(one, "advisory_unlock(7)"), call(two, "try_advisory_lock_shared(3 + 4)")) == (True, False)
        assert [call(one, "advisory_unlock(7)") for _ in range(2)] == [True, False]
        with two.transaction():
            call(two, "advisory_xact_lock(%s, %s)", 1, -2)
            assert not call(one, "try_advisory_xact_lock(1, -2)")
        assert call(one, "try_advisory_xact_lock(1, -2)")
        assert call(two, "try_advisory_lock(1, -2)")
        with one.transaction():
            call(one, "advisory_lock(9)")
            one.execute("UPDATE counters SET n = n")
            assert (call(one, "advisory_unlock(9)"), call(two, "try_advisory_lock(9)")) == (True, False)
        assert call(two, "try_advisory_lock(9)")
        one.execute("SET statement_timeout = 1000")
        with pytest.raises(psycopg.errors.QueryCanceled):
            call(one, "advisory_lock(1, -2)")
        one.execute("RESET statement_timeout")
        call(one, "advisory_lock(8)")
        cluster.execute(REVOKE, ["advisory:8"])
        with pytest.raises(psycopg.OperationalError, match=r"lock .*(has expired|is lost)|connection"):
            one.execute(ADD)
    wait_for_claims(cluster, "advisory:1,-2", 0)
    assert cluster.query(COUNT)[:] == [[0]]


def test_only_instances_whose_checks_pass_are_listed(server: SqlServer) -> None:
    def healthy() -> list[str]:
        return [each["name"] for each in call_api(server, "GET", "services/shop").body["results"]]

    with socket.create_server((HOST, 0)) as listener:
        instances = {
            "alive": {"address": "here:1", "ttl_s": 600},
            "silent": {"address": "here:2", "ttl_s": 1},
            "listens": {"address": f"{HOST}:{listener.getsockname()[1]}", "check": "tcp", "ttl_s": 600},
            "closed": {"address": f"{HOST}:{free_ports(1)[0]}", "check": "tcp", "ttl_s": 600},
            "answers": {"address": server.web.address, "check": "http", "path": "/healthz", "ttl_s": 600},
            "refuses": {"address": server.web.address, "check": "http", "path": "/api/v1/locks", "ttl_s": 600},
        }
        for name, body in instances.items():
            assert call_api(server, "PUT", f"services/shop/{name}", **body).body["is_healthy"] == ("check" not in body)
        server.shell("from monitoring.server.services.tasks import check_services; check_services()")
    eventually(lambda: healthy() == ["alive", "answers", "listens"])
    assert call_api(server, "GET", "services").body["results"] == ["shop", "txstore"]
    assert call_api(server, "PUT", "services/txstore/n9", address="here:1").status == 403


@pytest.mark.long
def test_a_paused_holder_never_writes_afterwards(server: SqlServer) -> None:
    leases.pause_holders(server.cluster, 5)


@pytest.mark.long
def test_another_beat_takes_over(server: SqlServer) -> None:
    gaps = leases.kill_beats(server.cluster, 1)
    print("seconds between the sendings of a check:", gaps)
    assert min(gaps) > 1
