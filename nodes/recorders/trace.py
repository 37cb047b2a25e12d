"""Records recent transactions for diagnosis: a ring buffer of events, and a record of each of this gateway's attempts.

State machines write to the ring, and an attempt's own steps go into its record. Slow and aborted attempts are
*notable*: for some of them, the fan-out copies the shards' steps into the record before the rings overwrite them.
Records keep statement texts but only the types of parameters, whose values may be personal data. Programs' annotations
(trace_annotations.py) have their own ring, so that they cannot displace the node's events.

*Invariants*: everything is bounded. No state machine reads these records, and no decision depends on them. An event on
the hot path costs one tuple and one append (measured: 0.3 us; see docs/reference/admin.md).
*Left out*: snapshot reads, which have no id, and durability: a restart forgets everything.
"""

from __future__ import annotations

import heapq
import re
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from operator import itemgetter
from typing import Any

from msgspec.msgpack import Ext

from nodes.core import trace_events
from nodes.core.paxos.ballots import node_of
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import RefusalCause
from nodes.recorders.passwords import CUT, without_password
from nodes.recorders.waterfall import Waterfall
from nodes.sql.fragments import Fragment
from nodes.sql.run_state import RunState
from txstore.protocol import ids
from txstore.protocol.namespaces import DEFAULT_DATABASE
from txstore.protocol.requests import Statement, StatementText, TraceStep, TxnFilter, TxnState, TxnSummary
from txstore.protocol.visibility import EVERYTHING, Visibility

LOCKS_KEPT = 100  # of one attempt
ROUTINE_KEPT = 20  # attempts of the store's own periodic work, such as canaries and leases
CHARACTERS_SEARCHED = 4_000  # of an attempt's statements
RING_EVENTS = RING_ANNOTATIONS = 10_000
# These three limit the lists of attempts.
NEWEST_KEPT = 1_000
ABORTED_KEPT = 500
SLOW_KEPT = 100
SLOW_KEPT_US = 3_600_000_000  # the slowest attempts of an hour are kept through the next hour
# These four limit the record of one attempt.
STATEMENTS_KEPT = 20
STATEMENT_CHARACTERS = 2_000
PARAMS_KEPT = 40
STEPS_KEPT = 200
DISTINCT_KEPT = 200  # sequences of statement texts whose last commit stays on record
# A transaction that ends with this statement decides a distributed transaction over other databases. Its record is kept
# longer, because that transaction stays in doubt for as long as one of those databases is down.
DECISION_INSERT = "INSERT INTO txstore_decisions"
NOTABLE_KEPT = 16  # attempts that wait for their steps to be fetched
NOTABLE_AFTER_US = 1_000_000  # the fetch waits this long after an attempt's end, so that the shards have finished it

# This says in words why a shard has refused an attempt.
CAUSES = {
    RefusalCause.NOT_LEADER: "it does not lead",
    RefusalCause.WOUNDED: "wounded by an older transaction",
    RefusalCause.DEADLOCK: "deadlock",
    RefusalCause.TIMED_OUT: "waited too long for a lock",
    RefusalCause.STALE: "planned with other versions of the tables",
    RefusalCause.FAILED: "the statement failed",
    RefusalCause.ENDED: "aborted",
    RefusalCause.BUSY: "too many transactions, or no room on its disk",
    RefusalCause.TXN_TOO_OLD: "its id is too old for this shard",
    RefusalCause.RETIRED: "it has split",
    RefusalCause.BEHIND: "its replica is behind",
}
TYPES: dict[type, str] = {
    int: "integer", str: "text", bool: "boolean", float: "number", bytes: "bytes", type(None): "null",
    list: "list", dict: "object", Ext: "number",
}  # fmt: skip

Event = tuple[int, TraceEvent, bytes, str, Any]  # at_us, step, txn, group, detail
Rank = tuple[int, bytes]  # an attempt's position in a list: (sort value, id)
NamespaceFor = Callable[[str], str]


class AttemptRecord:
    """Records one attempt of this node's gateway. `TxnSummary` describes most of the fields.

    `steps` are the gateway's own, and `remote_steps` are those that the fan-out has copied from the groups.
    `namespace_for` returns the namespace of a database by its name.
    """

    __slots__ = (
        "_namespace_for",
        "attempt",
        "begun_us",
        "cause",
        "code",
        "comment",
        "commit_ts",
        "databases",
        "ended_us",
        "locks",
        "omitted",
        "plans",
        "remote_steps",
        "retried_as",
        "search_text",
        "shards",
        "state",
        "statements",
        "steps",
        "txn",
        "waterfall",
    )  # fmt: skip

    def __init__(self, txn: bytes, attempt: int, shards: list[str], begun_us: int, namespace_for: NamespaceFor) -> None:
        self.txn = txn
        self.attempt = attempt
        self.shards = shards
        self.begun_us = begun_us
        self.ended_us = self.commit_ts = self.omitted = 0
        self.state = TxnState.ACTIVE
        self.code = self.cause = ""
        self.comment = ""
        self.waterfall = Waterfall()
        self.retried_as = b""
        self.statements: list[tuple[str, tuple[type, ...]]] = []
        self.plans: dict[int, str] = {}  # the plans as short texts, by the position in `statements`
        self.search_text = ""  # the first search fills it, because lowering a text that is not ASCII is slow
        self.steps: list[Event] = []
        self.remote_steps: list[TraceStep] = []
        self.locks: list[int] = []  # hashes of (table, key), so that a search finds keys although no value is kept
        # This maps the databases of its statements to the namespaces that they had, which outlast a rename.
        self.databases: dict[str, str] = {}
        self._namespace_for = namespace_for

    @property
    def namespaces(self) -> tuple[str, ...]:
        """Returns the namespaces of its databases. Without any, it counts for the default database."""
        return tuple(self.databases.values()) or ("",)

    def add_locks(self, parts: dict[str, list[Fragment]]) -> None:
        """Records the first locks that the attempt has planned. `parts` has its fragments by shard."""
        for fragments in parts.values():
            for fragment in fragments:
                for lock in fragment.locks:
                    if len(self.locks) >= LOCKS_KEPT:
                        return
                    self.locks.append(hash((lock.table, lock.key)))

    def mentions(self, pattern: re.Pattern[str]) -> bool:
        """Returns whether the beginning of the attempt's statements, in lower case, contains `pattern`."""
        if pattern.pattern and not self.search_text:
            text = "\n".join([sql for sql, _ in self.statements])[:CHARACTERS_SEARCHED]
            self.search_text = text.lower()[:CHARACTERS_SEARCHED]  # lowering can double the length
        return pattern.search(self.search_text) is not None

    def add_statements(self, statements: Iterable[Statement]) -> list[str]:
        """Records the statements' texts and the types of their parameters. Returns the texts as it has cut them."""
        texts = []
        for statement in statements:
            params = statement.params
            values = params.values() if isinstance(params, dict) else params
            text = without_password(statement.sql[:STATEMENT_CHARACTERS])
            database = statement.context.database
            # The store adds statements on its own tables to the transactions of any database.
            is_added = statement.is_internal and database == DEFAULT_DATABASE
            self.add_statement(text, None if is_added else database, tuple(map(type, islice(values, PARAMS_KEPT))))
            texts.append(text)
        return texts

    def add_statement(self, text: str, database: str | None, types: tuple[type, ...] = ()) -> None:
        """Records one text that has no password. Beyond STATEMENTS_KEPT, it only counts it in `omitted`."""
        self.search_text = ""
        if database is not None and database not in self.databases:
            self.databases[database] = "" if database == DEFAULT_DATABASE else self._namespace_for(database)
        if len(self.statements) < STATEMENTS_KEPT:
            self.statements.append((text, types))
        else:
            self.omitted += 1

    def add_plans(self, states: list[RunState]) -> None:
        """Records the plans of the statements that were added last."""
        # `first` is the position of the first of these statements. Those that were omitted get no plan.
        first = len(self.statements) + self.omitted - len(states)
        for position in range(max(first, 0), len(self.statements)):
            self.plans[position] = states[position - first].bound.labels.outline

    def rank(self, category: str) -> Rank:
        """Returns the sort key. Lists begin with the highest rank, which is the newest or the slowest attempt."""
        return (self.ended_us - self.begun_us if category == TxnFilter.SLOW else self.begun_us), self.txn

    def summary(self) -> TxnSummary:
        statements = [
            StatementText(sql, [TYPES.get(kind, kind.__name__) for kind in kinds], self.plans.get(position, ""))
            for position, (sql, kinds) in enumerate(self.statements)
        ]
        return TxnSummary(
            ids.to_text(self.txn), ids.node_of(self.txn), self.state, self.begun_us, self.ended_us, self.attempt,
            self.shards, statements, self.omitted, self.commit_ts, self.code, self.cause,
            ids.to_text(self.retried_as) if self.retried_as else "", namespaces=self.namespaces,
        )  # fmt: skip


class TraceRecorder:
    """Holds one node's records since its start. `clock_us` is the node's wall clock in microseconds, and
    `namespace_for` is as in `AttemptRecord`.
    """

    def __init__(self, node: int, clock_us: Callable[[], int], namespace_for: NamespaceFor) -> None:
        self._namespace_for = namespace_for
        self.node = node
        self._clock_us = clock_us
        self._started_us = clock_us()
        self._events: deque[Event] = deque(maxlen=RING_EVENTS)
        self._annotations: deque[tuple[bytes, TraceStep]] = deque(maxlen=RING_ANNOTATIONS)
        self._records: dict[bytes, AttemptRecord] = {}  # those in `_newest` and `_routine`, by id
        self._newest: deque[AttemptRecord] = deque()
        self._routine: deque[AttemptRecord] = deque()  # canaries and leases would displace the newest attempts
        self._unfinished: dict[bytes, AttemptRecord] = {}  # those that newer ones have displaced while they still ran
        self._aborted: deque[AttemptRecord] = deque(maxlen=ABORTED_KEPT)
        self._last_by_sql: dict[tuple[str, ...], AttemptRecord] = {}
        self._decision_inserts: deque[AttemptRecord] = deque(maxlen=NEWEST_KEPT)
        self._slow = SlowLog()
        self._notable: deque[AttemptRecord] = deque(maxlen=NOTABLE_KEPT)

    # -- recording

    def add_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        """Records a step of the local replica of `group`."""
        self._events.append((self._clock_us(), step, txn, group, detail))

    def record_gateway_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        """Records a step of an attempt at this node's gateway."""
        record = self._records.get(txn)
        if record is not None and len(record.steps) < STEPS_KEPT:
            record.steps.append((self._clock_us(), step, txn, group, detail))

    def add_lock_wait(self, txn: bytes, waited_ms: int) -> None:
        """Records a wait that a shard has reported for an attempt of this node's gateway."""
        record = self._records.get(txn) or self._unfinished.get(txn)
        if record is not None:
            record.waterfall.add_lock_wait(waited_ms * 1_000)

    def annotate(self, batch: Iterable[tuple[bytes, TraceStep]]) -> None:
        """Records the annotations of a program."""
        self._annotations.extend(batch)

    def begin(
        self,
        txn: bytes,
        attempt: int,
        shards: list[str],
        statements: Iterable[Statement],
        before: AttemptRecord | None,
        is_routine: bool = False,
    ) -> AttemptRecord:
        """Starts the record of an attempt. `before` is the request's previous attempt."""
        newest = self._routine if is_routine else self._newest
        if len(newest) >= (ROUTINE_KEPT if is_routine else NEWEST_KEPT):
            self._retire(newest.popleft())
        record = self._records[txn] = AttemptRecord(txn, attempt, shards, self._clock_us(), self._namespace_for)
        newest.append(record)
        record.add_statements(statements)
        record.steps.append((record.begun_us, TraceEvent.BEGUN, txn, "", (attempt, ids.commit_group_of(txn))))
        if before is not None:
            before.retried_as = txn
        return record

    def _retire(self, record: AttemptRecord) -> None:
        """Drops a record from the newest, but keeps the last commit of each distinct sequence of statement texts.

        An application repeats only a few such sequences. So a rare transaction, such as a change by hand, stays on
        record even when load has displaced it from the newest.
        """
        del self._records[record.txn]
        # Under load, this happens within a second or so, and thus to just those attempts whose waits matter most.
        if not record.ended_us:
            self._unfinished[record.txn] = record
            if len(self._unfinished) > NEWEST_KEPT:
                del self._unfinished[next(iter(self._unfinished))]
        if record.commit_ts:
            texts = tuple([statement[0] for statement in record.statements])
            if texts and texts[-1].startswith(DECISION_INSERT):
                self._decision_inserts.append(record)
            self._last_by_sql.pop(texts, None)
            self._last_by_sql[texts] = record
            if len(self._last_by_sql) > DISTINCT_KEPT:
                del self._last_by_sql[next(iter(self._last_by_sql))]

    def end(self, record: AttemptRecord, state: TxnState, commit_ts: int = 0, code: str = "", cause: str = "") -> None:
        """Closes the record, before the client is answered or a retry begins. See `TxnSummary` for `state`."""
        now = record.ended_us = self._clock_us()
        record.waterfall.end(now)
        self._unfinished.pop(record.txn, None)
        record.state = state
        record.commit_ts = commit_ts
        record.code = code
        # The message of an error may quote the statement.
        record.cause = code if cause and any(text.endswith(CUT) for text, _ in record.statements) else cause
        record.steps.append((now, TraceEvent.ANSWERED, record.txn, "", state))
        # The store's own periodic work competes for the list of slow attempts only if it took a second or more.
        is_routine = now - record.begun_us < NOTABLE_AFTER_US and record in self._routine
        is_slow = not is_routine and self._slow.offer(now, now - record.begun_us, record)
        if state == TxnState.ABORTED:
            self._aborted.append(record)
        if is_slow or state == TxnState.ABORTED:
            self._notable.append(record)

    def take_notable(self) -> AttemptRecord | None:
        """Pops the oldest notable attempt if it is time to fetch its steps from the other nodes."""
        if not self._notable or self._clock_us() - self._notable[0].ended_us < NOTABLE_AFTER_US:
            return None
        return self._notable.popleft()

    # -- lookups

    @property
    def since_us(self) -> int:
        """Returns the time since which this node has kept every event and every attempt."""
        events = self._events[0][0] if len(self._events) == RING_EVENTS else self._started_us
        records = self._newest[0].begun_us if len(self._newest) == NEWEST_KEPT else self._started_us
        return max(events, records)

    def transactions(
        self,
        category: str,
        limit: int,
        after: Rank,
        matches: Callable[[AttemptRecord], bool] | None = None,
        visibility: Visibility = EVERYTHING,
    ) -> list[TxnSummary]:
        """Returns up to `limit` of the newest, slow or aborted attempts whose rank is below `after`, highest first.

        With `matches`, it returns only those that pass this test. A search of the newest also looks at the other lists.
        It leaves out the attempts that `visibility` does not show.
        """
        candidates: Iterable[AttemptRecord] = self._newest
        if category == TxnFilter.SLOW:
            candidates = self._slow.records()
        elif category == TxnFilter.ABORTED:
            candidates = self._aborted
        elif matches is not None:
            candidates = dict.fromkeys(
                [*self._records.values(), *self._decision_inserts, *self._aborted, *self._slow.records()]
            )
        candidates = [record for record in candidates if visibility.shows_namespaces(record.namespaces)]
        ranked = ((record.rank(category), record) for record in candidates if matches is None or matches(record))
        page = heapq.nlargest(limit, (pair for pair in ranked if pair[0] < after), key=itemgetter(0))
        return [record.summary() for _, record in page]  # converting is costly, so it comes last

    def shards_of(self, txn: bytes) -> list[str]:
        """Returns the shards of one of this gateway's attempts, or [] if it has no record."""
        record = self._records.get(txn)
        return list(record.shards) if record is not None else []

    def decisions(self, txns: Iterable[bytes]) -> dict[bytes, tuple[str, int]]:
        """Returns the ballot and slot of each decision that was applied here and is still in the ring."""
        wanted = set(txns)
        positions = dict[bytes, tuple[str, int]]()
        for _, step, txn, _, detail in self._events:
            if step == TraceEvent.DECISION and txn in wanted:
                positions[txn] = (ballot_text(detail[0]), detail[1])  # the detail begins with the epoch and the slot
        return positions

    def find(self, txn: bytes) -> tuple[TxnSummary | None, list[TraceStep]]:
        """Returns the attempt if it ran at this gateway, and all its steps that this node knows."""
        record = self._records.get(txn) or self._unfinished.get(txn)
        if record is None:
            retained = [*self._aborted, *self._slow.records(), *self._last_by_sql.values(), *self._decision_inserts]
            record = next((candidate for candidate in retained if candidate.txn == txn), None)
        events = [event for event in self._events if event[2] == txn]
        gateway_steps = [self._to_step(event, "") for event in (record.steps if record else [])]
        steps = gateway_steps + [self._to_step(event, event[3]) for event in events]
        steps += [step for annotated, step in self._annotations if annotated == txn]
        if record is None:
            return None, steps
        summary = record.summary()
        summary.timings = record.waterfall.report(record.ended_us or self._clock_us())
        summary.comment = record.comment
        return summary, steps + record.remote_steps

    def _to_step(self, event: Event, role: str) -> TraceStep:
        """Converts an event for a report, and names its details. `role` is the group that took the step, or "" for the
        gateway.
        """
        at_us, step, _, group, detail = event
        values = detail if isinstance(detail, tuple) else (detail,)
        fields = dict(zip(trace_events.DETAILS[step], values, strict=False))
        if not role and group:
            fields["group"] = group
        if "epoch" in fields:
            epoch = fields.pop("epoch")
            fields = {"ballot": ballot_text(epoch)} | fields if role[0] == "c" else {"term": epoch} | fields
        return TraceStep(at_us, self.node, role, step, {name: _plain(name, value) for name, value in fields.items()})


def text_of(states: list[RunState]) -> str:
    """Returns the text that stands for the statements of one request or call, which run together."""
    return states[0].bound.text if len(states) == 1 else f"{states[0].bound.text} -- and {len(states) - 1} more"


def ballot_text(ballot: int) -> str:
    """Formats a ballot: `3.n2` is round 3, begun by n2."""
    return f"{ballot >> 8}.{ids.node_name(node_of(ballot))}"


def _plain(name: str, value: Any) -> Any:
    """Converts ids and causes to text."""
    if isinstance(value, bytes):
        return ids.to_text(value) if value else ""
    return CAUSES.get(value, value) if name == "cause" else value


class SlowLog:
    """Keeps the slowest attempts of the current and the previous hour of activity."""

    def __init__(self) -> None:
        # A min-heap of (duration in µs, serial number, record), so the fastest one is displaced first.
        self._heap: list[tuple[int, int, AttemptRecord]] = []
        self._previous: list[tuple[int, int, AttemptRecord]] = []
        self._rotates_at_us = 0
        self._count = 0

    def offer(self, now_us: int, duration_us: int, record: AttemptRecord) -> bool:
        """Keeps the record if it is among the slowest, and returns whether it is."""
        if now_us >= self._rotates_at_us:
            self._previous = self._heap
            self._heap = []
            self._rotates_at_us = now_us + SLOW_KEPT_US
        if len(self._heap) == SLOW_KEPT and duration_us <= self._heap[0][0]:
            return False
        self._count += 1  # so that records are never compared
        item = (duration_us, self._count, record)
        if len(self._heap) < SLOW_KEPT:
            heapq.heappush(self._heap, item)
        else:
            heapq.heapreplace(self._heap, item)
        return True

    def records(self) -> list[AttemptRecord]:
        return [record for _, _, record in (*self._previous, *self._heap)]
