"""Tests that filters which share their access paths or their SQL would each have got these."""

from __future__ import annotations

import random
from unittest.mock import patch

from msgspec.structs import replace

from nodes.lru import LruCache
from nodes.sql.gather import access_paths, read_fragments
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.row_filters import MAX_LOOKUP_KEYS, RowFilter
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import SortKey
from nodes.sql.shard_map import ShardMap
from tests.sim.lockstep import Client, lockstep
from tests.support.embedded_postgres import Schema

TESTS = ['("a" IS NULL)', '("b" IS NOT NULL)', '("c" = 1)']


def random_filter(rng):
    def some(items):
        return [item for item in items if rng.random() < 0.2]

    values = [(n,) for n in range(rng.choice([1, 1, 2, 40, MAX_LOOKUP_KEYS + 1] if rng.random() < 0.02 else [1, 2]))]
    row_filter = RowFilter([([column], values) for column in some(['"id"', '"a"', '"b"'])], some(TESTS))
    row_filter.restated = some(row_filter.conjuncts)
    row_filter.ranges = [(column, "<", rng.random()) for column in some(['"a"', '"b"'])]
    row_filter.patterns = [(column, "x") for column in some(['"c"'])]
    row_filter.order = [SortKey(column, rng.random() < 0.2, False) for column in some([1, 0])]
    row_filter.limit, row_filter.tries = rng.choice([(0, 0), (5, 0), (5, 1), (9, 2)])
    row_filter.is_complete = rng.random() < 0.9
    row_filter.is_full_order = rng.random() < 0.9
    row_filter.last = [] if rng.random() < 0.1 else None
    return row_filter


def test_the_form_of_a_filter_decides_its_paths():
    indexes = [f"CREATE INDEX ON t {index}" for index in ("(a, b)", "(b)", "(c)", "(id) WHERE c = 1")]
    with (
        lockstep("CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int)", *indexes) as cluster,
        patch.object(access_paths, "candidates", wraps=access_paths.candidates) as candidates,
    ):
        Client(cluster, 1).rows("SELECT array_agg(id) FROM t WHERE a = 1")
    stored = candidates.call_args.args[0]
    assert len(stored.indexes) == 4
    rng = random.Random(0)
    filters = [random_filter(rng) for _ in range(3_000)]
    shared = [access_paths.candidates(stored, row_filter) for row_filter in filters]
    assert len(set(map(id, shared))) < 0.8 * len(filters)
    with patch.object(RowFilter, "form", return_value=None):
        assert [access_paths.candidates(stored, row_filter) for row_filter in filters] == shared


def test_the_form_of_a_search_decides_its_fragments():
    table = Schema("CREATE TABLE t (id int PRIMARY KEY, a int, b int, c text)").engine.table_named("t")
    assert table is not None
    rng = random.Random(2)
    searches = []
    for _ in range(300):
        row_filter = random_filter(rng)
        context = ReadContext(0, ShardMap(2))
        keys = [(1,), (2,)]
        for _ in range(8):  # each differs from the one before it in one respect
            changes = {
                "limit": [0, 1, 5, 500],
                "after": [None, {"s1": []}, {"s2": [7]}],
                "last": [[value] * len(row_filter.order) for value in (None, 3)],
                "projection": [(), (1,)],
                "ranges": [[], [('"id"', "<", 9)]],
                "equal": [row_filter.equal[1:]],
            }
            name = rng.choice([*changes, "wait", "max_rows", "keys"])
            if name == "wait":
                context = replace(context, wait=rng.choice(list(WaitPolicy)))
            elif name == "max_rows":
                context = replace(context, max_rows=rng.choice([0, 10, 20]))
            elif name == "keys":
                keys = rng.choice([[()], [(1,)]])
            else:
                row_filter = replace(row_filter, **{name: rng.choice(changes[name])})
            searches.append((context, table, keys, row_filter))
    shared = [read_fragments.read(*search) for search in searches]
    with patch.object(read_fragments, "_searches", LruCache(0)):
        assert [read_fragments.read(*search) for search in searches] == shared
