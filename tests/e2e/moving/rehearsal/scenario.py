"""Moves the shop into the store under load, runs it there, and ends the move, while processes are killed."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from pathlib import Path
from typing import Any

import psycopg

from monitoring.pages.charts import format_bytes
from monitoring.server.moving.access import mover_statement
from monitoring.server.moving.record import Phase, Record, Summary, summaries
from tests.e2e.moving.rehearsal import judge
from tests.e2e.moving.rehearsal.judge import Switch
from tests.e2e.moving.rehearsal.load import Load
from tests.e2e.moving.rehearsal.testbed import CLIENTS, DATABASE, FIRST_ARCHIVED_ID, Command, Testbed, running_testbed
from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.ledger import REFUSED, Entry, Outcome, Side
from tests.support import logs
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.requests import Request

MAX_RSS_BYTES = 1 << 30
MAX_LARGE_TRANSACTION_ROWS = 1_000_000
FALSIFIED_ID = FIRST_ARCHIVED_ID + 776
POLL_S = 0.05
THE_DATABASE = ("--database", DATABASE)
_COPIES_ARCHIVE = """SELECT FROM pg_stat_activity WHERE application_name = 'txstore move'
    AND query LIKE 'COPY%%shop_archive%%' AND backend_start > to_timestamp(%s)"""


class Kills(Enum):
    """Says how much a rehearsal disturbs the move."""

    NONE = auto()
    FEW = auto()  # the mover, a node and the source, once each
    ALL = auto()  # each of them in each phase, and the mover in the middle of each switch


class Ending(StrEnum):
    """Names the command that ends the move."""

    BACK = "back"
    FINISH = "finish"
    ABANDON = "abandon"  # instead of the cutover


@dataclass(frozen=True)
class Options:
    """Describes one rehearsal. `postgres` is the source's version. A client rests `pause_s` between steps."""

    postgres: int
    megabytes: int
    kills: Kills
    ending: Ending = Ending.BACK
    pause_s: float = 0.1


def rehearse(directory: Path, options: Options) -> list[str]:
    """Returns the figures as lines. Raises AssertionError if anything goes wrong. Times fail nothing."""
    with running_testbed(directory, options.postgres, options.megabytes) as testbed:
        plain_copy_s = testbed.time_plain_copy() if options.kills == Kills.NONE else 0.0
        with testbed.cluster.operator() as operator:
            return Rehearsal(testbed, operator, options, plain_copy_s).run()


class Rehearsal:
    """Gives the operator's commands and kills processes. `plain_copy_s` is the time of `pg_dump | psql`, or 0."""

    def __init__(self, testbed: Testbed, operator: Cluster, options: Options, plain_copy_s: float) -> None:
        self._testbed = testbed
        self._operator = operator
        self._options = options
        self._plain_copy_s = plain_copy_s
        self._load = Load(testbed, options.pause_s)
        self._mover: Command | None = None  # is None while no mover has to run
        self._writing_side = Side.SOURCE
        self._switches: list[Switch] = []
        self._figures: list[str] = []
        self._name = ""  # of the move's objects at the source
        self._node_kills = 0
        self._began_at = time.monotonic()

    def run(self) -> list[str]:
        with self._testbed.connect_as_superuser() as source:
            traces = judge.traces_at(source)
        with self._load:
            self._wait_for_commits()
            self._say("check")
            self._testbed.run("check", self._testbed.mover_address, *THE_DATABASE)
            self._copy()
            self._follow()
            if self._options.ending != Ending.ABANDON:
                self._cut_over()
                self._run_in_store()
            self._compare_at_rest()
            {Ending.BACK: self._go_back, Ending.FINISH: self._finish, Ending.ABANDON: self._abandon}[
                self._options.ending
            ]()
            self._wait_for_commits(plan.CYCLE_STEPS)
        self._judge_ledgers()
        self._clean_up()
        with self._testbed.connect_as_superuser() as source:
            judge.check_no_traces(source, traces)
        self._judge_processes()
        return self._figures

    # -- the phases

    def _copy(self) -> None:
        self._say("copy")
        began_at = time.monotonic()
        self._start_mover()
        self._name = self._wait_for_phase(Phase.COPYING, Phase.FOLLOWING).identity.name
        self._load.try_store_too()
        if self._options.kills == Kills.ALL:
            # The first two make the mover copy the table again, so the copy lasts until the last one.
            disturbed_at = 0.0
            for kill in (self._kill_mover, self._kill_source, self._kill_node):
                self._wait_for_copy_of_archive(disturbed_at)
                disturbed_at = time.time()
                kill()
        self._wait_for_phase(Phase.FOLLOWING)
        copy_s = time.monotonic() - began_at
        if self._plain_copy_s:
            ratio = f"{copy_s / self._plain_copy_s:.1f} times the {self._plain_copy_s:.1f} s of pg_dump | psql"
            self._note(f"the copy took {copy_s:.1f} s, which is {ratio} (target: 10 times)")
        with self._testbed.connect_as_superuser() as source:
            ((source_bytes,),) = source.execute("SELECT pg_database_size(current_database())")
        store_size = format_bytes(self._testbed.store_disk_bytes())
        self._note(f"the source has {format_bytes(source_bytes)}, and the store's three nodes {store_size} together")

    def _follow(self) -> None:
        self._say("follow")
        self._wait_for_other_side(plan.CYCLE_STEPS)
        kills = {
            Kills.NONE: [],
            Kills.FEW: [self._kill_mover, self._kill_node],
            Kills.ALL: [self._kill_mover, self._kill_node, self._kill_source],
        }
        for kill in kills[self._options.kills]:
            kill()
            self._wait_for_other_side()
        if self._options.kills != Kills.FEW:
            self._follow_large_transaction()
        status = self._testbed.run("status")
        assert Phase.FOLLOWING in status, status
        self._find_falsified_row()

    def _follow_large_transaction(self) -> None:
        rows = min(self._testbed.archived_rows // 2, MAX_LARGE_TRANSACTION_ROWS)
        with self._testbed.connect(Side.SOURCE) as source:
            source.execute("UPDATE shop_archive SET total = total + 1 WHERE id < %s", [FIRST_ARCHIVED_ID + rows])
        committed_at = time.monotonic()
        self._wait_for_other_side()
        self._note(f"a transaction of {rows:,} rows reached the store after {time.monotonic() - committed_at:.1f} s")

    def _cut_over(self) -> None:
        if self._options.kills == Kills.ALL:
            self._desert_switch()
        self._say("cutover")
        with self._switching():
            if self._options.kills == Kills.ALL:
                with self._held_switch() as command:
                    self._stop_mover()
                self._start_mover()
                command.expect_exit(0, self._testbed.timeout_s)
            else:
                self._testbed.run("cutover", "--yes")
        self._wait_for_phase(Phase.MOVED)

    def _run_in_store(self) -> None:
        self._wait_for_other_side(plan.CYCLE_STEPS)
        kills = {
            Kills.NONE: [],
            Kills.FEW: [self._kill_source],
            Kills.ALL: [self._kill_mover, self._kill_node, self._kill_source],
        }
        for kill in kills[self._options.kills]:
            kill()
            self._wait_for_other_side()
        if self._options.kills != Kills.FEW:
            self._find_falsified_row()

    def _go_back(self) -> None:
        if self._options.kills == Kills.ALL:
            self._desert_switch()
        self._say("back")
        with self._switching():
            if self._options.kills == Kills.ALL:
                self._go_back_with_kills()
            else:
                self._order_end("back")
        self._wait_for_phase(Phase.RETURNED)

    def _go_back_with_kills(self) -> None:
        """The second kill comes when the source takes writes again, which a new mover must not overwrite."""
        with self._testbed.connect(Side.SOURCE) as reader, reader.transaction():
            # While this lock is held, its part of the write fence cannot be dropped.
            reader.execute("LOCK TABLE shop_archive IN ACCESS SHARE MODE")
            with self._held_switch() as command:
                self._stop_mover()
            self._start_mover()
            self._wait_for_attempt(Side.SOURCE, lambda entry: entry.outcome == Outcome.ACKNOWLEDGED, command)
            self._stop_mover()
            command.kill()
        self._testbed.run("start", self._testbed.mover_address, *THE_DATABASE, "--yes")

    def _finish(self) -> None:
        self._say("finish")
        self._order_end("finish")
        self._wait_for_attempt(Side.SOURCE, lambda entry: entry.sqlstate == REFUSED)

    def _abandon(self) -> None:
        self._say("abandon")
        self._order_end("abandon")

    def _order_end(self, subcommand: str) -> None:
        """Runs a command after which the mover exits."""
        mover = self._mover
        self._mover = None
        self._testbed.run(subcommand, *THE_DATABASE, "--yes")
        mover.expect_exit(0, self._testbed.timeout_s)

    def _clean_up(self) -> None:
        """Removes what the ending has kept on purpose."""
        if self._options.ending == Ending.BACK:
            self._testbed.run("abandon", "--yes")
        if self._options.ending == Ending.FINISH:
            with self._testbed.connect_as_superuser() as source:
                source.execute(f"DROP SCHEMA {self._name} CASCADE")
        assert summaries(self._operator) == [], "the move's record is left"
        has_database = DATABASE in [database.name for database in self._operator.databases()]
        assert has_database == (self._options.ending == Ending.FINISH), "only a finished move keeps its database"

    @contextmanager
    def _switching(self) -> Iterator[None]:
        ordered_at = time.monotonic()
        yield
        self._switches.append(Switch(ordered_at, time.monotonic()))
        self._writing_side = self._writing_side.other

    # -- faults

    def _start_mover(self) -> None:
        self._mover = self._testbed.start("start", self._testbed.mover_address, *THE_DATABASE, "--yes")

    def _stop_mover(self) -> None:
        self._announce_kill("the mover")
        self._mover.kill()
        self._mover = None

    def _kill_mover(self) -> None:
        self._stop_mover()
        self._start_mover()

    def _kill_node(self) -> None:
        """The nodes take turns. Each of them leads some of the shards."""
        cluster = self._testbed.cluster
        node = cluster.node_ids[self._node_kills % len(cluster.node_ids)]
        self._node_kills += 1
        self._announce_kill(f"n{node}")
        cluster.kill(node)
        cluster.start(node)
        cluster.wait_ready()

    def _kill_source(self) -> None:
        self._announce_kill("the source")
        self._testbed.source.kill()
        self._testbed.source.start()

    def _announce_kill(self, victim: str) -> None:
        self._say(f"  kill -9 of {victim}, in the phase {self._wait_for_phase(*Phase).state.phase}")

    @contextmanager
    def _held_switch(self) -> Iterator[Command]:
        """Orders the next switch, and yields the command when neither side takes writes. That lasts for the block.

        The mover then reads or sets the source's sequences, so it waits for the lock on one that no client uses.
        """
        is_cutover = self._writing_side == Side.SOURCE
        with self._testbed.connect_as_superuser() as source, source.transaction(force_rollback=True):
            source.execute(f"SET LOCAL txstore.mover = '{self._name}'")
            source.execute("ALTER SEQUENCE shop_document_id_seq RENAME TO held")
            command = self._testbed.start("cutover" if is_cutover else "back", "--yes")
            self._wait_for_attempt(self._writing_side, lambda entry: entry.sqlstate == REFUSED, command)
            phase = self._wait_for_phase(*Phase).state.phase
            assert phase == (Phase.CUTTING_OVER if is_cutover else Phase.RETURNING), f"the switch went on to {phase}"
            yield command

    def _desert_switch(self) -> None:
        """Kills the mover and the command in the middle of a switch. The next mover must give the writes back."""
        self._say("a switch that loses its mover and its command")
        with self._held_switch() as command:
            self._stop_mover()
            command.kill()
        record = Record(self._operator, DATABASE)
        self._wait(lambda: record.open_order() is None, "the end of the order")
        self._start_mover()
        self._wait_for_other_side()

    def _find_falsified_row(self) -> None:
        self._say(f"  falsify a row in the {self._writing_side.other}")
        self._change_following_side(f"UPDATE shop_archive SET total = total + 0.01 WHERE id = {FALSIFIED_ID}")
        output = self._testbed.run("verify", status=1)
        named_keys = set(re.findall(rf"\b{str(FIRST_ARCHIVED_ID)[0]}\d{{7}}\b", output))
        assert "shop_archive" in output, output
        assert named_keys == {str(FALSIFIED_ID)}, output
        self._change_following_side(f"UPDATE shop_archive SET total = total - 0.01 WHERE id = {FALSIFIED_ID}")
        began_at = time.monotonic()
        # On a slow machine, the first client would truncate its basket in every round, and `verify` would give up.
        with self._load.paused(clients=1):
            self._testbed.run("verify", *THE_DATABASE)
        took_s = time.monotonic() - began_at
        self._note(f"verify took {took_s:.1f} s, while the {self._writing_side} took the writes")

    def _change_following_side(self, sql: str) -> None:
        if self._writing_side == Side.SOURCE:
            self._operator.submit(Request([mover_statement(DATABASE, sql)], round(self._testbed.timeout_s * 1000)))
            return
        with self._testbed.connect_as_superuser() as source, source.transaction():
            source.execute(f"SET LOCAL txstore.mover = '{self._name}'")
            source.execute(sql)

    # -- waiting

    def _wait(self, condition: Callable[[], Any], what: str, command: Command | None = None) -> Any:
        """Returns the first true result of the condition. The mover, and the command, must run until then."""
        deadline = time.monotonic() + self._testbed.timeout_s
        error = None
        while True:
            ended = [process for process in (self._mover, command) if process and not process.is_running]
            try:
                if result := condition():
                    return result
            except (StoreError, psycopg.OperationalError) as outage:  # a killed process is still recovering
                error = outage
            assert not ended, f"`{ended[0].name}` has ended before {what}:\n{ended[0].output()}"
            assert not self._testbed.cluster.crashes, self._testbed.cluster.crashes
            assert time.monotonic() < deadline, f"waited in vain for {what}\n{self._diagnosis(error)}"
            time.sleep(POLL_S)

    def _diagnosis(self, error: Exception | None) -> str:
        lines = [f"the last error of the wait: {error}", *map(str, self._load.entries()[-2 * CLIENTS :])]
        with suppress(StoreError):
            lines += map(str, summaries(self._operator))
        return "\n".join([*lines, self._mover.output() if self._mover else "no mover runs"])

    def _wait_for_phase(self, *phases: Phase, command: Command | None = None) -> Summary:
        def in_phase() -> Summary | None:
            return next((summary for summary in summaries(self._operator) if summary.state.phase in phases), None)

        return self._wait(in_phase, f"the phase {' or '.join(phases)}", command)

    def _wait_for_copy_of_archive(self, since: float) -> None:
        """Waits until the store has a part of the largest table, from a connection opened after the time `since`."""

        def is_copying() -> bool:
            (summary,) = summaries(self._operator)
            assert summary.state.phase == Phase.COPYING, "the copy has ended before all kills: use more megabytes"
            with self._testbed.connect_as_superuser() as source:
                if not source.execute(_COPIES_ARCHIVE, [since]).fetchall():
                    return False
            return bool(self._operator.in_database(DATABASE).execute("SELECT id FROM shop_archive LIMIT 1").rows)

        self._wait(is_copying, "the copy of shop_archive")

    def _wait_for_attempt(self, side: Side, fits: Callable[[Entry], bool], command: Command | None = None) -> None:
        """Waits for an attempt on the side that ends from now on, and that fits."""
        known = len(self._load.entries())

        def has_come() -> bool:
            return any(entry.side == side and fits(entry) for entry in self._load.entries()[known:])

        self._wait(has_come, f"the expected outcome of an attempt in the {side}", command)

    def _wait_for_commits(self, count: int = 1) -> dict[int, int]:
        """Waits until each client has got `count` more commits on the writing side. Returns their last steps."""
        known = len(self._load.entries())
        since = time.monotonic()

        def last_steps() -> dict[int, int] | None:
            steps: dict[int, list[int]] = {client: [] for client in range(1, CLIENTS + 1)}
            for entry in self._load.entries()[known:]:
                if entry.outcome == Outcome.ACKNOWLEDGED and entry.committing_at > since:
                    assert entry.side == self._writing_side, f"the wrong side takes writes: {entry}"
                    steps[entry.client].append(entry.step)
            if min(map(len, steps.values())) < count:
                return None
            return {client: client_steps[-1] for client, client_steps in steps.items()}

        return self._wait(last_steps, f"{count} commits of each client in the {self._writing_side}")

    def _wait_for_other_side(self, commits: int = 1) -> None:
        """Waits until each client has made these many commits, and they have reached the side that follows."""
        self._wait_for_steps(self._wait_for_commits(commits))

    def _wait_for_steps(self, last_steps: dict[int, int]) -> None:
        side = self._writing_side.other
        with ExitStack() as stack:
            connection = None

            def has_arrived() -> bool:
                nonlocal connection
                if connection is None or connection.closed:
                    connection = stack.enter_context(self._testbed.connect(side))
                return all(steps >= last_steps[client] for client, steps in judge.tills(connection).items())

            self._wait(has_arrived, f"the arrival of the steps {last_steps} in the {side}")

    # -- judging

    def _compare_at_rest(self) -> None:
        """Compares both sides in the last moment in which they must be equal."""
        self._say("compare both sides")
        with self._load.paused():
            with self._testbed.connect(self._writing_side) as leading:
                self._wait_for_steps(judge.tills(leading))
            with self._testbed.connect(Side.SOURCE) as source, self._testbed.connect(Side.STORE) as store:
                judge.check_equal(source, store)
        self._wait_for_other_side()

    def _judge_ledgers(self) -> None:
        self._say("judge")
        entries = self._load.entries()
        judge.check_errors(entries, is_store_dropped=self._options.ending == Ending.ABANDON)
        periods = judge.periods_of(entries, self._switches)
        judge.check_one_writable_side(periods)
        with self._testbed.connect(self._writing_side) as connection:
            judge.check_commits(connection, entries)
        if self._switches:
            # After a return, the store must stay as it was. After `finish`, the source has only some later commits.
            later = Outcome.FAILED if self._options.ending == Ending.BACK else Outcome.UNCERTAIN
            with self._testbed.connect(self._writing_side.other) as connection:
                judge.check_commits(connection, judge.relabeled(entries, periods[-1], later))
        counts = ", ".join(f"{len(period.commits)} in the {period.side}" for period in periods)
        uncertain = sum(entry.outcome == Outcome.UNCERTAIN for entry in entries)
        self._note(f"no commit is lost or doubled: {counts}, and {uncertain} with an unknown outcome")
        if self._options.kills != Kills.ALL:
            for old, new, switch in zip(periods, periods[1:], self._switches, strict=False):
                pause_s = judge.pause_s(old, new, switch)
                self._note(f"the writes paused for {pause_s:.1f} s on their way to the {new.side} (target: 5 s)")

    def _judge_processes(self) -> None:
        testbed = self._testbed
        testbed.observe_processes()
        peaks = sorted(testbed.peak_rss_bytes.copy().items(), key=lambda peak: -peak[1])
        self._note(f"the largest processes: {', '.join(f'{kind} {format_bytes(size)}' for kind, size in peaks[:4])}")
        assert peaks[0][1] <= MAX_RSS_BYTES, f"a process has exceeded 1 GiB: {peaks}"
        texts = [*testbed.command_lines.copy(), *testbed.source.log]
        judge.check_no_password(testbed.passwords.values(), testbed.directory, texts)
        assert not logs.log_errors(testbed.directory), logs.log_errors(testbed.directory)

    def _note(self, figure: str) -> None:
        self._figures.append(figure)
        self._say(f"  {figure}")

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_at:4.0f} s  {text}", flush=True)
