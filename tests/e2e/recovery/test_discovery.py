"""A client that was given one address follows real nodes that join and leave."""

from __future__ import annotations

from pathlib import Path

from tests.support.cluster import REQUEST_S, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.protocol import ids

ADD = "UPDATE counter SET value = value + 1 WHERE id = 1"


def test_sessions_use_a_new_node_and_outlive_the_only_node_that_they_were_given(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, shards=2) as cluster,
        cluster.operator() as operator,
        Cluster.connect(cluster.addresses[1], secret=cluster.secret, timeout=REQUEST_S) as client,
    ):
        client.execute("CREATE TABLE counter (id INT PRIMARY KEY, value INT)")
        client.execute("INSERT INTO counter VALUES (1, 0)")
        used: list[int] = []

        def gateways() -> set[int]:
            replies = [client.for_session(number).execute_many([(ADD, [])]) for number in range(1, 5)]
            used.extend(ids.node_of(ids.from_text(reply.id)) for reply in replies)
            return set(used[-4:])

        cluster.join(4)
        eventually(lambda: operator.status()["waiting"])
        operator.add_node(4)
        eventually(lambda: gateways() == {1, 2, 3, 4})
        cluster.mark_removed(1)
        operator.remove_node(1)
        eventually(lambda: 1 not in gateways())
        eventually(lambda: gateways() and not cluster.alive(1))
        assert client.query("SELECT value FROM counter")[0] == [len(used)]
