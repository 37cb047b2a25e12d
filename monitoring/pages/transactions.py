"""Formats the nodes' traces for the transaction pages, with pure functions.

A *trace* lists the steps of one transaction, and nodes/core/trace_events.py explains their names and details. A
step without a `group` is the gateway's. A step without a `node` is a note from a client program about another database
that takes part, and its `group` names that database.

Times come from each node's or program's own clock, so a step may seem to precede its cause.
"""

import re
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

from monitoring.pages import charts
from monitoring.pages.waterfall import waterfall
from txstore.protocol.ids import node_name
from txstore.protocol.requests import (
    FILTERS,
    TimingKind,
    Trace,
    TraceStep,
    TxnState,
    TxnStatus,
    TxnSummary,
    TxnSummaryPage,
)
from txstore.protocol.sqlcommenter import tags_of

CSS_CLASSES = {
    TxnState.COMMITTED: "good",
    TxnState.ABORTED: "bad",
    TxnState.ACTIVE: "busy",
    TxnState.UNDECIDED: "busy",
    TxnState.EXPIRED: "none",
}
# The title of each filter's tab, and the text for an empty list.
FILTER_LABELS = {
    "newest": ("Newest", "No node remembers a transaction: none was run since they started."),
    "slow": ("Slowest", "No node remembers a transaction: none was run since they started."),
    "aborted": ("Aborted", "No transaction was aborted, as far back as the nodes remember."),
    "in_doubt": ("In doubt", "Nothing is in doubt: every shard knows the outcome of what it prepared."),
}
MAX_SQL_LENGTH = 90
NOT_KNOWN = "not known yet"
# The tags of a comment that the page shows, with their labels.
ORIGIN_TAGS = {"controller": "View", "action": "Action", "route": "Route", "job": "Job", "traceparent": "traceparent"}
TRACEPARENT = re.compile("[0-9a-f]{2}-(?P<trace_id>[0-9a-f]{32})-(?P<span_id>[0-9a-f]{16})-[0-9a-f]{2}")


def list_context(page: TxnSummaryPage, filter_name: str, now_us: int) -> dict[str, Any]:
    """Returns a page's rows, the text for an empty list, and the nodes that did not answer."""
    return {
        "rows": [_row(transaction, now_us) for transaction in page.transactions],
        "tabs": [
            {"filter": name, "title": FILTER_LABELS[name][0], "is_current": name == filter_name} for name in FILTERS
        ],
        "nothing": FILTER_LABELS[filter_name][1],
        "next": urlencode({"filter": filter_name, "after": page.next}) if page.next else "",
        "silent": [node_name(node) for node in page.unreachable],
        "since": _time(max(page.since_us.values(), default=0)),
    }


def _row(transaction: TxnSummary, now_us: int) -> dict[str, Any]:
    sql = transaction.statements[0].sql if transaction.statements else ""
    more = len(transaction.statements) + transaction.omitted - 1
    waiting = [f"{shard} for {charts.format_age(ms)}" for shard, ms in sorted(transaction.in_doubt.items())]
    return {
        "id": transaction.id,
        "short": short_id(transaction.id),
        "state": "in doubt" if waiting else transaction.state,
        "kind": "busy" if waiting else CSS_CLASSES.get(transaction.state, "none"),
        "gateway": node_name(transaction.gateway),
        "at": _time(transaction.begun_us),
        "age": charts.format_age((now_us - transaction.begun_us) // 1_000),
        "duration": charts.format_duration(transaction.duration_us) if transaction.ended_us else "",
        "shards": ", ".join(transaction.shards or sorted(transaction.in_doubt)),
        "sql": sql if len(sql) <= MAX_SQL_LENGTH else sql[: MAX_SQL_LENGTH - 1] + "…",
        "more": f"and {more} more" if more > 0 else "",
        "cause": transaction.cause,
        "waiting": "prepared: " + ", ".join(waiting) if waiting else "",
        "is_retried": bool(transaction.retried_as),
        "attempt": transaction.attempt,
    }


def detail_context(trace: Trace, trace_url: str = "") -> dict[str, Any]:
    """Returns everything that the page of one transaction shows. `trace_url` is the setting TXSTORE_TRACE_URL."""
    transaction = trace.transaction
    node_steps = [step for step in trace.steps if step.node]
    state = _state(trace.status, transaction)
    shards = _shards(node_steps)
    start_us = min((step.at_us for step in trace.steps), default=0)
    return {
        "short": short_id(trace.id),
        "state": state,
        "kind": CSS_CLASSES.get(state, "none"),
        "facts": _facts(trace.status, transaction),
        "decision": _decision(node_steps, trace.status),
        "shards": shards,
        "databases": _databases([step for step in trace.steps if not step.node], state),
        "deadlock": _deadlock(trace.steps),
        "waits": state in (TxnState.UNDECIDED, TxnState.ACTIVE) and any(map(_waits, shards)),
        "statements": [
            {
                "sql": statement.sql,
                "params": ", ".join(statement.params),
                "count": len(statement.params),
                "plan": statement.plan,
            }
            for statement in (transaction.statements if transaction else [])
        ],
        "left_out": transaction.omitted if transaction else 0,
        "origin": _origin(transaction.comment if transaction else "", trace_url),
        "waterfall": waterfall(transaction),
        "timeline": charts.timeline(trace.steps, _commit_us(transaction)),
        "steps": _steps(trace.steps, start_us),
        "retried_as": transaction.retried_as if transaction else "",
        "since": _time(max(trace.since_us.values(), default=0)),
        "silent": [node_name(node) for node in trace.unreachable],
    }


def _origin(comment: str, trace_url: str) -> list[dict[str, str]]:
    """Returns what a statement's comment says about the application, with a link to the application's trace.

    Any client can write any comment. So only the hexadecimal ids of a valid traceparent get into the link.
    """
    tags = tags_of(comment)
    link = ""
    if parent := TRACEPARENT.fullmatch(tags.get("traceparent", "")):
        link = trace_url.replace("{trace_id}", parent["trace_id"]).replace("{span_id}", parent["span_id"])
    return [
        {"label": label, "text": tags[key], "link": link if key == "traceparent" else ""}
        for key, label in ORIGIN_TAGS.items()
        if tags.get(key)
    ]


def _commit_us(transaction: TxnSummary | None) -> int | None:
    """Returns how long an interactive transaction has spent on its commit, or None if it is not known to be one."""
    if transaction is None or not transaction.timings or transaction.timings[0].kind == TimingKind.ONE_SHOT:
        return None
    return sum(timing.busy_us for timing in transaction.timings if timing.kind == TimingKind.COMMIT)


def _state(status: TxnStatus | None, transaction: TxnSummary | None) -> TxnState:
    """Returns the commit group's decision, or else the state that the gateway remembers."""
    if status is not None and status.state != TxnState.UNDECIDED:
        return status.state
    return transaction.state if transaction is not None else TxnState.UNDECIDED


def _deadlock(steps: list[TraceStep]) -> list[dict[str, Any]]:
    """Returns the members of the deadlock that the steps report, or [].

    It takes the first report of each member, because a repeated one may date from after the member's statement.
    """
    members: dict[str, dict[str, Any]] = {}
    for step in steps:
        if step.step == "deadlock":
            members.setdefault(step.detail["waiter"], step.detail)
    return list(members.values())


def _facts(status: TxnStatus | None, transaction: TxnSummary | None) -> list[tuple[str, str]]:
    """Returns the (label, text) pairs of the page's summary."""
    facts = []
    if status is None:
        facts.append(("Status", "its commit group did not answer"))
    elif status.reason:
        facts.append(("Reason", status.reason))
    if transaction is not None:
        facts += [
            ("Gateway", node_name(transaction.gateway)),
            ("Begun", _time(transaction.begun_us)),
            ("Took", charts.format_duration(transaction.duration_us) if transaction.ended_us else "still under way"),
            ("Attempt", str(transaction.attempt)),
        ]
        if transaction.cause and not (status is not None and status.reason == transaction.cause):
            facts.append(("Cause", transaction.cause))
    commit_ts = status.commit_ts if status is not None else 0
    if commit_ts:
        facts.append(("Commit timestamp", str(commit_ts)))
    return facts


def _decision(steps: list[TraceStep], status: TxnStatus | None) -> str:
    """Describes the decision and its place in the log."""
    for step in steps:
        if step.step == "aborted" and status is not None and status.state != TxnState.ABORTED:
            # This abort did not decide: a fence reached the transaction's first shard (its anchor) too late.
            continue
        if step.step in ("decision applied", "committed", "aborted"):
            detail = step.detail
            epoch = f"ballot {detail['ballot']}" if "ballot" in detail else f"term {detail['term']}"
            outcome = "commit" if detail.get("commit", step.step == "committed") else "abort"
            return f"{outcome}, by {step.group} in {epoch}, slot {detail['slot']}"
    if status is None or status.state not in (TxnState.COMMITTED, TxnState.ABORTED):
        return "none is known"
    if status.state == TxnState.COMMITTED and not status.commit_ts:
        return "commit; it changed nothing, so no log has a record of it"
    if status.state == TxnState.ABORTED and _was_never_proposed(steps):
        return "abort, which needs no record: its commit group was never asked to commit it"
    return (
        f"{'commit' if status.state == TxnState.COMMITTED else 'abort'}; no node remembers the ballot and slot any more"
    )


def _was_never_proposed(steps: list[TraceStep]) -> bool:
    """Returns whether the gateway's steps show that it never asked the commit group to commit. A shard that is itself
    the commit group gets that request together with the statements."""
    gateway_steps = {step.step: step.detail for step in steps if not step.group}
    # "home" names the commit group, and the names of coordinator groups begin with "c".
    return "decision asked" not in gateway_steps and str(gateway_steps.get("begun", {}).get("home", "")).startswith("c")


def _shards(steps: list[TraceStep]) -> list[dict[str, Any]]:
    """Returns each shard's vote and the outcome that it applied."""
    shards: dict[str, dict[str, Any]] = {}
    for step in steps:
        if not step.group.startswith("s"):  # Only the names of shards begin with "s".
            continue
        shard = shards.setdefault(step.group, {"name": step.group, "node": node_name(step.node), "vote": "", "end": ""})
        position = f"term {step.detail.get('term')}, slot {step.detail.get('slot')}"
        if step.step in ("prepared", "committed"):
            shard["vote"] = f"yes ({position})"
        # The shard has taken its vote back, to run deferred checks.
        elif step.step == "unprepared":
            shard["vote"] = ""
        elif step.step == "released":
            shard["vote"] = "yes, without an entry: it only read"
            shard["end"] = "released"
        elif step.step in ("turned down", "aborted") and not shard["vote"]:  # later steps only repeat the abort
            shard["vote"] = f"no: {step.detail.get('cause') or step.detail.get('reason')}"
        if step.step in ("ended", "committed", "aborted"):
            is_commit = step.detail.get("commit", step.step == "committed")
            shard["end"] = f"{'committed' if is_commit else 'aborted'} ({position})"
    return [shards[name] for name in sorted(shards)]


def _databases(annotations: list[TraceStep], state: str) -> list[dict[str, str]]:
    """Returns the databases that took part, according to the programs' notes."""
    times_by_database: dict[str, dict[str, str]] = {}
    for step in annotations:
        if step.step in ("prepared", "committed"):
            times_by_database.setdefault(step.group, {}).setdefault(step.step, _time(step.at_us))
    no_commit = "never: the transaction was aborted" if state == TxnState.ABORTED else NOT_KNOWN
    return [
        {"name": name, "prepared": times.get("prepared", NOT_KNOWN), "committed": times.get("committed", no_commit)}
        for name, times in sorted(times_by_database.items())
    ]


def _waits(shard: dict[str, Any]) -> bool:
    """Returns whether the shard has voted yes and still holds its locks."""
    return shard["vote"].startswith("yes") and not shard["end"]


def _steps(steps: list[TraceStep], start_us: int) -> list[dict[str, Any]]:
    """Formats the steps and merges repeats, because a shard in doubt asks several times a second."""
    rows: list[dict[str, Any]] = []
    # This has the last step of each group and node, with its row.
    last: dict[tuple[str, int], tuple[TraceStep, dict[str, Any]]] = {}
    for step in steps:
        before, row = last.get((step.group, step.node), (None, {}))
        if before is not None and (before.step, before.detail) == (step.step, step.detail):
            row["times"] += 1
            row["until"] = charts.format_duration(step.at_us - start_us)
            continue
        rows.append(_step(step, start_us) | {"times": 1, "until": ""})
        last[step.group, step.node] = (step, rows[-1])
    return rows


def _step(step: TraceStep, start_us: int) -> dict[str, Any]:
    detail = {name: value for name, value in step.detail.items() if value not in ("", None)}
    return {
        "offset": charts.format_duration(step.at_us - start_us),
        "at": _time(step.at_us),
        "node": charts.node_label(step.node),
        "group": step.group or "gateway",
        "step": step.step,
        "detail": [{"name": name.replace("_", " "), "text": _text(name, value)} for name, value in detail.items()],
    }


def _text(name: str, value: Any) -> dict[str, str]:
    """Formats one detail of a step. `link` is the id of the transaction that it refers to, or ""."""
    text = str(value)
    # These details are the ids of other transactions.
    if name in ("behind", "winner", "waiter"):
        return {"link": text, "message": short_id(text)}
    if name in ("to_node", "gateway"):
        return {"link": "", "message": node_name(value) if value else "nobody: no leader is known"}
    if isinstance(value, bool):
        text = "yes" if value else "no"
    return {"link": "", "message": text}


def short_id(id: str) -> str:
    """Shortens a transaction's id for a list. Any other text stays as it is.

    The first part has most of the id's time. The second has the last bits of its counter, and its owner
    (txstore/protocol/ids.py).
    """
    return f"{id[:13]}…{id[27:34]}" if len(id) == 41 else id


def _time(at_us: int) -> str:
    return datetime.fromtimestamp(at_us / 1_000_000, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] if at_us else ""
