"""Follows tables through the client, REST, server-sent events, a webhook and a signal, on one real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.cluster import HOST, ROOT, LocalCluster, running_cluster
from tests.support.docs import DOCS, examples, run_python_examples
from tests.support.feeds import Replay
from tests.support.processes import die_with_parent
from tests.support.rest import ApiClient, http_client
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster, aio
from txstore.config.data_dir import DataDir
from txstore.errors import BadRequest, Forbidden, NotFound, SnapshotTooOld, StoreError
from txstore.feeds import changed, subscription
from txstore.protocol import library_sql
from txstore.protocol.applications import DEFAULT_RIGHTS
from txstore.protocol.feed import Changes
from txstore.protocol.requests import Request, Statement

ITEMS = "(id INT PRIMARY KEY, n BIGINT)"


@pytest.fixture(scope="module")
def server(local_cluster: LocalCluster) -> Iterator[SqlServer]:
    with SqlServer(local_cluster) as started:
        started.web.start()
        yield started
        started.web.stop()


@pytest.fixture
def cluster(server: SqlServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setenv("TXSTORE_HOME", str(server.cluster.directory))
    with server.cluster.client() as client:
        yield client


def create(cluster: Cluster, columns: str = ITEMS) -> tuple[str, int]:
    """Returns a new table's name, and the timestamp of its creation."""
    name = f"t{uuid.uuid4().hex}"
    return name, write(cluster, f"CREATE TABLE {name} {columns}")


def write(cluster: Cluster, sql: str, *params: Any) -> int:
    return cluster.execute_many([(sql, params)]).commit_ts


def replayed(cluster: Cluster, table: str, after: int, until: int, limit: int = 1_000) -> Replay:
    replay = Replay("id")
    pages = cluster.follow(table, after, limit)
    while replay.resolved < until:
        replay.add(next(pages))
    return replay


def rows_at(cluster: Cluster, table: str, ts: int) -> dict[int, Any]:
    return {id: {"id": id, "n": n} for id, n in cluster.stream(f"SELECT id, n FROM {table}", as_of=ts)}


@pytest.mark.smoke
def test_the_examples_of_the_guide_run(server: SqlServer, cluster: Cluster) -> None:
    names = run_python_examples(DOCS / "how-to/feeds.md")
    names["cluster"].close()
    assert changed.disconnect(names["track"])
    with server.connect() as connection:
        connection.execute("".join(code for code, _ in examples(DOCS / "how-to/feeds.md", "sql")))
        assert [each.payload for each in connection.notifies(timeout=TIMEOUT_S, stop_after=1)] == ["2"]
    script = "".join(code for code, _ in examples(DOCS / "how-to/feeds.md", "sh"))
    environment = {**os.environ, "TXSTORE_WEB_PORT": server.web.address.rpartition(":")[2]}
    output = subprocess.check_output(["sh", "-ec", script], cwd=ROOT, env=environment, text=True)
    assert (output.count('"resolved"'), output.count("\ndata: ")) == (2, 1), output


@pytest.mark.long
def test_the_feed_gives_the_table_at_every_commit_while_nodes_are_killed(tmp_path: Any, seed: int) -> None:
    rng = Random(seed)
    topology = {"shards": 3, "restart_s": None}
    with running_cluster(tmp_path, **topology) as nodes, nodes.client() as cluster, ThreadPoolExecutor(3) as threads:
        (table, start) = create(cluster)
        commits = list[int]()
        replay = Replay("id")
        is_done = threading.Event()
        put = [f"DELETE FROM {table} WHERE id = $1", f"INSERT INTO {table} VALUES ($1, 0)"]

        def change() -> None:
            while not is_done.wait(0.01):
                one, other, third = rng.sample(range(20), 3)
                steps = [(put[0], [one]), (f"UPDATE {table} SET n = n + 1 WHERE id > $1", [other])]
                with contextlib.suppress(StoreError):
                    commits.append(cluster.execute_many([*steps, *((sql, [third]) for sql in put)]).commit_ts)

        def follow() -> None:
            for page in cluster.follow(table, start, limit=50):
                replay.add(page)
                if is_done.is_set() and page.resolved >= max(commits, default=0):
                    return

        running = [threads.submit(each) for each in (change, change, follow)]
        try:
            for node in nodes.node_ids:
                for step in (nodes.kill, nodes.start):
                    step(node)
                    goal = len(commits) + 10
                    eventually(lambda goal=goal: len(commits) > goal)
        finally:
            is_done.set()
        [each.result() for each in running]
        assert {ts for ts in commits if ts <= replay.resolved} <= {each.commit_ts for each in replay.changes}
        for ts in [*rng.sample(commits, 30), replay.resolved]:
            assert ts > replay.resolved or replay.rows_at(ts) == rows_at(cluster, table, ts)
        again = replayed(cluster, table, start, replay.resolved, limit=7)
        assert again.changes[: len(replay.changes)] == replay.changes


@pytest.mark.long
def test_a_large_transaction_comes_in_pages_with_its_net_effect(cluster: Cluster) -> None:
    table, start = create(cluster)
    first = write(cluster, f"INSERT INTO {table} VALUES (0, 0), (1, 0)")
    with cluster.transaction() as txn:
        txn.execute(f"INSERT INTO {table} SELECT i, 0 FROM generate_series(2, 12000) AS i")
        assert cluster.changes(table, first).changes == []
        txn.execute(f"UPDATE {table} SET n = 1 WHERE id % 2 = 0")
        txn.execute(f"DELETE FROM {table} WHERE id % 3 = 1")
    last = write(cluster, f"UPDATE {table} SET id = -1 WHERE id = 0")
    replay = replayed(cluster, table, start, last)
    assert replay.rows == rows_at(cluster, table, last)
    assert (len(replay.changes), len({each.commit_ts for each in replay.changes})) == (2 + 8_002 + 2, 3)


def test_a_transaction_that_fits_into_a_page_is_not_split(cluster: Cluster) -> None:
    table, start = create(cluster, "(a INT, id INT, text TEXT, PRIMARY KEY (a, id)) SHARD BY (a)")
    write(cluster, f"INSERT INTO {table} SELECT 1, generate_series(1, 15), repeat('x', 100000)")
    assert len(cluster.changes(table, start).changes) == 15


@pytest.mark.long
def test_rows_of_megabytes_do_not_stop_the_feed(cluster: Cluster) -> None:
    table, start = create(cluster, "(id INT PRIMARY KEY, text TEXT)")
    for id in range(3):
        write(cluster, f"INSERT INTO {table} VALUES ($1, $2)", id, "x" * 3_000_000)
    last = write(cluster, f"UPDATE {table} SET text = text || text WHERE id = 0")
    assert [len(each.after["text"]) // 10**6 for each in replayed(cluster, table, start, last).changes] == [3, 3, 3, 6]


def test_values_have_the_form_of_a_query(server: SqlServer, cluster: Cluster) -> None:
    table, start = create(cluster, "(a BIGINT, b BYTEA, c TIMESTAMPTZ, d JSONB, e INT[], f FLOAT, g NUMERIC, h BOOL)")
    row = [2**60, b"\0", datetime(2026, 1, 1, tzinfo=UTC), {"a": [1]}, [1, None], float("inf"), "1.50", True]
    write(cluster, f"INSERT INTO {table} VALUES ($1, $2, $3, $4, $5, $6, $7, $8)", *row)
    assert [list(each.after.values()) for each in cluster.changes(table, start).changes] == [row]
    api = ApiClient(server.web.address, server.web.token)
    (change,) = api.request("GET", f"/api/v1/changes/{table}?after={start}").body["changes"]
    assert [list(change["after"].values())] == api.rows(f"SELECT * FROM {table}")


def test_schema_changes_continue_the_feed_or_end_it_with_an_error(cluster: Cluster) -> None:
    table, start = create(cluster)
    position = cluster.changes(table).position
    write(cluster, f"INSERT INTO {table} VALUES (1, 1)")
    write(cluster, f"ALTER TABLE {table} ADD COLUMN more INT DEFAULT 7, DROP COLUMN n")
    assert [each.after for each in cluster.changes(table, position).changes] == [{"id": 1, "more": 7}]
    write(cluster, f"TRUNCATE {table}")
    for old in (position, start):
        assert [each.before for each in cluster.changes(table, old).changes] == [None, {"id": 1, "more": 7}]
    with pytest.raises(SnapshotTooOld):
        cluster.changes(table, start - 1)
    write(cluster, f"DROP TABLE {table}")
    with pytest.raises(NotFound):
        next(cluster.follow(table, position))


@pytest.mark.long
def test_a_consumer_that_was_away_too_long_gets_an_error(tmp_path: Any) -> None:
    constants = {"history_kept_ms": 1_000, "watermark_every_ms": 200}
    with (
        running_cluster(tmp_path, nodes=1, replicas=1, shards=1, constants=constants) as nodes,
        nodes.client() as cluster,
    ):
        table, start = create(cluster)
        write(cluster, f"INSERT INTO {table} VALUES (1, 1)")
        write(cluster, f"DELETE FROM {table}")

        def is_refused() -> bool:
            write(cluster, f"UPDATE {table} SET n = 0")
            try:
                assert len(cluster.changes(table, start).changes) == 2
            except SnapshotTooOld as error:
                return "read the whole table again" in str(error)
            return False

        eventually(is_refused)


@pytest.mark.parametrize("after", ["x", "9" * 19, "{ts}_{id}_1_AA", "{ts}_{id}_1_kgEC", "{ts}_{id}_1_kcA"])
def test_a_wrong_position_is_refused(cluster: Cluster, after: str) -> None:
    table, _ = create(cluster)
    ts, id = cluster.changes(table).position.split("_")
    with pytest.raises(BadRequest):
        cluster.changes(table, after.format(ts=ts, id=id))


def test_asyncio_follows_too(server: SqlServer, cluster: Cluster) -> None:
    (table, _) = create(cluster)
    data_dir = DataDir(server.cluster.directory)

    async def first_change() -> Any:
        async with aio.AsyncCluster.connect(
            ",".join(data_dir.node_addresses()), secret=data_dir.cluster_secret_file
        ) as client:
            pages = client.follow(table)
            assert (await anext(pages)).changes == []
            await client.execute(f"INSERT INTO {table} VALUES (1, 2)")
            return await anext(page.changes[0].after async for page in pages if page.changes)

    assert asyncio.run(first_change()) == {"id": 1, "n": 2}


class Stream:
    def __init__(self, server: SqlServer, path: str, **headers: str) -> None:
        self.connection = http_client(server.web.address, server.web.token)
        headers["Accept"] = "text/event-stream"
        request = self.connection.build_request("GET", f"/api/v1/changes/{path}", headers=headers)
        self.response = self.connection.send(request, stream=True)
        self.lines = self.response.iter_lines()
        self.id = ""

    def event(self) -> tuple[str, Any]:
        fields: dict[str, str] = {}
        while (line := next(self.lines, None)) != "" or "data" not in fields:
            assert line is not None, "the stream has ended"
            fields[line.partition(":")[0]] = line.partition(": ")[2].strip()
        self.id = fields.get("id", self.id)
        return fields.get("event", "message"), json.loads(fields["data"])

    def ids(self, until: int) -> list[int]:
        found = []
        resolved = 0
        while resolved < until:
            _, page = self.event()
            found = found + [each["after"]["id"] for each in page["changes"]]
            resolved = int(page["resolved"])
        return found


@pytest.mark.long
def test_streams_that_begin_at_any_time_get_each_change_once(server: SqlServer, cluster: Cluster) -> None:
    (table, start) = create(cluster)
    streams = list[Stream]()
    for id in range(40):
        streams.append(Stream(server, f"{table}?after={start}&limit={id + 1}"))
        write(cluster, f"INSERT INTO {table} VALUES ($1)", id)
    last = write(cluster, f"INSERT INTO {table} SELECT generate_series(40, 1500)")
    for stream in streams:
        found = stream.ids(last)
        assert (found[:40], sorted(found)) == (list(range(40)), list(range(1_501)))
        stream.connection.close()
    server.web.stop()
    last = write(cluster, f"INSERT INTO {table} VALUES (-1)")
    server.web.start()
    resumed = Stream(server, f"{table}?after={start}", **{"Last-Event-ID": streams[0].id})
    assert resumed.ids(last) == [-1]
    cluster.execute_many([(f"DROP TABLE {table}", ()), (f"CREATE TABLE {table} {ITEMS}", ())])
    while (event := resumed.event())[0] != "error":
        assert event[1]["changes"] == []
    assert (event[1]["code"], list(resumed.lines)) == ("snapshot_too_old", [])
    resumed.connection.close()


@pytest.mark.long
def test_a_user_streams_a_limited_number_of_tables(server: SqlServer, cluster: Cluster) -> None:
    def try_open(path: str, status: int = 200) -> Stream | None:
        if (stream := Stream(server, path)).response.status_code != status or status != 200:
            stream.connection.close()
        return stream if stream.response.status_code == status else None

    tables = [create(cluster)[0] for _ in range(17)]
    assert all((try_open("missing", 404), try_open(f"{tables[0]}?until=1", 400)))
    streams = [eventually(partial(try_open, table)) for table in tables[1:]]  # earlier streams may still count
    assert try_open(tables[0], 429)
    for stream in streams:
        stream.connection.close()
    eventually(partial(try_open, tables[0])).connection.close()
    server.web.stop()  # closed streams count for another second, which the next test must not notice
    server.web.start()


def test_a_subscription_repeats_its_page_after_losing_its_lock_and_ends_with_its_table(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "get_cluster", lambda: cluster)
    monkeypatch.setattr(subscription, "library_cluster", lambda: cluster)
    (table, start) = create(cluster)
    write(cluster, f"INSERT INTO {table} VALUES (1)")
    delivered = list[int]()

    def deliver(page: Changes) -> None:
        delivered.extend(change.after["id"] for change in page.changes)
        if delivered == [1]:
            cluster.execute("DELETE FROM txstore_locks WHERE name LIKE $1", [f"{library_sql.FEED_LOCKS}%robbed"])
        elif page.changes:
            cluster.execute(f"DROP TABLE {table}")

    feed = subscription.Subscription("robbed", table)
    feed.move_to(str(start))
    with pytest.raises(NotFound):
        feed.run(deliver)
    assert delivered == [1, 1]


def first_ids(client: Cluster, feed: subscription.Subscription) -> list[int]:
    """Runs the subscription with this client until its first page, whose position is not saved."""

    def deliver(page: Changes) -> None:
        raise SystemExit([change.after["id"] for change in page.changes])

    with subscribing_with(client), pytest.raises(SystemExit) as stopped:
        feed.run(deliver)
    return stopped.value.args[0]


def subscribing_with(client: Cluster) -> Any:
    return patch.multiple(subscription, get_cluster=lambda: client, library_cluster=lambda: client)


def test_each_database_has_its_own_subscriptions_which_follow_it_when_it_is_renamed(cluster: Cluster) -> None:
    for id, database in enumerate(("east", "west")):
        cluster.execute(f"CREATE DATABASE {database}")
        cluster.in_database(database).execute(f"CREATE TABLE products {ITEMS}")
        with subscribing_with(cluster):
            subscription.Subscription("search", "products", database).move_to("")
        cluster.in_database(database).execute("INSERT INTO products VALUES ($1)", [id])
    cluster.execute("ALTER DATABASE west RENAME TO north")
    assert first_ids(cluster, subscription.Subscription("search", "products", "east")) == [0]
    assert first_ids(cluster, subscription.Subscription("search", "products", "north")) == [1]
    # A feed must not silently begin anew in a database that has replaced its own.
    cluster.execute("CREATE DATABASE west")
    cluster.in_database("west").execute(f"CREATE TABLE products {ITEMS}")
    with pytest.raises(SnapshotTooOld):
        first_ids(cluster, subscription.Subscription("search", "products", "west"))


def test_an_application_has_its_own_subscriptions_and_goes_on_from_a_position_of_0_5_0(
    server: SqlServer, cluster: Cluster
) -> None:
    table, start = create(cluster)
    old_position = cluster.changes(table, start, until=1).position
    cluster.submit(Request([Statement(library_sql.FEED_CREATE, is_internal=True)]))
    cluster.submit(Request([Statement(library_sql.FEED_INSERT, ["index", old_position], is_internal=True)]))
    write(cluster, f"INSERT INTO {table} VALUES (1)")
    feed = subscription.Subscription("index", table)
    shop, other = (
        Cluster.connect(server.cluster.addresses[1], secret=secret, timeout=TIMEOUT_S)
        for secret in (server.cluster.application(name, *DEFAULT_RIGHTS) for name in ("shop", "other"))
    )
    with shop, other:
        with subscribing_with(other):
            feed.move_to("")
        write(cluster, f"INSERT INTO {table} VALUES (2)")
        assert (first_ids(shop, feed), first_ids(other, feed)) == ([1, 2], [2])
        names = [name for (name,) in cluster.query("SELECT name FROM txstore_feeds WHERE name LIKE '%index'")]
        assert len(names) > 1
        for name in names:
            with pytest.raises(Forbidden):
                shop.execute(library_sql.FEED_DELETE, [name])
            with pytest.raises(Forbidden):
                shop.execute(library_sql.FEED_INSERT, [name, old_position])
        for name in set(names) - {"index"}:
            with pytest.raises(Forbidden):
                shop.query(library_sql.FEED_FIND, [name])
            with pytest.raises(Forbidden):
                shop.take_lease(name, 10)


@contextlib.contextmanager
def feed_process(*command: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "TXSTORE_FEED_SECRET": "secret"}
    arguments = [*die_with_parent(), sys.executable, "manage.py", *command]
    with subprocess.Popen(arguments, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def test_a_webhook_gets_every_change_although_it_fails_and_the_feed_is_killed(
    server: SqlServer, cluster: Cluster
) -> None:
    (table, start) = create(cluster)
    accepted = list[int]()
    deliveries = list[bytes]()

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.headers["Txstore-Signature"] == f"sha256={hmac.digest(b'secret', body, 'sha256').hex()}"
            if deliveries:
                accepted.extend(each["after"]["id"] for each in json.loads(body)["changes"])
            self.send_response(200 if deliveries else 500)
            deliveries.append(body)
            self.end_headers()

    write(cluster, f"INSERT INTO {table} VALUES (1)")
    assert "continues at" in server.web.manage("feed", "hook", table, "--move-to", str(start))
    with ThreadingHTTPServer((HOST, 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        command = ("feed", "hook", table, "--webhook", f"http://{HOST}:{receiver.server_port}/")
        with feed_process(*command) as first:
            eventually(lambda: accepted)
            with feed_process(*command):
                first.kill()
                write(cluster, f"INSERT INTO {table} VALUES (2)")
                eventually(lambda: 2 in accepted)
        receiver.shutdown()
    assert list(dict.fromkeys(accepted)) == [1, 2]


def test_a_django_signal_gets_the_changes(server: SqlServer, cluster: Cluster) -> None:
    table, start = create(cluster)
    write(cluster, f"INSERT INTO {table} VALUES (1, 2)")
    code = f"""from django.core.management import call_command
from txstore.feeds import changed
changed.connect(lambda name, page, **_: print(name, page.changes[0].after, flush=True), weak=False)
call_command("feed", "signal", "{table}", move_to="{start}")
call_command("feed", "signal", "{table}")"""
    with feed_process("shell", "--verbosity", "0", "-c", code) as process:
        assert [process.stdout.readline() for _ in range(2)][1] == "signal {'id': 1, 'n': 2}\n"
