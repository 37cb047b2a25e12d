"""Counts the round trips of writes that PostgreSQL evaluates, and checks the locks of those that name their keys.

The gateway n1 leads `c1`, and n2 leads the only shard. The commit takes three round trips.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, repeat
from unittest.mock import patch

import pytest

from nodes.gateway.execution import statements
from nodes.sql.time_budget import BudgetExceeded
from tests.sim.lockstep import Client, LockstepCluster, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
from txstore.protocol.requests import Isolation

SCHEMA = [
    "CREATE TABLE docs (id int PRIMARY KEY, data jsonb NOT NULL, state text)",
    "CREATE TABLE notes (id int PRIMARY KEY, doc_id int REFERENCES docs ON DELETE CASCADE)",
    "CREATE INDEX ON notes (doc_id)",
    "INSERT INTO docs SELECT g, '{}', 'new' FROM generate_series(1, 20) g",
    "INSERT INTO notes SELECT g, (g + 1) / 2 FROM generate_series(1, 40) g",
    "CREATE TABLE stock (id int PRIMARY KEY, units int NOT NULL)",
    "CREATE TABLE moves (id serial PRIMARY KEY, units int NOT NULL)",
    "INSERT INTO stock VALUES (1, 9)",
    """CREATE FUNCTION record_move() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO moves (units) VALUES (NEW.units - OLD.units); RETURN NULL; END $$""",
    "CREATE TRIGGER record_move AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION record_move()",
    roles_sql(),
    "GRANT ALL ON docs, notes TO app",
]
APPEND = """UPDATE docs SET data = data || '{"seen": true}' WHERE id = """


@pytest.fixture(scope="module")
def cluster() -> Iterator[LockstepCluster]:
    with lockstep(*SCHEMA, shards=1) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("sql", "first_id", "steps"),
    [
        (f"{APPEND}$1", 1, 2),  # it reads the row under its lock, and writes it
        ("INSERT INTO docs VALUES ($1, '1') ON CONFLICT (id) DO UPDATE SET data = docs.data || excluded.data", 3, 2),
        (
            "DELETE FROM docs WHERE id = $1",
            5,
            6,
        ),  # the row, the entries, the children, the write, and two for the check
    ],
)
def test_a_write_reads_nothing_twice(cluster: LockstepCluster, sql: str, first_id: int, steps: int) -> None:
    client = Client(cluster, 1)
    client.isolation = Isolation.READ_COMMITTED
    client.rounds(sql, first_id)
    assert client.rounds(sql, first_id + 1) == steps + 3
    assert client.response.results[0].row_count == 1


def test_a_write_by_key_needs_no_snapshot_if_its_trigger_only_writes(cluster: LockstepCluster) -> None:
    """It checks the catalog, reads the row under its lock, draws an id, and writes."""
    client = Client(cluster, 1)
    client.isolation = Isolation.READ_COMMITTED
    rounds = [client.rounds("UPDATE stock SET units = units - 1 WHERE id = $1", 1) for _ in range(4)]
    assert rounds[-1] == 4 + 3
    assert client.rows("SELECT sum(units) FROM moves") == [[-4]]


def test_a_write_by_key_waits_for_its_row_and_then_changes_the_new_version(cluster: LockstepCluster) -> None:
    server = SimServer(cluster)
    holder, waiter = server.connect(), server.connect()
    holder.run("""BEGIN; UPDATE docs SET data = '{"held": 1}' WHERE id = 10""")
    waiter.send(f"{APPEND}10 RETURNING data")
    cluster.run(100_000)
    assert not waiter.has_answered
    holder.run("COMMIT")
    assert waiter.answers() == [['{"held": 1, "seen": true}'], "UPDATE 1"]


def test_a_write_by_key_neither_waits_for_nor_locks_a_row_that_it_does_not_change(cluster: LockstepCluster) -> None:
    server = SimServer(cluster)
    holder, other = server.connect(), server.connect()
    holder.run("BEGIN; UPDATE docs SET state = 'done' WHERE id = 11; INSERT INTO docs VALUES (50, '{}')")
    other.run("BEGIN")
    for condition in ("11 AND state = 'done'", "50", "51"):
        assert other.run(APPEND + condition) == ["UPDATE 0"]
    assert other.run("DELETE FROM notes WHERE id IN (39, 52)") == ["DELETE 1"]
    assert holder.run("INSERT INTO docs VALUES (51, '{}'); INSERT INTO notes VALUES (52, 51)")[-1] == "INSERT 0 1"
    assert holder.run("ROLLBACK") == other.run("ROLLBACK") == ["ROLLBACK"]


def test_a_write_by_key_computes_its_keys_once(cluster: LockstepCluster) -> None:
    """A second try might exceed the event loop's budget, and the lock of the missing row would then stay."""
    server = SimServer(cluster)
    first, second = server.connect(), server.connect()
    with patch.object(statements, "written_keys", side_effect=chain([[(60,)]], repeat(BudgetExceeded))):
        assert first.run("BEGIN", f"{APPEND}60")[-1] == "UPDATE 0"
    assert second.run("BEGIN", "SET lock_timeout = 100", "INSERT INTO docs VALUES (60, '{}')")[-1] == "INSERT 0 1"
    assert first.run("ROLLBACK") == second.run("ROLLBACK") == ["ROLLBACK"]
