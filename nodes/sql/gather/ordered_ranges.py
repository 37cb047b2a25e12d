"""Finds the first rows of an order that is spread over the shards, for ORDER BY with LIMIT and OFFSET.

Each shard sends a *window* of its rows in that order: it skips some, and returns the next ones. The gateway merges the
windows, and keeps the part in which no row can be missing. Rows are spread by a hash, so each shard has about its share
of any range. For LIMIT 10 OFFSET 1000 on two shards, each one skips 451 rows and returns the next 103:

    s1   451 skipped |──────────────|            The rows between the later start and the earlier end are complete,
    s2     451 skipped |──────────────|          and the skipped and earlier ones tell their positions.

If that part lacks rows of the result, or if joins and filters leave too few, the statement tries again (`FirstRows`).

*Invariant*: `merge` returns consecutive rows of the order, and the exact number of rows before them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import ceil, sqrt
from typing import Any, NamedTuple

import msgspec

from nodes.sql.binding import KeyLocator
from nodes.sql.gather import indexes, rows
from nodes.sql.gather.costs import Choice
from nodes.sql.gather.rows import Row
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan, SortKey, TopN
from nodes.sql.schema import SHARD_SLOTS, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.values import types
from txstore.protocol.requests import Value

LIMIT_GROWTH = 8  # the largest factor by which a LIMIT reads more, when its first rows were not enough
MAX_LIMIT = 1 << 40  # a larger LIMIT or OFFSET is treated like none
DEVIATIONS = 3  # a window reaches this many standard deviations beyond the shard's expected share
WIDENING = 4  # the factor by which that margin grows with each try


class Window(msgspec.Struct, array_like=True, frozen=True):
    """Asks for the first `limit` rows in `order`, of which the first `offset` may be left out.

    Unless it `is_full_order`, the ORDER BY has further keys. Each shard in `shares` skips the first number of rows, and
    returns up to the second. The others skip none, and return up to `limit`.
    """

    order: list[SortKey]
    is_full_order: bool
    limit: int
    offset: int = 0
    shares: dict[str, tuple[int, int]] = {}

    def share_of(self, shard: str) -> tuple[int, int]:
        return self.shares.get(shard, (0, self.limit))

    @property
    def max_rows(self) -> int:
        """Returns the most rows that one shard sends."""
        return max([count for _, count in self.shares.values()], default=self.limit)


class Merged(NamedTuple):
    """Holds consecutive `rows` of an order, which follow `skipped` ones. It `is_truncated` if more may follow."""

    rows: list[Row]
    skipped: int
    is_truncated: bool


def window_of(choice: Choice, table: TableDef, shards: ShardMap, tries: int, has_one_range: bool) -> Window:
    """Returns the window for a choice that has a limit. `tries` is as in `RowFilter`."""
    path = choice.path
    shares = {}
    # The shares of several ranges are not known. A shard that sorts all its rows must not do that twice for nothing.
    if tries and has_one_range and len(choice.prefixes) == 1 and path.order and (path.is_ordered or choice.offset):
        stored = path.index or table
        is_routed = set(stored.shard_by) <= set(stored.primary_key[: path.depth])
        widening = WIDENING ** min(tries - 1, 20) if choice.offset else 1  # without skipping, the limit grows enough
        # The NULLs are all on one shard. But with an OFFSET, their number also shifts the windows of the others.
        null_shard = -1
        if choice.null_rows and choice.offset:
            choice = replace(choice, cluster_rows=max(choice.cluster_rows, choice.null_rows))
        elif choice.null_rows and not is_routed:
            null_shard = KeyLocator(stored, stored.shard_by, 0).locate([indexes.NULL], shards)[1]
        for shard in shards.live:
            fraction = 1.0 if is_routed else len(shards.slots_of(shard)) / SHARD_SLOTS
            skipped, count = _share(choice, fraction, widening)
            null_rows = ceil(choice.null_rows) if shard == null_shard else 0
            shares[f"s{shard}"] = skipped, min(choice.limit - skipped, count + null_rows)
    return Window(path.order, path.is_full_order, choice.limit, choice.offset, shares)


def _share(choice: Choice, fraction: float, widening: int) -> tuple[int, int]:
    """Returns how many rows a shard skips and sends, if it has about this fraction of any range."""
    # The shard's part of the first rows has a binomial distribution, in which a cluster of rows counts as one.
    deviation = sqrt(choice.limit * fraction * (1 - fraction) * choice.cluster_rows)
    margin = widening * (DEVIATIONS * deviation + (choice.cluster_rows if fraction < 1 else 0))
    tie_margin = 0 if choice.path.is_full_order else widening * (2 * choice.tie_rows + 1)
    skipped = max(0, int(choice.offset * fraction - margin - tie_margin))
    return skipped, min(choice.limit, ceil(choice.limit * fraction + margin)) - skipped


def merge(table: TableDef, window: Window, answers: Sequence[tuple[str, list[Row]]]) -> Merged:
    """Merges the answers to a window, each of which has a shard's name and the rows of one of its fragments.

    The result is empty and truncated if the windows have missed the rows after the offset. Unless the order is full, it
    has only whole ties, because the remaining keys may put any of their rows first.
    """
    ordered, value_of = _sorted(table, window.order, [row for _, answer in answers for row in answer])
    position_of = {id(row): position for position, row in enumerate(ordered)}
    skipped = 0
    latest_start = -1  # the skipped rows of all shards come before this position
    end = len(ordered)
    is_truncated = False
    for shard, answer in answers:
        shard_skipped, count = window.share_of(shard)
        positions = [position_of[id(row)] for row in answer if id(row) in position_of]
        skipped += shard_skipped
        if shard_skipped:  # without a row, it may have had fewer to skip
            latest_start = max(latest_start, min(positions, default=len(ordered)))
        if len(answer) >= count:
            end = min(end, max(positions, default=-1) + 1)
            is_truncated = True
    if not ordered:
        return Merged([], 0, False)
    if window.limit - skipped < end:
        end = window.limit - skipped
        is_truncated = True
    start = window.offset - skipped
    if not window.is_full_order:
        start = _start_of_tie(ordered, value_of, start) if start < len(ordered) else start
        end = _start_of_tie(ordered, value_of, end - 1) if is_truncated and end > 0 else end
        latest_start += latest_start >= 0  # that row may tie with skipped ones
    if start < latest_start or latest_start >= len(ordered):
        return Merged([], 0, True)
    return Merged(ordered[start:end], skipped + start, is_truncated)


def first_with_ties(table: TableDef, window: Window, all_rows: list[Row]) -> Merged:
    """Works like `merge` for a reader that has all rows. Unless the order is full, it goes on to the end of a tie."""
    ordered, value_of = _sorted(table, window.order, all_rows)
    end = window.limit
    while not window.is_full_order and end < len(ordered) and value_of(ordered[end]) == value_of(ordered[end - 1]):
        end += 1
    return Merged(ordered[:end], 0, end < len(ordered))


def _start_of_tie(ordered: list[Row], value_of: Callable[[Row], Any], position: int) -> int:
    """Returns the position of the first row that has the same values as the one at `position`."""
    values = value_of(ordered[position])
    while position > 0 and value_of(ordered[position - 1]) == values:
        position -= 1
    return position


def _sorted(table: TableDef, order: list[SortKey], unsorted: list[Row]) -> tuple[list[Row], Callable[[Row], Any]]:
    """Returns the rows in the order, and the function that gives a row's values in it.

    Ties come in the order in which a shard finds them, so that successive pages of a list fit together.
    """
    sort_keys = [(key, _row_sort_key(table, key)) for key in order]
    ordered = rows.in_key_order(table, unsorted)
    if table.is_stored_index and order and order[-1].is_descending:
        ordered.reverse()
    # Each sort is stable, so the first key decides if it is sorted last.
    for key, key_of in reversed(sort_keys):
        ordered.sort(key=key_of, reverse=key.is_descending)
    return ordered, lambda row: [key_of(row) for _, key_of in sort_keys]


def _row_sort_key(table: TableDef, order: SortKey) -> Callable[[Row], Any]:
    """Returns the function that gives a row's `sort_key` for one key of an order."""
    position = order.column
    if table.is_stored_index and position < len(table.primary_key):  # its keys are such bytes already
        null = indexes.NULL if order.nulls_first == order.is_descending else b""
        return lambda row: null if row[position] == indexes.NULL else row[position]
    type = table.columns[position].type
    return lambda row: sort_key(table, order, types.comparable(type, row[position]))


def sort_key(table: TableDef, order: SortKey, compared: Value) -> bytes:
    """Returns bytes that sort like a comparable value. The caller reverses a descending order."""
    is_least = compared is None and order.nulls_first != order.is_descending
    return b"" if is_least else indexes.encode(table.columns[order.column].type, compared)


class FirstRows:
    """Decides how many rows the scan of a plan's `top_n` reads, over the tries of one statement.

    `wanted` and `offset` are the statement's LIMIT and OFFSET. `limit`, `skippable` and `tries` are the `limit`, the
    `offset` and the `tries` of the scan's `RowFilter`.
    """

    def __init__(self, plan: GatherPlan, wanted: int, offset: int) -> None:
        top_n = plan.top_n
        assert top_n is not None, "the statement has a LIMIT"
        self.wanted = wanted
        self.offset = offset
        self.tries = 1
        self.limit = 0
        self.skippable = 0
        if not (0 < wanted < MAX_LIMIT and 0 <= offset < MAX_LIMIT):
            return
        # One more row shows whether the last one has ties, or stands in for one that another transaction has taken.
        self.limit = wanted + offset + (not top_n.is_full_order or bool(plan.skip_locked_scans))
        self.skippable = offset if top_n.may_skip else 0

    def grow(self, row_count: int | None, is_skipping: bool) -> None:
        """Prepares the next try, after one whose result had only `row_count` rows. If that is None, it reads all rows.

        It `is_skipping` if each row gives one result, so that the rows before the OFFSET were enough.
        """
        self.tries += 1
        if row_count is None:
            self.limit = 0
            return
        fixed = self.skippable if is_skipping else 0
        factor = float(LIMIT_GROWTH)
        if self.offset > fixed and not row_count:  # nothing tells how many rows the OFFSET has taken
            factor = sqrt(factor)
        elif row_count:
            factor = min(factor, 1.5 * (self.wanted + self.offset - fixed) / (row_count + self.offset - fixed))
        self.limit = fixed + ceil((self.limit - fixed) * max(factor, 2.0))


def count_own_results(table: TableDef, top_n: TopN, own: list[Row], others: list[Row], result: list[Row]) -> int | None:
    """Returns how many rows of the `result` come from the `own` rows of a shared scan, or None if that is not known.

    The `others` are the rows that the other scans of the table have found. They come after the own ones in the order,
    but rows in between may be missing, and so may their partners in a join. So their results may be wrong.
    """
    keys = {rows.key_of(table, row) for row in own}
    if all(rows.key_of(table, row) in keys for row in others):
        return len(result)
    if not top_n.shown_key:
        return None
    texts = {tuple(map(str, key)) for key in keys}  # a result may have the text of a number
    return sum([tuple([str(row[position]) for position in top_n.shown_key]) in texts for row in result])


def after_skipping(gathered: GatherStatement, skipped: int) -> GatherStatement:
    """Returns the statement with an OFFSET that is smaller by the `skipped` rows."""
    plan = gathered.plan
    assert plan.top_n is not None, "only the scan of a LIMIT skips rows"
    if plan.top_n.offset_parameter >= 0:
        values = list(gathered.values)
        values[plan.top_n.offset_parameter] -= skipped
        return msgspec.structs.replace(gathered, values=values)
    start = plan.top_n.offset_start
    offset = int(plan.sql[start:].replace(";", ""))
    return msgspec.structs.replace(
        gathered, plan=msgspec.structs.replace(plan, sql=f"{plan.sql[:start]}{offset - skipped}")
    )
