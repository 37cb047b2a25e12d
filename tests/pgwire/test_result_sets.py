"""Checks the rows that the SQL server holds for a client."""

from __future__ import annotations

import asyncio

from txstore.protocol.requests import Result
from txstore.server.pgwire.store.result_sets import ResultSet, size_of


def test_a_cursor_reports_its_size_after_each_page_that_it_loads() -> None:
    """Otherwise many cursors could load at once, before any of them counts for the user."""

    async def next_page(cursor: bytes) -> Result:
        return Result(rows=[["a"]], next=cursor[1:])

    rows, sizes = ResultSet("SELECT", Result(next=b"123"), next_page=next_page), []
    rows.on_page = lambda: sizes.append(rows.size)
    asyncio.run(rows.load())
    assert sizes == [count * size_of([["a"]]) for count in (1, 2, 3)]
