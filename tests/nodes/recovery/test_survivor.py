"""Opens the store of a survivor from a real file."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from nodes.core.bootstrap import ClusterIdentity
from nodes.messages import RecoveryPoint
from nodes.recovery.survivor import Survivor, UnusableReplica
from nodes.runtime.node import open_store
from nodes.storage.stores import SqliteStores
from tests.nodes.storage.damage import create_store, flip


def test_a_replica_with_a_damaged_page_of_rows_is_not_used(tmp_path: Path) -> None:
    create_store(original := tmp_path / "s1.db")
    with closing(SqliteStores(tmp_path / "engines", open_store)) as stores:

        def copy_store(group: str) -> None:
            shutil.copyfile(original, stores.path_for(group))

        survivor = Survivor(1, ClusterIdentity(b"cluster", {1: b"n1"}, 1, 1), RecoveryPoint(), {}, copy_store)
        stores.drop("s1", survivor.open("s1", stores).store)
        flip(original)
        with pytest.raises(UnusableReplica, match="s1 on n1 is unusable: its store is damaged"):
            survivor.open("s1", stores)
