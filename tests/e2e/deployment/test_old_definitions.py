"""The definitions that 0.4.0 has accepted are converted at the upgrade and in a restore, and keep their meaning."""

from __future__ import annotations

import re
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.support.backups import restore_from
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.tiers import long
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import ConstraintViolation
from txstore.protocol.requests import SchemaObject
from txstore.server.backups import dump
from txstore.server.backups.archive import Archive
from txstore.server.backups.targets import Target

FOLDER = Path(__file__).with_name("old_definitions")  # its data.sql says what the archives have
SINGLE_NODE: dict[str, Any] = {"nodes": 1, "shards": 2, "replicas": 1, "restart_s": None}
VERSIONS = ["0.4.0", long("0.5.0")]


def unpack(version: str, folder: Path) -> None:
    with tarfile.open(FOLDER / f"{version}.tar.xz") as archive:
        archive.extractall(folder)


def definitions(client: Cluster) -> list[SchemaObject]:
    return [version.object for version in dump.read_definitions(client, 0, 0)[1]]


def scripts(client: Cluster) -> dict[str, str]:
    """Returns the scripts of the objects with expressions, once none of them is old."""
    objects = [obj for obj in definitions(client) if obj.kind in ("table", "index", "view", "domain", "function")]
    return {} if any(obj.is_old for obj in objects) else {obj.local_name: obj.script for obj in objects}


def check_meaning(client: Cluster, database: str) -> None:
    converted = eventually(lambda: scripts(client))
    for name in ("sized", "sized_n", "sized_p"):
        assert not any(f"}}'::{type}[]" in converted[name].replace("public.", "") for type in ("small", "pair"))
    old = client.in_database(database)
    old.execute("INSERT INTO sized VALUES (2, 2, NULL), (3, 3, NULL), (12, 5, (7, 'other'))")
    assert list(old.query("SELECT id FROM sized WHERE is_listed ORDER BY 1")) == [[1], [2]]
    # The overloads return -1. They stay for the callers that have always meant them.
    assert list(old.query("TABLE later")) == [[-1, -1]]
    old.execute("INSERT INTO tagged VALUES (3, '{1,2,3}', 333) RETURNING array_upper(tags, 1), measure(n)")
    assert list(old.query("SELECT * FROM sizes, later ORDER BY 1")) == [[id, id, id, -1, -1] for id in (1, 2, 3)]
    assert list(old.query("SELECT size FROM tagged WHERE id = 3")) == [[3]]
    refused = {
        "INSERT INTO sized VALUES (4, 1, NULL)": "sized_n",
        "INSERT INTO sized VALUES (13, 5, (2, NULL))": "sized_p",
        "INSERT INTO tagged VALUES (4, '{7,8}', 4444)": "tagged_size",  # 0.4.0 has stored the key -1 for that row
        "INSERT INTO tagged VALUES (4, '{1,2,3,4}', 77)": "tagged_n",
        "INSERT INTO tagged VALUES (4, array_fill(1, '{9}'), 4444)": "tagged_tags_check",
    }
    for sql, constraint in refused.items():
        with pytest.raises(ConstraintViolation, match=constraint):
            old.execute(f"{sql} RETURNING array_upper('{{1}}'::int[], 1), measure(1)")
    old.execute("ALTER TABLE tagged ADD note text")
    old.execute("ALTER TABLE sized ADD note text")
    assert old.execute("DELETE FROM tagged").row_count == 3


@pytest.mark.parametrize("version", VERSIONS)
def test_a_node_converts_them_once(tmp_path: Path, version: str) -> None:
    cluster = LocalCluster(tmp_path, **SINGLE_NODE)
    unpack(version, cluster.data_dir(1))
    cluster.start_all()
    try:
        cluster.wait_ready()
        with cluster.client() as client:
            check_meaning(client, "old")
            before = definitions(client)
        cluster.stop(1)
        cluster.start(1)
        cluster.wait_ready()
        with cluster.client() as client:
            client.in_database("old").query("TABLE sizes")
            assert definitions(client) == before
    finally:
        cluster.terminate()
    # The overload has let two rows with the same key into that index.
    warnings = re.findall(r"WARNING (.*?):", (cluster.data_dir(1) / "log").read_text())
    assert warnings == ["the index doubled_size in the database doubled may have wrong keys"]


@pytest.mark.parametrize("version", VERSIONS)
def test_a_restore_converts_them(tmp_path: Path, version: str) -> None:
    unpack(version, tmp_path)
    with running_cluster(tmp_path / "new", **SINGLE_NODE) as cluster, cluster.client() as client:
        restore_from(client, Archive(str(tmp_path / "backups")), Target(database="old"), "restored")
        check_meaning(client, "restored")
