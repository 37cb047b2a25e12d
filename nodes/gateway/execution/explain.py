"""Writes the result of EXPLAIN: who evaluates the statement, what each shard was asked, and how many rows it has read.

Even without ANALYZE, EXPLAIN runs a plain SELECT, in the same way as the statement itself would run. A write changes
nothing: it only searches its rows, or PostgreSQL evaluates it and the changes are dropped. An INSERT or a FOR UPDATE
that the shards would run is only described. With ANALYZE, a statement that may write, lock or have effects runs once
as itself, and only its result is replaced (`carried_out`).

The formats other than TEXT have PostgreSQL's shape. Their top node is a custom scan with the lines as its `Steps`, and
with PostgreSQL's plan below it. Tools take its `Plan Rows` for the size of the result, so that is the true number.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from html import escape
from typing import Any

import msgspec

from nodes.gateway.execution import isolation
from nodes.gateway.execution.read_log import LoggedRead, ReadLog, key_path
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows, decoded
from nodes.gateway.failures.errors import StalePlan
from nodes.sql.fragments import Fragment
from nodes.sql.gather.read_fragments import together
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.inline import InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.plans.kinds import EXPLAIN_COLUMNS, ExplainFormat, PlanKind
from nodes.sql.row_counts import counted_rows, counting_fragment, search_of_write
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from nodes.sql.values import types
from txstore.errors import BadRequest, SnapshotTooOld
from txstore.protocol.requests import Isolation, Result, Results, Statement
from txstore.protocol.roles import ADMIN
from txstore.protocol.workload import EvaluatedBy

MAX_LINES = 500  # of the reads of a gathered statement
MAX_CHARACTERS = 300  # of each piece of SQL


@dataclass
class _Explanation:
    """Holds what all formats show. `reads` is None if they have not run, or if the role may not see them.

    `postgres_plan` is PostgreSQL's own plan in the JSON form, if it has evaluated the statement.
    """

    evaluator: EvaluatedBy
    lines: list[str]
    reads: list[LoggedRead] | None
    rows: int = 0
    time_ms: float = 0.0
    postgres_plan: dict[str, Any] = field(default_factory=dict)


def adapt_to_isolation(statement: Statement, state: RunState) -> bool:
    """Lets an explained statement take the way that its isolation level gives the statement itself. Returns whether it
    must be planned again for that, `in_pages`.

    EXPLAIN counts as a plain read. But below SERIALIZABLE, a statement that locks rows first searches a snapshot
    (isolation.py), which neither a pushdown nor the inline plan of a SELECT can do.
    """
    bound = state.bound
    if not bound.is_dry_run or statement.isolation is Isolation.SERIALIZABLE:
        return False
    if (gathered := bound.gathered) is not None:
        locks_rows = any(scan.has_row_mark for scan in gathered.plan.scans)
        if locks_rows and isinstance(gathered.plan.inline_plan, InlineSelect):
            state.amend(plan=msgspec.structs.replace(gathered.plan, inline_plan=None))
    return not statement.in_pages and not _is_plain_read(bound) and isolation.locks_pushed_range(state)


def _is_plain_read(bound: BoundStatement) -> bool:
    """Returns whether the shards can run all fragments of the statement at a snapshot."""
    return all(fragment.snapshot_sql and fragment.rows is None for fragment in bound.fragments.values())


async def gathered(gateway: Services, reads: ShardReads, state: RunState, evaluated: Result | msgspec.Raw) -> Result:
    """Explains a gathered statement: first its reads, and then who has evaluated it.

    If that was PostgreSQL, `evaluated` is the encoded Result of its own EXPLAIN.
    """
    bound = state.bound
    assert bound.gathered is not None, "the statement is gathered"
    logged = await _counted_reads(gateway, reads)
    used = [read for read in logged or () if not read.is_abandoned]
    lines = [line for read in used for line in _read_lines(read)][:MAX_LINES]
    time_ms = sum([read.time_us for read in logged or ()]) / 1000
    explanation = _Explanation(state.evaluator, lines, logged, state.row_count, time_ms)
    # These plans find their rows by writing them, so PostgreSQL has stood in for them.
    if isinstance(bound.gathered.plan.inline_plan, InlineInsert | InlineUpdate):
        explanation.evaluator = EvaluatedBy.GATEWAY
    if explanation.evaluator == EvaluatedBy.GATEWAY:
        explanation.rows = state.row_count if state.evaluator == EvaluatedBy.GATEWAY else 0
        lines.append(f"The gateway evaluates the {bound.kind.upper()} by its inline plan")
        return _result(bound, explanation)
    lines.append(f"PostgreSQL evaluates {reads.source}")
    assert isinstance(evaluated, msgspec.Raw), "a worker has made it"
    rows = msgspec.msgpack.decode(evaluated, type=Result).rows
    if bound.explain_format == ExplainFormat.TEXT:
        lines += [f"  {line}" for (line,) in rows]
    else:
        (explained,) = msgspec.json.decode(rows[0][0])  # PostgreSQL's JSON is a list with one object
        explanation.postgres_plan = explained["Plan"]
        explanation.rows = int(explained["Plan"]["Actual Rows"])
        explanation.time_ms += explained["Execution Time"]
    return _result(bound, explanation)


async def direct(
    gateway: Services, reads: ShardReads, state: RunState, run: Callable[[list[RunState]], Awaitable[Rows]]
) -> Result:
    """Explains a statement that the shards run themselves. If it is a plain read, `run` runs it for the counts."""
    assert reads.log is not None, "the statement is explained"
    bound = state.bound
    explanation = _Explanation(EvaluatedBy.SHARDS, [f"The shards run the {bound.kind.upper()}"], None)
    lines = explanation.lines
    read = None
    if (table := bound.searched_table) is not None and bound.fragments:
        read = LoggedRead(table.local_name, key_path(next(iter(bound.fragments.values()))))
        lines[0] += f" on {read.table}, {read.access_path}"
    begun_us = reads.statements.clock_us()
    if _is_plain_read(bound):
        rows = await run([state])
        if read is not None:
            for shard, fragment in sorted(bound.fragments.items()):
                answer = decoded(rows[f"s{shard}"])[0]
                read.add(f"s{shard}", fragment, answer.row_count, answer)
        if bound.explain_format != ExplainFormat.TEXT:  # this counts the rows
            await reads.statements.merge([state], rows, reads.user, reads.deadline)
            explanation.rows = state.row_count
    elif table is not None and read is not None and bound.kind != PlanKind.SELECT:
        with suppress(BadRequest):  # as in `_counted_reads`
            await _search_for_write(gateway, reads, bound, table, read)
    time_us = reads.statements.clock_us() - begun_us
    explanation.time_ms = time_us / 1000
    figures = {}
    if read is not None and read.fragments:
        read.time_us = time_us
        reads.log.abandon()  # it may have tried an index first
        reads.log.reads.append(read)
        explanation.reads = await _counted_reads(gateway, reads)
        lines[0] += f" ({_figures(read)})"
        figures = {logged.shard: f" (rows={logged.rows} read={logged.rows_read})" for logged in read.fragments}
    for shard, fragment in sorted(bound.fragments.items()):
        lines.append(f"  s{shard}: {_short(fragment.sql)}{figures.get(f's{shard}', '')}")
    if bound.merge.sql:
        lines.append(f"The gateway merges their rows: {_short(bound.merge.sql)}")
    return _result(bound, explanation)


async def carried_out(reads: ShardReads, state: RunState, run: Callable[[RunState], Awaitable[Results]]) -> Result:
    """Lets `run` carry out the statement through `reads`, as if it had no EXPLAIN, and then explains that run.

    No second run may follow its writes. So PostgreSQL's own plan is missing, and the shards only estimate the rows that
    they have looked at.
    """
    reads.log = ReadLog()
    bound = state.bound
    if bound.gathered is not None:
        state.amend(may_spool=True)  # nobody gets the result, so it may have any size
    state.bound = msgspec.structs.replace(state.bound, is_explained=False, from_json=False)
    begun_us = reads.statements.clock_us()
    try:
        (result,) = msgspec.msgpack.decode(msgspec.msgpack.encode(await run(state)), type=list[Result])
    finally:
        state.bound = msgspec.structs.replace(state.bound, is_explained=True, from_json=bound.from_json)
    time_ms = (reads.statements.clock_us() - begun_us) / 1000
    row_count = state.row_count
    explanation = _Explanation(state.evaluator, [], None, row_count, time_ms)
    lines = explanation.lines
    command = bound.kind.upper()
    if bound.gathered is None or explanation.evaluator == EvaluatedBy.SHARDS:
        explanation.evaluator = EvaluatedBy.SHARDS
        lines.append(f"The shards run the {command}")
        lines += [f"  s{shard}: {_short(fragment.sql)}" for shard, fragment in sorted(bound.fragments.items())]
    else:
        explanation.reads = _visible_reads(reads, bound)
        used = [read for read in explanation.reads or () if not read.is_abandoned]
        lines += [line for read in used for line in _read_lines(read)][:MAX_LINES]
        if explanation.evaluator == EvaluatedBy.GATEWAY:
            lines.append(f"The gateway evaluates the {command} by its inline plan")
        else:
            lines.append(f"PostgreSQL evaluates {reads.source}")
    lines.append(f"The {command} was carried out (rows={row_count} time={time_ms:.3f} ms)")
    return msgspec.structs.replace(_result(bound, explanation), effects=result.effects, notices=result.notices)


def _visible_reads(reads: ShardReads, bound: BoundStatement) -> list[LoggedRead] | None:
    """Returns the logged reads that the role may see. Constraints also read tables that the statement does not name."""
    if reads.log is None or bound.gathered is None:
        return None
    plan = bound.gathered.plan
    scanned = {plan.tables[scan.table].table.local_name for scan in plan.scans}
    return [read for read in reads.log.reads if read.table in scanned or plan.context.role_id == ADMIN]


async def _search_for_write(
    gateway: Services, reads: ShardReads, bound: BoundStatement, table: TableDef, read: LoggedRead
) -> None:
    """Has the shards count the rows that an UPDATE or a DELETE would find, and adds their answers to `read`."""
    if (snapshot := reads.access.committed_snapshot(gateway.reads, reads.user)) is None:
        return
    searches = {f"s{shard}": [search_of_write(fragment, table)] for shard, fragment in sorted(bound.fragments.items())}
    rows = await snapshot.run(searches, reads.deadline)
    for shard, (search,) in searches.items():
        answer = decoded(rows[shard])[0]
        read.add(shard, search, answer.rows[0][0], answer)


async def _counted_reads(gateway: Services, reads: ShardReads) -> list[LoggedRead] | None:
    """Returns the logged reads, with exact counts of the rows that the shards have looked at (row_counts.py).

    The shards' estimates stay if no snapshot has the statement's tables, or if a condition fails there. That may happen
    for a row that the transaction itself has changed or deleted.
    """
    if reads.log is None:
        return None
    if (snapshot := reads.access.committed_snapshot(gateway.reads, reads.user)) is None:
        return reads.log.reads
    for read in reads.log.reads:
        with suppress(StalePlan, SnapshotTooOld, BadRequest):
            parts = together([{logged.shard: [counting_fragment(logged.fragment)]} for logged in read.fragments])
            by_shard = await snapshot.run(parts, reads.deadline) if parts else {}
            answers = {shard: iter(decoded(encoded)) for shard, encoded in by_shard.items()}
            for logged in read.fragments:
                # A snapshot lacks the rows that a transaction has written itself.
                logged.rows_read = max(counted_rows(next(answers[logged.shard])), logged.rows)
    return reads.log.reads


def _read_lines(read: LoggedRead) -> list[str]:
    """Returns the line of one read, followed by a line for each of its shards."""
    lines = [f"Read {read.table}, {read.access_path} ({_figures(read)})"]
    for shard in dict.fromkeys([logged.shard for logged in read.fragments]):
        of_shard = [logged for logged in read.fragments if logged.shard == shard]
        conditions = "; ".join([_condition_text(logged.fragment, read.has_limit) for logged in of_shard])
        rows = sum([logged.rows for logged in of_shard])
        rows_read = sum([logged.rows_read for logged in of_shard])
        lines.append(f"  {shard}: {conditions} (rows={rows} read={rows_read})")
    return lines


def _figures(read: LoggedRead) -> str:
    estimate = "" if read.estimated_rows is None else f" estimated={round(read.estimated_rows)}"
    time = f" time={read.time_us / 1000:.3f} ms" if read.fragments else ""
    return f"rows={read.rows}{estimate} read={read.rows_read}{time}"


def _condition_text(fragment: Fragment, has_limit: bool) -> str:
    """Returns the fragment's WHERE clause. If it has a limit, the text goes on to its ORDER BY and LIMIT.

    The two parentheses at the end of such a fragment belong to the query around it, and are left out.
    """
    start, end = fragment.condition
    text = fragment.sql[start:].removesuffix("))") if has_limit else fragment.sql[start:end]
    return _short(text.strip() or "all rows")


def _short(sql: str) -> str:
    return sql if len(sql) <= MAX_CHARACTERS else f"{sql[:MAX_CHARACTERS]}…"


def _result(bound: BoundStatement, explanation: _Explanation) -> Result:
    """Returns the result in the statement's format. The format TEXT has one row for each line."""
    lines = explanation.lines
    if explanation.reads is not None:
        abandoned = sum([read.rows_read for read in explanation.reads if read.is_abandoned])
        in_vain = f", of these {abandoned} in a way that was given up" if abandoned else ""
        lines = [*lines, f"Rows read: {sum([read.rows_read for read in explanation.reads])}{in_vain}"]
    (column,) = EXPLAIN_COLUMNS[bound.explain_format]
    if bound.explain_format == ExplainFormat.TEXT:
        return Result([column], [[line] for line in lines], len(lines))
    query = {"Plan": _top_node(explanation, lines), "Execution Time": explanation.time_ms}
    if bound.explain_format == ExplainFormat.XML:
        text = f'<explain xmlns="http://www.postgresql.org/2009/explain">{_xml("Query", query)}</explain>'
    else:  # JSON is YAML too
        text = msgspec.json.format(msgspec.json.encode([query])).decode()
    return Result([column], [[text if bound.as_text else types.result_parser(column.type)(text)]], 1)


def _top_node(explanation: _Explanation, lines: list[str]) -> dict[str, Any]:
    """Returns the custom scan in the JSON form."""
    rows = explanation.rows
    time_ms = explanation.time_ms
    top: dict[str, Any] = {"Node Type": "Custom Scan", "Custom Plan Provider": "txstore", "Plan Rows": rows}
    top |= {key: explanation.postgres_plan.get(key, 0) for key in ("Startup Cost", "Total Cost", "Plan Width")}
    top |= {"Actual Startup Time": time_ms, "Actual Total Time": time_ms, "Actual Rows": rows, "Actual Loops": 1}
    top["Evaluator"] = explanation.evaluator
    if explanation.reads is not None:
        top["Rows Read"] = sum([read.rows_read for read in explanation.reads])
        top["Reads"] = [_read_node(read) for read in explanation.reads[:MAX_LINES] if not read.is_abandoned]
    top["Steps"] = lines
    if explanation.postgres_plan:
        top["Plans"] = [{"Parent Relationship": "Outer", **explanation.postgres_plan}]
    return top


def _read_node(read: LoggedRead) -> dict[str, Any]:
    node: dict[str, Any] = {"Relation Name": read.table, "Access Path": read.access_path}
    if read.index:
        node["Index Name"] = read.index
    if read.estimated_rows is not None:
        node["Plan Rows"] = round(read.estimated_rows)
    return node | {"Actual Rows": read.rows, "Rows Read": read.rows_read, "Actual Total Time": read.time_us / 1000}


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
