"""Runs a gathered statement (docs/architecture/8-sql.md). Start reading at `run`.

    gather rows ── PostgreSQL evaluates ── read the rows that its changes concern ── write ── check constraints
                        ^                                │
                        └───── if there are new ones ────┘

Every read belongs to the transaction. So the statement is serializable without lock rules of its own.

SKIP LOCKED is the exception. Its scans only peek at the rows that are free, and PostgreSQL chooses among them. Those
that it has locked are then locked on their shards, before any write. If one is taken or changed, all begins again.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import msgspec

from nodes.gateway.access import Steps
from nodes.gateway.sequences import Blocks
from nodes.gateway.services import Services
from nodes.gateway.shard_reads import Fetched, ShardReads, TablePages, too_many_rows
from nodes.gateway.statements import StalePlan
from nodes.postgres.evaluation import Evaluate, Evaluated
from nodes.sql.bound import Bound, Call
from nodes.sql.gather.constraints import Check
from nodes.sql.gather.reads import Asker
from nodes.sql.gather.rows import Packed
from nodes.sql.gather.steps import Compute, Locate
from nodes.sql.plan import First, Stored
from nodes.sql.schema import SKIP_LOCKED
from txstore.errors import BadRequest, ConstraintViolation, ExpectationFailed, StoreError, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES

MOST_BYTES = MAX_MESSAGE_BYTES  # of the rows that PostgreSQL gets at once
PAGE_ROWS = 500  # on each shard
GROWTH = 8  # the factor by which a LIMIT reads more, when its first rows were not enough


class _ChooseAgain(Exception):
    """SKIP LOCKED must peek again, at `growth` times as many rows. Nothing was written."""

    def __init__(self, growth: int) -> None:
        self.growth = growth


class Gathering:
    """`number` is the statement's place in its request, and `past` is as in `Statements.plan`."""

    def __init__(self, gateway: Services, reads: ShardReads, number: int, bound: Bound, call: Call, past: int) -> None:
        self._gateway, self._reads, self._bound, self._call, self._past = gateway, reads, bound, call, past
        self._plan = call.plan
        self._asker = Asker(number, gateway.surroundings.shards)
        self._checks: list[Check] = []
        self._needed = 0  # the rows that LIMIT and OFFSET take together

    async def run(self) -> msgspec.Raw:
        """Returns the encoded Result. Raises StalePlan, IndexUseless if the shards should run the statement themselves,
        or the error for the client."""
        is_paged = self._plan.paged >= 0 and not self._bound.is_explained
        try:
            with self._lending_age():
                found = await (self._in_pages() if is_paged else self._at_once())
        except (BadRequest, ConstraintViolation) as error:
            found = Evaluated(error=error.info)
        await self._reads.confirm()  # an outdated plan may also have caused the error
        if found.error is not None:
            raise StoreError.of(found.error)
        access = self._reads.access
        if isinstance(access, Steps):
            await self._reads.check(access.defer(self._checks))
        self._bound.row_count = found.row_count
        if 0 <= self._bound.expect_rows != found.row_count and not self._bound.is_explained:
            raise ExpectationFailed.of_rows(self._bound.expect_rows, found.row_count)
        return found.result

    def _lending_age(self) -> AbstractContextManager[None]:
        access, ids = self._reads.access, [sequence.id for sequence, _ in self._plan.sequences]
        if not ids or not isinstance(access, Steps):
            return nullcontext()
        return self._gateway.sequences.lending(ids, access.session.age)

    async def _at_once(self) -> Evaluated:
        """With ORDER BY … LIMIT it tries the first rows of one table, and then more until they are enough."""
        first = self._plan.first
        wanted, limit = (0, 0) if first is None else await self._limits(first)
        while True:
            scans = await self._gather(first.scan if first and limit else -1, limit)
            try:
                found = await self._evaluate(scans, is_last=True)
            except _ChooseAgain as again:
                limit *= again.growth
                continue
            await self._write(found)
            if first is None or not scans[first.scan].is_cut or found.row_count >= wanted or found.locked:
                return await self._evaluate(scans, is_last=True, explains=True) if self._bound.is_explained else found
            limit *= GROWTH

    async def _limits(self, first: First) -> tuple[int, int]:
        """Returns how many rows the statement wants, and how many to read at first. 0 means all."""
        wanted, offset = [value or 0 for value in await self._reads.compute(Compute(first.limit, self._call.values))]
        self._needed = wanted + offset
        return wanted, wanted + offset + 1 if 0 < wanted < MOST_BYTES and 0 <= offset < MOST_BYTES else 0

    async def _in_pages(self) -> Evaluated:
        """Runs a write for one page of rows after the other, so that no process needs memory for all of them."""
        paged, earlier = self._plan.paged, b""
        table = self._plan.tables[self._plan.scans[paged].table].table
        pages = TablePages(table, range(self._asker.shards + 1), PAGE_ROWS)
        while True:
            try:
                scans = await self._gather(paged, pages.rows, pages)
                found = await self._evaluate(scans, not pages.left_after(scans[paged]), earlier=earlier)
            except TooLarge as error:
                pages.shrink(error)
                continue
            await self._write(found)
            pages.advance(scans[paged])
            if not pages.after:
                return found
            earlier = bytes(found.result)

    async def _write(self, found: Evaluated) -> None:
        await self._reads.write(found.steps)
        self._checks += found.checks

    async def _gather(self, limited: int, limit: int, pages: TablePages | None = None) -> dict[int, Fetched]:
        """Returns the rows of each scan. The scan `limited` gets only `limit` rows: the first ones, or a page."""
        plan, found = self._plan, dict[int, Fetched]()
        for scans in plan.rounds:
            readings = []
            for at in scans:
                locate = self._locate(at, found)
                if at == limited and pages is not None:
                    locate.limit, locate.after = limit, pages.after
                    locate.stored = locate.stored if pages.is_first_try else Stored(locate.stored.table)
                elif at == limited and plan.first is not None:
                    locate.limit, locate.order, locate.is_whole = limit, plan.first.order, plan.first.is_whole
                readings.append(await self._reads.compute(locate))
            found.update(zip(scans, await self._reads.fetch(readings, may_scan=not self._bound.fragments), strict=True))
        return found

    def _locate(self, at: int, found: dict[int, Fetched]) -> Locate:
        plan, scan = self._plan, self._plan.scans[at]
        numbers = [each.source[0] for each in scan.equal if each.source is not None and each.source[0] in found]
        sources = {each: (plan.tables[plan.scans[each].table].table, found[each].packed) for each in numbers}
        asker = Asker(self._asker.statement, self._asker.shards, scan.writes, scan.wait, scan.wait == SKIP_LOCKED)
        return Locate(asker, plan.tables[scan.table], scan, self._call.values, plan.parameters, sources)

    async def _evaluate(
        self, scans: dict[int, Fetched], is_last: bool, explains: bool = False, earlier: bytes = b""
    ) -> Evaluated:
        """Has PostgreSQL run the statement until it has seen every row that matters. It writes no row."""
        plan, bound, reads = self._plan, self._bound, self._reads
        rows: list[dict[bytes, None]] = [{} for _ in plan.tables]
        for at, fetched in scans.items():
            rows[plan.scans[at].table].update(dict.fromkeys(fetched.packed))
        scanned = [len(own) for own in rows]
        blocks = Blocks(self._gateway.sequences, self._call, reads.deadline, is_dry=bound.is_explained)
        await blocks.begin(reads if self._past else None, self._asker)
        seed, as_json = self._gateway.statements.seed(), bound.from_json and is_last and not bound.is_explained
        while True:
            work = Evaluate(
                self._asker,
                self._call,
                bound.columns,
                self._bounded(rows),
                blocks.starts,
                seed,
                earlier,
                as_json,
                bound.is_explained,
                explains,
                self._past,
                bound.as_text,
                bound.is_qualified,
                reads.user,
                scanned,
            )
            found: Evaluated = await reads.compute(work)
            if found.is_stale:
                raise StalePlan(0)
            if await blocks.were_too_few(found.counters):
                continue
            if found.locked:
                await self._lock_chosen(found, scans)
            if not await self._add_concerned(found, rows):
                break
        if found.error is not None and plan.skipping and plan.first and scans[plan.first.scan].is_cut:
            raise _ChooseAgain(GROWTH)  # the cause may be that a subquery has found too few rows
        await blocks.keep_settings(found.counters)
        if found.error is not None:
            raise StoreError.of(found.error)
        return found

    async def _lock_chosen(self, found: Evaluated, scans: dict[int, Fetched]) -> None:
        """Locks the rows that SKIP LOCKED has chosen, or raises _ChooseAgain."""
        plan, first = self._plan, self._plan.first
        if first and scans[first.scan].is_cut and found.locked[plan.scans[first.scan].table][0] < self._needed:
            raise _ChooseAgain(GROWTH)
        if self._bound.is_explained:
            return
        seen = {plan.scans[at].table: set(each.uncut or each.packed) for at, each in scans.items()}
        fetched = await self._reads.fetch([reading for _, reading in found.locked.values()])
        for (table, (count, _)), locked in zip(found.locked.items(), fetched, strict=True):
            if len(seen[table].intersection(locked.packed)) < count:
                raise _ChooseAgain(1)

    async def _add_concerned(self, found: Evaluated, rows: list[dict[bytes, None]]) -> bool:
        """Returns whether PostgreSQL has missed rows that the changes concern."""
        numbers, count = {stored.table.id: at for at, stored in enumerate(self._plan.tables)}, sum(map(len, rows))
        for reading, fetched in zip(found.concerned, await self._reads.fetch(found.concerned), strict=True):
            rows[numbers[reading.table.id]].update(dict.fromkeys(fetched.packed))
        return sum(map(len, rows)) > count

    def _bounded(self, rows: list[dict[bytes, None]]) -> list[Packed]:
        sizes = [sum(map(len, own)) for own in rows]
        if sum(sizes) > MOST_BYTES:
            raise too_many_rows([self._plan.tables[sizes.index(max(sizes))].table])
        return [list(own) for own in rows]
