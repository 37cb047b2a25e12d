"""Turns the steps that the nodes recorded for one attempt (nodes/core/txn/steps.py) into spans.

Each step is timed by the clock of its own node, and any step may be missing, because a node may have died.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from opentelemetry.trace import Span, StatusCode, Tracer, set_span_in_context

from txstore.protocol.ids import node_name
from txstore.protocol.requests import COMMITTED, Step

SAFE_TEXTS = ("answer", "asks", "ballot", "behind", "cause", "group", "home", "winner")  # others may quote values


def is_open(steps: list[Step]) -> bool:
    return bool(_named(steps, "begun")) and not _named(steps, "answered")


def is_complete(steps: list[Step]) -> bool:
    """Returns whether the gateway has answered, and every shard that voted has reported its outcome."""
    voted = {step.group or step.detail["group"] for step in _named(steps, "prepared", "voted", "finished")}
    return bool(_named(steps, "answered")) and voted <= {step.group for step in _named(steps, "ended", "committed")}


def export(tracer: Tracer, id: str, steps: list[Step], parent: Span) -> None:
    """Exports the gateway's span below `parent`, and below it those of the shards and of the decision."""
    steps = sorted(steps, key=lambda step: step.at_us)
    answer = next((step.detail["answer"] for step in _named(steps, "answered")), "unknown")
    facts = {"txstore.transaction.id": id, "txstore.state": answer, "txstore.complete": is_complete(steps)}
    own = [step for step in steps if not step.group]
    gateway = _span(tracer, "transaction", own or steps, parent, facts=facts, has_failed=answer != COMMITTED)
    applied = _named(steps, "decision applied")[:1]  # the followers apply it later, but nothing waits for them
    if decision := _named(steps, "decision asked", "decided") + applied:
        _span(tracer, f"decision {decision[-1].group or decision[-1].detail['group']}", decision, gateway)
    for shard in sorted({step.group for step in steps if step.group.startswith("s")}):
        _export_shard(tracer, shard, [step for step in steps if step.group == shard], applied, gateway)


def _export_shard(tracer: Tracer, shard: str, steps: list[Step], decision: list[Step], gateway: Span) -> None:
    ending = _named(steps, "in doubt", "ended")
    if work := [step for step in steps if step not in ending]:
        verb = "prepare" if _named(work, "prepared") else "execute"
        span = _span(tracer, f"{verb} {shard}", work, gateway, has_failed=bool(_named(work, "turned down", "aborted")))
        for step, following in pairwise(work):
            if step.step == "waits for a lock":
                _span(tracer, f"lock wait {shard}", [step, following], span)
    if ending:
        verb = {True: "commit", False: "abort", None: "in doubt"}[ending[-1].detail.get("commit")]
        _span(tracer, f"{verb} {shard}", decision + ending, gateway)


def _span(
    tracer: Tracer, name: str, steps: list[Step], parent: Span, facts: Any = (), has_failed: bool = False
) -> Span:
    """Exports a span that covers the steps and has them as events. It belongs to the node of the last one."""
    times = [step.at_us * 1000 for step in steps]
    attributes = dict(facts) | {"txstore.node": node_name(steps[-1].node)}
    span = tracer.start_span(name, set_span_in_context(parent), attributes=attributes, start_time=min(times))
    for step, at_ns in zip(steps, times, strict=True):
        detail = {
            key: value for key, value in step.detail.items() if isinstance(value, int) or (value and key in SAFE_TEXTS)
        }
        span.add_event(step.step, detail, at_ns)
    if has_failed:
        span.set_status(StatusCode.ERROR)
    span.end(max(times))
    return span


def _named(steps: list[Step], *names: str) -> list[Step]:
    return [step for step in steps if step.step in names]
