"""A large result of a JSON request is returned as JSON text, with the same content as the plain result."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec

from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather.steps import CountOwnResults
from nodes.sql.plans.bound import BoundStatement, MergePlan
from nodes.sql.plans.gathered import TopN
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.schema import ColumnDef, TableDef
from nodes.workers.tasks import MergeRows
from txstore.protocol.json_values import LARGE_BYTES, large_as_text, result_to_json
from txstore.protocol.requests import Column, Result

ROW = [2**60, 1.5, float("inf"), b"\x00\xff", datetime(2026, 1, 2, tzinfo=UTC), 'it\'s "\u00e9"', True, None, "1.10"]
TYPES = [
    "BIGINT",
    "DOUBLE PRECISION",
    "DOUBLE PRECISION",
    "BYTEA",
    "TIMESTAMPTZ",
    "TEXT",
    "BOOLEAN",
    "BIGINT",
    "NUMERIC",
]


def merged(count: int, from_json: bool) -> Any:
    """Returns a worker process's answer for `count` rows, as the client decodes it."""
    columns = tuple(Column(f"c{place}", type) for place, type in enumerate(TYPES))
    fragments = {1: Fragment(0, "", [], [], [], False)}
    bound = BoundStatement(PlanKind.SELECT, fragments, MergePlan(), columns, -1, from_json=from_json)
    rows = msgspec.Raw(msgspec.msgpack.encode([ShardRows([ROW] * count, count)]))
    answer = msgspec.msgpack.encode(MergeRows([bound], {"s1": rows}).run(None)[0])
    (result,) = msgspec.msgpack.decode(answer, type=list[Result])
    return result


def test_a_large_result_is_written_as_the_api_shows_it() -> None:
    plain = merged(1_000, from_json=False)
    text = merged(1_000, from_json=True)
    assert not plain.json
    assert len(text.json) > LARGE_BYTES
    assert not text.rows
    shown = [msgspec.json.decode(msgspec.json.encode(result_to_json(each))) for each in (plain, text)]
    assert shown[0] == shown[1]
    assert shown[1]["rows"][0][0] == str(2**60)
    assert shown[1]["row_count"] == 1_000


def test_a_small_result_is_not_converted() -> None:
    """It may be stored for a repeat of the request, which may come from a client that does not use JSON."""
    assert merged(10, from_json=True) == merged(10, from_json=False)


def test_a_large_result_has_the_notices_of_both_the_worker_and_the_gateway() -> None:
    result = large_as_text(Result([Column("text", "TEXT")], [["x" * LARGE_BYTES]], 1, notices=[{"message": "worker"}]))
    assert result.json
    result.notices = [*result.notices, {"message": "gateway"}]
    sent = msgspec.json.decode(msgspec.json.encode(result_to_json(result)))
    assert sent["notices"] == [{"message": "worker"}, {"message": "gateway"}]


def test_a_result_in_json_text_does_not_pass_for_an_empty_one() -> None:
    table = TableDef(4, "visits", 4, 1, (ColumnDef("id", "INT"),), (0,), (0,))
    top_n = TopN(0, [], True, ShardSql("1000, 0"), is_shared=True)
    result = msgspec.msgpack.encode(merged(1_000, from_json=True))
    assert CountOwnResults(table, top_n, [], [], result).run() is None
