"""A transaction changes more rows than a leader keeps in memory, while leaders are killed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import large_transactions
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.large_transactions import discarded_spills
from tests.support.logs import log_errors
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster, Transaction
from txstore.errors import ConstraintViolation, StoreError, TxnOutcome

ROWS = 30_000  # on two shards
BULK_S = 150
LOADED = [ROWS, str(ROWS)]


@pytest.fixture(scope="module")
def local_cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Keeps logs so short that a node which was down needs copies of the stores. A parameter gives the nodes."""
    short_logs = {"compact_entries": 10, "kept_entries": 2}
    nodes = getattr(request, "param", 3)
    options = {"nodes": nodes, "replicas": nodes, "shards": 2, "restart_s": None}
    with running_cluster(tmp_path_factory.mktemp("cluster"), short_logs, **options) as cluster:
        yield cluster
        assert log_errors(cluster.directory) == []


@pytest.fixture(autouse=True)
def events(client: Cluster) -> Iterator[None]:
    client.execute(large_transactions.TABLE)
    client.run(lambda txn: large_transactions.load(txn, range(ROWS)))
    yield
    client.execute("DROP TABLE events")


def totals(client: Cluster | Transaction) -> list[object]:
    return client.query(large_transactions.TOTALS)[0]


def locked_totals(client: Cluster) -> list[object]:
    """Reads the current rows, under locks."""
    return client.run(totals)


def assert_on_every_node(cluster: LocalCluster, expected: list[object]) -> None:
    """Lets each node lead the shards in turn, so that its own store answers."""
    cluster.wait_ready(caught_up=True)
    with cluster.operator() as operator:
        for node in cluster.node_ids:
            for shard in ("s1", "s2"):
                operator.transfer_leader(shard, node)
            assert [locked_totals(operator), totals(operator)] == [expected] * 2


def leader_and_client(cluster: LocalCluster) -> tuple[int, Cluster]:
    """Returns the leader of s1, and a client of another node."""
    leader = cluster.leader_of("s1")
    return leader, cluster.client(next(node for node in cluster.node_ids if node != leader))


@pytest.mark.parametrize("local_cluster", [long(1), 3], indirect=True)
def test_it_sees_its_own_writes_and_others_see_them_from_its_commit_on(client: Cluster) -> None:
    with client.transaction(timeout=TIMEOUT_S) as txn:
        txn.execute(large_transactions.UPDATE)
        txn.savepoint("doubled")
        txn.execute(large_transactions.DELETE)
        assert (totals(txn), totals(client)) == ([0, None], LOADED)
        with pytest.raises(ConstraintViolation):
            txn.execute("INSERT INTO events VALUES (1, -1, '')")
        txn.rollback_to("doubled")
        txn.execute("DELETE FROM events WHERE id = 7", expect_rows=1)
    assert txn.reply is not None
    assert client.query(large_transactions.TOTALS, as_of=txn.reply.commit_ts - 1)[0] == LOADED
    assert client.query(large_transactions.TOTALS, as_of=txn.reply.commit_ts)[0] == [ROWS - 1, str(2 * ROWS - 2)]


@pytest.mark.long
def test_one_request_changes_all_rows_and_their_index_or_none(client: Cluster) -> None:
    client.execute("CREATE INDEX ON events (amount)", timeout=BULK_S)
    with pytest.raises(ConstraintViolation):
        client.execute("UPDATE events SET amount = $1 - id", [ROWS - 2], timeout=BULK_S)  # only the last row fails
    assert locked_totals(client) == LOADED
    assert client.execute("UPDATE events SET amount = id", timeout=BULK_S).row_count == ROWS
    assert list(client.query("SELECT id FROM events WHERE amount = 1")) == [[1]]


@pytest.mark.long
def test_leaders_are_killed_while_it_spills_and_while_that_is_undone(local_cluster: LocalCluster) -> None:
    leader, other = leader_and_client(local_cluster)
    with other:
        txn = other.transaction(timeout=TIMEOUT_S)
        txn.begin()
        txn.execute(large_transactions.UPDATE)
        large_transactions.load(txn, range(ROWS, ROWS + large_transactions.STEP_ROWS))
        local_cluster.kill(leader)
        with pytest.raises(StoreError) as lost:
            txn.commit()  # this would first spill the last step
        assert lost.value.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    successor = local_cluster.leader_of("s1")
    eventually(lambda: discarded_spills(local_cluster, successor, "s1"))
    local_cluster.kill(successor)
    assert discarded_spills(local_cluster, successor, "s1"), "the kill has missed the purge"
    local_cluster.start(leader)
    local_cluster.start(successor)
    assert_on_every_node(local_cluster, LOADED)
    eventually(lambda: not any(discarded_spills(local_cluster, node, "s1") for node in local_cluster.node_ids))
    assert_on_every_node(local_cluster, LOADED)


@pytest.mark.long
def test_all_nodes_are_killed_as_it_commits(local_cluster: LocalCluster, client: Cluster) -> None:
    with client.transaction(timeout=TIMEOUT_S) as txn:
        txn.execute(large_transactions.UPDATE)
    local_cluster.kill(*local_cluster.node_ids)  # the shards have not yet written the outcome to their stores
    for node in local_cluster.node_ids:
        local_cluster.start(node)
    assert_on_every_node(local_cluster, [ROWS, str(2 * ROWS)])


@pytest.mark.long
def test_a_replica_gets_a_copy_of_a_store_with_spills(local_cluster: LocalCluster) -> None:
    leaders = {local_cluster.leader_of(shard) for shard in ("s1", "s2")}
    follower = min(set(local_cluster.node_ids) - leaders)

    def snapshots() -> int:
        replicas = [
            each for group in local_cluster.status()["groups"] for each in group["replicas"] if group["group"] == "s1"
        ]
        return sum(each["stores_taken_over"] for each in replicas if each["node"] == follower)

    local_cluster.kill(follower)
    with local_cluster.client(min(leaders)) as client, client.transaction(timeout=TIMEOUT_S) as txn:
        for _ in range(2):
            txn.execute(large_transactions.UPDATE)
        local_cluster.start(follower)
        eventually(snapshots)
    assert_on_every_node(local_cluster, [ROWS, str(3 * ROWS)])
