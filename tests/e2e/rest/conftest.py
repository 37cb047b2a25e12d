"""Gives each file that asks for it a cluster of its own, with one node."""

from collections.abc import Iterator

import pytest

from tests.support.cluster import LocalCluster, running_cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), nodes=1, replicas=1, shards=2) as started:
        yield started
