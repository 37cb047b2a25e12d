"""Carries out the readings, writes and checks of one gathered statement or schema change."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from nodes.gateway.access import Access
from nodes.gateway.statements import Statements, decoded
from nodes.sql.gather import reads, rows
from nodes.sql.gather.constraints import Check
from nodes.sql.gather.reads import Parts, Reading
from nodes.sql.gather.rows import Packed
from nodes.sql.gather.steps import Cut, Follow
from nodes.sql.schema import CATALOG_TABLE, Fragment, Lock, ShardRows, TableDef
from txstore.errors import SnapshotTooOld, TooLarge

CHECKED_BYTES = 32 << 10  # of keys, in one round
SHRINKING = 8  # the factor by which a page gets fewer rows, when it had too many bytes
OUT_OF_MEMORY = "53200"

_decode_parts = msgspec.msgpack.Decoder(Parts).decode


class Piece(NamedTuple):
    """Holds what one fragment found. `last` has the key of its last row, if it reads a page."""

    shard: str
    found: int
    packed: bytes
    last: bytes | None


class Fetched(NamedTuple):
    """Holds the rows of a reading. It `is_cut` if a limit has left some out. `uncut` has what the shards sent, if that
    was more."""

    pieces: list[Piece]
    is_cut: bool = False
    uncut: Sequence[bytes] = ()

    @property
    def packed(self) -> Packed:
        return [piece.packed for piece in self.pieces if piece.found]

    def rest(self, table: TableDef, limit: int) -> dict[str, list[Any]]:
        """Returns the key after which each shard that may have more rows continues."""
        lasts = [(piece.shard, piece.last) for piece in self.pieces if piece.last is not None and piece.found >= limit]
        return {shard: list(rows.key_of(table, rows.unpack(table, [last])[0])) for shard, last in lasts}


class TablePages:
    """Tracks a walk through a table in pages of `rows` rows on each shard. After a page with too many bytes they have
    fewer, down to one row of one shard, which always fits. Then they grow back."""

    def __init__(self, table: TableDef, shards: Iterable[int], max_rows: int) -> None:
        self.rows = self._max_rows = max_rows
        self.is_first_try = True
        self._table = table
        self._left: dict[str, list[Any]] = {f"s{shard}": [] for shard in shards}

    @property
    def after(self) -> dict[str, list[Any]]:
        """Maps the shards of the next page to the keys after which it begins. It is empty at the end."""
        return self._left if self.rows > 1 or self.is_first_try else dict(islice(self._left.items(), 1))

    def left_after(self, page: Fetched) -> dict[str, list[Any]]:
        asked = self.after
        return {shard: key for shard, key in self._left.items() if shard not in asked} | page.rest(
            self._table, self.rows
        )

    def advance(self, page: Fetched) -> None:
        self._left = self.left_after(page)
        self.rows, self.is_first_try = min(2 * self.rows, self._max_rows), False

    def shrink(self, error: TooLarge) -> None:
        """Raises the error if a smaller page cannot help."""
        if self.rows == 1 or error.info.sqlstate not in (TooLarge.sqlstate, OUT_OF_MEMORY):
            raise error
        self.rows, self.is_first_try = max(1, self.rows // SHRINKING), False


class ShardReads:
    """`entries` are the (id, version) pairs that the statement relies on. Its first round has a shard check them.
    `log`, if it is a list, collects (reading, pieces, microseconds) for EXPLAIN. `touched` has one fragment for each
    table id and shard, for the statistics; it is a write if there was one."""

    def __init__(
        self, statements: Statements, access: Access, user: int, deadline: int, entries: Sequence[tuple[int, int]] = ()
    ) -> None:
        self.statements, self.access, self.user, self.deadline = statements, access, user, deadline
        self.log: list[tuple[Reading, list[Piece], int]] | None = None
        self.touched: dict[tuple[int, str], Fragment] = {}
        self._unconfirmed = tuple([each for each in entries if each[0] != CATALOG_TABLE])

    async def compute(self, work: Any) -> Any:
        return await self.statements.compute(work, self.user, self.deadline)

    async def confirm(self) -> None:
        """Makes sure that a shard has checked the plan. Raises StalePlan."""
        if self._unconfirmed:
            await self._run({})

    async def _run(self, parts: Parts) -> dict[str, list[ShardRows]]:
        for shard, fragments in parts.items():
            for each in fragments:
                if each.tables and (each.writes or (each.tables[0][0], shard) not in self.touched):
                    self.touched[each.tables[0][0], shard] = each
        if self._unconfirmed:
            shard = next((shard for shard in parts if shard != "s0"), "s1")
            locks = [Lock(id, b"", "IS") for id, _ in self._unconfirmed]
            check = Fragment(0, "", [], [], locks, writes=False, point=True, also=self._unconfirmed)
            parts, self._unconfirmed = {**parts, shard: [check, *parts.get(shard, [])]}, ()
            found = {name: decoded(rows) for name, rows in (await self.access.run(parts, self.deadline)).items()}
            return {**found, shard: found[shard][1:]}
        return {name: decoded(rows) for name, rows in (await self.access.run(parts, self.deadline)).items()}

    async def write(self, steps: list[msgspec.Raw]) -> None:
        for step in steps:
            await self._run(_decode_parts(step))

    async def fetch(self, readings: Sequence[Reading], may_scan: bool = True) -> list[Fetched]:
        """Returns the rows of each reading. If an index is of no use, it scans the table or raises IndexUseless."""
        try:
            found = await self._read(readings)
            later = {at: await self._after_index(each, found[at]) for at, each in enumerate(readings) if each.index}
        except SnapshotTooOld:  # an index may be younger than the snapshot
            if all(each.otherwise is None for each in readings):
                raise
            found, later = (
                [Fetched([])] * len(readings),
                {at: each.otherwise or each for at, each in enumerate(readings)},
            )
        if not may_scan and any(reading is readings[at].otherwise for at, reading in later.items()):
            raise IndexUseless
        for (at, reading), fetched in zip(later.items(), await self._read(list(later.values())), strict=True):
            found[at] = (
                fetched
                if reading is readings[at].otherwise
                else Fetched(fetched.pieces, fetched.is_cut or found[at].is_cut)
            )
        return found

    async def _after_index(self, reading: Reading, entries: Fetched) -> Reading:
        """Returns the reading of the rows to which the entries point."""
        assert reading.index is not None, "the reading has read an index"
        if entries.is_cut and reading.limit > reads.MAX_ENTRIES and reading.otherwise is not None:
            return reading.otherwise
        parts = await self.compute(Follow(reading.asker, reading.table, reading.index, entries.packed, reading.only))
        return Reading(reading.asker, reading.table, parts, "by key")

    async def _read(self, readings: Sequence[Reading]) -> list[Fetched]:
        """Reads in one round."""
        together: Parts = {}
        for reading in readings:
            for shard, fragments in reading.parts.items():
                together.setdefault(shard, []).extend(fragments)
        begun = self.statements.clock_us()
        try:
            answers = {shard: iter(each) for shard, each in (await self._run(together) if together else {}).items()}
        except TooLarge as error:
            raise (
                too_many_rows([each.table for each in readings]) if error.info.sqlstate == "54000" else error
            ) from None
        found = []
        for reading in readings:
            answered = [(shard, next(answers[shard])) for shard, own in reading.parts.items() for _ in own]
            pieces = [Piece(shard, *row[:3]) for shard, answer in answered for row in answer.rows]
            if self.log is not None:
                self.log.append((reading, pieces, self.statements.clock_us() - begun))
            found.append(await self._cut(reading, pieces))
        return found

    async def _cut(self, reading: Reading, pieces: list[Piece]) -> Fetched:
        """Keeps only the rows that certainly come first, if the shards have sent their first ones in some order."""
        counts = [len(pieces)] if reading.asker.peeks else [piece.found for piece in pieces]
        fetched = Fetched(pieces, any(0 < reading.limit <= count for count in counts))
        if not reading.order or not (fetched.is_cut or 0 < reading.limit < sum(piece.found for piece in pieces)):
            return fetched
        cut = Cut(reading.index or reading.table, fetched.packed, reading.order, reading.is_whole, reading.limit)
        return Fetched([Piece("", reading.limit, await self.compute(cut), None)], is_cut=True, uncut=fetched.packed)

    async def check(self, checks: Sequence[Check]) -> None:
        """Raises ConstraintViolation unless all checks hold."""
        left = list(checks)
        while left:
            asked, size = [], 0
            while left and size < CHECKED_BYTES:
                size += len(left[-1].keys)
                asked += [step] if (step := await self.compute(left.pop())) is not None else []
            for (check, _), fetched in zip(asked, await self.fetch([reading for _, reading in asked]), strict=True):
                left.append(msgspec.structs.replace(check, found=fetched.packed))


class IndexUseless(Exception):
    """An index finds too many rows, or is younger than the snapshot."""


def too_many_rows(tables: list[TableDef]) -> TooLarge:
    names = ", ".join(dict.fromkeys(table.name for table in tables))
    words = f"this statement needs too many rows of {names} in one place; nothing happened. Restrict these tables by"
    advice = "comparisons with their columns, or join them by an indexed column to a table that is restricted"
    return TooLarge(f"{words} {advice}. EXPLAIN shows what is read")
