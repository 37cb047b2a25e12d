"""Large results that were asked in JSON come as text, and say the same as small ones."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec

from nodes.helpers.tasks import MergeRows
from nodes.json_values import LARGE_BYTES, result_to_json
from nodes.requests import Column, Result
from nodes.sql.bound import Bound, Merge
from nodes.sql.schema import Fragment, ShardRows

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
    """What a helper process answers for so many rows, as the client decodes it."""
    columns = tuple(Column(f"c{place}", type) for place, type in enumerate(TYPES))
    fragments = {1: Fragment(0, "", [], [], [], False)}
    bound = Bound("select", fragments, Merge(), columns, -1, from_json=from_json)
    rows = msgspec.Raw(msgspec.msgpack.encode([ShardRows([ROW] * count, count)]))
    answer = msgspec.msgpack.encode(MergeRows([bound], {"s1": rows}).run(None)[0])
    (result,) = msgspec.msgpack.decode(answer, type=list[Result])
    return result


def test_a_large_result_is_written_as_the_api_shows_it() -> None:
    plain, text = merged(1_000, from_json=False), merged(1_000, from_json=True)
    assert not plain.json
    assert len(text.json) > LARGE_BYTES
    assert not text.rows
    shown = [msgspec.json.decode(msgspec.json.encode(result_to_json(each))) for each in (plain, text)]
    assert shown[0] == shown[1]
    assert shown[1]["rows"][0][0] == str(2**60)
    assert shown[1]["row_count"] == 1_000


def test_a_small_one_comes_as_it_is() -> None:
    """It may be kept for a repeat of its request, by a client that doesn't speak JSON."""
    assert merged(10, from_json=True) == merged(10, from_json=False)
