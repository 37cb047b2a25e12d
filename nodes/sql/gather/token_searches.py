"""Builds the fragments that ask the postings of inverted indexes for *candidates*, the keys of the rows that may match.

Every shard is asked, and combines the tokens itself. It answers with packed entries that have nothing but the keys of
their rows. A search locks the whole index, because any new entry might have matched. So it conflicts only with the
writers that change a row's tokens, and with those of the rows that are then read.

*Invariant*: the candidates include the entries that the search's own transaction has added, whatever their tokens.
"""

from __future__ import annotations

from copy import copy
from math import sqrt

import msgspec
from msgspec.structs import replace

from nodes.sql.fragments import Fragment
from nodes.sql.gather import costs, indexes, read_fragments, rows, tokens
from nodes.sql.gather.estimates import TableStatistics
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import MAX_LOOKUP_KEYS, RowFilter, Tuples
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.token_queries import TokenQuery
from nodes.sql.locks import RowLocks, WaitPolicy
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import UNCOMMITTED, TableDef
from txstore.protocol.limits import MAX_MESSAGE_BYTES

FEW_ROWS = 30  # reading these is no slower than the further rounds of a search
MIN_CANDIDATES = 500  # an estimate may be far too low


class Candidates(msgspec.Struct, array_like=True):
    """Holds the packed `entries` that each of several searches has found. A row can match only if all have found it.

    `index` is any of the searched ones, because all inverted indexes of a table have the same columns.
    """

    index: TableDef
    entries: list[PackedRows]

    @property
    def packed(self) -> PackedRows:
        return [piece for packed in self.entries for piece in packed]

    def equality(self, table: TableDef) -> tuple[list[str], Tuples]:
        """Returns the restriction of the table's primary key, as an item of `RowFilter.equal`."""
        first, *others = [
            dict.fromkeys([indexes.row_key(self.index, entry) for entry in rows.unpack(self.index, packed)])
            for packed in self.entries
        ]
        keys = [key for key in first if all(key in other for other in others)]
        return [table.columns[position].sql for position in table.primary_key], keys


def max_candidates(stored: IndexedTable, row_filter: RowFilter, statistics: TableStatistics) -> int:
    """Returns how many candidates cost no more than the cheapest access path, or 0 if a search cannot pay."""
    is_known = costs.is_known(statistics)
    if row_filter.is_empty or (is_known and statistics.rows <= FEW_ROWS):
        return 0
    choice = costs.choose(stored, row_filter, statistics)[0]
    path = choice.path
    if path.is_unique:
        return 0 if len(choice.prefixes) <= FEW_ROWS else len(choice.prefixes)
    # Unless the shards can apply the whole filter, the alternative is to send all rows to the gateway.
    most = costs.max_entries(statistics) if row_filter.is_complete else MAX_LOOKUP_KEYS
    if choice.limit and path.is_ordered:
        # With m matches among n rows, the first ones take limit * n / m rows to find. That is m at this root.
        searched = costs.choose(stored, replace(row_filter, limit=0), statistics)[0].cost
        worth = max(MIN_CANDIDATES, choice.cost, sqrt(choice.limit * searched))
    elif not is_known:
        worth = most
    else:
        worth = 0 if choice.cost <= costs.ENTRY_COST * FEW_ROWS else max(MIN_CANDIDATES, choice.cost / costs.ENTRY_COST)
    return int(min(worth, most, MAX_LOOKUP_KEYS))


def read_plan(context: ReadContext, index: TableDef, query: TokenQuery, limit: int) -> ReadPlan:
    """Returns the read of the query's candidates in `index`. A shard that reaches `limit` stops, and sends only that
    number.
    """
    postings = f"{index.physical}__postings"
    expressions = [f'{expression} OR "{tokens.OVERFLOW}"' for expression in query.expressions]
    if query.is_plain:
        matching = f"SELECT rowid AS id FROM {postings}(?1)"
        params = [expressions[0], limit]
    else:
        matches = f"json_each(?1) AS expression CROSS JOIN {postings}(expression.value) AS posting"
        matching = f"SELECT posting.rowid AS id FROM {matches} GROUP BY 1 HAVING count(*) >= ?3"
        params = [msgspec.json.encode(expressions).decode(), limit, query.minimum]
    pointer = ", ".join([column.sql for column in index.columns[:-2]])
    own = f"SELECT {pointer}, NULL AS digest FROM {index.physical} WHERE _ts = 0"
    installed = f"SELECT {pointer}, NULL FROM ({matching}) CROSS JOIN {index.physical}__entries USING (id)"
    packed = f"CAST(iif(count(*) < ?2, {rows.pack_sql(index, (0,), MAX_MESSAGE_BYTES)}, '[]') AS BLOB)"
    start = f"SELECT count(*), {packed}, NULL FROM ({own} UNION ALL {installed} WHERE ended"
    fragment = Fragment(
        context.statement,
        f"{start} = {UNCOMMITTED} LIMIT ?2)",
        params,
        [(index.id, index.version)],
        read_fragments.locks_of(context, index, [[]]),
        writes=False,
        snapshot_sql=f"{start} > ?{len(params) + 1} LIMIT ?2)",
        rows=None if context.wait == WaitPolicy.WAIT else RowLocks(context.mode, context.wait, 0),
        is_narrow=query.is_cheap,
    )
    parts = {f"s{shard}": [copy(fragment)] for shard in context.shards.live}
    return ReadPlan(context, index, parts, "by tokens", limit=limit)
