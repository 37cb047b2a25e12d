"""Narrows the scans of a gathered statement by inverted indexes (docs/architecture/sql.md#inverted-indexes).

    PostgreSQL computes the operands ── the shards find the candidates ── the scan reads the rows with their keys

No statistics tell how common a token is. So a search simply stops once it has found more candidates than it is worth
(`max_candidates`), and the scan then takes its ordinary access path.
"""

from __future__ import annotations

from math import ceil

from nodes.gateway.execution.state import Execution
from nodes.postgres.execution.operands import BuildTokenQueries
from nodes.sql.gather import token_searches
from nodes.sql.gather.ordered_ranges import LIMIT_GROWTH
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.steps import LimitCandidates, PlanRead
from nodes.sql.gather.token_queries import QueryUnion
from nodes.sql.gather.token_searches import Candidates
from nodes.sql.plans.gathered import TokenSearch
from nodes.sql.schema import TableDef
from txstore.errors import SnapshotTooOld

FIRST_LIMIT = 16  # on each shard, if there are several ways to search


class CandidateFinder:
    """Runs the token searches of one statement, and keeps their results for its later pages and longer reads."""

    def __init__(self, execution: Execution) -> None:
        self._reads = execution.reads
        self._execution = execution
        self._catalog_ts = execution.catalog_ts
        # These three are by the number of the scan.
        self._unions: dict[int, list[QueryUnion]] = {}
        self._found: dict[int, Candidates] = {}
        self._exceeded: dict[int, int] = {}  # the highest limit that the candidates have exceeded

    async def narrow(self, planned: dict[int, PlanRead], rivals: dict[int, list[int]]) -> None:
        """Gives each of the `planned` reads its candidates, if these are few enough. Both arguments are by the numbers
        of the scans, and `rivals` is as in scan_order.py.
        """
        for number, read in planned.items():
            search = read.scan.tokens
            if search is not None and number not in self._found:
                others = [planned[rival] for rival in rivals.get(number, []) if rival in planned]
                worth: int = await self._reads.compute(LimitCandidates(read, others))
                await self._find(number, search, read, ceil(worth / len(read.context.shards.live)))
            read.candidates = self._found.get(number)

    async def _find(self, number: int, search: TokenSearch, read: PlanRead, last_limit: int) -> None:
        """Notes the candidates of a scan, unless a shard has more than `last_limit`."""
        context = read.context
        indexes = self._execution.gathered.plan.tables[read.scan.table].indexes
        last_limit = min(last_limit, context.max_rows or last_limit)
        if last_limit and number not in self._unions:
            self._unions[number] = await self._build(search)
        while (unions := self._unions.get(number)) and (exceeded := self._exceeded.get(number, 0)) < last_limit:
            # The limit grows step by step, so that a rare token spares reading the postings of a common one.
            limit = min(last_limit, max(FIRST_LIMIT, LIMIT_GROWTH * exceeded)) if len(unions) > 1 else last_limit
            try:
                candidates = await self._search(context, indexes, unions, limit)
            except SnapshotTooOld:  # an index may be younger than the snapshot
                unions.clear()
                return
            if candidates.entries:
                self._found[number] = candidates
                return
            self._exceeded[number] = limit

    async def _build(self, search: TokenSearch) -> list[QueryUnion]:
        gathered = self._execution.gathered
        plan = gathered.plan
        parameters = [(plan.parameters[position], gathered.values[position]) for position in search.parameters]
        now_us = gathered.values[-1]  # the transaction's time follows the parameters
        layer = self._reads.access.layer
        task = BuildTokenQueries(
            search, parameters, gathered.entries, plan.context, plan.times, now_us, self._catalog_ts, layer
        )
        unions: list[QueryUnion] = await self._reads.compute(task)
        return unions

    async def _search(
        self, context: ReadContext, indexes: list[TableDef], unions: list[QueryUnion], limit: int
    ) -> Candidates:
        """Runs all ways to search in one round, and returns what those have found that stay within the limit."""
        queries = [query for union in unions for query in union]
        plans = [token_searches.read_plan(context, indexes[query.index], query, limit + 1) for query in queries]
        answers = iter(await self._reads.fetch(plans))
        candidates = Candidates(plans[0].table, [])
        for union in unions:
            results = [next(answers) for _ in union]
            if not any(fetched.is_truncated for fetched in results):
                candidates.entries.append([piece for fetched in results for piece in fetched.packed])
        return candidates
