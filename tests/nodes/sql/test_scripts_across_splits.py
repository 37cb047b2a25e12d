"""Runs scripts of test_scripts.py on a node whose shards split meanwhile, and whose gateway keeps forgetting it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.nodes.sql.differential import PATHS, DatabasePair, PostgresClient, StoreClient
from tests.nodes.sql.script_runs import SCRIPTS, mismatch
from tests.support.cluster import running_cluster
from tests.support.reference import reference
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import BadRequest

pytestmark = pytest.mark.slow

# These use no sequence. One skips values when its shard splits, or when a statement runs again.
NAMES = ("collations", "conflicts", "exclusion", "gathering", "materialized", "set_constraints", "writes")
# Each maps a number `n` to a value of a key.
KEYS = {
    "smallint": "n - 10",
    "bigint": "n * 100000000000",
    "boolean": "n > 9",
    "real": "CASE n WHEN 1 THEN real 'NaN' WHEN 2 THEN real '-0' ELSE n / 3.0 END",
    "double precision": "CASE n WHEN 1 THEN float8 'NaN' WHEN 2 THEN float8 '-Infinity' ELSE n END",
    "numeric": "n / 4.0",
    "numeric(8, 2)": "n / 4.0",
    "text": "'ä' || n",
    "text COLLATE folded": "'Ab' || n",
    "citext": "'Ab' || n",
    "char(5)": "n::text",
    "bytea": "int4send(n)",
    "uuid": "md5(n::text)::uuid",
    "date": "date '2000-01-01' + n",
    "time": "time '01:00' + n * interval '1 s'",
    "timestamptz": "to_timestamp(n)",
    "interval": "n * interval '7 h'",
    "inet": "inet '10.0.0.0' + n",
    "int[]": "ARRAY[n]",
}


def split(client: Cluster, shard: str) -> None:
    def has_split() -> bool:
        with suppress(BadRequest):  # the balancer has not heard of its leader yet
            return any(each.group == shard and each.is_retired for each in client.split_shard(shard).groups)
        return False

    eventually(has_split)


def mismatches(directory: Path, shards: int, lines: list[str], splits: list[tuple[int, str]]) -> Iterator[str]:
    """Each split comes before the line with its number, or after the transaction that is open there."""
    wrapper = [sys.executable, "-m", "tests.nodes.sql.outdated_node", *PATHS["event loop"]]
    with (
        reference() as address,
        running_cluster(directory, nodes=1, shards=shards, replicas=1, wrapper=wrapper) as cluster,
        cluster.client() as client,
        cluster.operator() as operator,
    ):
        databases = DatabasePair(PostgresClient(address), StoreClient(client))
        with databases.theirs.connection:
            for at, line in enumerate(lines):
                while splits and at >= splits[0][0] and databases.ours.transaction is None:
                    split(operator, splits.pop(0)[1])
                if diff := mismatch(databases, line):
                    yield line + diff


def test_rows_and_index_entries_are_found_by_every_kind_of_key(tmp_path):
    before = [
        "CREATE EXTENSION citext",
        "CREATE COLLATION folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
    ]
    after = []
    for at, (type, value) in enumerate(KEYS.items()):
        insert = f"INSERT INTO t{at} SELECT {value}, {value} FROM generate_series(1, 20) AS n ON CONFLICT"
        before += [f"CREATE TABLE t{at} (k {type} PRIMARY KEY, u {type} UNIQUE)", f"{insert} DO NOTHING"]
        after += [f"{insert} (k) DO NOTHING", f"{insert} (u) DO NOTHING", f"DELETE FROM t{at}"]
    found = list(mismatches(tmp_path, 1, before + after, [(len(before), "s1")]))
    assert not found, "\n".join(found)


@pytest.mark.long
@pytest.mark.parametrize("path", [each for each in SCRIPTS if each.stem in NAMES], ids=lambda path: path.stem)
def test_a_script_gets_the_answers_of_postgresql(path, tmp_path):
    lines = [line for line in path.read_text(encoding="utf-8").splitlines() if not line.startswith("--")]
    found = list(mismatches(tmp_path, 2, lines, [(0, "s1"), (len(lines) // 3, "s3"), (2 * len(lines) // 3, "s4")]))
    assert not found, "\n".join(found)
