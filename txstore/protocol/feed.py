"""Defines the pages of a change feed, as clients get them (docs/how-to/feeds.md).

A *change feed* lists the committed changes of one table's rows, in commit order.
"""

from __future__ import annotations

from typing import Any

import msgspec

from txstore.protocol.json_values import value_to_json
from txstore.protocol.requests import Column, Value

PAGE_CHANGES = 1_000  # the default limit of a page
MAX_PAGE_CHANGES = 10_000


class RowChange(msgspec.Struct, array_like=True):
    """One change of a row, by the transaction that has committed at `commit_ts`.

    `before` is None for an insert, and `after` for a delete. Each maps the names of the columns to their values.
    """

    commit_ts: int
    before: dict[str, Value] | None
    after: dict[str, Value] | None


class Changes(msgspec.Struct, array_like=True):
    """Holds one page of a table's changes, in commit order. The next page begins at `position`, and it is ready if this
    one `has_more`. All later pages have only commits above the timestamp `resolved`.

    `privileges_ts` is the time of the last change of anything that decides who may read the table. It is 0 in a page
    that ends where it begins.
    """

    columns: list[Column]
    changes: list[RowChange]
    resolved: int
    position: str
    has_more: bool = False
    privileges_ts: int = 0


def page_to_json(page: Changes) -> dict[str, Any]:
    """Returns the page as REST, server-sent events and webhooks deliver it."""

    def row(values: dict[str, Value] | None) -> dict[str, Value] | None:
        return values and {column.name: value_to_json(values[column.name], column.type) for column in page.columns}

    # Timestamps become strings, because they are too large for JSON's exact numbers.
    changes = [
        {"commit_ts": str(change.commit_ts), "before": row(change.before), "after": row(change.after)}
        for change in page.changes
    ]
    return {"changes": changes, "resolved": str(page.resolved), "position": page.position, "has_more": page.has_more}
