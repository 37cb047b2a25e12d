"""Writes the table `t`, and replays its feed."""

from __future__ import annotations

from tests.nodes.sql.differential import StoreClient
from tests.support.feeds import Replay
from txstore.protocol.feed import RowChange

ROWS = "INSERT INTO t SELECT g, g FROM generate_series(1, 6) AS g"


def write(store: StoreClient, *sqls: str) -> int:
    return store.client.execute_many([(sql, ()) for sql in sqls]).commit_ts


def replayed(store: StoreClient, start: int, limit: int = 1_000) -> list[RowChange]:
    """Returns the changes, which must give the table's rows."""
    replay = Replay("id")
    page = None
    while page is None or page.has_more:
        replay.add(page := store.client.changes("t", start if page is None else page.position, limit=limit))
        assert len(page.changes) <= limit
    assert {id: list(row.values()) for id, row in replay.rows.items()} == {
        row[0]: row for row in store.execute("SELECT * FROM t").rows
    }
    assert all(each.before["id"] == each.after["id"] for each in replay.changes if each.before and each.after)
    return replay.changes
