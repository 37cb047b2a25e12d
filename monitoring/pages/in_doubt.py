"""Formats the nodes' reports for the in-doubt page, with pure functions.

A transaction is *in doubt* at a shard that has prepared it for a two-phase commit and has not learned the outcome, so
it keeps its locks there. The view is in monitoring/server/pages/in_doubt.py.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from monitoring.pages import charts
from monitoring.pages.dashboard import format_time
from monitoring.pages.transactions import short_id
from txstore.protocol.ids import commit_group_of, from_text, node_name
from txstore.protocol.requests import DecisionInfo, InDoubtParticipant, TableLockCount, TxnSummary, TxnSummaryPage

NO_DECISION = "none is known: {commit_group} has not decided, or its replicas did not answer"
NOT_IN_DOUBT = "it has heard the outcome, has not prepared, or its leader did not answer"


def list_context(page: TxnSummaryPage) -> dict[str, Any]:
    """Lists the transactions that are prepared at a shard that does not know their outcome, oldest first."""
    return {
        "rows": [_row(transaction) for transaction in page.transactions],
        "next": page.next,
        "silent": [node_name(node) for node in page.unreachable],
    }


def unfinished_context(rows: Sequence[Sequence[Any]], limit: int, now: datetime) -> dict[str, Any]:
    """Formats the external databases that have not committed their part of a distributed transaction.

    Each row comes from the table of decisions (txstore/atomic/decisions.py). It has the decision's id, the number of
    the part, the database's alias, and the times at which the part was prepared and the commit was decided. A row
    beyond `limit` signals that there are more.
    """
    return {
        "rows": [
            {
                "id": f"{id},{part}",
                "short": short_id(id),
                "database": alias,
                "prepared": format_time(_ms(prepared)),
                "decided": format_time(_ms(decided)),
                "age": charts.format_age(_ms(now) - _ms(decided)),
            }
            for id, part, alias, prepared, decided in rows[:limit]
        ],
        "has_more": len(rows) > limit,
    }


def _ms(at: datetime) -> int:
    return round(at.timestamp() * 1_000)


def _row(transaction: TxnSummary) -> dict[str, Any]:
    commit_group = commit_group_of(from_text(transaction.id))
    prepared = {participant.shard: participant for participant in transaction.prepared}
    return {
        "id": transaction.id,
        "short": short_id(transaction.id),
        "facts": [
            ("Gateway", node_name(transaction.gateway)),
            ("In doubt for", charts.format_age(max(transaction.in_doubt.values(), default=0))),
            ("Commit group", commit_group),
            ("Participants", ", ".join(transaction.shards)),
            ("Decision", _decision(transaction.decision, commit_group)),
        ],
        "shards": [_shard(participant) for _, participant in sorted(prepared.items())],
        "others": [{"name": name, "message": NOT_IN_DOUBT} for name in transaction.shards if name not in prepared],
    }


def _shard(participant: InDoubtParticipant) -> dict[str, Any]:
    """Formats a shard at which the transaction is in doubt, with its locks there and the transactions that wait for
    them.
    """
    return {
        "name": participant.shard,
        "node": node_name(participant.node),
        "vote": f"yes, {charts.format_age(participant.for_ms)} ago",
        "locks": "; ".join(map(_locks, participant.locks)) or "none",
        "waiting": [{"id": id, "short": short_id(id)} for id in participant.waiting],
        "more": max(0, participant.waiting_count - len(participant.waiting)),
    }


def _locks(locks: TableLockCount) -> str:
    """Describes the locks of one mode on one table. Without keys, they lock the whole table."""
    where = f"{locks.keys} key{'s' if locks.keys > 1 else ''}" if locks.keys else "the table"
    return f"{locks.mode} on {where} of {locks.table}" if locks.keys else f"{locks.mode} on {where} {locks.table}"


def _decision(decision: DecisionInfo | None, commit_group: str) -> str:
    """Describes the decision, its place in the commit group's log, and the nodes that have applied it."""
    if decision is None:
        return NO_DECISION.format(commit_group=commit_group)
    reason = f" ({decision.reason})" if decision.reason else ""
    outcome = f"commit at {decision.commit_ts}" if decision.commit else f"abort{reason}"
    place = (
        f"in ballot {decision.ballot}, slot {decision.slot}" if decision.slot else "its ballot and slot are forgotten"
    )
    applied, members = (", ".join(map(node_name, nodes)) for nodes in (decision.held_by, decision.members))
    return f"{outcome}, by {decision.commit_group}, {place}; applied by {applied}, of {members}"
