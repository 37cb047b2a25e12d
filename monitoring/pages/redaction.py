"""Hides the contents of transactions from staff who may not read the store.

Statements, causes and steps may contain row values. Ids and page cursors identify other users' transactions.

*Invariant*: only the fields named here are passed on, so a new field of `TxnSummary` is hidden by default.
"""

from txstore.protocol.requests import DecisionInfo, InDoubtParticipant, TxnSummary, TxnSummaryPage


def redact(page: TxnSummaryPage, keep_ids: bool = False) -> TxnSummaryPage:
    """Returns a copy of the page that has only times, states, shards, locks and error codes.

    `keep_ids` is for the in-doubt page, which shows ids only to operators, who need them to resolve a transaction.
    """
    redacted = [_transaction(txn, txn.id if keep_ids else "") for txn in page.transactions]
    return TxnSummaryPage(redacted, "", page.since_us, page.unreachable)


def _transaction(full: TxnSummary, id: str) -> TxnSummary:
    return TxnSummary(
        id=id,
        gateway=full.gateway,
        state=full.state,
        begun_us=full.begun_us,
        ended_us=full.ended_us,
        attempt=full.attempt,
        shards=full.shards,
        code=full.code,
        cause=full.code.replace("_", " "),
        in_doubt=full.in_doubt,
        prepared=[_participant(participant) for participant in full.prepared],
        decision=_decision(full.decision) if full.decision else None,
    )


def _participant(full: InDoubtParticipant) -> InDoubtParticipant:
    """Drops the ids of the waiting transactions, and keeps their number."""
    return InDoubtParticipant(full.shard, full.node, full.for_ms, full.locks, [], full.waiting_count)


def _decision(full: DecisionInfo) -> DecisionInfo:
    """Drops the reason, which may quote a failed statement."""
    return DecisionInfo(
        commit_group=full.commit_group,
        commit=full.commit,
        commit_ts=full.commit_ts,
        reason="",
        ballot=full.ballot,
        slot=full.slot,
        held_by=full.held_by,
        members=full.members,
        participants=full.participants,
    )
