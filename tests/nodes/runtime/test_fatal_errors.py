"""A node exits when it cannot trust its journal or its own state, and has its data after a restart."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.cluster import running_cluster
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.errors import StoreError

# This runs a node in which one method fails as long as a file exists.
FAILING_NODE = """
import os, pkgutil, sys
from nodes import compiled
compiled.use_sources()
owner, name, trigger = pkgutil.resolve_name(sys.argv[1]), sys.argv[2], sys.argv[3]
original = getattr(owner, name)
def failing(*arguments):
    if os.path.exists(trigger):
        raise OSError(5, "injected")
    return original(*arguments)
setattr(owner, name, failing)
del sys.argv[1:7]  # up to `python -m nodes`
sys.exit(pkgutil.resolve_name("nodes.__main__:main")())
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "method", "status"),
    [("os", "fdatasync", 74), ("nodes.replicas.driver:Driver", "tick", 70)],
    ids=["failed sync", "bug"],
)
def test_a_node_exits_and_keeps_what_it_has_acknowledged(tmp_path: Path, owner: str, method: str, status: int) -> None:
    trigger = tmp_path / "trigger"
    wrapper = [sys.executable, "-c", FAILING_NODE, owner, method, str(trigger)]
    options = {"nodes": 1, "shards": 1, "replicas": 1, "restart_s": None, "wrapper": wrapper}
    with running_cluster(tmp_path / "cluster", **options) as cluster:
        with cluster.client(timeout=2) as client:
            client.execute("CREATE TABLE t (id int PRIMARY KEY)", timeout=TIMEOUT_S)
            client.execute("INSERT INTO t VALUES (1)", timeout=TIMEOUT_S)
            trigger.touch()
            with suppress(StoreError):  # this makes the journal sync
                client.execute("INSERT INTO t VALUES (2)")
                assert method != "fdatasync", "a write was acknowledged without a sync"
        assert cluster.wait_exit(1) == status
        eventually(lambda: cluster.crashes)
        cluster.crashes.clear()
        assert "injected" in (cluster.data_dir(1) / "log").read_text()
        trigger.unlink()
        cluster.start(1)
        cluster.wait_ready()
        with cluster.client() as client:
            assert [1] in list(client.query("SELECT id FROM t"))
