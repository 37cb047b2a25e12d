"""Checks the rows that a session holds for its client."""

from __future__ import annotations

import asyncio

import pytest

from nodes.gateway.sessions.store import result_sets
from nodes.gateway.sessions.store.result_sets import ResultSet, size_of
from txstore.protocol.requests import Result


def test_a_cursor_reports_its_size_after_each_page_that_it_loads() -> None:
    """Otherwise many cursors could load at once, before any of them counts for the user."""

    async def next_page(cursor: bytes) -> Result:
        return Result(rows=[["a"]], next=cursor[1:])

    rows = ResultSet("SELECT", Result(next=b"123"), next_page=next_page)
    sizes = []
    rows.on_page = lambda: sizes.append(rows.size)
    asyncio.run(rows.load())
    assert sizes == [count * size_of([["a"]]) for count in (1, 2, 3)]


def test_a_large_scroll_cursor_reaches_every_row_and_holds_one_of_its_later_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pages = [[["0"], ["1"]], [["2"], ["3"]], [], [["4"], ["5"]], [["6"], ["7"]]]

    async def next_page(cursor: bytes) -> Result:
        return Result(rows=pages[len(cursor)], next=cursor + b"." if len(cursor) < 4 else b"")

    async def text(part: ResultSet) -> str:
        return "".join([row[0] for row in await part.all_rows()])

    monkeypatch.setattr(result_sets, "SCROLL_BYTES", 0)
    rows = ResultSet("SELECT", asyncio.run(next_page(b"")), next_page=next_page)
    rows.can_scroll = True
    asyncio.run(rows.load())
    assert asyncio.run(text(rows.at_indexes(range(rows.total - 1, -1, -1)))) == "76543210"
    rows.seek(1)
    assert asyncio.run(text(rows)) == "1234567"
    assert rows.size == 2 * size_of(pages[0])
