"""Runs the demo's stages: it loads the bank, runs transfers while it kills a node, and then verifies the result.

`management/commands/demo.py` asks the user and sets the exit status.
"""

import threading
import time
from dataclasses import dataclass
from typing import Any

from monitoring.server.demo import accounts, verification, victim
from monitoring.server.demo.screen import Screen
from monitoring.server.demo.throughput import ThroughputMeter
from monitoring.server.demo.traffic import LoadGenerator, TransferResult, resolve_unknown
from txstore.client import Cluster
from txstore.config.data_dir import DataDir
from txstore.errors import StoreError, TxnOutcome

# The demo tries to kill a node between these fractions of the run.
KILL_AT = 0.4
KILL_BY = 0.7
REFRESH_INTERVAL_S = 0.125
POLL_INTERVAL_S = 0.5
RESOLVE_TIMEOUT_S = 30.0
VERIFY_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class DemoOptions:
    """The size of a run, and whether it `kills` a node. `clients` counts the threads that make transfers."""

    accounts: int
    seconds: float
    clients: int
    kills: bool


class StatusPoller:
    """Polls the cluster's status in a thread. `status` is None until the first answer."""

    def __init__(self, cluster: Cluster) -> None:
        self.status: dict[str, Any] | None = None
        self._cluster = cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)
        self._thread.start()

    def lines(self) -> list[str]:
        """Returns one line in rich's markup that shows each node's state, or [] before the first answer."""
        if self.status is None:
            return []
        leaders = [group["leader"] for group in self.status["groups"]]
        lines = []
        for node in self.status["nodes"]:
            state = f"[green]up[/], leads {leaders.count(node['node'])}" if node["up"] else "[red]down[/]"
            lines.append(f"{node['name']} {state}")
        return ["   ".join(lines)]

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(POLL_INTERVAL_S):
            try:
                self.status = self._cluster.status(timeout=2.0)
            except StoreError:
                continue


class DemoRunner:
    """Runs the demo once."""

    def __init__(self, data_dir: DataDir, cluster: Cluster, screen: Screen, options: DemoOptions) -> None:
        self.data_dir = data_dir
        self.cluster = cluster
        self.screen = screen
        self.options = options
        self.killed_at = 0.0
        self._killed: victim.Victim | None = None
        self._has_restarted = False

    def load(self) -> None:
        with self.screen.progress() as report:
            accounts.prepare(self.cluster, self.options.accounts, report)

    def run_transfers(self) -> list[TransferResult]:
        """Runs transfers until the time is up or Ctrl-C is pressed. Returns the clients' results."""
        traffic = LoadGenerator(self.cluster, self.options.accounts, self.options.clients)
        poller = StatusPoller(self.cluster)
        meter = ThroughputMeter(time.monotonic())
        traffic.start()
        try:
            with self.screen.live():
                self._run(traffic, poller, meter)
        except KeyboardInterrupt:
            self.screen.print_line("Stopped early. The proof covers the transfers so far; press Ctrl-C again to quit.")
        finally:
            ended = time.monotonic()
            traffic.stop()
            poller.stop()
        if self._killed is not None:
            self.screen.print_line(str(meter.dip(self.killed_at, ended)))
        return traffic.results

    def verify(self, results: list[TransferResult]) -> bool:
        """Checks and prints the proof that no money was lost, and returns whether it holds.

        Raises StoreError if the bank cannot be read.
        """
        self.screen.print_line("The proof, on one snapshot:")
        unknown = sum(result.outcome == TxnOutcome.UNKNOWN for result in results)
        resolved = resolve_unknown(self.cluster, results, RESOLVE_TIMEOUT_S)
        last_number = max((result.transfer.number for result in results), default=0)
        snapshot = self._read(last_number)
        invariants = verification.check_invariants(snapshot, self.options.accounts, resolved, unknown)
        self.screen.verify(invariants)
        return all(invariant.holds for invariant in invariants)

    def _run(self, traffic: LoadGenerator, poller: StatusPoller, meter: ThroughputMeter) -> None:
        """Counts and draws the clients' results until the time is up, and kills a node on the way."""
        seen = 0
        must_kill = self.options.kills
        while (now := time.monotonic()) < meter.started_at + self.options.seconds:
            fresh = traffic.results[seen:]
            seen += len(fresh)
            meter.add(fresh)
            meter.advance_to(now)
            if must_kill and now >= meter.started_at + self.options.seconds * KILL_AT:
                must_kill = not self._kill(now - meter.started_at)
            self._detect_restart(now - meter.started_at)
            self.screen.draw(meter, poller.lines(), self.options.seconds)
            time.sleep(REFRESH_INTERVAL_S)
        meter.add(traffic.results[seen:])

    def _kill(self, at_s: float) -> bool:
        """Tries to kill a node, `at_s` seconds after the start. Returns False if the caller should try again."""
        try:
            target = victim.find(self.data_dir, self.cluster.status(timeout=2.0))
            self.killed_at = time.monotonic()
            target.kill()
        except (victim.NoVictim, StoreError) as error:
            if at_s < self.options.seconds * KILL_BY:
                return False
            self.screen.add_event(at_s, f"no node was killed: {error}")
            return True
        self._killed = target
        self.screen.killed_s = at_s
        self.screen.add_event(at_s, f"kill -9 of n{target.node}, process {target.pid}, which led {target.leads} groups")
        return True

    def _detect_restart(self, at_s: float) -> None:
        if self._killed is None or self._has_restarted:
            return
        pid = victim.pid_of(self.data_dir, self._killed.node)
        if pid not in (0, self._killed.pid):
            self._has_restarted = True
            self.screen.add_event(at_s, f"`up` has started n{self._killed.node} again, as process {pid}")

    def _read(self, last_number: int) -> verification.BankSnapshot:
        """Reads the bank with retries, because some groups may still lack a leader."""
        deadline = time.monotonic() + VERIFY_TIMEOUT_S
        while True:
            try:
                return verification.read(self.cluster, self.options.accounts, last_number)
            except StoreError as error:
                if not error.info.retryable or time.monotonic() > deadline:
                    raise
                time.sleep(0.5)
