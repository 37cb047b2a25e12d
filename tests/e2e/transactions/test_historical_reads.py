"""Checks that a historical read returns the same snapshot of all shards, at any time and at any node."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.cluster import LocalCluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, SnapshotTooOld
from txstore.protocol import ids

pytestmark = pytest.mark.smoke


ROWS = range(1, 41)
ALL = "SELECT id, value FROM past ORDER BY id"
LIFETIME_S = 2.0  # a table exists this long before it is dropped, because a slow machine may need a second per request


@pytest.fixture(scope="module")
def times(local_cluster: LocalCluster) -> dict[int, int]:
    """Returns the timestamp at which all rows got each value."""
    with local_cluster.client() as client:
        client.execute("CREATE TABLE past (id BIGINT PRIMARY KEY, value BIGINT NOT NULL)")
        rows = ", ".join(f"({id}, 0)" for id in ROWS)
        inserted = client.execute_many([(f"INSERT INTO past (id, value) VALUES {rows}", ())])
        found = {0: inserted.commit_ts}
        for value in range(1, 6):
            found[value] = client.execute_many([("UPDATE past SET value = $1", [value])]).commit_ts
        return found


def all_have(client: Cluster, value: int, as_of: str | int | datetime | timedelta = "") -> bool:
    return list(client.query(ALL, as_of=as_of)) == [[id, value] for id in ROWS]


def test_every_node_returns_the_rows_as_of_a_timestamp(local_cluster: LocalCluster, times: dict[int, int]) -> None:
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            for value, ts in times.items():
                assert all_have(client, value, ts)
                assert all_have(client, value, str(ts))
                reply = client.execute_many([(ALL, ()), ("SELECT count(*) FROM past", ())], as_of=ts)
                assert (reply.ts, reply.commit_ts, reply.id) == (ts, 0, "")
            assert all_have(client, 5)
            before = client.query(ALL, as_of=times[0] - 1)
            assert list(before) == []


def test_as_of_accepts_a_time_or_an_age(local_cluster: LocalCluster, times: dict[int, int]) -> None:
    with local_cluster.client() as client:
        later = ids.time_at(times[5]) + timedelta(milliseconds=1)
        # Time advances with the heartbeats.
        eventually(lambda: ids.time_at(client.execute_many([(ALL, ())]).ts) > later)
        now = datetime.now(UTC)
        for as_of in ("-1ms", timedelta(milliseconds=1), now, now.isoformat()):
            assert all_have(client, 5, as_of)


def test_a_future_or_malformed_as_of_is_refused(local_cluster: LocalCluster, times: dict[int, int]) -> None:
    with local_cluster.client() as client:
        for as_of in (datetime.now(UTC) + timedelta(hours=1), 2**63 - 1):
            with pytest.raises(BadRequest, match="only the past"):
                client.query(ALL, as_of=as_of)
        with pytest.raises(BadRequest, match="as_of is 'yesterday'"):
            client.query(ALL, as_of="yesterday")


def test_history_is_not_written_to(local_cluster: LocalCluster, times: dict[int, int]) -> None:
    with local_cluster.client() as client:
        for statements in ([("UPDATE past SET value = 9", ())], [(ALL, ()), ("DELETE FROM past", ())]):
            with pytest.raises(BadRequest, match="as_of reads the past") as refusal:
                client.execute_many(statements, as_of="-9m")  # the table did not even exist
            assert refusal.value.info.sqlstate == "25006"
        assert all_have(client, 5)


def test_history_is_readable_only_within_retention_and_before_a_drop(local_cluster: LocalCluster) -> None:
    with local_cluster.client(2) as client:
        client.execute("CREATE TABLE older (id BIGINT PRIMARY KEY)")
        insert_ts = client.execute_many([("INSERT INTO older (id) VALUES (1), (2)", ())]).commit_ts
        with pytest.raises(SnapshotTooOld):
            client.query("SELECT * FROM older", as_of="-11m")
        client.execute("ALTER TABLE older ADD COLUMN more BIGINT DEFAULT 7")
        assert client.query("SELECT * FROM older ORDER BY id")[:] == [[1, 7], [2, 7]]
        assert client.query("SELECT * FROM older ORDER BY id", as_of=insert_ts)[:] == [[1], [2]]
        drop_ts = client.execute_many([("DROP TABLE older", ())]).commit_ts
        with pytest.raises(BadRequest, match="does not exist"):
            client.query("SELECT * FROM older")
        for node in local_cluster.node_ids:
            with local_cluster.client(node) as other, pytest.raises(BadRequest, match="does not exist"):
                other.query("SELECT * FROM older", as_of=drop_ts)


@pytest.mark.long
@pytest.mark.parametrize("change", ["", "ALTER TABLE gone ADD COLUMN more BIGINT DEFAULT 7"])
def test_a_dropped_table_can_be_read_as_of_an_earlier_time(local_cluster: LocalCluster, change: str) -> None:
    """This works at every node, by timestamp and by age, even if a new table has the same name."""
    with local_cluster.client() as client:
        client.execute("CREATE TABLE gone (id BIGINT PRIMARY KEY, value BIGINT)")
        insert_ts = client.execute_many([("INSERT INTO gone (id, value) VALUES (1, 10), (2, 20)", ())]).commit_ts
        if change:
            client.execute(change)
        time.sleep(LIFETIME_S)
        client.execute("DROP TABLE gone")
    lengthy = f"SELECT id, value FROM gone WHERE id IN ({', '.join(map(str, range(1, 1_000)))}) ORDER BY id"
    for name in ("", "another table"):
        for node in local_cluster.node_ids:
            with local_cluster.client(node) as client:
                if name and node == 1:
                    client.execute("CREATE TABLE gone (name TEXT PRIMARY KEY)")
                for sql in ("SELECT id, value FROM gone ORDER BY id", lengthy):  # a worker process plans the long one
                    for _ in range(3):
                        assert client.query(sql, as_of=insert_ts)[:] == [[1, 10], [2, 20]]
    with local_cluster.client() as client:

        def count_by_age() -> list[list[int]]:
            """An age names a later moment the later it arrives. After the DROP, no table has the column."""
            ago = ids.time_at(client.execute_many([("SELECT name FROM gone", ())]).ts) - ids.time_at(insert_ts)
            with suppress(BadRequest):
                return client.query("SELECT count(id) FROM gone", as_of=ago - timedelta(seconds=LIFETIME_S / 4))[:]
            return []

        assert eventually(count_by_age) == [[2]]
        client.execute("DROP TABLE gone")
