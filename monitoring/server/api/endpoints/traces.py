"""Shows what the nodes remember about transactions: a summary of each, and the steps of one.

transactions.py has the view that lists the summaries, because it shares its path with running a transaction.
"""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Self

from msgspec import Meta, Struct, field

from monitoring.server import store
from monitoring.server.api import choices, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.txn_status import IdOrKey, TxnStatusReply, read_id
from monitoring.server.api.fields import (
    Count,
    Page,
    PageQuery,
    Time,
    Timestamp,
    TransactionId,
    doc,
    matching,
    timestamp,
)
from txstore.protocol import requests
from txstore.protocol.ids import node_name
from txstore.protocol.json_values import time_to_json
from txstore.protocol.requests import TxnFilter

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
KnownSince = Annotated[Time | None, doc("The nodes that answered remember everything since this time.")]
UnreachableNodes = Annotated[list[str], doc("The nodes that did not answer.")]


class TransactionQuery(PageQuery):
    """Asks for one page of the transactions that the nodes remember, and narrows the list."""

    limit: Annotated[int, Meta(ge=1, le=requests.MAX_TRANSACTIONS)] = 50
    after: Annotated[str, matching("-?[0-9]{1,30}[.]" + fields.ID_PATTERN, "the value in a page's `next`")] = ""
    filter: choices.TxnFilter = TxnFilter.NEWEST.value
    statement: Annotated[str, Meta(max_length=200), doc("Text that a statement contains.")] = ""
    table: Annotated[str, Meta(max_length=200), doc("A table that the transaction used.")] = ""
    key: Annotated[str, Meta(max_length=200), doc("A primary key in `table`, with commas between columns.")] = ""


class StatementText(Struct):
    """One statement of a transaction."""

    sql: str
    params: Annotated[list[str], doc("The types of the parameters. Their values are not kept.")]


class Locks(Struct):
    """How many keys of a table a transaction has locked in one mode."""

    table: str
    mode: str
    keys: Count


@fields.schema_name("Doubt")
class InDoubtShard(Struct):
    """A shard has prepared the transaction and has not heard the outcome."""

    shard: str
    for_ms: Count
    node: str
    locks: list[Locks]
    waiting: list[TransactionId]
    waiting_count: Count

    @classmethod
    def of(cls, participant: requests.InDoubtParticipant) -> Self:
        locks = [fields.copy_fields(table_locks, Locks) for table_locks in participant.locks]
        return fields.copy_fields(participant, cls, node=node_name(participant.node), locks=locks)


class Decision(Struct):
    """The outcome that a coordinator group has chosen. `held_by` lists the members that have applied it."""

    commit_group: str = field(name="home")
    commit: bool
    commit_ts: Timestamp | None
    reason: str | None
    ballot: str | None
    slot: Count | None
    held_by: list[str]
    members: list[str]

    @classmethod
    def of(cls, decision: requests.DecisionInfo) -> Self:
        held_by = _names(decision.held_by)
        voters = _names(decision.members)
        commit_ts = timestamp(decision.commit_ts)
        return fields.copy_fields(decision, cls, commit_ts=commit_ts, held_by=held_by, members=voters)


@fields.schema_name("RememberedTransaction")
class RecentTransaction(Struct):
    """One attempt of a transaction, as the nodes remember it."""

    id: TransactionId
    gateway: str
    state: choices.RecentTxnState
    begun_at: Time | None
    ended_at: Time | None
    duration_ms: Annotated[float, Meta(ge=0)] | None
    attempt: Count
    shards: list[str]
    statements: list[StatementText]
    statements_left_out: Count
    commit_ts: Timestamp | None
    code: str | None
    cause: str | None
    retried_as: str | None
    in_doubt: list[InDoubtShard]
    decision: Decision | None

    @classmethod
    def of(cls, txn: requests.TxnSummary) -> Self:
        return fields.copy_fields(
            txn,
            cls,
            gateway=node_name(txn.gateway),
            begun_at=_time(txn.begun_us),
            ended_at=_time(txn.ended_us),
            duration_ms=txn.duration_us / 1_000 if txn.ended_us else None,
            statements=[StatementText(statement.sql, statement.params) for statement in txn.statements],
            statements_left_out=txn.omitted,
            commit_ts=timestamp(txn.commit_ts),
            in_doubt=[
                InDoubtShard.of(participant)
                for participant in sorted(txn.prepared, key=lambda participant: participant.shard)
            ],
            decision=txn.decision and Decision.of(txn.decision),
        )


class Transactions(Page[RecentTransaction]):
    """One page of the transactions that the nodes remember."""

    known_since: KnownSince
    silent: UnreachableNodes

    @classmethod
    def of_summaries(cls, path: str, query: TransactionQuery, page: requests.TxnSummaryPage) -> Self:
        results = [RecentTransaction.of(txn) for txn in page.transactions]
        return cls(results, query.next_path(path, page.next) if page.next else None, **_coverage(page))


class Step(Struct):
    """One step, timed by the clock of its node. `group` is null for a step of the gateway. `node` is null if a program
    reported the step, for example for a database."""

    at: Time | None
    node: str | None
    group: str | None
    step: str
    detail: dict[str, Any]

    @classmethod
    def of(cls, step: requests.TraceStep) -> Self:
        detail = {name: timestamp(value) if name == "commit_ts" else value for name, value in step.detail.items()}
        node = node_name(step.node) if step.node else None
        return fields.copy_fields(step, cls, at=_time(step.at_us), node=node, detail=detail)


class Timing(Struct):
    """A timing shows where `count` runs of a statement, or the commit, spent their time. The durations are sums."""

    kind: choices.TimingKind
    sql: str | None
    count: Count
    begun_at: Time | None
    ended_at: Time | None
    idle_ms: Annotated[float, doc("The client's pauses before the runs.")]
    busy_ms: Annotated[float, doc("The time of the runs, with planning and waits for locks.")]
    planning_ms: float
    lock_ms: Annotated[float, doc("Waits on several shards at once are added up.")]

    @classmethod
    def of(cls, timing: requests.StatementTiming) -> Self:
        return fields.copy_fields(
            timing,
            cls,
            begun_at=_time(timing.begun_us),
            ended_at=_time(timing.ended_us),
            idle_ms=timing.idle_us / 1_000,
            busy_ms=timing.busy_us / 1_000,
            planning_ms=timing.planning_us / 1_000,
            lock_ms=timing.lock_us / 1_000,
        )


class Trace(Struct):
    """The steps of a transaction, sorted by the nodes' clocks. `fate` is null if its commit group did not answer."""

    id: TransactionId
    status: TxnStatusReply | None = field(name="fate")
    transaction: RecentTransaction | None
    timings: list[Timing]
    steps: list[Step]
    known_since: KnownSince
    silent: UnreachableNodes


class TraceView(StoreView):
    """Shows the steps of one transaction."""

    @endpoint("trace", "Show the steps of a transaction", errors=(504,))
    def get(self, request: ApiRequest, id: IdOrKey) -> Trace:
        trace = store.on_behalf_of(request.user).trace(read_id(id))
        status = TxnStatusReply.of(trace.status) if trace.status else None
        steps = [Step.of(step) for step in trace.steps]
        transaction = RecentTransaction.of(trace.transaction) if trace.transaction else None
        timings = [Timing.of(timing) for timing in trace.transaction.timings] if trace.transaction else []
        return Trace(trace.id, status, transaction, timings, steps, **_coverage(trace))


def _coverage(answer: requests.Trace | requests.TxnSummaryPage) -> dict[str, Any]:
    """Returns the fields that say how complete the answer is: since when, and without which nodes.

    Each node remembers back to a time of its own, so the answer is complete only from the latest of these.
    """
    return {"known_since": _time(max(answer.since_us.values(), default=0)), "silent": _names(answer.unreachable)}


def _names(nodes: list[int]) -> list[str]:
    return [node_name(node) for node in nodes]


def _time(at_us: int) -> str | None:
    """Turns microseconds since 1970 into the JSON form of a time. 0 becomes None."""
    return time_to_json(EPOCH + timedelta(microseconds=at_us)) if at_us else None
