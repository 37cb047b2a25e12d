"""A reader sees the statements, keys and errors of a database only if it may connect to it, wherever they are shown."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import psycopg
import pytest

from tests.support.admin import AdminClient
from tests.support.rest import ApiClient, http_client, post
from tests.support.sql_server import HOST, PASSWORD
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.errors import StoreError
from txstore.protocol.roles import FIRST_USER

SECRETS = {"secret_key", "secret_value", "secret_column"}


def secrets_in(*texts):
    return {secret for secret in SECRETS for text in texts if secret in str(text)}


def all_periods(client):
    """Reads page by page, because a reply has only the oldest periods, and other tests have used this cluster."""
    periods = []
    while page := client.statistics({period.node: period.number for period in periods}).periods:
        periods += page
    return periods


@pytest.fixture
def web(server):
    web = WebServer(server.cluster, TXSTORE_SERVERS=f"postgresql://{HOST}:{server.port}")
    web.start()
    yield web
    web.stop()


def test_no_report_shows_a_closed_database_to_a_reader(server, connection, web):
    connection.execute(f"CREATE USER rita PASSWORD '{PASSWORD}' IN ROLE readers, pg_monitor")
    connection.execute("CREATE EXTENSION pg_stat_statements")
    connection.execute("CREATE DATABASE vault")
    connection.execute("REVOKE ALL ON DATABASE vault FROM PUBLIC")
    server.shell("User.objects.filter(username='rita').update(is_staff=True)")
    admin_api = ApiClient(web.address, web.token)
    api = ApiClient(web.address, post(admin_api, "/api/v1/tokens", user="rita").body["token"])
    browser = AdminClient(web.address)
    browser.log_in(PASSWORD, "rita")
    user = connection.execute("SELECT 'rita'::regrole::oid").fetchone()[0] - FIRST_USER

    with (
        server.connect(dbname="vault") as holder,
        server.connect(dbname="vault") as waiter,
        server.connect("rita") as rita,
        server.cluster.client() as cluster,
        ThreadPoolExecutor(1) as pool,
    ):
        holder.execute("CREATE TABLE keys (id text PRIMARY KEY, secret_column text)")
        holder.execute("INSERT INTO keys VALUES ('secret_key', 'secret_value')")
        (committed,) = holder.execute("SHOW txstore.last_transaction").fetchone()
        duplicate = {"statements": [{"sql": "INSERT INTO keys VALUES ('secret_key', 'x')"}]}
        aborted = post(admin_api, "/api/v1/transactions?dbname=vault", **duplicate).body["transaction"]
        holder.execute("BEGIN; UPDATE keys SET secret_column = 'secret_value' WHERE id = 'secret_key'")
        waiting = pool.submit(waiter.execute, "DELETE FROM keys WHERE id = 'secret_key'")
        eventually(lambda: any(locks.blocker for locks in cluster.running().locks), "the waiter")
        client = cluster.on_behalf_of(user)

        def page(path):
            return browser._http.get(f"/admin/{path}").text

        def rest(path):
            return json.dumps(api.request("GET", f"/api/v1/{path}").body)

        def call(function, *arguments):
            try:
                return function(*arguments)
            except StoreError as error:
                return error

        reports = {
            "list": lambda: rest("transactions?limit=200"),
            "aborted": lambda: rest("transactions?filter=aborted"),
            "search": lambda: rest("transactions?statement=secret_value"),
            "trace": lambda: rest(f"transactions/{committed}/trace"),
            "running": lambda: rest("running"),
            "list page": lambda: page("transactions/"),
            "trace page": lambda: page(f"transactions/{quote(committed)}/"),
            "running page": lambda: page("running/"),
            "connections page": lambda: page(f"connections/live/?server=postgresql://{HOST}:{server.port}"),
            "table page": lambda: page("tables/table/live/?dbname=vault&name=keys"),
            "client's running": lambda: call(client.running),
            "client's definitions": lambda: call(client.definitions),
            "pg_stat_activity": lambda: rita.execute("SELECT query FROM pg_stat_activity").fetchall(),
            "pg_stat_statements": lambda: rita.execute("SELECT query FROM pg_stat_statements").fetchall(),
        }
        try:
            assert {name for name, report in reports.items() if secrets_in(report())} == set()
            assert api.request("GET", "/api/v1/transactions?statement=secret_value").body["results"] == []
            assert api.request("GET", f"/api/v1/transactions/{committed}/trace").status == 403
            assert api.txn_status(aborted).body["reason"] is None
            assert admin_api.txn_status(aborted).body["reason"]
            assert "waiting for a lock" in rest("running")
            eventually(lambda: secrets_in(all_periods(cluster)), "a period of statistics")
            assert not secrets_in(all_periods(client))

            connection.execute("GRANT CONNECT ON DATABASE vault TO rita")
            for name, report in reports.items():
                eventually(lambda report=report: secrets_in(report()), f"the texts in: {name}")
        finally:
            holder.execute("ROLLBACK")
        waiting.result()

    # Another database with the same name does not inherit the traces.
    connection.execute("DROP DATABASE vault WITH (FORCE)")
    connection.execute("CREATE DATABASE vault")
    assert not secrets_in(rest("transactions?limit=200"))
    with server.cluster.client() as cluster:
        assert secrets_in(all_periods(cluster))
        assert not secrets_in(all_periods(cluster.on_behalf_of(user)))
    connection.execute("DROP DATABASE vault WITH (FORCE)")


def test_the_trace_of_a_deadlock_shows_no_member_of_a_closed_database(server, connection):
    connection.execute("CREATE USER dora IN ROLE readers")
    connection.execute("CREATE DATABASE safe")
    connection.execute("REVOKE ALL ON DATABASE safe FROM PUBLIC")
    user = connection.execute("SELECT 'dora'::regrole::oid").fetchone()[0] - FIRST_USER
    with (
        ThreadPoolExecutor(2) as pool,
        server.connect(dbname="safe") as victim,
        server.connect(dbname="safe") as row_holder,
        server.connect(dbname="safe") as row_waiter,
        server.cluster.client() as cluster,
    ):
        earlier = {txn.id for txn in cluster.transactions().transactions}  # other files have deadlocks too
        victim.execute("CREATE TABLE keys (id text PRIMARY KEY, secret_column text)")
        victim.execute("INSERT INTO keys VALUES ('secret_key')")
        update = "UPDATE keys SET secret_column = '' WHERE id = 'secret_key'"
        victim.execute("SELECT pg_advisory_lock(1)")
        row_waiter.execute("SELECT pg_advisory_lock(2)")
        row_holder.execute(f"BEGIN; {update}")
        waits = [pool.submit(row_holder.execute, "SELECT pg_advisory_lock(1); ROLLBACK")]
        waits.append(pool.submit(row_waiter.execute, update))
        eventually(lambda: any(locks.blocker for locks in cluster.running().locks), "the waiter")
        # This wait has a transaction of its own, which belongs to no database.
        with pytest.raises(psycopg.errors.DeadlockDetected):
            victim.execute("SELECT pg_advisory_lock(2)")
        victim.close()
        assert all(wait.result() for wait in waits)
        (id,) = {txn.id for txn in cluster.transactions().transactions if "deadlock" in txn.cause} - earlier
        eventually(lambda: secrets_in(cluster.trace(id)) == {"secret_key", "secret_column"})
        assert not secrets_in(cluster.on_behalf_of(user).trace(id))
        connection.execute("GRANT CONNECT ON DATABASE safe TO dora")
        eventually(lambda: secrets_in(cluster.on_behalf_of(user).trace(id)))
    connection.execute("DROP DATABASE safe WITH (FORCE)")


@pytest.mark.long
def test_a_shared_stream_ends_for_a_reader_who_may_not_connect_any_more(server, connection, web):
    connection.execute("CREATE USER sam IN ROLE readers")
    connection.execute("CREATE DATABASE news")
    token = post(ApiClient(web.address, web.token), "/api/v1/tokens", user="sam").body["token"]
    request = {"method": "GET", "url": "/api/v1/changes/items?dbname=news", "headers": {"Accept": "text/event-stream"}}
    with server.connect(dbname="news") as writer:
        writer.execute("CREATE TABLE items (id int PRIMARY KEY)")
        with (
            http_client(web.address, web.token) as admin,
            admin.stream(**request),
            http_client(web.address, token) as sam,
            sam.stream(**request) as stream,
        ):
            lines = stream.iter_lines()
            writer.execute("INSERT INTO items VALUES (1)")
            assert any('"id":1' in line for line in lines)
            connection.execute("REVOKE CONNECT ON DATABASE news FROM PUBLIC")
            assert any("permission denied for database" in line for line in lines)
    connection.execute("DROP DATABASE news WITH (FORCE)")
