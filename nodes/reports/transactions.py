"""Builds one node's page of transactions, and merges the pages and traces of several nodes. It changes no state.

A `category` is the client's filter: newest, slow, aborted or in doubt. A page is sorted by `rank`, highest first. A
cursor is the last rank of the previous page, as text. Steps from several nodes are sorted by each node's own clock.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable
from typing import Any

from nodes.recorders.trace import AttemptRecord, Rank
from nodes.replicas.driver import Driver
from nodes.reports import in_doubt
from nodes.sql import keys
from nodes.sql.schema import TableDef
from nodes.sql.values.types import check_text, from_text
from txstore.errors import BadRequest, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import FILTERS, MAX_TRANSACTIONS, Trace, TraceStep, TxnFilter, TxnStatus, TxnSummary
from txstore.protocol.requests import TxnSummaryPage as Page
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import TxnSearch

SEARCH_CHARACTERS = 200
FIRST_PAGE: Rank = (1 << 80, b"")  # a cursor above every rank


def check(category: str, limit: int, after: str) -> None:
    """Raises BadRequest for an invalid filter, limit or cursor."""
    if category not in FILTERS:
        raise BadRequest(f"the filter must be one of {', '.join(FILTERS)}, not {category[:80]!r}")
    if not 1 <= limit <= MAX_TRANSACTIONS:
        raise BadRequest(f"limit must lie between 1 and {MAX_TRANSACTIONS}")
    rank_of_cursor(after)


def rank_of_cursor(after: str) -> Rank:
    """Parses a cursor. Raises BadRequest if it is malformed."""
    if not after:
        return FIRST_PAGE
    number, _, txn = after.partition(".")
    try:
        return int(number[:30]), ids.from_text(txn)
    except ValueError as error:
        raise BadRequest(f"after must be the `next` of a page, not {after[:80]!r}") from error


def rank(transaction: TxnSummary, category: str) -> Rank:
    """Returns the sort key, which is (value, id). The value is the duration for the slow ones, and else the start.

    It agrees with `AttemptRecord.rank`. Transactions in doubt get the negated time of their id, so the oldest come
    first.
    """
    txn = ids.from_text(transaction.id)
    if category == TxnFilter.IN_DOUBT:
        return -ids.time_of(txn), txn
    return (transaction.duration_us if category == TxnFilter.SLOW else transaction.begun_us), txn


def matcher(driver: Driver, category: str, search: TxnSearch) -> Callable[[AttemptRecord], bool]:
    """Returns a function that tells whether an attempt's record matches the `search`. Raises BadRequest for an invalid
    search.

    A record keeps only hashes of the locks that it planned. So a search by table or key compares the hash of that lock.
    """
    if category == TxnFilter.IN_DOUBT:
        raise BadRequest("transactions in doubt cannot be searched: use another filter", sqlstate="22023")
    if max(len(search.statement), len(search.table), len(search.key)) > SEARCH_CHARACTERS:
        raise BadRequest(f"a search term has at most {SEARCH_CHARACTERS} characters")
    table = driver.catalog.table(search.table)
    if table is None and (search.table or search.key):
        missing = f"there is no table {search.table!r}" if search.table else "a search by key needs a table"
        raise BadRequest(missing, sqlstate="42P01")
    pattern = re.compile(re.escape(search.statement.lower()))  # this takes linear time, whereas `in` can take quadratic
    lock = None if table is None else hash((table.id, _key(table, search.key)))
    return lambda record: (lock is None or lock in record.locks) and record.mentions(pattern)


def _key(table: TableDef, text: str) -> bytes:
    """Encodes a primary key, or its first columns, from one line of CSV. An empty text gives b"": the whole table."""
    types = [table.columns[number].type for number in table.primary_key]
    texts = next(csv.reader(check_text(text).splitlines(), skipinitialspace=True), [])
    if len(texts) > len(types):
        message = f"the key has {len(texts)} values, and the primary key of {table.name} has {len(types)}"
        raise BadRequest(message, sqlstate="22023")
    values = [from_text(value, kind) for value, kind in zip(texts, types, strict=False)]
    return keys.encode(types[: len(values)], values) if values else b""


def of_node(
    driver: Driver,
    category: str,
    limit: int,
    after: str,
    search: TxnSearch | None = None,
    visibility: Visibility = EVERYTHING,
) -> list[TxnSummary]:
    """Returns up to `limit + 1` transactions after the cursor. The extra one shows that more follow."""
    if category == TxnFilter.IN_DOUBT:
        return _page(in_doubt.of_node(driver), category, limit + 1, rank_of_cursor(after))
    try:
        matches = None if search is None else matcher(driver, category, search)
    except StoreError:  # the node that merges the pages has accepted this search, so its catalog differs from ours
        return []
    return driver.trace.transactions(category, limit + 1, rank_of_cursor(after), matches, visibility)


def _page(summaries: list[TxnSummary], category: str, limit: int, after: Rank) -> list[TxnSummary]:
    """Returns the first `limit` transactions whose rank is below `after`, highest first."""
    ranked = sorted(
        ((rank(summary, category), summary) for summary in summaries), key=lambda pair: pair[0], reverse=True
    )
    return [summary for place, summary in ranked if place < after][:limit]


def merged(responses: dict[int, Any], nodes: list[int], category: str, limit: int, after: str) -> Page:
    """Merges the nodes' pages. `responses` are NodeTransactionsResponse by node, and `nodes` lists all nodes."""
    by_id: dict[str, TxnSummary] = {}
    for response in responses.values():
        for summary in response.transactions:
            earlier = by_id.get(summary.id)
            if earlier is None:
                by_id[summary.id] = summary
            else:  # a transaction may be in doubt at shards that different nodes lead
                earlier.in_doubt = earlier.in_doubt | summary.in_doubt
                earlier.prepared = sorted(
                    [*earlier.prepared, *summary.prepared], key=lambda participant: participant.shard
                )
                earlier.begun_us = min(earlier.begun_us, summary.begun_us)
    page = _page(list(by_id.values()), category, limit + 1, rank_of_cursor(after))
    next_cursor = f"{rank(page[limit - 1], category)[0]}.{page[limit - 1].id}" if len(page) > limit else ""
    since = {node: response.since_us for node, response in sorted(responses.items())}
    return Page(page[:limit], next_cursor, since, [node for node in nodes if node not in responses])


def merged_steps(responses: dict[int, Any]) -> list[TraceStep]:
    """Returns the steps of all responses by time. It removes duplicates, because a gateway may have copied another
    node's steps into its record (`FanOut.tick`).
    """
    every = (step for _, response in sorted(responses.items()) for step in response.steps)
    unique = {
        (step.at_us, step.node, step.group, step.step, step.detail.get("group"), step.detail.get("waiter")): step
        for step in every
    }
    return sorted(unique.values(), key=lambda step: step.at_us)


def merged_trace(text: str, status: TxnStatus | None, responses: dict[int, Any], nodes: list[int]) -> Trace:
    """Merges what the nodes know of the transaction with the id `text`. `responses` are NodeTraceResponse by node."""
    transaction = next((response.transaction for response in responses.values() if response.transaction), None)
    steps = merged_steps(responses)
    since = {node: response.since_us for node, response in sorted(responses.items())}
    return Trace(text, status, transaction, steps, since, [node for node in nodes if node not in responses])
