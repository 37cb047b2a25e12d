"""Records the reads of an explained statement, from which explain.py writes its result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.gather.read_context import FragmentsByShard
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.schema import TableDef

CACHED = "cached table"


@dataclass
class LoggedFragment:
    """Records that a fragment has returned so many `rows`. `rows_read` are those that its shard has looked at."""

    shard: str
    fragment: Fragment
    rows: int
    rows_read: int


@dataclass
class LoggedRead:
    """Records one read of `table`, or of the entries of its `index`.

    It `is_abandoned` if the statement has started over in another way. A read of a cached table has no `fragments`.
    """

    table: str
    access_path: str
    index: str = ""
    fragments: list[LoggedFragment] = field(default_factory=list)
    time_us: int = 0
    estimated_rows: float | None = None
    has_limit: bool = False
    cached_rows: int = 0
    is_abandoned: bool = False

    @property
    def rows(self) -> int:
        return self.cached_rows + sum([logged.rows for logged in self.fragments])

    @property
    def rows_read(self) -> int:
        return self.cached_rows + sum([logged.rows_read for logged in self.fragments])

    def add(self, shard: str, fragment: Fragment, rows: int, answer: ShardRows) -> None:
        """Adds a fragment that has found so many `rows`, with the shard's estimate of those that it has looked at."""
        self.fragments.append(LoggedFragment(shard, fragment, rows, max(rows, 0 if fragment.point else answer.scanned)))


class ReadLog:
    """Collects the `reads` of one statement, in their order."""

    def __init__(self) -> None:
        self.reads: list[LoggedRead] = []

    def add_plan(self, plan: ReadPlan, answers: Sequence[ShardRows], time_us: int) -> None:
        """Adds a read plan of a gathered statement, with the answers to its fragments."""
        read = LoggedRead(plan.table.local_name, plan.access_path, time_us=time_us, has_limit=plan.limit > 0)
        read.estimated_rows = plan.estimated_rows
        read.index = "" if plan.index is None else plan.index.local_name
        placed = [(shard, fragment) for shard, part in plan.parts.items() for fragment in part]
        for (shard, fragment), answer in zip(placed, answers, strict=True):
            read.add(shard, fragment, sum([row[0] for row in answer.rows]), answer)
        self.reads.append(read)

    def add_round(
        self,
        plan: GatherPlan,
        parts: FragmentsByShard,
        answers: Mapping[str, list[ShardRows]],
        time_us: int,
        estimated_rows: Mapping[int, float],
    ) -> None:
        """Adds the searches in a round of an inline plan, as one read for each table or index."""
        by_id: dict[int, LoggedRead] = {}
        for shard, fragments in parts.items():
            for fragment, answer in zip(fragments, answers[shard], strict=True):
                if fragment.writes or not fragment.tables:
                    continue
                id = fragment.tables[0][0]
                if id not in by_id:
                    by_id[id] = _read_of(plan, fragment, time_us)
                    by_id[id].estimated_rows = estimated_rows.get(id)
                by_id[id].add(shard, fragment, len(answer.rows), answer)
        self.reads += by_id.values()

    def add_cached(self, table: TableDef, rows: int) -> None:
        """Adds the rows that PostgreSQL has read from this node's copy of a table."""
        self.reads.append(LoggedRead(table.local_name, CACHED, cached_rows=rows))

    def abandon(self) -> None:
        """Notes that the statement makes no use of the reads so far."""
        for read in self.reads:
            read.is_abandoned = True


def key_path(fragment: Fragment) -> str:
    """Returns the access path of a fragment that uses no index."""
    return "scan" if fragment.is_scan else "by key"


def _read_of(plan: GatherPlan, fragment: Fragment, time_us: int) -> LoggedRead:
    """Returns a read, still without fragments, of the plan's table or index that the fragment names."""
    id = fragment.tables[0][0]
    for stored in plan.tables:
        for index in stored.indexes:
            if index.id == id:
                name = index.local_name
                return LoggedRead(stored.table.local_name, f"by index {name}", name, time_us=time_us)
    table = next(stored.table for stored in plan.tables if stored.table.id == id)
    return LoggedRead(table.local_name, key_path(fragment), time_us=time_us)
