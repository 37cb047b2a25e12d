"""Builds the reads that sample a table, and computes its statistics (estimates.py) from their rows.

The sample is systematic: each shard returns every n-th row in the order of the primary key. SQLite steps over the other
rows without decoding them, and the same rows always give the same sample. One sample serves all indexes, because the
shards compute their keys from the rows.

The number of distinct values is estimated as in PostgreSQL, by Haas and Stokes (1998), "Estimating the number of
classes in a finite population".

*Invariant*: neither the size of a sample nor that of the statistics depends on the number or the width of the rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from math import gcd, sqrt
from typing import Any, ClassVar

import msgspec

from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather.estimates import Frequencies, Histogram, Key, TableStatistics, key_expressions
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.read_fragments import compared_of
from nodes.sql.locks import Lock, LockMode
from nodes.sql.pushdown.expressions import joined
from nodes.sql.schema import TableDef
from nodes.sql.values.doubles import NAN
from nodes.sql.values.types import NATIVE

SAMPLE_ROWS = 2_500  # a sample has up to twice as many
SAMPLE_BYTES = 4 << 20  # likewise; a table with many columns gets fewer rows
MAX_INDEXES = 50  # the further indexes and columns of a table get no statistics
MAX_COLUMNS = 100
MAX_PREFIX_KEYS = 4  # of an index, this many leading keys are described together
MIN_COMMON_COUNT = 3  # a common value occurs at least this often in the sample

# These say how many common values and buckets are kept, and how many bytes a value may have. Keys get more of each.
KEY_DETAIL = 100
COLUMN_DETAIL = 10
KEY_BYTES = 128
COLUMN_BYTES = 40
_WIDE = b"\xffwide"  # the shards send this in place of a longer value, which counts as different from all others

_decode = msgspec.msgpack.Decoder(list[ShardRows]).decode


class SamplePlan(msgspec.Struct, array_like=True, frozen=True):
    """Lists what a sample has for each row: the `keys` of the indexes, the other `columns`, and then the `conditions`
    of the partial indexes, which are by their ids. `prefixes` are the lists of keys that are described together.
    """

    keys: list[str]
    columns: list[str]
    conditions: dict[int, str]
    prefixes: list[tuple[str, ...]]

    def stride(self, table_rows: int) -> int:
        """Returns the distance between two sampled rows.

        It has no small factor, because generated values often repeat with such a period.
        """
        row_bytes = KEY_BYTES * len(self.keys) + COLUMN_BYTES * len(self.columns)
        stride = max(1, table_rows // min(SAMPLE_ROWS, SAMPLE_BYTES // row_bytes))
        while gcd(stride, 2 * 3 * 5) > 1:
            stride += 1
        return stride


def plan_sample(table: TableDef, indexes: Sequence[TableDef]) -> SamplePlan:
    """Returns what must be sampled to describe the table with these indexes."""
    prefixes: dict[tuple[str, ...], None] = {}
    keys: dict[str, None] = {}
    conditions = {}
    for index in [None, *indexes[:MAX_INDEXES]]:
        # No search can use a key without an expression, or any key after it.
        usable = tuple(takewhile(bool, key_expressions(table, index)))[:MAX_PREFIX_KEYS]
        keys.update(dict.fromkeys(usable))
        prefixes.update(dict.fromkeys([usable[:depth] for depth in range(2, len(usable) + 1)]))
        if index is not None and (conjuncts := detail_of(index).conjuncts):
            conditions[index.id] = joined("AND", list(conjuncts))
    native = [position for position in table.visible if table.columns[position].type in NATIVE.values()]
    columns = [compared for position in native if (compared := compared_of(table, position)) not in keys]
    return SamplePlan(list(keys), columns[:MAX_COLUMNS], conditions, list(prefixes))


# -- reads


def count_changes(table: TableDef, since_ts: int, limit: int) -> Fragment:
    """Returns the read of one number: how many rows were written after `since_ts`, up to `limit`.

    It sees deleted rows only as long as their history is kept. The second value of its row is as in `count_rows`.
    """
    begun = f"SELECT 1 FROM {table.physical} WHERE _ts <> 0 AND _ts > ?1 AND _ts <= ?3 LIMIT ?2"
    ended = f"SELECT 1 FROM {table.physical}__history WHERE _end > ?1 AND _end <= ?3 LIMIT ?2"
    sql = f"SELECT max((SELECT count(*) FROM ({begun})), (SELECT count(*) FROM ({ended}))), ?3"
    return _fragment(table, sql, [since_ts, limit], is_narrow=True)


def count_rows(table: TableDef) -> Fragment:
    """Returns the read of one row: the number of stored rows, and the timestamp as of which the table is read.

    That is older than the snapshot while a transaction has spilled to the table (nodes/storage/sqlite/spills.py).
    """
    return _fragment(table, f"SELECT (SELECT count(*) FROM {table.physical}), ?1", [])


def read_sample(table: TableDef, plan: SamplePlan, first: int, stride: int, shard_rows: int) -> Fragment:
    """Returns the read of every `stride`-th row of a shard that had `shard_rows`, from the position `first` on.

    It leaves out rows that are newer than the snapshot, and thereby the uncommitted ones.
    """
    names = key_expressions(table, None)
    key = ", ".join(names)
    aliases = [f"k{number}" for number in range(len(names))]
    # Without the `+`, SQLite would seek only by the first column of a composite key.
    previous = ", ".join([f"+picked.{alias}" for alias in aliases])
    following = ", ".join([f"following.{name}" for name in names])
    ordered = f"ORDER BY {key} LIMIT 1 OFFSET"
    walk = (
        f"SELECT * FROM (SELECT {key} FROM {table.physical} {ordered} ?1)"
        f" UNION ALL SELECT {following} FROM picked CROSS JOIN {table.physical} AS following WHERE ({following}) ="
        f" (SELECT {key} FROM {table.physical} WHERE ({key}) > ({previous}) {ordered} ?2) LIMIT ?3"
    )
    values = [
        *[_unless_wide(expression, KEY_BYTES) for expression in plan.keys],
        *[_unless_wide(expression, COLUMN_BYTES) for expression in plan.columns],
        *[f"CASE WHEN {condition} THEN 1 ELSE 0 END" for condition in plan.conditions.values()],
    ]
    sql = (
        f"WITH RECURSIVE picked ({', '.join(aliases)}) AS ({walk})"
        f" SELECT {', '.join(values)} FROM {table.physical} WHERE ({key}) IN (SELECT * FROM picked) AND _ts <= ?4"
    )
    return _fragment(table, sql, [first, stride - 1, shard_rows // stride + 1])


def _unless_wide(expression: str, max_bytes: int) -> str:
    return f"CASE WHEN octet_length({expression}) > {max_bytes} THEN x'{_WIDE.hex()}' ELSE {expression} END"


def _fragment(table: TableDef, sql: str, params: list[Any], is_narrow: bool = False) -> Fragment:
    """Returns a snapshot read. It does not take its lock, which only makes it wait for the commits in flight."""
    locks = [Lock(table.id, b"", LockMode.S)]
    entries = [(table.id, table.version)]
    return Fragment(0, "", params, entries, locks, writes=False, snapshot_sql=sql, is_narrow=is_narrow)


# -- statistics


class ComputeStatistics(msgspec.Struct, array_like=True, tag="statistics"):
    """Computes the statistics of a table with `table_rows` rows from the shards' encoded answers to `read_sample`."""

    result_type: ClassVar[Any] = TableStatistics

    plan: SamplePlan
    table_rows: int
    answers: list[msgspec.Raw]

    def run(self, _: object = None) -> TableStatistics:
        plan = self.plan
        sample = [row for answer in self.answers for row in _decode(answer)[0].rows]
        if not sample:
            return TableStatistics(0, self.table_rows)
        expressions = [*plan.keys, *plan.columns]
        values = {name: [row[position] for row in sample] for position, name in enumerate(expressions)}
        details = {name: KEY_DETAIL if name in plan.keys else COLUMN_DETAIL for name in expressions}
        frequencies = {
            names: _frequencies(list(zip(*[values[name] for name in names], strict=True)), self.table_rows, detail)
            for names, detail in [
                *[((name,), details[name]) for name in expressions],
                *[(prefix, KEY_DETAIL) for prefix in plan.prefixes],
            ]
        }
        histograms = {name: _histogram(values[name], details[name]) for name in expressions}
        partial_indexes = {
            id: max(0.5, float(sum([row[position] for row in sample]))) / len(sample)
            for position, id in enumerate(plan.conditions, len(expressions))
        }
        return TableStatistics(0, self.table_rows, frequencies, histograms, partial_indexes)


def _frequencies(sample: list[Key], table_rows: int, max_common: int) -> Frequencies:
    """Returns the frequencies of the sampled keys. One with a NULL equals nothing."""
    unseen = 0.5 / len(sample)  # the selectivity of a key that the sample has missed
    keys = [key for key in sample if None not in key]
    if not keys:
        return Frequencies(unseen, unseen)
    counts = Counter([key for key in keys if _WIDE not in key])
    wide = len(keys) - sum(counts.values())
    seen = len(counts) + wide
    seen_once = list(counts.values()).count(1) + wide
    sampled_fraction = len(sample) / max(table_rows, len(sample))
    distinct = len(keys) * seen / (len(keys) - seen_once + seen_once * sampled_fraction)
    # Among many keys, some exceed the mean by chance. These do not count as common.
    mean = len(keys) / distinct
    threshold = max(float(MIN_COMMON_COUNT), mean + 3 * sqrt(mean) if seen > max_common else 0.0)
    common = {key: count for key, count in counts.most_common(max_common) if count >= threshold}
    rare_count = len(keys) - sum(common.values())
    rare = rare_count / len(sample) / max(1.0, distinct - len(common)) if rare_count else unseen
    return Frequencies(mean / len(sample), rare, {key: count / len(sample) for key, count in common.items()})


def _histogram(sample: list[Any], max_buckets: int) -> Histogram:
    nulls = sample.count(None) / len(sample)
    # NaN is stored as a text, which Python cannot sort among numbers.
    values = sorted([value for value in sample if value not in (None, _WIDE, NAN)])
    buckets = min(max_buckets, len(values) - 1)
    if buckets < 1:
        return Histogram(nulls, values)
    return Histogram(nulls, [values[number * (len(values) - 1) // buckets] for number in range(buckets + 1)])
