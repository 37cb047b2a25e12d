"""Defines bound statements as plain data, so that a helper process can create them and merge their results."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.sql.plan import Gathered
from nodes.sql.schema import TEXT, Fragment
from txstore.errors import ErrorInfo
from txstore.protocol.requests import Column, Description, Page

EXPLAINED = (Column("QUERY PLAN", TEXT),)

Decoded = tuple[int, ...]
"""Positions of the result columns that must be converted for the client (`types.decoder`)."""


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


class Call(msgspec.Struct, array_like=True):
    """Holds a gathered statement with the `values` of its parameters, followed by the transaction's time. `entries` are
    as in `Plan`. With a `page`, only that part of its result is wanted. The other fields are as in `Statement`."""

    plan: Gathered
    values: list[Any]
    entries: list[tuple[str, int, int]]
    page: Page | None = None
    is_restore: bool = False  # see `Statement`
    statement_us: int = 0
    session: str = ""
    lock_timeout_ms: int = 0


class Bound(msgspec.Struct, array_like=True):
    """A bound plan holds each shard's fragment (0 is `s0`) and says how to merge the answers.

    `reads_only` comes from the plan, and `from_json`, `as_text` and `is_qualified` from the statement. `kept` names the
    changed table if that table is reserved for programs that hold the cluster secret. A statement with a `call` is
    gathered, and its `fragments` are only the alternative.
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
    call: Call | None = None
    is_explained: bool = False
    catalog: int = -1  # if this is not -1, no shard checks the plan, and `s0` must confirm this catalog version
    constraints: tuple[tuple[str, ...], bool] | None = None  # see `Plan`
    as_text: bool = False
    is_qualified: bool = False
    description: Description | None = None  # the statement is only described
    never_locked: str = ""  # it is a user's own statement, and reads this table, which users must not lock
    zone: str = ""  # see `TimeSettings`

    @property
    def is_direct(self) -> bool:
        """Returns whether running its fragments is all that it takes."""
        return bool(self.fragments) and self.call is None and not self.is_explained

    @property
    def relies_on(self) -> list[int]:
        """Returns the ids of the entries that it was planned with."""
        if self.call is not None:
            return [id for _, id, _ in self.call.entries]
        return [id for fragment in self.fragments.values() for id, _ in fragment.tables]

    def __post_init__(self) -> None:
        if self.expect_rows >= 0 and len(self.fragments) == 1:
            # A single shard checks the count itself, because it may commit before the gateway sees the rows.
            (fragment,) = self.fragments.values()
            fragment.expect_rows = self.expect_rows


class Prepared(msgspec.Struct, array_like=True):
    """`error` says which statement cannot run, and why. With `may_be_stale`, a newer catalog might accept it. A helper
    process returns the `plans` that the node should keep, by the number of their statement.

    Many statements may have the same large plan, which the node's event loop must not decode for each of them. So
    `pack` removes the repeats, and `like` maps each such statement to the first one that has its plan."""

    bounds: list[Bound]
    error: ErrorInfo | None = None
    may_be_stale: bool = False
    plans: dict[int, msgspec.Raw] = {}
    like: dict[int, int] = {}

    def pack(self, like: dict[int, int]) -> None:
        self.like = like
        for bound in [self.bounds[number] for number in like]:
            bound.columns = ()
            if bound.call is not None:
                bound.call.plan, bound.call.entries = Gathered("", []), []

    def unpack(self) -> None:
        for bound, first in [(self.bounds[number], self.bounds[first]) for number, first in self.like.items()]:
            bound.columns = first.columns
            if bound.call is not None and first.call is not None:
                bound.call.plan, bound.call.entries = first.call.plan, first.call.entries
