"""Defines the checks on metrics. Each has one condition, which Celery evaluates and Prometheus gets as PromQL.

A state changes only after `patience` samples in a row (base.py). Most conditions look only at the time since the
check's previous run, so that one outlier spoils only one sample.
"""

from dataclasses import dataclass

from monitoring.checks.base import (
    CLUSTER,
    MIB,
    Check,
    Source,
    StatusPoll,
    SubjectStates,
    missing_node_sample,
    removed_node_samples,
    uniform_samples,
)
from monitoring.checks.states import CheckSample, HealthState
from monitoring.promql import LATEST, Expression, Windows, gauge, increase, quantile, rate

RECOVERY = 0.8  # A subject that is `warn` stays so until its value is below this share of the threshold.
SCRAPE_AGE_MAX_S = 60
NEWEST_SCRAPE_S = 1  # A window this short begins at the newest scrape, however old that is.
ELECTIONS_S = 300  # the window in which elections are counted
ABORT_BASELINE_S = 600  # the window that gives the usual share of aborts
MIN_WAITING = 2  # more clients than a single slow job accounts for
FINISHED = "txstore_transactions_total"
ABORTS = "txstore_aborts_total"
DURATION = "txstore_transaction_duration_seconds"
# These errors are the store's fault, or show that it is too slow. A full disk and conflicts have their own checks.
STORE_FAULTS = "unavailable|outcome_unknown|internal|timed_out"
KIND_NAMES = {"read": "reads", "write": "one-shot writes", "interactive": "interactive transactions"}


@dataclass(frozen=True)
class MetricFacts:
    """The status of the cluster and its metrics, both collected just now."""

    poll: StatusPoll
    windows: Windows


@dataclass(frozen=True, kw_only=True)
class MetricCheck(Check):
    """The base class of the checks on metrics.

    As in PromQL, a comparison drops the values that fail it. So a subject is `warn` while the condition has a value for
    it. Otherwise it is `ok`, with the message `healthy`.
    """

    source = Source.METRICS
    healthy = ""

    def condition(self, scale: float) -> Expression:
        """Returns the condition, with its threshold multiplied by `scale`.

        That is RECOVERY for a subject that is `warn`, so that a value near the threshold does not flap, and 1
        otherwise.
        """
        raise NotImplementedError

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        """Returns what is wrong with a subject, and the cause as far as the metrics show it."""
        raise NotImplementedError

    def promql(self) -> dict[HealthState, str]:
        text = self.condition(1).promql
        # The slice removes the outer parentheses of an operator's expression.
        return {HealthState.WARN: text[1:-1] if text.startswith("(") else text}

    def evaluate(self, facts: MetricFacts, previous: SubjectStates) -> list[CheckSample]:
        status = facts.poll.status
        windows = facts.windows
        measured_nodes = gauge("txstore_node_ready", "node").evaluate(windows)
        if status is None or not measured_nodes:
            return uniform_samples(previous, HealthState.UNKNOWN, facts.poll.error or "no node has sent its metrics")
        if windows(NEWEST_SCRAPE_S).seconds > SCRAPE_AGE_MAX_S:
            return uniform_samples(
                previous, HealthState.UNKNOWN, 'the periodic task "Collect metrics" has not run for a minute'
            )
        if not self.label:
            return [self._sample(CLUSTER, windows, previous)]
        nodes = status["nodes"]
        samples = [
            self._sample(node["name"], windows, previous)
            if node["name"] in measured_nodes
            else missing_node_sample(node)
            for node in nodes
        ]
        return [*samples, *removed_node_samples(status, previous)]

    def _sample(self, subject: str, windows: Windows, previous: SubjectStates) -> CheckSample:
        scale = RECOVERY if subject in previous and previous[subject].state == HealthState.WARN else 1
        value = self.condition(scale).evaluate(windows).get(subject if self.label else "")
        if value is None:
            return CheckSample(subject, HealthState.OK, self.healthy)
        return CheckSample(subject, HealthState.WARN, self.describe(subject, value, windows), value)


@dataclass(frozen=True, kw_only=True)
class LeaderChanges(MetricCheck):
    """Checks that no group elects a new leader again and again."""

    name = "leader_changes"
    title = "Leader changes"
    advice = "Look for a node that is overloaded or restarts, and for an unreliable network."
    healthy = "leaders are stable"
    every_s = 10
    elections = increase("txstore_replica_elections_won_total", ELECTIONS_S, "group")

    warn_elections: float = 5

    def condition(self, scale: float) -> Expression:
        return self.elections.maximum() >= self.warn_elections * scale

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        return f"{_largest(self.elections, windows)} had {value:.0f} elections in {ELECTIONS_S // 60} minutes"


@dataclass(frozen=True, kw_only=True)
class LockBlocking(MetricCheck):
    """Checks that no transaction makes others wait for long."""

    name = "lock_blocking"
    title = "Blocking transaction"
    advice = "Find the transaction that the others wait for, and end it or let its owner finish it."
    healthy = "no transaction blocks others for long"

    warn_s: float = 3

    def condition(self, scale: float) -> Expression:
        return gauge("txstore_lock_blocking_seconds") >= self.warn_s * scale

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        table = _largest(gauge("txstore_lock_blocking_seconds", "table"), windows) or "the catalog"
        return f"a transaction holds a lock on {table} that has blocked others for {value:.0f} s"


@dataclass(frozen=True, kw_only=True)
class Aborts(MetricCheck):
    """Checks that the share of attempts that abort is not high, and has not jumped. Each retry follows an aborted
    attempt.

    The share is high from `warn_share` on, with at least `min_per_s` aborts a second. It has jumped if it is at least
    `jump_share`, and also at least `jump_factor` times its recent average, with at least `jump_per_s` aborts a second.
    A client's own ROLLBACK does not count.
    """

    name = "aborts"
    title = "Aborts and retries"
    advice = "The aborted transactions show which rows they competed for, or which statement failed."
    healthy = "the abort rate is normal"

    warn_share: float = 0.5
    min_per_s: float = 2
    jump_factor: float = 1.5
    jump_share: float = 0.05
    jump_per_s: float = 15

    def condition(self, scale: float) -> Expression:
        share = _abort_share(LATEST)
        usual = _abort_share(ABORT_BASELINE_S)
        aborts = rate(ABORTS, cause="!rolled_back")
        is_high = (share >= self.warn_share * scale) & (aborts >= self.min_per_s * scale)
        # `>=` filters and keeps the left value, so the share must pass both comparisons.
        has_jumped = (share >= self.jump_share * scale) >= usual * (self.jump_factor * scale)
        return is_high | (has_jumped & (aborts >= self.jump_per_s * scale))

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        usual = _abort_share(ABORT_BASELINE_S).evaluate(windows).get("", value)
        cause = _largest(rate(ABORTS, by="cause", cause="!rolled_back"), windows)
        return f"{value:.0%} of the attempts abort (recent average: {usual:.0%}); the main cause is {cause}"


@dataclass(frozen=True, kw_only=True)
class CommitLatency(MetricCheck):
    """Checks that reads, one-shot writes and interactive transactions are quick.

    Each kind is judged alone, so that many quick reads cannot hide slow transactions. The nodes leave out the pauses of
    clients, and bulk work. A kind counts if it has `min_per_s` commits a second. Slow transactions lower that rate, so
    it also counts if MIN_WAITING clients wait for it on average.
    """

    name = "commit_latency"
    title = "Commit latency"
    advice = "The timelines of the slow transactions show whether they waited for locks, disks or processors."
    healthy = "commit latency is normal"

    patience: int = 3
    warn_ms: float = 1_000
    min_per_s: float = 2

    def condition(self, scale: float) -> Expression:
        return self._slow_kinds(scale).maximum()

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        kind = KIND_NAMES[_largest(self._slow_kinds(RECOVERY) >= value, windows)]
        return f"the 99th percentile of the latency of {kind} is {value * 1_000:,.0f} ms"

    def _slow_kinds(self, scale: float) -> Expression:
        is_slow = quantile(0.99, DURATION, "kind") >= self.warn_ms * scale / 1_000
        is_frequent = rate(f"{DURATION}_count", by="kind") >= self.min_per_s * scale
        # The seconds waited per second are the average number of clients that wait (Little's law).
        is_awaited = rate(f"{DURATION}_sum", by="kind") >= MIN_WAITING * scale
        return is_slow & (is_frequent | is_awaited)


@dataclass(frozen=True, kw_only=True)
class FsyncLatency(MetricCheck):
    """Checks that each node's disk syncs the journal quickly. A sync that does not return counts too."""

    name = "fsync_latency"
    title = "Disk latency"
    advice = "Look for other programs that use the disk, for a throttled volume, and for errors in the kernel's log."
    healthy = "the disk syncs in time"
    label = "node"

    warn_ms: float = 250

    def condition(self, scale: float) -> Expression:
        limit_s = self.warn_ms * scale / 1_000
        is_slow = quantile(0.99, "txstore_journal_sync_duration_seconds", "node") >= limit_s
        return is_slow | (gauge("txstore_journal_sync_running_seconds", "node") >= limit_s)

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        return f"the disk of {subject} is slow: a sync takes up to {value * 1_000:,.0f} ms"


@dataclass(frozen=True, kw_only=True)
class JournalSize(MetricCheck):
    """Checks that each node's journal shrinks again after a burst."""

    name = "journal_size"
    title = "Journal size"
    advice = "Look for a replica on this node that has stopped or cannot write its store. Delete no segment by hand."
    healthy = "the journal is small"
    label = "node"
    every_s = 10

    warn_mib: float = 256

    def condition(self, scale: float) -> Expression:
        return gauge("txstore_journal_bytes", "node") >= self.warn_mib * scale * MIB

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        return f"the journal of {subject} does not shrink: it has {value / MIB:,.0f} MiB"


@dataclass(frozen=True, kw_only=True)
class FailureShare(MetricCheck):
    """The base class of the checks that few requests of the `kinds` fail through the store's fault, or time out.

    An application's own errors, such as a violated constraint or an exceeded personal limit, do not count.
    """

    kinds = ""  # selects values of the label `kind`
    noun = ""  # for these requests

    warn_share: float = 0.05
    min_per_s: float = 0.5

    def condition(self, scale: float) -> Expression:
        failed = rate(FINISHED, kind=self.kinds, outcome=STORE_FAULTS)
        share = failed / rate(FINISHED, kind=self.kinds)
        return (share >= self.warn_share * scale) & (failed >= self.min_per_s * scale)

    def describe(self, subject: str, value: float, windows: Windows) -> str:
        code = _largest(rate(FINISHED, by="outcome", kind=self.kinds, outcome=STORE_FAULTS), windows)
        return f"{value:.0%} of the {self.noun} fail; the main error is {code}"


@dataclass(frozen=True, kw_only=True)
class ReadsRefused(FailureShare):
    """Checks that the nodes answer snapshot reads."""

    name = "reads_refused"
    title = "Refused reads"
    advice = "Look for a group without a leader, and for long reads that keep the worker processes busy."
    healthy = "reads are answered"
    kinds = "read"
    noun = "reads"


@dataclass(frozen=True, kw_only=True)
class TransactionsFailed(FailureShare):
    """Checks that one-shot writes and interactive transactions succeed."""

    name = "transactions_failed"
    title = "Failed transactions"
    advice = "The aborted transactions show their errors. Look for a group without a leader, and for overloaded nodes."
    healthy = "the store fails no transactions"
    kinds = "!read"
    noun = "transactions"


def _abort_share(seconds: int) -> Expression:
    """Returns aborts / (aborts + committed writes), in a window of `seconds`.

    A "!" before a label's value means "any other", so rollbacks by clients and snapshot reads do not count.
    """
    aborts = rate(ABORTS, seconds, cause="!rolled_back")
    return aborts / (aborts + rate(FINISHED, seconds, kind="!read", outcome="committed"))


def _largest(expression: Expression, windows: Windows) -> str:
    """Returns the label's value for which the expression is largest, such as a group's name, or "" if there is none."""
    values = expression.evaluate(windows)
    return max(values, key=values.__getitem__, default="")


METRIC_CHECKS = (
    LeaderChanges,
    LockBlocking,
    Aborts,
    CommitLatency,
    FsyncLatency,
    JournalSize,
    ReadsRefused,
    TransactionsFailed,
)
