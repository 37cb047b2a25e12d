"""Nodes whose disks are low or blocked refuse what needs room, and nothing else.

See docs/architecture/replication.md#full-and-slow-disks.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.disk_space import DiskSpace
from nodes.core.engine import StoreBlocked
from nodes.core.txn.entries import Spill
from nodes.core.txn.participant.state import Flush
from nodes.messages import RecoveryPoint
from tests.sim.checks.reference_model import ReferenceModel
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, begin, call, ids_on, rows
from txstore.errors import DiskFull
from txstore.protocol.library_sql import FEED_CREATE, MAP_CREATE
from txstore.protocol.messages import TxnOp

pytestmark = pytest.mark.slow

LOW = DiskSpace("little is free")
BLOCKED = DiskSpace("nothing is free", is_blocked=True)
INSERT = "INSERT INTO t VALUES (100, 0)"


def set_disks(cluster: LockstepCluster, spaces: dict[int, DiskSpace]) -> None:
    """The nodes that `spaces` leaves out have room."""
    for number, node in cluster.nodes.items():
        node.scripted_space = spaces.get(number, DiskSpace())
    cluster.run(3 * SECOND)


def test_low_followers_stop_new_rows_only_as_a_majority_and_never_stop_deletes() -> None:
    with lockstep(*TABLE, "CREATE TABLE u (id SERIAL PRIMARY KEY)", "CREATE INDEX ON t (n)") as cluster:
        client = Client(cluster, 1)
        set_disks(cluster, {3: LOW})
        client.rounds("UPDATE t SET n = n")
        set_disks(cluster, {2: LOW, 3: LOW})
        for sql in (INSERT, "UPDATE t SET n = 1", "INSERT INTO u DEFAULT VALUES", "CREATE INDEX ON t (n, id)"):
            assert rows(client, sql) == "disk_full", sql
            assert "there is no room on n2, n3" in str(client.response)
        assert isinstance(call(client, begin(client, "SELECT * FROM t FOR UPDATE"), TxnOp.COMMIT).results, list)
        assert rows(client, TOTAL) == [[ROWS, SUM]]
        for sql in ("DELETE FROM t WHERE id < 9", "TRUNCATE t", "DROP TABLE u"):
            client.rounds(sql)
        set_disks(cluster, {})
        client.rounds(INSERT)


def test_a_delete_of_wide_rows_on_low_disks_is_written_in_small_parts() -> None:
    """A local transaction needs room for all the rows that it deletes. One that never fits would end the shard."""
    row_bytes = 50_000
    values = ", ".join(f"({id})" for id in range(100))
    wide = ("CREATE TABLE w (id INT PRIMARY KEY, body TEXT)", f"INSERT INTO w (id) VALUES {values}")
    with lockstep(*wide, shards=1) as cluster:
        client = Client(cluster, 1)
        client.rounds("UPDATE w SET body = $1", "x" * row_bytes)
        set_disks(cluster, {2: LOW, 3: LOW})
        flushes = list[Flush]()
        cluster.leader_of("s1").machine.state.on_flush = flushes.append
        client.rounds("DELETE FROM w")
        assert rows(client, "SELECT count(*) FROM w") == [[0]]
        spills = [change for flush in flushes for change in flush.buffer._changes if isinstance(change, Spill)]
        assert [len(spill.images) for spill in spills] == [20] * 5


@pytest.mark.parametrize("was_blocked", [False, True])
def test_a_follower_that_catches_up_writes_many_deletes_in_small_parts(was_blocked: bool) -> None:
    """It has fallen behind because it was cut off, or because its store could not be written for a while."""
    values = ", ".join(f"({id})" for id in range(120))
    wide = ("CREATE TABLE w (id INT PRIMARY KEY, body TEXT)", f"INSERT INTO w (id) VALUES {values}")
    with lockstep(*wide, shards=1) as cluster:
        client = Client(cluster, 1)
        client.rounds("UPDATE w SET body = $1", "x" * 100_000)
        cluster.run(2 * SECOND)
        follower: Any = cluster.drivers()[2].groups[1]
        flushes = list[Flush]()
        follower.machine.state.on_flush = flushes.append
        if was_blocked:
            cluster.nodes[3].stores.has_space = lambda: False
        else:
            cluster.network_faults.cut_logs.add((2, 3, 1))
        for end in range(20, 121, 20):
            client.rounds(f"DELETE FROM w WHERE id < {end}")
        cluster.run(SECOND // 5)
        cluster.nodes[3].stores.has_space = lambda: True
        cluster.network_faults.cut_logs.clear()
        cluster.run(2 * SECOND)
        deleted = [sum(len(change[1]) for change in flush.buffer._changes) for flush in flushes]
        assert [count for count in deleted if count] == [40, 40, 40]


def test_a_low_leader_gives_way_to_a_voter_that_gets_room_later() -> None:
    """Only a leader with room can copy its store for a move."""
    with lockstep(*TABLE) as cluster:
        set_disks(cluster, dict.fromkeys((1, 2, 3), LOW))
        assert cluster.leader_of("s1").node == 2
        set_disks(cluster, {1: LOW, 2: LOW})
        assert cluster.leader_of("s1").node == 3


def test_low_disks_take_the_position_of_a_feed_but_no_work_of_map_reduce() -> None:
    with lockstep(FEED_CREATE, MAP_CREATE) as cluster:
        client = Client(cluster, 1)
        set_disks(cluster, {2: LOW, 3: LOW})
        client.rounds("INSERT INTO txstore_feeds VALUES ('feed', 'here')")
        assert (
            rows(client, "INSERT INTO txstore_map_tasks (job, shard, definition) VALUES ('j', 's1', '')") == "disk_full"
        )


def test_a_blocked_majority_refuses_all_writes_without_a_log_entry() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        set_disks(cluster, {2: BLOCKED, 3: BLOCKED})
        last_slot = cluster.leader_of("s1").log.last_slot
        delete = f"DELETE FROM t WHERE id = {ids_on(1)[0]}"
        assert rows(client, delete) == "disk_full"
        assert "Delete other files" in client.response.info.detail["hint"]
        assert isinstance(call(client, begin(client), TxnOp.RUN, delete), DiskFull)
        assert cluster.leader_of("s1").log.last_slot == last_slot
        assert rows(client, TOTAL) == [[ROWS, SUM]]


def test_a_lasting_shortage_shortens_the_history() -> None:
    with lockstep(*TABLE, watermark_every_ms=1_000) as cluster:
        client = Client(cluster, 1)
        client.rounds("DELETE FROM t")
        cluster.run(6 * SECOND)
        set_disks(cluster, dict.fromkeys((1, 2, 3), LOW))
        assert cluster.leader_of("s1").machine.state.watermarks.horizon == 0
        cluster.run(4 * SECOND)
        assert cluster.leader_of("s1").machine.state.watermarks.horizon > client.response.commit_ts


def test_the_simulator_allows_a_shorter_history_only_while_a_disk_is_low() -> None:
    model = ReferenceModel(initial_shards=1)
    model.on_timestamp(node=1, ts=7, after=0, sent_at=SECOND)
    model.timeline.now = 2 * SECOND + model.constants.shortest_history_ms * MS
    assert model.must_keep_history(7)
    model.low_disk_until = 2 * SECOND
    assert model.must_keep_history(7)
    model.low_disk_until = model.timeline.now
    assert not model.must_keep_history(7)


def test_a_shortened_history_keeps_what_a_recovery_would_go_back_to() -> None:
    with lockstep(*TABLE, watermark_every_ms=1_000) as cluster:
        client = Client(cluster, 1)
        for driver in cluster.drivers():
            driver.recovery_points.start(RecoveryPoint())
        cluster.run(2 * SECOND)
        for node in cluster.nodes:
            cluster.isolate(node, "s2")
        cluster.run(2 * SECOND)
        client.rounds(f"DELETE FROM t WHERE id = {ids_on(1)[0]}")
        set_disks(cluster, dict.fromkeys((1, 2, 3), LOW))
        cluster.run(8 * SECOND)
        point_ts = max(driver.recovery_points.durable_ts for driver in cluster.drivers())
        assert 0 < cluster.leader_of("s1").machine.state.watermarks.horizon <= point_ts < client.response.commit_ts


def test_a_replica_does_not_go_on_if_its_store_fails_before_the_last_entry_is_applied() -> None:
    with lockstep(*TABLE) as cluster:
        follower: Any = cluster.drivers()[0].groups[1]
        Client(cluster, 1).rounds(f"DELETE FROM t WHERE id = {ids_on(1)[0]}")
        with patch.object(follower.machine.state, "outcome", side_effect=StoreBlocked("no memory")):
            Client(cluster, 2).request(f"DELETE FROM t WHERE id = {ids_on(1)[1]}")(lambda response: None)
            with pytest.raises(StoreBlocked):  # this ends the process, which then replays its journal
                cluster.run(SECOND)
        assert follower.applied_slot <= follower.machine.state.applied


def test_a_store_that_cannot_write_a_schema_change_neither_ends_nor_stalls_its_node() -> None:
    full = 2  # it leads s1
    with lockstep(*TABLE) as cluster:
        driver: Any = cluster.drivers()[full - 1]
        for node in cluster.nodes.values():
            node.scripted_space = DiskSpace()
        stores = cluster.nodes[full].stores
        for group in driver.groups.values():  # the disk fills up just before the commit is applied
            if group.group[0] == "s":

                def publish(*arguments: Any, real: Any = group.store.publish_spills) -> None:
                    stores.has_space = lambda: False
                    real(*arguments)

                group.store.publish_spills = publish
        Client(cluster, 3).rounds("ALTER TABLE t ADD m INT DEFAULT 1")
        cluster.run(4 * SECOND)
        assert driver in cluster.drivers()
        assert not any(group.served_epoch for group in driver.groups.values() if group.group[0] == "s")
        Client(cluster, 3).rounds("UPDATE t SET m = 2")
        stale = Client(cluster, full)
        assert rows(stale, "SELECT sum(m) FROM t") == "disk_full"
        for group in driver.groups.values():
            vars(group.store).pop("publish_spills", None)
        stores.has_space = lambda: True
        cluster.run(3 * SECOND)
        assert rows(stale, "SELECT sum(m) FROM t") == [[2 * ROWS]]
