"""Formats the nodes' reports for the in-doubt page, with pure functions."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from monitoring import charts
from monitoring.dashboard import moment
from monitoring.transactions import short
from txstore.protocol.ids import from_text, home_of, node_name
from txstore.protocol.requests import Decision, Doubt, LocksOn, Transaction, Transactions

NO_DECISION = "none is known: {home} has not decided, or its replicas did not answer"
NOT_HERE = "it has heard the outcome, has not prepared, or its leader did not answer"


def listed(page: Transactions) -> dict[str, Any]:
    """Lists the transactions that are prepared at a shard that does not know their outcome, oldest first."""
    return {
        "rows": [_row(each) for each in page.transactions],
        "next": page.next,
        "silent": [node_name(node) for node in page.silent],
    }


def unfinished(rows: Sequence[Sequence[Any]], most: int, now: datetime) -> dict[str, Any]:
    """Formats the databases that have not committed their part of a distributed transaction. Each row is [id, part,
    alias, prepared, decided], and a row beyond `most` signals that there are more."""
    return {
        "rows": [
            {
                "id": f"{id},{part}",
                "short": short(id),
                "database": alias,
                "prepared": moment(_ms(prepared)),
                "decided": moment(_ms(decided)),
                "age": charts.age_text(_ms(now) - _ms(decided)),
            }
            for id, part, alias, prepared, decided in rows[:most]
        ],
        "has_more": len(rows) > most,
    }


def _ms(at: datetime) -> int:
    return round(at.timestamp() * 1_000)


def _row(transaction: Transaction) -> dict[str, Any]:
    home = home_of(from_text(transaction.id))
    held = {doubt.shard: doubt for doubt in transaction.doubts}
    return {
        "id": transaction.id,
        "short": short(transaction.id),
        "facts": [
            ("Gateway", node_name(transaction.gateway)),
            ("In doubt for", charts.age_text(max(transaction.in_doubt.values(), default=0))),
            ("Home", home),
            ("Participants", ", ".join(transaction.shards)),
            ("Decision", _decision(transaction.decision, home)),
        ],
        "shards": [_shard(doubt) for _, doubt in sorted(held.items())],
        "others": [{"name": name, "words": NOT_HERE} for name in transaction.shards if name not in held],
    }


def _shard(doubt: Doubt) -> dict[str, Any]:
    return {
        "name": doubt.shard,
        "node": node_name(doubt.node),
        "vote": f"yes, {charts.age_text(doubt.for_ms)} ago",
        "locks": "; ".join(map(_locks, doubt.locks)) or "none",
        "waiting": [{"id": id, "short": short(id)} for id in doubt.waiting],
        "more": max(0, doubt.waiting_count - len(doubt.waiting)),
    }


def _locks(locks: LocksOn) -> str:
    where = f"{locks.keys} key{'s' if locks.keys > 1 else ''}" if locks.keys else "the table"
    return f"{locks.mode} on {where} of {locks.table}" if locks.keys else f"{locks.mode} on {where} {locks.table}"


def _decision(decision: Decision | None, home: str) -> str:
    """Describes the decision, its place in the home's log, and the nodes that have applied it."""
    if decision is None:
        return NO_DECISION.format(home=home)
    reason = f" ({decision.reason})" if decision.reason else ""
    what = f"commit at {decision.commit_ts}" if decision.commit else f"abort{reason}"
    where = (
        f"in ballot {decision.ballot}, slot {decision.slot}" if decision.slot else "its ballot and slot are forgotten"
    )
    held, members = (", ".join(map(node_name, nodes)) for nodes in (decision.held_by, decision.members))
    return f"{what}, by {decision.home}, {where}; applied by {held}, of {members}"
