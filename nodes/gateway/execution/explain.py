"""Writes the result of EXPLAIN: what each shard was asked, what was gathered, and what PostgreSQL did with it.

EXPLAIN runs a SELECT. For a write it gathers the rows and evaluates the statement, but changes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows, decoded
from nodes.sql.plan import EXPLAIN_COLUMNS, BoundStatement
from nodes.sql.schema import Fragment
from txstore.protocol.requests import Result

MAX_LINES, MAX_CHARACTERS = 500, 300


def gathered(reads: ShardReads, evaluated: msgspec.Raw) -> Result:
    lines = []
    for read_plan, batches, micros in reads.log or ():
        size = sum(len(batch.packed) for batch in batches)
        figures = f"rows={sum(batch.found for batch in batches)} bytes={size} time={micros / 1000:.3f} ms"
        lines.append(f"Read {read_plan.table.local_name}, {read_plan.access_path} ({figures})")
        for shard, fragments in read_plan.parts.items():
            count = sum(batch.found for batch in batches if batch.shard == shard)
            conditions = [_condition_text(each, read_plan.limit > 0) for each in fragments]
            lines.append(f"  {shard}: {'; '.join(conditions)} (rows={count})")
    rows = msgspec.msgpack.decode(evaluated, type=Result).rows
    return _result([*lines[:MAX_LINES], f"PostgreSQL evaluates {reads.source}", *(f"  {line}" for (line,) in rows)])


async def direct(
    reads: ShardReads, bound: BoundStatement, run: Callable[[list[BoundStatement]], Awaitable[Rows]]
) -> Result:
    """Explains a statement that the shards run themselves."""
    counts, title = {}, f"The shards run the {bound.kind.upper()}"
    if all(fragment.snapshot_sql for fragment in bound.fragments.values()):
        begun = reads.statements.clock_us()
        rows = await run([bound])
        counts = {shard: f" (rows={decoded(each)[0].row_count})" for shard, each in rows.items()}
        title += f" (time={(reads.statements.clock_us() - begun) / 1000:.3f} ms)"
    lines = [
        f"  s{shard}: {_short(each.sql)}{counts.get(f's{shard}', '')}"
        for shard, each in sorted(bound.fragments.items())
    ]
    merge = [f"The gateway merges their rows: {_short(bound.merge.sql)}"] if bound.merge.sql else []
    return _result([title, *lines, *merge])


def _condition_text(fragment: Fragment, has_limit: bool) -> str:
    start, end = fragment.condition
    return _short(
        (fragment.sql[start:].removesuffix("))") if has_limit else fragment.sql[start:end]).strip() or "all rows"
    )


def _short(sql: str) -> str:
    return sql if len(sql) <= MAX_CHARACTERS else f"{sql[:MAX_CHARACTERS]}…"


def _result(lines: list[str]) -> Result:
    return Result(list(EXPLAIN_COLUMNS), [[line] for line in lines], len(lines))
