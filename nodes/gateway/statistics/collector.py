"""Counts a gateway's statements by text and sender, by table and shard, and by key, for the reports on the workload.

The counts of ten seconds form a *period*. The gateway keeps the last MAX_PERIODS closed periods, so that the Celery
worker has time to copy them. A text is *normalized* if its literals are replaced with placeholders.

*Invariants*: a period has a bounded size. No user but user 0 can add more than MAX_TEXTS_PER_USER texts to it, where a
text counts once for each database and role. The names of applications never displace a text. No text contains a
literal. Scans and loops, which advice is made from, have limits of their own.
Nothing that a user can choose makes its statement one of txstore's own.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from nodes.core.locks import Resource
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.failures.errors import TableOf, key_values
from nodes.gateway.statistics.loops import QUIET_TICKS, LoopFinder
from nodes.gateway.statistics.table_counters import TableCounters
from nodes.gateway.statistics.totals import CumulativeCounters
from nodes.messages import LockWaited
from nodes.sql.fragments import Fragment
from nodes.sql.locks import INTENTION_MODES
from nodes.sql.plans.bound import BoundStatement, PreparedRequest
from nodes.sql.plans.kinds import IndexGain, PlanKind, WantedIndex
from nodes.sql.prepare import RESERVED_PREFIX, caller_of
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Statement
from txstore.protocol.roles import FIRST_USER, SET_PRIVILEGES, SET_ROLES
from txstore.protocol.workload import (
    OTHER_STATEMENTS,
    PROBE_USER,
    SEVERAL_APPLICATIONS,
    SYSTEM_PREFIX,
    EvaluatedBy,
    KeyCounts,
    LoopCounts,
    ScanCounts,
    ShardCounts,
    SlowCall,
    StatementCounts,
    StatisticsPeriod,
    latency_bin,
)

PERIOD_TICKS = 200
MAX_PERIODS = 30
PERIODS_PER_RESPONSE = 6
MAX_TEXTS = 300  # in one period; further texts are counted together as OTHER_STATEMENTS
MAX_TEXTS_PER_USER = 100
MAX_FURTHER_SENDERS = 100  # in one period, for the second and further applications that send a text
MAX_SHARD_COUNTERS = 1_000  # pairs of a table and a shard, in one period
MAX_SUSPECTS = 100  # scans and loops, in one period
MAX_SUSPECTS_PER_USER = 30
MAX_KNOWN_MATCHES = 500
MIN_SCANNED_ROWS = 1_000  # a call that reads fewer rows of a table needs no index
MAX_TRACKED_KEYS = 512
KEYS_REPORTED = 20
KEY_BYTES = 200  # longer keys are not counted
MAX_SAMPLED_LOCKS = 8  # only the keys of a fragment's first locks are counted

StatementKey = tuple[str, str, str, int, int, bool]  # text, namespace, application, role id, user, `is_internal`
TextKey = tuple[str, str, int, int, bool]  # the same without the application
_OTHERS: StatementKey = (OTHER_STATEMENTS, "", "", 0, 0, False)


class StatementStatistics:
    """Collects the counts of the open period, and keeps the closed periods.

    `current` maps each transaction to the statements that it runs now, so that lock waits find their text. `totals`
    has the cumulative counters of the same runs. `evaluated`, `plan_misses` and `planning_s` count the statements of
    clients since the node's start, for the metrics.
    """

    def __init__(
        self,
        node: int,
        boot: int,
        table_of: TableOf,
        role_name: Callable[[int], str],
        clock_ms: Callable[[], int],
        totals: CumulativeCounters,
    ) -> None:
        self.totals = totals
        self.current: dict[bytes, list[RunState]] = {}
        self.evaluated = dict.fromkeys(EvaluatedBy, 0)
        self.plan_misses = 0
        self.planning_s = 0.0
        self._node = node
        self.tables = TableCounters(table_of)
        self._period_id = boot << 32  # of the last closed period; the numbers keep rising after a restart
        self._table_of = table_of
        self._role_name = role_name
        self._clock_ms = clock_ms
        # Each closed period is paired with the tick at which it ended.
        self._closed: deque[tuple[int, StatisticsPeriod]] = deque(maxlen=MAX_PERIODS)
        self._statements: dict[StatementKey, StatementCounts] = {}
        self._first_of_text: dict[TextKey, StatementCounts] = {}  # the counters of each text's first application
        self._texts_of_user: Counter[int] = Counter()
        self._shards: dict[tuple[int, int], list[int]] = {}  # [reads, writes], by table id and shard number
        self._keys: dict[Resource, int] = {}
        self._scans: dict[tuple[str, str, str, int], ScanCounts] = {}  # by text, namespace, DDL and version
        self._loops: dict[tuple[str, str, str, str], LoopCounts] = {}  # by text, namespace, parent and view
        self._suspects_of_user: Counter[int] = Counter()
        self._known_matches: dict[tuple[str, int], int] = {}  # of the last call that told, by text and table id
        self._now = 0  # the last tick
        self._looping: dict[LoopFinder, None] = {}  # an ordered set of those that may be in a loop

    def record_run(
        self,
        states: list[RunState],
        user: int,
        txn: str,
        seconds: float,
        is_failed: bool,
        loops: LoopFinder | None,
    ) -> None:
        """Counts the statements of a finished request. `txn` is the id of its transaction, or "". `loops` belongs to
        its SQL session, if it has one.
        """
        for state in states:
            bound = state.bound
            counts = self._counts(bound, user)
            if counts is None:
                continue
            share_s = max(seconds, 0.0) / len(states)
            counts.total_s += share_s
            evaluator = state.evaluator
            if bound.gathered is None:
                evaluator = EvaluatedBy.POSTGRES if bound.kind == PlanKind.DDL else EvaluatedBy.SHARDS
            if not bound.caller.is_further_part:
                counts.calls += 1
                counts.evaluators[evaluator] = counts.evaluators.get(evaluator, 0) + 1
                number = latency_bin(share_s)
                counts.latencies[number] = counts.latencies.get(number, 0) + 1
            if bound.labels.outline and counts.text != OTHER_STATEMENTS:
                counts.plan = bound.labels.outline
            if not is_failed:
                # The shards do not measure short searches, which read about the rows that they find.
                if bound.kind != PlanKind.INSERT:
                    rows_read = max(state.rows_read, state.row_count)
                else:
                    rows_read = 0 if bound.gathered is None else state.rows_read
                counts.rows += state.row_count
                counts.rows_read += rows_read
                if not (self._is_own(bound, user) if counts.text == OTHER_STATEMENTS else counts.is_own):
                    self.totals.record_run(state, share_s, rows_read)
                    self.evaluated[evaluator] += not bound.caller.is_further_part
                # Only an application's own calls on its tables can get advice.
                if bound.labels.outline and not (counts.is_own or bound.is_explained):
                    if bound.labels.wanted_indexes and not bound.caller.is_further_part:
                        self._record_scans(state, user)
                    if loops is not None and len(states) == 1 and loops.on_call(state, txn, share_s, self._now):
                        self._looping[loops] = None
            if seconds > counts.longest_s:
                counts.longest_s = seconds
                counts.slow_calls = [SlowCall(seconds, self._clock_ms(), txn)]
            # A gathered statement reports the fragments that it has really sent (`ShardReads.accesses`).
            if bound.gathered is None:
                self.record_access(bound.fragments.items())
                if bound.fragments and not is_failed:
                    self.tables.record_fragment(next(iter(bound.fragments.values())), state.rows_read)

    def record_fragments(self, accesses: list[tuple[int, Fragment]]) -> None:
        """Counts the fragments of a single round, each with the number of its shard."""
        self.record_access(accesses)
        for _, fragment in accesses:
            self.tables.record_fragment(fragment, 0)

    def record_planning(
        self, statements: list[Statement], prepared: PreparedRequest, user: int, seconds: float
    ) -> None:
        """Counts the plans of a request that has waited so long for a worker, because the node lacked one of them."""
        numbers = [number for number in range(len(prepared.bound_statements)) if number not in prepared.same_plan_as]
        for number in numbers:
            # A client may have a text described before it runs it, and that is when it is planned.
            bound = replace(prepared.bound_statements[number], description=None, caller=caller_of(statements[number]))
            if (counts := self._counts(bound, user)) is None:
                continue
            share_s = max(seconds, 0.0) / len(numbers)
            counts.plans += 1
            counts.planning_s += share_s
            if not self._is_own(bound, user):
                self.totals.record_planning(bound, share_s)
                self.plan_misses += 1
                self.planning_s += share_s

    def record_end(self, bound: BoundStatement, user: int, error: StoreError | None) -> None:
        """Counts the end of the transaction that has run `bound`, unless it is an SQL session's, which does that."""
        is_counted = bound.description is None and not bound.reserved_table.startswith(SYSTEM_PREFIX)
        if is_counted and not bound.caller.is_further_part and not self._is_own(bound, user):
            self.totals.record_end(bound.caller.database, is_committed=error is None)
            if error is not None:
                self.totals.record_error(bound.caller.database, error)

    def _record_scans(self, state: RunState, user: int) -> None:
        """Counts a call for each index that its plan lacks, unless it has read little of that table."""
        bound = state.bound
        for wanted in bound.labels.wanted_indexes:
            rows_read = state.rows_read
            if state.rows_by_table is not None and wanted.gain != IndexGain.OTHER_START:
                rows_read = state.rows_by_table[wanted.table_id]
            if rows_read < MIN_SCANNED_ROWS or wanted.table.startswith(RESERVED_PREFIX):
                continue
            if (matches := self._matches(state, wanted)) is None:
                continue
            key = (bound.text, bound.labels.namespace, wanted.ddl, wanted.version)
            if key not in self._scans and self._admit_suspect(user):
                self._scans[key] = ScanCounts(
                    bound.text,
                    bound.caller.database,
                    wanted.table,
                    wanted.version,
                    wanted.columns,
                    wanted.ddl,
                    namespace=bound.labels.namespace,
                )
            if (counts := self._scans.get(key)) is not None:
                counts.calls += 1
                counts.rows += matches
                counts.rows_read += rows_read

    def _matches(self, state: RunState, wanted: WantedIndex) -> int | None:
        """Returns how many rows a call has needed of the table that lacks an index, or None if that is unknown.

        A run on cached tables does not tell. But the statement has run on the shards before, so that number serves.
        """
        if wanted.gain != IndexGain.SUMMARIZED:
            return state.row_count
        key = (state.bound.text, wanted.table_id)
        matches = (state.matches_by_table or {}).get(wanted.table_id, self._known_matches.pop(key, None))
        if matches is not None:
            self._known_matches[key] = matches
            if len(self._known_matches) > MAX_KNOWN_MATCHES:
                del self._known_matches[next(iter(self._known_matches))]
        return matches

    def record_loop(self, user: int, loop: LoopCounts) -> None:
        """Counts a loop that a session of this user has ended."""
        key = (loop.text, loop.namespace, loop.before, loop.view)
        if (counts := self._loops.get(key)) is not None:
            counts.loops += loop.loops
            counts.calls += loop.calls
            counts.total_s += loop.total_s
        elif self._admit_suspect(user):
            self._loops[key] = loop

    def _admit_suspect(self, user: int) -> bool:
        """Takes room in the period for a further scan or loop of this user. Returns False if there is none."""
        if len(self._scans) + len(self._loops) >= MAX_SUSPECTS or self._suspects_of_user[user] >= MAX_SUSPECTS_PER_USER:
            return False
        self._suspects_of_user[user] += 1
        return True

    def record_abort(self, states: list[RunState], user: int) -> None:
        """Counts an abort for each of the statements."""
        for state in states:
            if (counts := self._counts(state.bound, user)) is not None:
                counts.aborts += 1

    def record_wait(self, wait: LockWaited) -> None:
        """Adds a wait for a lock, which a shard has reported, to the statement that waited."""
        states = self.current.get(wait.txn, [])
        if 0 <= wait.statement < len(states):
            counts = self._counts(states[wait.statement].bound, ids.owner_of(wait.txn))
            if counts is not None:
                counts.lock_wait_s += wait.waited_ms / 1_000

    def tick(self, now: int) -> None:
        """Closes the period when its time is up, unless it is empty. It also ends the loops of idle sessions."""
        self._now = now
        if now % QUIET_TICKS == 0:
            self._looping = {finder: None for finder in self._looping if finder.end_quiet(now)}
        if now % PERIOD_TICKS == 0 and (self._statements or self._loops or not self.tables.is_empty):
            self._period_id += 1
            statements = list(self._statements.values())
            period = StatisticsPeriod(self._node, self._period_id, statements, self._loads(), self._hot_keys())
            period.scans = list(self._scans.values())
            period.loops = list(self._loops.values())
            self.totals.record_changes(self.tables.by_table())
            period.tables = self.tables.take()
            self._closed.append((now, period))
            self._statements = {}
            self._first_of_text = {}
            self._shards = {}
            self._keys = {}
            self._scans = {}
            self._loops = {}
            self._texts_of_user.clear()
            self._suspects_of_user.clear()

    def periods(self, after: int, now: int) -> list[StatisticsPeriod]:
        """Returns the oldest closed periods whose number is above `after`, at most PERIODS_PER_RESPONSE. `now` is a
        tick.
        """
        after = 0 if after > self._period_id else after  # the caller knew an earlier cluster
        newer = [replace(period, age_ms=(now - end) * TICK_MS) for end, period in self._closed if period.number > after]
        return newer[:PERIODS_PER_RESPONSE]

    def _counts(self, bound: BoundStatement, user: int) -> StatementCounts | None:
        """Returns the counters of a statement, or those of OTHER_STATEMENTS if the period or the user's share of it is
        full.

        Returns None for a statement that is only described, or that uses a system table.
        """
        if bound.description is not None or bound.reserved_table.startswith(SYSTEM_PREFIX):
            return None
        key = (
            bound.text,
            bound.labels.namespace,
            bound.caller.application,
            bound.caller.role_id,
            user,
            bound.caller.is_internal,
        )
        counts = self._statements.get(key)
        if counts is not None:
            return counts
        text_key = (bound.text, bound.labels.namespace, bound.caller.role_id, user, bound.caller.is_internal)
        first = self._first_of_text.get(text_key)
        if first is None:
            self._texts_of_user[user] += 1
            if len(self._first_of_text) >= MAX_TEXTS or (user and self._texts_of_user[user] > MAX_TEXTS_PER_USER):
                return self._statements.setdefault(_OTHERS, StatementCounts(OTHER_STATEMENTS))
        elif len(self._statements) - len(self._first_of_text) >= MAX_FURTHER_SENDERS:
            # Many programs put their process id into their name. The text's figures matter more than its senders.
            first.application = SEVERAL_APPLICATIONS
            return first
        application = bound.caller.application.replace("\0", "")  # Django's database may refuse this character
        role = self._role_name(bound.caller.role_id)
        is_own = self._is_own(bound, user)
        counts = StatementCounts(
            bound.text, database=bound.caller.database, application=application, role=role, is_own=is_own
        )
        counts.namespace = bound.labels.namespace
        self._statements[key] = counts
        if first is None:
            self._first_of_text[text_key] = counts
        return counts

    def _is_own(self, bound: BoundStatement, user: int) -> bool:
        """Returns whether txstore itself has sent the statement."""
        if bound.caller.is_internal or user == ids.MAX_USER:  # the monitoring checks the invariants as that user
            return True
        if user == 0:
            return _is_housekeeping(bound)
        # This is the role that has logged in, so SET ROLE does not change it.
        return self._role_name(FIRST_USER + user) == PROBE_USER

    def record_access(self, fragments: Iterable[tuple[int, Fragment]]) -> None:
        """Counts one statement for the table and the keys of each fragment, on the shard with that number."""
        for shard, fragment in fragments:
            # Neither `s0` nor a statement without a table is counted.
            if not shard or not fragment.tables:
                continue
            place = (fragment.tables[0][0], shard)
            accesses = self._shards.get(place)
            if accesses is None and len(self._shards) < MAX_SHARD_COUNTERS:
                accesses = self._shards[place] = [0, 0]
            if accesses is not None:
                accesses[fragment.writes] += 1
            for lock in fragment.locks[:MAX_SAMPLED_LOCKS]:
                # An empty key stands for the whole table, and the intention modes IS and IX only lead to deeper keys.
                if 0 < len(lock.key) <= KEY_BYTES and lock.mode not in INTENTION_MODES:
                    self._count_key((lock.table, lock.key))

    def _count_key(self, key: Resource) -> None:
        """Counts one use of a key, so that the frequent keys are found in bounded memory (Misra and Gries, 1982).

        When too many keys are tracked, all counts fall by one, and the keys at 0 are dropped. So a count is too low by
        at most 1/MAX_TRACKED_KEYS of all uses.
        """
        self._keys[key] = self._keys.get(key, 0) + 1
        if len(self._keys) > MAX_TRACKED_KEYS:
            self._keys = {tracked: count - 1 for tracked, count in self._keys.items() if count > 1}

    def _listed_table(self, id: int) -> TableDef | None:
        """Returns the table, or None if it was dropped or is a system table."""
        table = self._table_of(id)
        return None if table is None or table.name.startswith(SYSTEM_PREFIX) else table

    def _loads(self) -> list[ShardCounts]:
        tables = [(self._listed_table(table), shard, counts) for (table, shard), counts in self._shards.items()]
        return [ShardCounts(table.name, f"s{shard}", *counts) for table, shard, counts in tables if table is not None]

    def _hot_keys(self) -> list[KeyCounts]:
        hot_keys = []
        for (table_id, key), calls in Counter(self._keys).most_common(KEYS_REPORTED):
            table = self._listed_table(table_id)
            if table is not None and calls > 1:
                hot_keys.append(KeyCounts(table.name, ", ".join(map(str, key_values(table, key))), calls))
        return hot_keys


def _is_housekeeping(bound: BoundStatement) -> bool:
    """Returns whether a statement of user 0 is txstore's own: it names a reserved table, copies the roles, or reads
    no table of users.

    An operator's script with the cluster secret is user 0 too, and its work on the tables of users must be seen.
    """
    if RESERVED_PREFIX in bound.text or bound.text.startswith((SET_ROLES, SET_PRIVILEGES)):
        return True
    reads_catalogs = bound.gathered is not None and bound.gathered.plan.reads_catalogs
    return bound.kind == PlanKind.SELECT and (reads_catalogs or not bound.entry_ids)
