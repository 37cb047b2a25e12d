"""Reports transactions in doubt: a shard has prepared them and not learned the outcome. It changes no state.

All nodes get two requests. First, each shard's leader lists its prepared transactions with their ages, locks and
waiters. Second, their gateways report the participating shards, and the replicas of their commit groups report any
decision.

*Left out*: the values of locked keys, which may be personal data, and waiting snapshot reads.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.participant.state_machine import Shard, ShardLeadership
from nodes.messages import InDoubtDetails
from nodes.replicas.driver import Driver
from nodes.sql.schema import entry_id
from txstore.protocol import ids
from txstore.protocol.requests import DecisionInfo, InDoubtParticipant, TableLockCount, TxnState, TxnSummary

# A report lists at most this many locks and waiters for each transaction and shard.
MAX_LOCKS = 20
MAX_WAITING = 20


def of_node(driver: Driver) -> list[TxnSummary]:
    """Returns the transactions in doubt at the shards that this node leads."""
    now_us = driver.env.clock_us()
    summaries: dict[bytes, TxnSummary] = {}
    for group in driver.groups.values():
        if isinstance(group.machine, Shard) and (leadership := group.machine.leadership) is not None:
            waiting = _waiting(leadership)
            for txn, ticks in leadership.resolver.waiting().items():
                age_ms = ticks * TICK_MS
                summary = summaries.get(txn) or TxnSummary(
                    ids.to_text(txn), ids.node_of(txn), TxnState.UNDECIDED, now_us
                )
                summary.begun_us = min(summary.begun_us, now_us - age_ms * 1_000)
                summary.in_doubt = {**summary.in_doubt, group.group: age_ms}
                report = _shard_report(driver, group.group, leadership, txn, age_ms, waiting.get(txn, []))
                summary.prepared = [*summary.prepared, report]
                summaries[txn] = summary
    return list(summaries.values())


def _waiting(leadership: ShardLeadership) -> dict[bytes, list[bytes]]:
    """Maps each blocker to its waiters, oldest first. A waiter with several blockers appears under only one."""
    locks = leadership.participant.locks
    waiters = dict[bytes, list[bytes]]()
    for txn in locks.waiting():
        if (blocker := locks.blocker_of(txn)) is not None:  # (blocking transaction, contested resource)
            waiters.setdefault(blocker[0], []).append(txn)
    return waiters


def _shard_report(
    driver: Driver, shard: str, leadership: ShardLeadership, txn: bytes, age_ms: int, waiting: list[bytes]
) -> InDoubtParticipant:
    """Describes a transaction in doubt at one shard. Its locks are counted by table and mode."""
    held = leadership.participant.locks.held_by(txn)
    counts = Counter((_name(driver, table), mode.name, bool(key)) for (table, key), mode in held.items())
    # A lock without a key covers the whole table, which TableLockCount shows as 0 keys.
    locks = [
        TableLockCount(table, mode, count if has_key else 0) for (table, mode, has_key), count in sorted(counts.items())
    ]
    return InDoubtParticipant(
        shard, driver.node, age_ms, locks[:MAX_LOCKS], list(map(ids.to_text, waiting[:MAX_WAITING])), len(waiting)
    )


def _name(driver: Driver, table: int) -> str:
    entry = driver.catalog.table_of(entry_id(table))
    return entry.name if entry is not None else ""


def details_of(driver: Driver, txns: Iterable[bytes]) -> list[InDoubtDetails]:
    """Returns what this node's gateway and coordinator replicas know about each transaction."""
    wanted = list(txns)
    slots = driver.trace.decisions(wanted)
    return [InDoubtDetails(txn, driver.trace.shards_of(txn), _decision(driver, txn, slots.get(txn))) for txn in wanted]


def _decision(driver: Driver, txn: bytes, position: tuple[str, int] | None) -> DecisionInfo | None:
    """Returns the transaction's decision if the local replica of its coordinator group has one.

    `position` is the decision's ballot and slot, if the trace still has them.
    """
    commit_group = ids.commit_group_of(txn)
    group = driver.groups.get(ids.group_code(commit_group))
    if group is None or not isinstance(group.machine, Coordinator):
        return None
    decided = group.machine.state.decision(txn)
    if decided is None:
        return None
    ballot, slot = position or ("", 0)
    members = group.configuration.members.voters
    return DecisionInfo(
        commit_group, decided.commit, decided.commit_ts, decided.reason, ballot, slot, [driver.node], list(members),
        decided.participants,
    )  # fmt: skip


def complete(summaries: list[TxnSummary], responses: dict[int, Any]) -> None:
    """Adds the answers to the second request to the `summaries`. `responses` are NodeInDoubtResponse by node."""
    by_id = {transaction.id: transaction for transaction in summaries}
    for _, response in sorted(responses.items()):
        for details in response.details:
            summary = by_id.get(ids.to_text(details.txn))
            if summary is not None:
                summary.decision = _merge_decisions(summary.decision, details.decision)
                summary.shards = summary.shards or details.shards
    for transaction in summaries:
        participants = transaction.decision.participants if transaction.decision is not None else []
        transaction.shards = sorted({*transaction.shards, *participants, *transaction.in_doubt})


def _merge_decisions(first: DecisionInfo | None, second: DecisionInfo | None) -> DecisionInfo | None:
    """Merges the reports of two replicas about the same decision."""
    if first is None or second is None:
        return first or second
    first.held_by = sorted({*first.held_by, *second.held_by})
    if not first.slot:
        first.ballot = second.ballot
        first.slot = second.slot
    return first
