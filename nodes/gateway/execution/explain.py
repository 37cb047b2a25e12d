"""Writes the result of EXPLAIN: what each shard was asked, what was gathered, and what PostgreSQL did with it.

Even without ANALYZE, EXPLAIN runs a plain SELECT. It also evaluates a gathered write, but changes nothing. A statement
that the shards would run under locks is only described.
The formats other than TEXT have PostgreSQL's shape. Their top node is a custom scan with these `Steps`, and with
PostgreSQL's plan below it. Tools take its `Plan Rows` for the size of the result, so that is the true number.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from html import escape
from typing import Any

import msgspec

from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows, decoded
from nodes.sql.fragments import Fragment
from nodes.sql.plan import EXPLAIN_COLUMNS, BoundStatement, ExplainFormat
from nodes.sql.values import types
from txstore.protocol.requests import Result

MAX_LINES = 500  # of the reads of a gathered statement
MAX_CHARACTERS = 300  # of each piece of SQL


def gathered(reads: ShardReads, bound: BoundStatement, evaluated: msgspec.Raw) -> Result:
    """Explains a gathered statement: first its reads, and then PostgreSQL's plan.

    `evaluated` is the encoded Result of PostgreSQL's own EXPLAIN.
    """
    lines = []
    for read_plan, batches, micros in reads.log or ():
        figures = f"rows={sum(batch.row_count for batch in batches)} time={micros / 1000:.3f} ms"
        lines.append(f"Read {read_plan.table.local_name}, {read_plan.access_path} ({figures})")
        for shard, fragments in read_plan.parts.items():
            count = sum(batch.row_count for batch in batches if batch.shard == shard)
            conditions = [_condition_text(fragment, read_plan.limit > 0) for fragment in fragments]
            lines.append(f"  {shard}: {'; '.join(conditions)} (rows={count})")
    rows = msgspec.msgpack.decode(evaluated, type=Result).rows
    lines = [*lines[:MAX_LINES], f"PostgreSQL evaluates {reads.source}"]
    if bound.explain_format == ExplainFormat.TEXT:
        return _result([*lines, *(f"  {line}" for (line,) in rows)])
    (explained,) = msgspec.json.decode(rows[0][0])  # PostgreSQL's JSON is a list with one object
    time_ms = explained["Execution Time"] + sum([micros for _, _, micros in reads.log or ()]) / 1000
    return _document(bound, lines, int(explained["Plan"]["Actual Rows"]), time_ms, [explained["Plan"]])


async def direct(
    reads: ShardReads, bound: BoundStatement, run: Callable[[list[BoundStatement]], Awaitable[Rows]]
) -> Result:
    """Explains a statement that the shards run themselves. If it is a plain read, `run` runs it for the counts."""
    counts = {}
    title = f"The shards run the {bound.kind.upper()}"
    time_ms = 0.0
    if all(fragment.snapshot_sql for fragment in bound.fragments.values()):
        begun = reads.statements.clock_us()
        rows = await run([bound])
        counts = {shard: f" (rows={decoded(encoded)[0].row_count})" for shard, encoded in rows.items()}
        time_ms = (reads.statements.clock_us() - begun) / 1000
        title += f" (time={time_ms:.3f} ms)"
        if bound.explain_format != ExplainFormat.TEXT:  # this counts the rows
            await reads.statements.merge([bound], rows, reads.user, reads.deadline)
    lines = [
        f"  s{shard}: {_short(fragment.sql)}{counts.get(f's{shard}', '')}"
        for shard, fragment in sorted(bound.fragments.items())
    ]
    merge = [f"The gateway merges their rows: {_short(bound.merge.sql)}"] if bound.merge.sql else []
    lines = [title, *lines, *merge]
    return (
        _result(lines)
        if bound.explain_format == ExplainFormat.TEXT
        else _document(bound, lines, bound.row_count, time_ms, [])
    )


def _condition_text(fragment: Fragment, has_limit: bool) -> str:
    """Returns the fragment's WHERE clause. If it has a limit, the text goes on to its ORDER BY and LIMIT.

    The two parentheses at the end of such a fragment belong to the query around it, and are left out.
    """
    start, end = fragment.condition
    text = fragment.sql[start:].removesuffix("))") if has_limit else fragment.sql[start:end]
    return _short(text.strip() or "all rows")


def _short(sql: str) -> str:
    return sql if len(sql) <= MAX_CHARACTERS else f"{sql[:MAX_CHARACTERS]}…"


def _result(lines: list[str]) -> Result:
    """Returns the result for the format TEXT, with one row for each line."""
    return Result(list(EXPLAIN_COLUMNS[ExplainFormat.TEXT]), [[line] for line in lines], len(lines))


def _document(bound: BoundStatement, steps: list[str], rows: int, time_ms: float, plans: list[Any]) -> Result:
    """Returns the result for JSON, YAML or XML. `plans` has PostgreSQL's plan, or is empty for a direct statement."""
    top: dict[str, Any] = {"Node Type": "Custom Scan", "Custom Plan Provider": "txstore", "Plan Rows": rows}
    top |= {key: plans[0][key] if plans else 0 for key in ("Startup Cost", "Total Cost", "Plan Width")}
    top |= {"Actual Startup Time": time_ms, "Actual Total Time": time_ms, "Actual Rows": rows, "Actual Loops": 1}
    top["Steps"] = steps
    if plans:
        top["Plans"] = [{"Parent Relationship": "Outer", **plan} for plan in plans]
    query = {"Plan": top, "Execution Time": time_ms}
    if bound.explain_format == ExplainFormat.XML:
        text = f'<explain xmlns="http://www.postgresql.org/2009/explain">{_xml("Query", query)}</explain>'
    else:  # JSON is YAML too
        text = msgspec.json.format(msgspec.json.encode([query])).decode()
    (column,) = EXPLAIN_COLUMNS[bound.explain_format]
    return Result([column], [[text if bound.as_text else types.result_parser(column.type)(text)]], 1)


def _xml(key: str, value: Any) -> str:
    """Writes a value of the JSON form as an element, as PostgreSQL does: the key "Node Type" becomes <Node-Type>."""
    if isinstance(value, dict):
        content = "".join([_xml(name, child) for name, child in value.items()])
    elif isinstance(value, list):
        content = "".join([_xml("Plan" if key == "Plans" else "Item", child) for child in value])
    else:
        content = escape(value if isinstance(value, str) else msgspec.json.encode(value).decode())
    tag = re.sub(r"\W", "-", key)
    return f"<{tag}>{content}</{tag}>"
