"""Defines the checks as pure functions from facts to one sample per subject (see states.py for these terms).

A check is a dataclass whose fields are its thresholds, which the admin can change (docs/reference/monitoring.md).
SOURCES in monitoring/health/runs.py gathers the facts of its `source`. `evaluate(facts, previous)` returns the samples,
given the previous states. Most checks read the cluster's *status*, whose keys nodes/reports/status.py explains.

*Invariants*: a subject gets at most one sample in a run. Without a status, the checks on it give UNKNOWN, except that
`node_answers` fails. A value that equals its threshold is already bad, except for free disk space.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from statistics import median_low
from typing import Any, ClassVar

from monitoring.checks.base import (
    CLUSTER,
    MIB,
    Check,
    Source,
    Status,
    StatusPoll,
    SubjectStates,
    is_slow,
    missing_node_sample,
    removed_node_samples,
    uniform_samples,
)
from monitoring.checks.metric_rules import METRIC_CHECKS
from monitoring.checks.states import CheckSample, HealthState, level, worst
from txstore.atomic import checks as database_checks
from txstore.atomic.checks import DatabaseHealth, find_problems

# Two checks have no class here. The self-check has its own checker (selfcheck/). The watchdog runs in the web server,
# and evaluates whether the checks run at all (health/watchdog.py).
SELF_CHECK = "self_check"
WATCHDOG = "watch"
# The watchdog's subjects are OVERDUE, which stands for checks without a recent result, and the PROGRAMS of Celery.
# Any other process but a node is one for a while after it has hung.
OVERDUE = "checks"
PROGRAMS = ("worker", "beat")
# What these checks report is specific to the host that runs them, so no other host can report the same.
ABOUT_OWN_HOST = (WATCHDOG, "server_answers")
LIVE_CHECKS = ("node_answers", "group_leader")  # these can be evaluated from a status alone, without thresholds
HEARTBEAT_TIMEOUT_S = 20.0  # this is four heartbeats of the worker or of beat
STARTUP_GRACE_S = 60.0  # a busy machine needs this long to start them
CLOCK_JUMP_REPORTED_MS = 60_000
MAX_UNVERIFIED_S = 300


@dataclass(frozen=True)
class CanaryResult:
    """Holds the result of a canary transaction. `took_ms` is the time from request to reply."""

    state: HealthState
    message: str
    took_ms: float | None = None


@dataclass(frozen=True, kw_only=True)
class StatusCheck(Check):
    """The base class of the checks that evaluate the cluster's status (nodes/reports/status.py).

    Without a status, all subjects get `state_without_status`. A removed node gets `ok` samples until its state is `ok`,
    and is then dropped.
    """

    source = Source.STATUS
    state_without_status: ClassVar[HealthState] = HealthState.UNKNOWN

    def evaluate(self, facts: StatusPoll, previous: SubjectStates) -> list[CheckSample]:
        if facts.status is None:
            return uniform_samples(previous, self.state_without_status, facts.error)
        return [*self.samples(facts.status, previous), *removed_node_samples(facts.status, previous)]

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        """Yields a sample for each subject in the status."""
        raise NotImplementedError


@dataclass(frozen=True, kw_only=True)
class NodeAnswers(StatusCheck):
    """Checks that each node answers and has not restarted since the last run.

    A sample's value is the node's count of starts, so the next run can compare it.
    """

    name = "node_answers"
    title = "Node answers"
    label = "node"
    advice = "Read the log of the node. If it still runs, it is overloaded or cut off from the others."

    state_without_status = HealthState.FAIL

    def promql(self) -> dict[HealthState, str]:
        # If no node answers, this gives one series whose label `node` is "cluster", so that the alert has a subject.
        none_answers = 'label_replace(max(txstore_cluster_up) == 0, "node", "cluster", "", "")'
        return {
            HealthState.WARN: "max by (node) (changes(txstore_node_starts_total[1m])) > 0",
            HealthState.FAIL: f"max by (node) (txstore_node_up) == 0 or on () {none_answers}",
        }

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        for node in status["nodes"]:
            name = node["name"]
            boot = node["boot"]
            subject_state = previous.get(name)
            previous_boot = subject_state.value if subject_state else None
            if is_slow(status, node):  # It lives, and other checks report the overload.
                yield CheckSample(name, HealthState.OK, f"{name} is slow to answer", previous_boot)
            elif not node["up"]:
                yield CheckSample(name, HealthState.FAIL, f"{name} ({node['address']}) {node['error']}", previous_boot)
            elif subject_state and previous_boot not in (None, boot) and subject_state.state != HealthState.FAIL:
                # The node restarted between two runs. After a recorded failure, a restart needs no warning.
                yield CheckSample(name, HealthState.WARN, f"{name} restarted (boot {boot})", boot, conclusive=True)
            else:
                yield CheckSample(name, HealthState.OK, f"{name} answers", boot)


@dataclass(frozen=True, kw_only=True)
class GroupLeader(StatusCheck):
    """Checks that each group has a leader that serves."""

    name = "group_leader"
    title = "Group has a leader"
    label = "group"
    advice = "The group accepts no writes until a majority of its nodes is connected. See which do not answer."

    def promql(self) -> dict[HealthState, str]:
        return {HealthState.FAIL: "max by (group) (txstore_group_has_leader) == 0"}

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        if not status["groups"]:
            yield CheckSample(
                CLUSTER, HealthState.FAIL, "the cluster is not bootstrapped yet: its nodes have not all met"
            )
        slow_nodes = {node["node"] for node in status["nodes"] if is_slow(status, node)}
        for group in status["groups"]:
            name = group["group"]
            leader = group["leader"]
            if leader is None:
                voters = len(group["members"])
                running = sum(
                    replica["node"] in group["members"] and not replica["stopped"] for replica in group["replicas"]
                )
                slow_voters = len(slow_nodes.intersection(group["members"]))
                # Only a leader says that it leads, so a slow one is missing from the status.
                if slow_voters and 2 * (running + slow_voters) > voters:
                    yield CheckSample(
                        name, HealthState.UNKNOWN, f"a voter of {name} is slow to answer, and may lead it"
                    )
                    continue
                error = "" if 2 * running > voters else f"; it lacks a quorum, with {running} of {voters} voters"
                effect = "its outcomes and history are unavailable" if group.get("retired") else "it takes no writes"
                yield CheckSample(name, HealthState.FAIL, f"{name} has no leader: {effect}{error}")
            else:
                yield CheckSample(name, HealthState.OK, f"n{leader} leads {name}")


@dataclass(frozen=True, kw_only=True)
class Redundancy(StatusCheck):
    """Checks that no group has exactly two voters. It needs both, so it fails more often than a group with one."""

    name = "redundancy"
    title = "Redundancy"
    advice = "Add a node, and ask for three replicas with `txstore cluster balancer --replicas 3`."
    every_s = 10

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        groups = [group for group in status["groups"] if not group.get("retired")]
        fragile = [group["group"] for group in groups if len(group["members"]) == 2]
        if fragile:
            more = f" and {len(fragile) - 1} more" if len(fragile) > 1 else ""
            message = f"only two voters in {fragile[0]}{more}: the loss of either stops the group"
            yield CheckSample(CLUSTER, HealthState.WARN, message, len(fragile))
        else:
            yield CheckSample(CLUSTER, HealthState.OK, "no group is left with two voters", 0)


@dataclass(frozen=True, kw_only=True)
class Splits(StatusCheck):
    """Checks that no split waits long for open transactions, which the balancer never aborts for it."""

    name = "splits"
    title = "Delayed split"
    advice = "Run `txstore cluster split` with the shard's name. After a minute, that aborts its transactions."
    every_s = 10

    warn_s: float = 600

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        waits = [(group.get("split_waiting_ms") or 0, group["group"]) for group in status["groups"]]
        waited_ms, shard = max(waits, default=(0, ""))
        waited_s = waited_ms // 1_000
        if waited_ms and waited_s >= self.warn_s:
            message = f"the split of {shard} has waited for open transactions for {waited_s} s"
            yield CheckSample(CLUSTER, HealthState.WARN, message, waited_s)
        else:
            yield CheckSample(CLUSTER, HealthState.OK, "no split waits long", waited_s)


def must_keep_up(group: dict[str, Any], replica: dict[str, Any]) -> bool:
    """Returns whether a replica's lag counts. That of a learner does not, nor that of a replica which is still
    `building` its store after a split.
    """
    return replica["node"] in group["members"] and replica.get("role") != "building"


@dataclass(frozen=True, kw_only=True)
class ReplicaLag(StatusCheck):
    """Checks the worst lag among each node's voting replicas, and fails if one has stopped.

    The replicas of a shard also compare their rows in the background. It warns if no majority of them has agreed in
    such a comparison for MAX_UNVERIFIED_S.
    """

    name = "replica_lag"
    title = "Replica lag"
    label = "node"
    advice = "The node catches up by itself, unless its disk or CPU is overloaded. If a replica stopped, read the log."

    warn_entries: float = 1_000
    fail_entries: float = 10_000

    def promql(self) -> dict[HealthState, str]:
        lag = "max by (node) (txstore_replica_lag_entries)"
        overdue = f"txstore_replica_lag_entries and on (group) txstore_group_compared_seconds >= {MAX_UNVERIFIED_S}"
        return {
            HealthState.WARN: f"{lag} >= {self.warn_entries} or max by (node) ({overdue})",
            HealthState.FAIL: f"{lag} >= {self.fail_entries} or max by (node) (txstore_replica_is_stopped) == 1",
        }

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        replicas_of_node: dict[int, list[tuple[str, dict[str, Any]]]] = {}
        compared_ago_ms = {group["group"]: group.get("compared_ago_ms") for group in status["groups"]}
        for group in status["groups"]:
            for replica in group["replicas"]:
                if must_keep_up(group, replica):
                    replicas_of_node.setdefault(replica["node"], []).append((group["group"], replica))
        for node in status["nodes"]:
            if node["up"]:
                yield self._sample(node, replicas_of_node.get(node["node"], []), compared_ago_ms)
            else:
                yield missing_node_sample(node)

    def _sample(
        self, node: dict[str, Any], replicas: list[tuple[str, dict[str, Any]]], compared: dict[str, int | None]
    ) -> CheckSample:
        """Evaluates one node. `replicas` has pairs of a group's name and the node's replica of it.

        `compared` says for each group how many milliseconds ago its replicas last agreed on their rows.
        """
        name = node["name"]
        if not replicas:
            return CheckSample(name, HealthState.OK, f"{name} votes in no group", 0)
        stopped = [f"{group}: {replica['stopped']}" for group, replica in replicas if replica["stopped"]]
        group, slowest = max(replicas, key=lambda pair: int(pair[1]["lag"]))
        lag = slowest["lag"]
        if stopped:
            return CheckSample(name, HealthState.FAIL, f"a replica on {name} has stopped: {'; '.join(stopped)}", lag)
        state = level(lag, self.warn_entries, self.fail_entries)
        message = f"{name} is {lag} entries behind, in {group}" if lag else f"{name} has all entries"
        compared_ago_s = [ago_ms // 1000 for group, _ in replicas if (ago_ms := compared.get(group)) is not None]
        if compared_ago_s and max(compared_ago_s) >= MAX_UNVERIFIED_S:
            state = HealthState.WARN if state == HealthState.OK else state
        return CheckSample(
            name, state, f"{message}; replicas compared {max(compared_ago_s)} s ago" if compared_ago_s else message, lag
        )


@dataclass(frozen=True, kw_only=True)
class InDoubtAge(StatusCheck):
    """Checks how long the oldest in-doubt transaction has waited for its outcome."""

    name = "in_doubt_age"
    title = "Age in doubt"
    advice = "The transaction's coordinator group has no leader. It is resolved when the group has one again."

    warn_ms: float = 10_000
    fail_ms: float = 60_000

    def promql(self) -> dict[HealthState, str]:
        age = "max(txstore_in_doubt_oldest_seconds)"
        return {
            HealthState.WARN: f"{age} >= {self.warn_ms / 1_000}",
            HealthState.FAIL: f"{age} >= {self.fail_ms / 1_000}",
        }

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        count = status["in_doubt"]["count"]
        oldest_ms = status["in_doubt"]["oldest_ms"]
        state = level(oldest_ms, self.warn_ms, self.fail_ms)
        message = f"{count} in doubt, the oldest for {oldest_ms / 1000:g} s" if count else "none in doubt"
        yield CheckSample(CLUSTER, state, message, oldest_ms)


@dataclass(frozen=True, kw_only=True)
class DiskSpace(StatusCheck):
    """Checks each node's free disk space, and fails if the node refuses writes because of its disk."""

    name = "disk_space"
    title = "Disk space"
    label = "node"
    advice = "Free some space on the node's disk, but never delete the store's files by hand."

    warn_mib: float = 2_048
    fail_mib: float = 512

    def promql(self) -> dict[HealthState, str]:
        free = "min by (node) (txstore_disk_free_bytes)"
        return {
            HealthState.WARN: f"{free} < {self.warn_mib * MIB}",
            HealthState.FAIL: f"{free} < {self.fail_mib * MIB} or max by (node) (txstore_disk_refuses_writes) == 1",
        }

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        for node in status["nodes"]:
            if node["free_bytes"] is None:
                yield missing_node_sample(node)
                continue
            free_mib = node["free_bytes"] / MIB
            refusal = node.get("refusal")
            if refusal or free_mib < self.fail_mib:
                state = HealthState.FAIL
            elif free_mib < self.warn_mib:
                state = HealthState.WARN
            else:
                state = HealthState.OK
            message = f"refuses writes: {refusal}" if refusal else f"has {free_mib:,.0f} MiB free"
            yield CheckSample(node["name"], state, f"{node['name']} {message}", round(free_mib, 1))


@dataclass(frozen=True, kw_only=True)
class ClockDifference(StatusCheck):
    """Compares each node's clock with the median. Of two nodes, the one that is behind counts as the median.

    It also reports clocks that were set in the last minute, because all may have been set together.
    """

    name = "clock_difference"
    title = "Clock difference"
    label = "node"
    advice = "Check the time service (NTP) of the node's machine."

    warn_ms: float = 500
    fail_ms: float = 10_000

    def promql(self) -> dict[HealthState, str]:
        offset = "max by (node) (abs(txstore_clock_offset_seconds))"
        return {
            HealthState.WARN: f"{offset} >= {self.warn_ms / 1_000}",
            HealthState.FAIL: f"{offset} >= {self.fail_ms / 1_000}",
        }

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        clocks = [node["clock_ahead_ms"] for node in status["nodes"] if node["clock_ahead_ms"] is not None]
        for node in status["nodes"]:
            if node["clock_ahead_ms"] is None:
                yield missing_node_sample(node)
                continue
            ahead_ms = node["clock_ahead_ms"] - median_low(clocks)
            message = (
                f"{node['name']} is {abs(ahead_ms)} ms {'ahead of' if ahead_ms > 0 else 'behind'} the median clock"
            )
            state = level(abs(ahead_ms), self.warn_ms, self.fail_ms)
            jump = _clock_jump(status, node["node"])
            if jump:
                state = HealthState.FAIL if state == HealthState.FAIL else HealthState.WARN
                message = f"{message}; it was set {jump}"
            yield CheckSample(node["name"], state, message, ahead_ms)


def _clock_jump(status: Status, node: int) -> str:
    """Returns the size of the node's last clock jump, as a text, if it happened in the last minute, or else ""."""
    for change in status["changes"]:
        if (change["kind"], change["node"]) == ("clock set", node):
            return str(change["words"]) if status["clock_ms"] - change["at_ms"] <= CLOCK_JUMP_REPORTED_MS else ""
    return ""


@dataclass(frozen=True, kw_only=True)
class PostgresBuilds(StatusCheck):
    """Compares the embedded PostgreSQL of all nodes.

    It fails if their collations have different versions, because the nodes would then give different answers. It warns
    if a node lacks a provider of collations or an extension, or cannot confine its PostgreSQL.
    """

    name = "postgres_builds"
    title = "PostgreSQL builds"
    advice = "Install the same build of PostgreSQL and ICU on all nodes, and restart them."
    every_s = 10

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        builds = {node["name"]: node["postgres"] for node in status["nodes"] if node.get("postgres")}
        problems = []
        for provider in ("icu", "libc"):
            if len(versions := {build[provider] for build in builds.values()}) > 1:
                listed = ", ".join(f"{name} has {build[provider]}" for name, build in builds.items())
                state = HealthState.FAIL if len(versions - {"none"}) > 1 else HealthState.WARN
                problems.append((state, f"the versions of the {provider} collations differ: {listed}"))
        extensions = {extension for build in builds.values() for extension in build["extensions"].split()}
        for name, build in builds.items():
            if missing := sorted(extensions.difference(build["extensions"].split())):
                problems.append((HealthState.WARN, f"{name} lacks {', '.join(missing)}"))
            if features := build.get("missing_confinement"):
                problems.append(
                    (HealthState.WARN, f"{name} cannot confine its PostgreSQL: use a kernel that offers {features}")
                )
        if problems:
            yield CheckSample(CLUSTER, worst([state for state, _ in problems]), "; ".join(text for _, text in problems))
        elif builds:
            yield CheckSample(CLUSTER, HealthState.OK, "all nodes that answer have the same collations and extensions")
        else:
            yield CheckSample(CLUSTER, HealthState.UNKNOWN, "no node has started its PostgreSQL yet")


@dataclass(frozen=True, kw_only=True)
class Definitions(StatusCheck):
    """Checks that the nodes can load the stored definitions of SQL objects, and names the objects that fail."""

    name = "definitions"
    title = "Definitions"
    advice = "Drop each object, and create it again. Save the rows of a table first, by a backup."
    every_s = 10

    def samples(self, status: Status, previous: SubjectStates) -> Iterator[CheckSample]:
        broken = sorted({text for node in status["nodes"] for text in node.get("broken_objects") or ()})
        if broken:
            yield CheckSample(CLUSTER, HealthState.FAIL, f"cannot load: {'; '.join(broken)}", len(broken))
        else:
            yield CheckSample(
                CLUSTER, HealthState.OK, "the nodes have loaded every definition that a statement needed", 0
            )


@dataclass(frozen=True, kw_only=True)
class CanaryCheck(Check):
    """Checks that a real transaction over two shards commits in time, and that the following snapshot is consistent."""

    name = "canary"
    title = "Canary"
    advice = "Clients get the same error. If a snapshot does not add up, stop writing and keep data and logs."
    every_s = 10
    source = Source.CANARY

    warn_ms: float = 1_000

    def evaluate(self, facts: CanaryResult, previous: SubjectStates) -> list[CheckSample]:
        is_late = facts.state == HealthState.OK and facts.took_ms is not None and facts.took_ms >= self.warn_ms
        return [CheckSample(CLUSTER, HealthState.WARN if is_late else facts.state, facts.message, facts.took_ms)]


@dataclass(frozen=True, kw_only=True)
class DatabasesCheck(Check):
    """Checks that each registered PostgreSQL database can be reached, and can take part in distributed transactions.

    The thresholds are those of `find_problems` in txstore/atomic/checks.py.
    """

    name = "databases"
    title = "Databases"
    advice = "The message says what to set or end. If the database is unreachable, read its own log."
    every_s = 10
    source = Source.DATABASES

    min_places: float = database_checks.MIN_SLOTS
    warn_s: float = database_checks.WARN_S
    fail_s: float = database_checks.FAIL_S
    warn_newer_millions: float = database_checks.WARN_XID_AGE_MILLIONS

    def evaluate(self, facts: Sequence[DatabaseHealth], previous: SubjectStates) -> list[CheckSample]:
        return [self._sample(health) for health in facts] or [
            CheckSample(CLUSTER, HealthState.OK, "no database is registered")
        ]

    def _sample(self, database: DatabaseHealth) -> CheckSample:
        problems = list(find_problems(database, self.min_places, self.warn_s, self.fail_s, self.warn_newer_millions))
        message = "; ".join(message for _, message in problems) or f"{database.name} has no old prepared transaction"
        age_s = round(database.oldest.age_s, 1) if database.oldest else None
        return CheckSample(
            database.name, worst([HealthState.OK, *(HealthState(severity) for severity, _ in problems)]), message, age_s
        )


@dataclass(frozen=True, kw_only=True)
class Invariants(Check):
    """Checks that each invariant that users have declared holds. A task of its own runs their queries
    (monitoring/invariants/).
    """

    name = "invariants"
    title = "Invariants"
    advice = "The page Invariants shows the transaction that broke it, or why its query fails."
    source = Source.INVARIANTS

    def evaluate(self, facts: Sequence[CheckSample], previous: SubjectStates) -> list[CheckSample]:
        return list(facts) or [CheckSample(CLUSTER, HealthState.OK, "no invariant is enabled")]


@dataclass(frozen=True)
class BackupStatus:
    """Describes the archive of the continuous backups, for the check BackupAge.

    `lag_s` is the age of the newest point that can be restored, or None without a full backup. `age_s` is the age of
    the newest full backup. `note` tells the operator about the place or the key of the archive, and `is_at_risk` makes
    that a warning.
    """

    is_enabled: bool = True
    note: str = ""
    is_at_risk: bool = False
    lag_s: float | None = None
    age_s: float = 0.0
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class BackupAge(Check):
    """Checks that the backups keep up with the commits, and that neither they nor their key are lost with the hosts."""

    name = "backup_age"
    title = "Backup age"
    advice = "The page Backups shows the archive, and the logs of the archivers say why they fail."
    every_s = 10
    source = Source.BACKUPS

    warn_lag_s: float = 10
    fail_lag_s: float = 300
    warn_hours: float = 26
    fail_hours: float = 50

    def evaluate(self, facts: BackupStatus, previous: SubjectStates) -> list[CheckSample]:
        risk = HealthState.WARN if facts.is_at_risk else HealthState.OK
        if not facts.is_enabled:
            return [CheckSample(CLUSTER, risk, facts.note)]
        if facts.error:
            return [CheckSample(CLUSTER, HealthState.FAIL, facts.error)]
        note = f"; {facts.note}" if facts.note else ""
        if facts.lag_s is None:
            return [CheckSample(CLUSTER, HealthState.WARN, f"there is no full backup{note}")]
        hours = facts.age_s / 3_600
        states = level(facts.lag_s, self.warn_lag_s, self.fail_lag_s), level(hours, self.warn_hours, self.fail_hours)
        state = max(risk, *states, key=(HealthState.OK, HealthState.WARN, HealthState.FAIL).index)
        message = f"the archive is {facts.lag_s:.0f} s behind, and its newest full backup is {hours:.1f} hours old"
        return [CheckSample(CLUSTER, state, message + note, round(facts.lag_s, 1))]


@dataclass(frozen=True)
class MoveFacts:
    """Describes the move from PostgreSQL into one `database`, for the check Moves.

    `absent_s` says for how long no mover has worked although one is needed, or is None. `stops_writes` says that the
    application may be unable to write to either side. `slot_bytes` is None without a slot, `slot_room_bytes` without a
    limit, and `way_back_lag_s` unless the source follows the store. `unfit_rows` counts the rows that the store cannot
    hold, by table. It has no keys or values, because all staff can read a check's message.
    """

    database: str
    phase: str
    absent_s: float | None = None
    has_stopped: bool = False
    stops_writes: bool = False
    slot_bytes: int | None = None
    slot_room_bytes: int | None = None
    way_back_lag_s: float | None = None
    unfit_rows: str = ""


@dataclass(frozen=True)
class MovesPoll:
    """Holds the facts of all moves, or the `error` that has kept them from being read."""

    moves: Sequence[MoveFacts] = ()
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class Moves(Check):
    """Checks that each move from PostgreSQL has a mover, that its slot does not fill the source's disk, and that its
    way back keeps up.
    """

    name = "moves"
    title = "Move from PostgreSQL"
    advice = "The page Moves says why, and what to run. `txstore move abandon` drops the slot and frees the disk."
    every_s = 10
    source = Source.MOVES

    warn_slot_mib: float = 1_024
    fail_slot_mib: float = 8_192
    warn_limit_share: float = 0.5
    fail_limit_share: float = 0.8
    warn_absent_s: float = 30
    fail_absent_s: float = 3_600
    warn_lag_s: float = 60
    fail_lag_s: float = 300

    def evaluate(self, facts: MovesPoll, previous: SubjectStates) -> list[CheckSample]:
        if facts.error:
            return uniform_samples(previous, HealthState.UNKNOWN, facts.error)
        return [self._sample(move) for move in facts.moves] or [
            CheckSample(CLUSTER, HealthState.OK, "no database is being moved")
        ]

    def _sample(self, move: MoveFacts) -> CheckSample:
        """Evaluates one move. The message has only what is wrong, if anything is. The value is the slot in MiB."""
        findings = list(self._findings(move))
        findings = [finding for finding in findings if finding[0] != HealthState.OK] or findings
        message = "; ".join([f"{move.database} is in the phase {move.phase}", *(text for _, text in findings)])
        slot_mib = None if move.slot_bytes is None else round(move.slot_bytes / MIB, 1)
        return CheckSample(move.database, worst([HealthState.OK, *(state for state, _ in findings)]), message, slot_mib)

    def _findings(self, move: MoveFacts) -> Iterator[tuple[HealthState, str]]:
        if move.absent_s is not None:
            yield self._judge_absence(move, move.absent_s)
        if move.slot_bytes is not None:
            yield self._judge_slot(move.slot_bytes, move.slot_room_bytes, is_estimate=move.absent_s is not None)
        if move.unfit_rows:
            yield HealthState.WARN, f"the source has {move.unfit_rows}"
        if move.way_back_lag_s is not None:
            lag_s = move.way_back_lag_s
            yield level(lag_s, self.warn_lag_s, self.fail_lag_s), f"the source is up to {lag_s:.0f} s behind"

    def _judge_absence(self, move: MoveFacts, absent_s: float) -> tuple[HealthState, str]:
        if move.stops_writes:
            return HealthState.FAIL, "no mover runs, and the application may be unable to write until one does"
        state = level(absent_s, self.warn_absent_s, self.fail_absent_s)
        if move.has_stopped:  # It will not come back by itself, so waiting would gain nothing.
            return worst([state, HealthState.WARN]), "its mover has stopped"
        return state, f"its mover has been silent for {absent_s:.0f} s"

    def _judge_slot(self, slot_bytes: int, room_bytes: int | None, is_estimate: bool) -> tuple[HealthState, str]:
        slot_mib = slot_bytes / MIB
        size = f"about {slot_mib:,.0f} MiB" if is_estimate else f"{slot_mib:,.0f} MiB"
        state = level(slot_mib, self.warn_slot_mib, self.fail_slot_mib)
        text = f"its slot keeps {size} on the source's disk"
        if room_bytes is not None:
            used_share = slot_bytes / (slot_bytes + room_bytes) if room_bytes > 0 else 1.0
            state = worst([state, level(used_share, self.warn_limit_share, self.fail_limit_share)])
            text += f", which is {used_share:.0%} of the limit at which the source gives the slot up"
        return state, text


@dataclass(frozen=True)
class ProbeResult:
    """Describes one log-in and query at `server`. `error` is "" if the query got its answer.

    `has_hung` says that the server stalls, or that `up` has just restarted it because it hung. `is_user_refused` says
    that a SQL server has refused the probe's user, as after a change of that user. It may well serve all others.
    """

    server: str
    took_ms: int
    error: str = ""
    has_hung: bool = False
    is_user_refused: bool = False


@dataclass(frozen=True, kw_only=True)
class ServerAnswers(Check):
    """Checks that a user can log in and run a query at each web server and each SQL server."""

    name = "server_answers"
    title = "Server answers"
    advice = "Users cannot work there. Read the log of that web server or SQL server, and restart it if it hangs."
    every_s = 10
    source = Source.SERVERS

    def evaluate(self, facts: Sequence[ProbeResult], previous: SubjectStates) -> list[CheckSample]:
        return [self._sample(probe) for probe in facts] or [
            CheckSample(CLUSTER, HealthState.OK, "TXSTORE_SERVERS lists no server")
        ]

    def _sample(self, probe: ProbeResult) -> CheckSample:
        if probe.error and probe.has_hung:  # The check `watch` reports that fault.
            return CheckSample(
                probe.server, HealthState.UNKNOWN, f"{probe.server} hangs, or is starting again after a hang"
            )
        if probe.error:
            return CheckSample(probe.server, HealthState.FAIL, f"{probe.server} does not answer a query: {probe.error}")
        return CheckSample(probe.server, HealthState.OK, f"{probe.server} answers", probe.took_ms)


@dataclass(frozen=True)
class CertificateFacts:
    """Describes the certificates of one subject, for the check Certificates.

    `days` maps the description of each certificate to its remaining days, unless there is an `error`. An error fails
    the check if `is_damaged`, and otherwise leaves the subject unknown.
    """

    subject: str
    days: Mapping[str, float]
    error: str = ""
    is_damaged: bool = False


@dataclass(frozen=True, kw_only=True)
class Certificates(Check):
    """Checks that no certificate of this host, of the authority or of an application expires soon."""

    name = "certificates"
    title = "Certificates"
    advice = "Renew that certificate. For an application, issue a new credential, and then revoke the old one."
    every_s = 10
    source = Source.CERTIFICATES

    warn_days: float = 30
    fail_days: float = 7

    def evaluate(self, facts: Sequence[CertificateFacts], previous: SubjectStates) -> list[CheckSample]:
        return [self._sample(certificates) for certificates in facts]

    def _sample(self, facts: CertificateFacts) -> CheckSample:
        if facts.error:
            return CheckSample(
                facts.subject, HealthState.FAIL if facts.is_damaged else HealthState.UNKNOWN, facts.error
            )
        if not facts.days:
            return CheckSample(facts.subject, HealthState.OK, "there is no certificate")
        first_to_expire, days = min(facts.days.items(), key=lambda item: item[1])
        message = f"the certificate {first_to_expire} " + (f"expires in {days:.0f} days" if days > 0 else "has expired")
        # Fewer days are worse, and `level` expects the opposite, so all three numbers are negated.
        return CheckSample(facts.subject, level(-days, -self.warn_days, -self.fail_days), message, round(days, 1))


def heartbeat_sample(program: str, silent_s: float | None, uptime_s: float) -> CheckSample:
    """Evaluates the worker or beat by its last heartbeat.

    `silent_s` is the age of that heartbeat, or None if there is none, and `uptime_s` is the age of this process. A
    program that has given no heartbeat since this process began may still be starting, so it is UNKNOWN for
    STARTUP_GRACE_S.
    """
    if silent_s is not None and silent_s <= HEARTBEAT_TIMEOUT_S:
        return CheckSample(program, HealthState.OK, f"{program} is running")
    has_begun = silent_s is not None and silent_s < uptime_s
    state = HealthState.FAIL if has_begun or uptime_s > STARTUP_GRACE_S else HealthState.UNKNOWN
    return CheckSample(program, state, f"{program} gives no sign of life")


def is_anomaly(check: str, state: str) -> bool:
    """Returns whether a self-check has proved an anomaly, which only another self-check can clear."""
    return (check, state) == (SELF_CHECK, HealthState.FAIL)


CHECKS: dict[str, type[Check]] = {
    check.name: check
    for check in (
        NodeAnswers, GroupLeader, ReplicaLag, InDoubtAge, DiskSpace, ClockDifference, CanaryCheck, DatabasesCheck,
        Invariants, BackupAge, Moves, ServerAnswers, Certificates, PostgresBuilds, Definitions, Redundancy, Splits,
        *METRIC_CHECKS,
    )
}  # fmt: skip
TITLES = {name: check.title for name, check in CHECKS.items()} | {SELF_CHECK: "Self-check", WATCHDOG: "Watch"}
"""Lists all checks in display order."""
ADVICE = {name: check.advice for name, check in CHECKS.items()} | {
    SELF_CHECK: "After an anomaly, stop critical writes, keep data and logs, and report the proof.",
    WATCHDOG: "Read the logs on that host. `up` restarts what exits or hangs, so check that `up` itself is running.",
}
"""Says what to do when a check is not `ok`."""
# An alert is named after the problem, where the title of its check describes the healthy state.
ALERT_TITLES = TITLES | {
    "node_answers": "Node down",
    "server_answers": "Server down",
    "group_leader": "Group without leader",
    "in_doubt_age": "Transaction in doubt",
    "watch": "Program stopped",
}


def build_check(name: Any, thresholds: Mapping[str, Any]) -> Check:
    """Returns the check with these thresholds. Raises ValueError for an unknown check or an invalid threshold."""
    if not isinstance(name, str) or name not in CHECKS:
        raise ValueError(f"there is no check {name!r}; there are {', '.join(CHECKS)}")
    check_class = CHECKS[name]
    unknown = [key for key in thresholds if key not in {field.name for field in fields(check_class)}]
    if unknown:
        valid = ", ".join(field.name for field in fields(check_class))
        raise ValueError(f"{name} has no threshold {unknown[0]!r}; it has {valid}")
    return check_class(**thresholds)
