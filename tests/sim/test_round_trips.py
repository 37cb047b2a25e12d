"""Counts the sequential round trips between nodes that the statements of a Django application take.

The gateway n1 leads `c1`, the other nodes lead the shards, the plans are known, and nothing else runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from nodes.core.oracle import TimestampResponse
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import HOP, Client, lockstep, roles_sql
from tests.sim.small_shop import ROWS, SCHEMA
from tests.sim.splitting import TABLE, ids_on
from tests.sim.sql_sessions import SimServer, SimSession
from txstore.protocol import ids
from txstore.protocol.requests import Request, Statement

BY_KEY = "SELECT id, email, name FROM customers WHERE id = $1 LIMIT 21"
BY_INDEX = "SELECT id, email, name FROM customers WHERE email = $1 LIMIT 21"
JOIN = """SELECT l.id, o.total, c.name FROM lines l JOIN orders o ON l.order_id = o.id
JOIN customers c ON o.customer_id = c.id WHERE l.order_id = $1"""
INSERT = "INSERT INTO orders (code, total, customer_id) VALUES ($1, $2, $3) RETURNING id"
SAVE = "UPDATE orders SET code = $1, total = $2, customer_id = $3 WHERE id = $4"
NOTES = "CREATE TABLE notes (id int PRIMARY KEY, order_id bigint REFERENCES orders, body text)"
HISTORY = "CREATE TABLE history (delta int, at timestamp)"
ON_S1 = [n for n in ids_on(1) if n in ROWS]
ON_S2 = [n for n in ids_on(2) if n in ROWS]
RENAME = "UPDATE customers SET name = 'Eve' WHERE id = {}".format


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    grant = "GRANT ALL ON customers, orders, lines, notes, history TO app"
    with lockstep(*SCHEMA, NOTES, HISTORY, roles_sql(), grant) as cluster:
        yield Client(cluster, 1)


# Each case has its budget, and the call for the row n. BEGIN asks the oracle for the transaction's priority.
CASES: dict[str, tuple[int, Callable[[Client, int], float]]] = {
    "read by key": (1, lambda client, n: client.rounds(BY_KEY, n)),
    "read by key with a timestamp": (2, lambda client, n: client.rounds(BY_KEY, n, needs_snapshot_ts=True)),
    "read by index": (1, lambda client, n: client.rounds(BY_INDEX, f"c{n}")),
    "join by keys": (1, lambda client, n: client.rounds(JOIN, n)),
    "autocommit INSERT": (4, lambda client, n: client.rounds(INSERT, f"a{n}", 0, n)),
    "save()": (3, lambda client, n: client.rounds(SAVE, f"o{n}", 5, n, n)),
    "BEGIN": (1, lambda client, n: client.txn_rounds(INSERT, f"b{n}", 0, n)[0]),
    "INSERT in a transaction": (2, lambda client, n: client.txn_rounds(INSERT, f"i{n}", 0, n)[1]),
    "COMMIT": (3, lambda client, n: client.txn_rounds(INSERT, f"t{n}", 0, n)[2]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_statement_stays_within_its_round_trips(client: Client, case: str) -> None:
    budget, call = CASES[case]
    _, *counts = [call(client, n) for n in ROWS]  # the first call makes the plan
    assert max(counts) <= budget, f"{case} takes {counts} round trips, and its budget is {budget}"


@pytest.mark.parametrize("node", [1, 2, 3])
def test_reads_take_no_more_at_any_gateway_right_after_a_write(client: Client, node: int) -> None:
    """No heartbeat has told the local replicas yet that the write is chosen."""
    reader = Client(client.cluster, node)
    reader.rounds(JOIN, 1)
    reader.rounds(BY_KEY, 1)
    for n in ROWS:
        client.rounds("UPDATE customers SET name = $1 WHERE id = $2", f"n{node}", n)
        assert (reader.rounds(JOIN, n), reader.rounds(BY_KEY, n)) == (1 if node == 1 else 1.5, 1)


@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_gateway_decides_in_the_group_that_it_leads_and_needs_one_more_round_for_a_remote_oracle(
    client: Client, node: int
) -> None:
    """Sending the decision to `c1` would take that round, too."""
    writer = Client(client.cluster, node)
    _, rounds = [writer.rounds("UPDATE customers SET name = $1", name) for name in ("Bob", "Eve")]
    assert (ids.commit_group_of(ids.from_text(writer.response.id)), rounds) == (f"c{node}", 3 + (node != 1))


def test_a_transfer_takes_three_rounds_and_26_frames(client: Client) -> None:
    """Two shards get the writes and replicate their prepares, and `c1` replicates the decision.

    Ten frames follow the answer, to end the transaction on the shards. Transfers that run together share frames.
    """
    request = Request([Statement("UPDATE orders SET total = total + $1 WHERE id = $2", [n % 2, n], 1) for n in ROWS])
    transfer = partial(client.driver.gateway.submit, request, 0, False, b"", lambda id: None)
    client.rounds_of(transfer)
    with client.cluster.without_ticks():
        before = client.cluster.frames
        rounds = client.rounds_of(transfer)
        assert (client.response.shards, rounds, client.cluster.frames - before) == (["s1", "s2"], 3, 26)


def cost_of(session: SimSession, *texts: str) -> tuple[float, int]:
    """Returns the round trips of the texts, and their frames, including those that follow the last answer."""
    cluster = session.server.cluster
    with cluster.without_ticks():
        before = cluster.frames
        return sum(map(session.rounds, texts)), cluster.frames - before


@pytest.mark.parametrize(("rows", "cost"), [(ON_S1[:1], (6, 14)), ([*ON_S1[:2], ON_S2[0]], (8, 36))])
def test_pgbench_takes_a_round_for_each_statement_and_three_to_commit(
    client: Client, rows: list[int], cost: tuple[int, int]
) -> None:
    """These are `-N`, whose history goes to the shard of its account, and TPC-B."""
    session = SimServer(client.cluster).connect()
    first, *others = map(RENAME, rows)
    read = f"SELECT name FROM customers WHERE id = {rows[0]}"
    texts = ["BEGIN", first, read, *others, "INSERT INTO history VALUES (1, CURRENT_TIMESTAMP)", "END"]
    for text in texts:
        session.run(text)
    assert cost_of(session, *texts) == cost


@pytest.mark.parametrize(("rows", "rounds"), [(ON_S1[:2], 4), ([ON_S1[0], ON_S2[0]], 3)])
def test_the_sql_server_confirms_an_id_while_the_shards_prepare(client: Client, rows: list[int], rounds: int) -> None:
    """Here that exchange takes a round, too. One shard commits by itself, so it is asked only afterwards."""
    session = SimServer(client.cluster).connect()
    update = f"UPDATE customers SET name = 'Eve' WHERE id IN ({rows[0]}, {rows[1]})"
    session.run(update)
    session.server.confirmation_delay = 2 * HOP
    assert cost_of(session, update)[0] == rounds


def test_a_prepared_write_waits_for_a_slow_sql_server_without_committing_or_blocking_readers() -> None:
    with lockstep(*TABLE) as cluster:
        session = SimServer(cluster).connect()
        reader = Client(cluster, 2)
        rows = f"WHERE id IN ({ON_S1[0]}, {ON_S2[0]})"
        session.run(f"UPDATE t SET n = 0 {rows}")
        session.server.confirmation_delay = SECOND
        session.send(f"UPDATE t SET n = n + 1 {rows}")
        cluster.run(MS)
        assert reader.rows(f"SELECT n FROM t {rows}") == [[0], [0]]
        assert session.answers() == ["UPDATE 2"]
        assert reader.rows(f"SELECT n FROM t {rows}") == [[1], [1]]


def test_a_checkout_takes_a_round_for_each_statement_and_each_id_and_three_to_commit(client: Client) -> None:
    session = SimServer(client.cluster).connect()
    for n in (1, 2, 3):
        order = f"INSERT INTO orders (code, total, customer_id) VALUES ('checkout {n}', 0, {n}) RETURNING id"
        item = [f"SELECT name FROM customers WHERE id = {n}", RENAME(n), f"INSERT INTO lines (order_id) VALUES ({n})"]
        costs = [cost_of(session, sql) for sql in ("BEGIN", order, *item, "COMMIT")]
    assert [rounds for rounds, _ in costs] == [0, 2, 1, 1, 2, 3]
    assert sum(frames for _, frames in costs) <= 42  # fewer if the new ids lead to the shards of their index entries


@pytest.mark.parametrize("body", ["'inline'", "md5('evaluated by PostgreSQL')"])
def test_the_check_of_a_foreign_key_travels_with_its_write(client: Client, body: str) -> None:
    server = SimServer(client.cluster)
    session, other = server.connect(), server.connect()
    insert = f"INSERT INTO notes VALUES ({{0}}, {{0}}, {body})".format
    session.run("BEGIN")
    assert [session.rounds(insert(n)) for n in ROWS][2:] == [1] * 4
    assert other.run("SELECT 1 FROM orders WHERE id = 6 FOR UPDATE NOWAIT") == ["55P03"]
    assert session.run(insert(99), "ROLLBACK") == ["23503", "ROLLBACK"]


@pytest.mark.parametrize(("parent", "cost"), [(ON_S1[0], (3, 8)), (ON_S2[0], (3, 26))])
def test_an_autocommit_insert_on_the_shard_of_its_parent_commits_in_one_phase(
    client: Client, parent: int, cost: tuple[int, int]
) -> None:
    session = SimServer(client.cluster).connect()
    first, second = [f"INSERT INTO notes VALUES ({id}, {parent})" for id in ON_S1[:2]]
    session.run(first)
    assert cost_of(session, second) == cost
    assert session.run("DELETE FROM notes") == ["DELETE 2"]


@contextmanager
def family() -> Iterator[tuple[SimSession, SimSession]]:
    """Yields two sessions of a cluster with one shard. The foreign key names the parent's columns in another order."""
    with lockstep(
        "CREATE TABLE parent (a int, b int, PRIMARY KEY (a, b))",
        "CREATE TABLE child (id int PRIMARY KEY, x int, y int, FOREIGN KEY (x, y) REFERENCES parent (b, a))",
        "INSERT INTO parent VALUES (1, 2), (3, 4)",
        "INSERT INTO child VALUES (0, 4, 3)",
        shards=1,
    ) as cluster:
        server = SimServer(cluster)
        yield server.connect(), server.connect()


def test_a_single_round_needs_every_parent() -> None:
    with family() as (session, _):
        insert = "INSERT INTO child VALUES (1, 2, 1), (2, {}, {})".format
        assert session.run(insert(1, 2), insert(4, 1), "INSERT INTO child VALUES (1, 1, 2)") == ["23503"] * 3
        assert cost_of(session, insert(2, 1)) == (3, 8)
        assert session.run("SELECT count(*) FROM child") == [["3"], "SELECT 1"]


def test_a_single_round_waits_for_its_parent_unless_it_is_a_duplicate() -> None:
    with family() as (session, other):
        other.run("BEGIN", "DELETE FROM parent WHERE a = 1 AND b = 2")
        session.send("INSERT INTO child VALUES (0, 2, 1)")
        session.server.idle(SECOND)
        assert session.has_answered
        assert session.answers() == ["23505"]
        session.send("INSERT INTO child VALUES (1, 2, 1)")
        session.server.idle(SECOND)
        assert not session.has_answered
        assert other.run("COMMIT") + session.answers() == ["COMMIT", "23503"]


def test_a_duplicate_neither_waits_for_its_parent_nor_locks_it_when_it_is_skipped(client: Client) -> None:
    server = SimServer(client.cluster)
    session, other = server.connect(), server.connect()
    lock = "SELECT 1 FROM orders WHERE id = 2 FOR UPDATE NOWAIT"
    session.run("INSERT INTO notes VALUES (50, 1)")
    assert session.run("BEGIN", "INSERT INTO notes VALUES (50, 2) ON CONFLICT DO NOTHING") == ["BEGIN", "INSERT 0 0"]
    assert "55P03" not in other.run("BEGIN", lock)
    assert session.run("INSERT INTO notes VALUES (50, 2)", "ROLLBACK") == ["23505", "ROLLBACK"]
    session.send("INSERT INTO notes VALUES (51, 2)")
    client.cluster.run(30 * MS)
    assert not session.has_answered
    other.run("ROLLBACK")
    assert session.answers() + session.run("DELETE FROM notes WHERE id >= 50") == ["INSERT 0 1", "DELETE 2"]


@pytest.mark.parametrize("nodes", [(1, 3), (3, 1)])
def test_first_writes_get_a_lock_in_the_order_of_their_arrival(client: Client, nodes: tuple[int, int]) -> None:
    cluster = client.cluster
    holder, first, second = [SimServer(cluster, node).connect() for node in (2, *nodes)]
    for session in (second, first, holder):
        session.run("BEGIN", RENAME(1), "ROLLBACK", "BEGIN")
    holder.run(RENAME(1))
    with cluster.without_ticks():
        for session in (first, second):
            session.send(RENAME(1))
            cluster.run(4 * MS)
        holder.run("ROLLBACK")
        cluster.run(4 * MS)
        assert (first.has_answered, second.has_answered) == (True, False)
    assert first.answers() + first.run("ROLLBACK") == ["UPDATE 1", "ROLLBACK"]
    assert second.answers() + second.run("ROLLBACK") == ["UPDATE 1", "ROLLBACK"]


def test_a_check_that_travels_with_its_write_ignores_the_snapshot(client: Client) -> None:
    server = SimServer(client.cluster)
    session, other = server.connect(), server.connect()
    session.run("BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1 FROM notes")
    other.run("UPDATE orders SET total = 9 WHERE id = 4", "INSERT INTO orders VALUES (77, 'late', 0, 1)")
    assert session.run("INSERT INTO notes VALUES (1, 4), (2, 77)", "ROLLBACK") == ["INSERT 0 2", "ROLLBACK"]


def test_a_first_write_is_answered_only_with_its_priority_so_that_later_transactions_are_younger(
    client: Client,
) -> None:
    """The id of `second` has an older timestamp than that of `first`, and so has its provisional priority."""
    cluster = client.cluster
    holder, first, second = [SimServer(cluster, node).connect() for node in (1, 3, 2)]
    for session in (second, first, holder):
        session.run("BEGIN", RENAME(1), RENAME(2), "ROLLBACK", "BEGIN")
    holder.run(RENAME(1))
    cluster.dropped = (TimestampResponse,)
    first.send(RENAME(2))
    cluster.run(MS)
    cluster.dropped = ()
    assert not first.has_answered
    assert first.answers() == ["UPDATE 1"]
    for session in (second, first):
        session.send(RENAME(1))
        cluster.run(30 * MS)
    holder.run("ROLLBACK")
    assert (first.answers(), second.has_answered) == (["UPDATE 1"], False)
    first.run("ROLLBACK")
    assert second.answers() + second.run("ROLLBACK") == ["UPDATE 1", "ROLLBACK"]


def test_an_advisory_lock_asks_for_the_catalog_once_and_its_fence_needs_no_timestamp(client: Client) -> None:
    session = SimServer(client.cluster).connect()
    counts = []
    for n in ROWS:
        texts = ["BEGIN", f"SELECT pg_advisory_xact_lock({n})", RENAME(n), "COMMIT"]
        counts.append([session.rounds(text) for text in texts])
    _, lock, _, commit = map(max, zip(*counts[1:], strict=True))  # the first ones make the plans
    assert (lock, commit) == (5, 8)
