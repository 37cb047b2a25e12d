"""Statements with their parameters, as plain data, so that a helper process can make them and merge the answers."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.errors import ErrorInfo
from nodes.requests import Column
from nodes.sql.schema import Fragment

Given = tuple[int, ...]
"""Positions of columns whose values a client gets in another form than the engine's (GIVE)."""


class Merge(msgspec.Struct, array_like=True):
    """What is left to do with the shards' rows.

    `sql` "" joins them as they are; else it runs over the table `gathered` of all shards' rows (columns `names`) with
    `params`. `order` is set for INSERT: for each row in turn its shard and its place there.
    """

    give: Given = ()
    sql: str = ""
    names: tuple[str, ...] = ()
    params: list[Any] = []
    order: list[tuple[int, int]] | None = None


class Bound(msgspec.Struct, array_like=True):
    """A plan with its parameters: what goes to which shard (0 is `s0`) and how the answers become one result.
    `reads_only`: as of its plan; `from_json`: as of its statement. `kept`: the table that it changes, if that is kept
    for programs that hold the cluster secret. It is plain data, so that a helper process can make it, and merge the
    answers."""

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
            # One shard checks it itself, before it promises anything: for one that commits by itself there is no later.
            (fragment,) = self.fragments.values()
            fragment.expect_rows = self.expect_rows


class Prepared(msgspec.Struct, array_like=True):
    """`error` says which statement cannot run, and why. `may_be_stale`: a newer catalog may have another answer."""

    bounds: list[Bound]
    error: ErrorInfo | None = None
    may_be_stale: bool = False
