"""Defines bound statements as plain data, so that a helper process can create them and merge their results."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.errors import ErrorInfo
from nodes.requests import Column
from nodes.sql.schema import Fragment

Decoded = tuple[int, ...]
"""Positions of the result columns that must be converted for the client (DECODE)."""


class Merge(msgspec.Struct, array_like=True):
    """Describes how the shards' rows become one result.

    If `sql` is empty, the rows are concatenated. Otherwise it runs with `params` over the table `gathered`, which has
    all rows under the column `names`. For an INSERT, `order` lists each row's shard and its index on that shard.
    """

    decode: Decoded = ()
    sql: str = ""
    names: tuple[str, ...] = ()
    params: list[Any] = []
    order: list[tuple[int, int]] | None = None


class Bound(msgspec.Struct, array_like=True):
    """A bound plan holds each shard's fragment (0 is `s0`) and says how to merge the answers.

    `reads_only` comes from the plan, and `from_json` from the statement. `kept` names the changed table if that table
    is reserved for programs that hold the cluster secret.
    """

    kind: str
    fragments: dict[int, Fragment]
    merge: Merge
    columns: tuple[Column, ...]
    expect_rows: int
    reads_only: bool = False
    from_json: bool = False
    kept: str = ""
    text: str = ""  # normalized, for the statistics
    row_count: int = 0  # known after the merge

    def __post_init__(self) -> None:
        if self.expect_rows >= 0 and len(self.fragments) == 1:
            # A single shard checks the count itself, because it may commit before the gateway sees the rows.
            (fragment,) = self.fragments.values()
            fragment.expect_rows = self.expect_rows


class Prepared(msgspec.Struct, array_like=True):
    """`error` says which statement cannot run, and why. With `may_be_stale`, a newer catalog might accept it."""

    bounds: list[Bound]
    error: ErrorInfo | None = None
    may_be_stale: bool = False
