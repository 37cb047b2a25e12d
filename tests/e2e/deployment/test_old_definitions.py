"""The definitions that 0.4.0 has accepted are converted at the upgrade and in a restore, and keep their meaning."""

from __future__ import annotations

import re
import tarfile
from pathlib import Path
from typing import Any

import pytest

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive
from monitoring.server.backups.targets import Target
from tests.support.backups import restore_from
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.tiers import long
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, ConstraintViolation
from txstore.protocol.requests import SchemaObject

FOLDER = Path(__file__).with_name("old_definitions")  # its data.sql says what the archives have
SINGLE_NODE: dict[str, Any] = {"nodes": 1, "shards": 2, "replicas": 1, "restart_s": None}
VERSIONS = ["0.4.0", long("0.5.0")]
UNCONVERTIBLE = {"packed", "shapes_known"}


def unpack(version: str, folder: Path) -> None:
    with tarfile.open(FOLDER / f"{version}.tar.xz") as archive:
        archive.extractall(folder)


def definitions(client: Cluster) -> list[SchemaObject]:
    return [version.object for version in dump.read_definitions(client, 0, 0)[1]]


def scripts(client: Cluster) -> dict[str, str]:
    """Returns the scripts of the objects with expressions, once none is old but the unconvertible ones."""
    objects = [obj for obj in definitions(client) if obj.kind in ("table", "index", "view", "domain", "function")]
    is_done = UNCONVERTIBLE.issuperset(obj.local_name for obj in objects if obj.is_old)
    return {obj.local_name: obj.script for obj in objects} if is_done else {}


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
    old.execute("INSERT INTO tagged VALUES (1, '{1}', 1), (2, '{1,2}', 22)")  # no entry of the old rows is left


def check_unconvertible(rivals: Cluster) -> None:
    refused = {
        "TABLE packed": r"hstore\(.*items\) could take over",
        "INSERT INTO shapes VALUES (1)": "may have a domain",
    }
    for sql, reason in refused.items():
        with pytest.raises(BadRequest, match=reason):
            rivals.execute(sql)
    rivals.execute("ALTER FUNCTION hstore(items) RENAME TO other")
    rivals.execute("DROP INDEX shapes_known")
    assert list(rivals.query("SELECT * FROM packed, mixed")) == [["1", 1, 2]]
    rivals.execute("INSERT INTO shapes VALUES (1)")


@pytest.mark.parametrize("version", VERSIONS)
def test_a_node_converts_them_once(tmp_path: Path, version: str) -> None:
    cluster = LocalCluster(tmp_path, **SINGLE_NODE)
    unpack(version, cluster.data_dir(1))
    cluster.start_all()
    try:
        cluster.wait_ready()
        with cluster.client() as client:
            rows = client.in_database("old").query("SELECT * FROM sizes, later ORDER BY 1")  # it may have to wait
            assert list(rows) == [[id, id, id, -1, -1] for id in (1, 2)]
            check_meaning(client, "old")
            check_unconvertible(client.in_database("rivals"))
            eventually(lambda: not any(obj.is_old and obj.local_name in UNCONVERTIBLE for obj in definitions(client)))
            before = definitions(client)
        cluster.stop(1)
        cluster.start(1)
        cluster.wait_ready()
        with cluster.client() as client:
            client.in_database("old").query("TABLE sizes")
            assert definitions(client) == before
    finally:
        cluster.terminate()
    # The overloads have let two rows with the same key into these indexes.
    warnings = re.findall(r"WARNING the index (.*) may have wrong keys", (cluster.data_dir(1) / "log").read_text())
    assert sorted(warnings) == [
        f"{name} in the database doubled" for name in ('"One size"', "doubled_size", "spans_first")
    ]


@pytest.mark.parametrize("version", VERSIONS)
def test_a_restore_converts_them(tmp_path: Path, version: str) -> None:
    unpack(version, tmp_path)
    with running_cluster(tmp_path / "new", **SINGLE_NODE) as cluster, cluster.client() as client:
        restore_from(client, Archive(str(tmp_path / "backups")), Target(database="old"), "restored")
        check_meaning(client, "restored")


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.long
def test_a_restore_keeps_all_rows_and_names_what_it_leaves_out(
    tmp_path: Path, version: str, caplog: pytest.LogCaptureFixture
) -> None:
    unpack(version, tmp_path)
    archive = Archive(str(tmp_path / "backups"))
    with running_cluster(tmp_path / "new", **SINGLE_NODE) as cluster, cluster.client() as client:
        for name in ("doubled", "rivals"):
            restore_from(client, archive, Target(database=name), name)
        doubled = client.in_database("doubled")
        doubled.execute("DROP TABLE spans")
        restore_from(client, archive, Target(database="doubled", table="spans"), "spans")
        for table in ("tagged", "spans"):
            assert list(doubled.query(f"SELECT id, tags[1] FROM {table} ORDER BY 1")) == [[1, 1], [2, 2]]
        with pytest.raises(ConstraintViolation, match="spans_tags"):
            doubled.execute("INSERT INTO spans VALUES (3, '{1}')")
        assert list(client.in_database("rivals").query("TABLE items")) == [[1]]
    left_out = re.findall(r"the (?:index|view) (.*?) is left out", caplog.text)
    assert sorted(left_out) == sorted([*["One size", "spans_first"] * 2, "doubled_size", *UNCONVERTIBLE])
    assert sum("could take over its call" in message for message in caplog.messages) == 1
