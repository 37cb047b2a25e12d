"""Reads an invariant's query from the cluster, now and in the past, and finds transactions by commit timestamp."""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from monitoring.invariants import expectation
from txstore.client import Cluster
from txstore.errors import BadRequest, NotFound, SnapshotTooOld, TooLarge
from txstore.protocol.ids import MAX_USER
from txstore.protocol.json_values import result_to_json
from txstore.protocol.requests import CommitsPage, Request, Statement

QUERY_TIMEOUT_MS = 10_000
MAX_PAGES = 1_000  # half a million outcomes; a search that would need more reads evenly spaced snapshots instead
QUERY_ERRORS = (BadRequest, TooLarge)
"""These errors are caused by the query or its rows, so trying again does not help."""


class QueryResult(NamedTuple):
    """The result of the query on the snapshot at `ts`. `holds` is None if the query failed there."""

    ts: int
    holds: bool | None
    result: str


class SnapshotReader:
    """Reads one invariant from a cluster. All methods raise StoreError if the cluster does not answer."""

    def __init__(self, cluster: Cluster, query: str, expected: str) -> None:
        self._cluster = cluster
        self._query = query
        self._expected = expectation.parse(expected)
        self._readings: dict[int, QueryResult] = {}

    def read(self, as_of: str = "", timeout_ms: int = QUERY_TIMEOUT_MS) -> QueryResult:
        """Runs the query on one snapshot, by default the current one. The cluster refuses a query that writes."""
        # A user wrote the query, so it must not see system tables. It therefore runs under a user's number, and not as
        # one of the cluster's own programs.
        reader = self._cluster.on_behalf_of(MAX_USER)
        reply = reader.submit(Request([Statement(self._query)], timeout_ms, read_only=True, as_of=as_of))
        rows = result_to_json(reply.results[0])["rows"]
        return QueryResult(reply.ts, expectation.matches(self._expected, rows), expectation.describe(rows))

    def at(self, ts: int) -> QueryResult:
        """Returns the result at a timestamp. Each snapshot is read once."""
        if ts not in self._readings:
            try:
                self._readings[ts] = self.read(as_of=str(ts))
            except (SnapshotTooOld, *QUERY_ERRORS) as error:
                self._readings[ts] = QueryResult(ts, None, str(error))
        return self._readings[ts]

    def holds(self, ts: int) -> bool | None:
        return self.at(ts).holds

    def commits(self, first_ts: int, last_ts: int, limit: int) -> list[int] | None:
        """Returns the commit timestamps of the range in order, or None if there are over `limit` or some may be
        missing.
        """
        # This is a set because two groups may list one commit: the shard of a transaction's first statement (its
        # anchor) also lists the commits that had two phases.
        timestamps: set[int] = set()
        for count, page in enumerate(self._pages(first_ts, last_ts)):
            timestamps.update(page.ids)
            # A group has forgotten the transactions up to `known_since`, so the list may be incomplete.
            if len(timestamps) > limit or count >= MAX_PAGES or page.known_since >= first_ts:
                return None
        return sorted(timestamps)

    def transaction_at(self, ts: int) -> str:
        """Returns the id of the transaction with this commit timestamp, or "" if no commit group has one."""
        return next((page.ids[ts] for page in self._pages(ts, ts) if page.ids), "")

    def _pages(self, first_ts: int, last_ts: int) -> Iterator[CommitsPage]:
        """Yields the pages of commits in the range. It asks the commit groups in turns, because most commits are on the
        first page of one of them.
        """
        queue = deque((group["group"], "") for group in self._cluster.status()["groups"])
        while queue:
            commit_group, after = queue.popleft()
            try:
                page = self._cluster.commits(commit_group, first_ts, last_ts, after)
            except NotFound:  # a retired shard was deleted meanwhile
                continue
            yield page
            if page.next:
                queue.append((commit_group, page.next))
