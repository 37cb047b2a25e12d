"""Upgrades a cluster from the newest release to this code, node by node (docs/how-to/upgrading.md)."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases import RECORDED_FORMATS, unpack_newest_release
from tests.support import bank
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.logs import log_errors
from tests.support.transfers import TransferLoad, verify
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from txstore.version import VERSION

# This program uses each node with the library in its working directory.
APPLICATION = """
import pathlib, sys, txstore
assert pathlib.Path(txstore.__file__).is_relative_to(pathlib.Path.cwd())
for address in sys.argv[1].split(","):
    with txstore.Cluster.connect(address, secret=pathlib.Path(sys.argv[2]), timeout=60) as cluster:
        cluster.execute("CREATE TABLE notes (id SERIAL PRIMARY KEY, text TEXT UNIQUE)")
        position = cluster.changes("notes").position
        cluster.run(lambda txn: txn.execute("INSERT INTO notes (text) VALUES ('a'), ('b')"))
        assert cluster.execute("SELECT count(*) FROM notes JOIN accounts USING (id)").rows == [[2]]
        assert len(cluster.changes("notes", after=position).changes) == 2
        cluster.execute("DROP TABLE notes")
"""


def check_reports(cluster: LocalCluster, versions: list[str]) -> None:
    """Checks that the reports of each node cover all nodes."""

    def check(node: int) -> None:
        with cluster.client(node) as client:
            eventually(lambda: [each.get("version") for each in client.status()["nodes"]] == versions)
            from_all_nodes(client.running)
            eventually(lambda: sum(each.name == "txstore_build_info" for each in client.metrics()) == len(versions))

    for node in cluster.node_ids:
        check(node)


@pytest.mark.long
def test_nodes_are_upgraded_one_by_one_under_load(tmp_path: Path) -> None:
    released = unpack_newest_release(tmp_path / "released")
    versions = [json.loads(RECORDED_FORMATS.read_text())["release"].split()[0]] * 3
    with (
        running_cluster(tmp_path / "cluster", shards=3, restart_s=None, code=released) as cluster,
        cluster.client() as client,
    ):
        application = [sys.executable, "-c", APPLICATION, cluster.endpoints(), str(cluster.operator_secret)]
        bank.create(client, cluster.shards)
        transfer_load = TransferLoad(client, cluster.shards)
        cluster.code = ROOT
        try:
            for node in cluster.node_ids:
                transfer_load.wait_for_more(50)
                assert cluster.stop(node) == 0
                transfer_load.wait_for_more(50)  # the other two are the quorum now
                cluster.start(node)
                cluster.stabilize()  # each node leads some groups
                versions[node - 1] = VERSION
                check_reports(cluster, versions)
                cluster.split(f"s{node}")
                for library in (released, ROOT):
                    subprocess.run(application, cwd=library, timeout=TIMEOUT_S, check=True)
        finally:
            transfer_load.stop()
        verify(client, transfer_load)
        assert log_errors(cluster.directory) == []
        for node in cluster.node_ids:
            assert "not a message" not in (cluster.data_dir(node) / "log").read_text()
