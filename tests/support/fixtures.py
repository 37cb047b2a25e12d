"""This pytest plugin provides real clusters. The test files of a folder share one, as long as they break nothing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.cluster import LocalCluster, running_cluster

_SHARED = pytest.StashKey[tuple[LocalCluster, ExitStack]]()


@pytest.fixture(scope="session")
def shard_count() -> int:
    """The conftest.py of a folder may choose another number."""
    return 6


@pytest.fixture(scope="module")
def local_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, shard_count: int
) -> Iterator[LocalCluster]:
    """Yields three nodes with `shard_count` shards and no tables. No node may exit unexpectedly.

    The next file of the folder gets the same nodes, unless a test has disturbed them or has failed. A folder
    of tests/e2e/ shares them with its subfolders.
    """
    folder = next((node for node in request.node.listchain() if node.path.parent.name == "e2e"), request.node.parent)
    failures = request.session.testsfailed
    if _SHARED not in folder.stash:
        stack = ExitStack()
        started = running_cluster(tmp_path_factory.mktemp("cluster"), shards=shard_count)
        folder.stash[_SHARED] = stack.enter_context(started), stack
        folder.addfinalizer(stack.close)
    cluster, stack = folder.stash[_SHARED]
    cluster.stabilize()
    cluster.clear()
    yield cluster
    if cluster.is_dirty or cluster.crashes or request.session.testsfailed > failures:
        del folder.stash[_SHARED]
        stack.close()


@pytest.fixture(autouse=True)
def _recovered(request: pytest.FixtureRequest) -> None:
    """Lets `local_cluster` recover from the faults of an earlier test, so that no leader changes during this one."""
    if "local_cluster" in request.fixturenames and (cluster := request.getfixturevalue("local_cluster")).is_dirty:
        cluster.stabilize()
