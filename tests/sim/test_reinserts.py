"""All replicas tell a reinserted key from an updated row, whichever way they have got their store."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.core.snapshot_transfer import SnapshotChunk
from tests.nodes.storage.bank import reads
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import ROWS, TABLE, begin, call, ids_on
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply
from txstore.protocol.versions import VersionScan, VersionsPage

# These reinsert the even keys, and update all rows.
STATEMENTS = (
    "DELETE FROM t WHERE id % 2 = 0",
    f"INSERT INTO t SELECT id, 0 FROM generate_series(0, {ROWS - 1}, 2) id",
    "UPDATE t SET n = n + 1",
)


def commit(client: Client, id: str) -> int:
    reply = call(client, id, TxnOp.COMMIT)
    assert isinstance(reply, Reply), reply
    return reply.commit_ts


def check_replicas(cluster: LockstepCluster, shard: int, commit_ts: int) -> None:
    """Asks each replica's store which rows the commit has reinserted."""
    cluster.run(200 * MS)
    found = []
    for driver in cluster.drivers():
        replica: Any = driver.groups[shard]
        replica.flush()
        scan = reads("")
        scan.versions = VersionScan(f"s{shard}", commit_ts - 1, commit_ts, [replica.store.table_named("t").id])
        page = msgspec.msgpack.decode(replica.store.read(scan, commit_ts).rows[0][0], type=VersionsPage)
        found.append({int(row.values[0] or 0): row.is_reinsert for row in page.rows if row.values})
    assert found == [{id: id % 2 == 0 for id in ids_on(shard)}] * 3


def test_a_reinsert_survives_a_power_cut_and_reaches_a_replica_by_a_snapshot() -> None:
    with lockstep(*TABLE, compact_entries=10, kept_entries=2) as cluster:
        client = Client(cluster, 1)
        replayed = commit(client, begin(client, *STATEMENTS))
        for node in cluster.nodes:
            cluster.crash(node, power=True)
        for node in cluster.nodes:
            cluster.start(node)
        cluster.run(3 * SECOND)
        check_replicas(cluster, 1, replayed)
        cluster.crash(3)
        cluster.run(3 * SECOND)
        client = Client(cluster, 1)
        missed = commit(client, begin(client, *STATEMENTS))
        for _ in range(60):  # the leader then drops the entries that n3 lacks
            client.rounds(f"UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[0]}")
        cluster.run(2 * SECOND)
        cluster.start(3)
        cluster.run(3 * SECOND)
        assert cluster.sent[1, SnapshotChunk]
        for commit_ts in (replayed, missed):
            check_replicas(cluster, 1, commit_ts)


def test_the_children_of_a_split_get_the_reinserts_from_before_and_after_their_copy() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        copied = commit(client, begin(client, *STATEMENTS))
        id = begin(client, *STATEMENTS)
        cluster.request_split("s1")
        cluster.run_until(lambda: cluster.leader_of("s1").splitter.phase == "waiting for open transactions")
        followed = commit(client, id)
        cluster.split("s1")
        for shard in (3, 4):
            for commit_ts in (copied, followed):
                check_replicas(cluster, shard, commit_ts)
