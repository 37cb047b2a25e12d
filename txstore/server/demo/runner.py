"""Runs the demo's stages. `management/commands/demo.py` asks the user and sets the exit status."""

import threading
import time
from dataclasses import dataclass
from typing import Any

from txstore.client import Cluster
from txstore.errors import UNKNOWN, StoreError
from txstore.server.config.data_dir import DataDir
from txstore.server.demo import accounts, verification, victim
from txstore.server.demo.screen import Screen
from txstore.server.demo.throughput import ThroughputMeter
from txstore.server.demo.traffic import LoadGenerator, TransferResult, resolve_unknown

# the demo tries to kill a node between these fractions of the run
KILL_AT = 0.4
KILL_BY = 0.7
REFRESH_INTERVAL_S = 0.125
POLL_INTERVAL_S = 0.5
RESOLVE_TIMEOUT_S = 30.0
VERIFY_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class DemoOptions:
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
        """Returns whether the proof holds. Raises StoreError if the bank cannot be read."""
        self.screen.print_line("The proof, on one snapshot:")
        unknown = sum(each.outcome == UNKNOWN for each in results)
        resolved = resolve_unknown(self.cluster, results, RESOLVE_TIMEOUT_S)
        last = max((each.transfer.number for each in results), default=0)
        snapshot = self._read(last)
        invariants = verification.check_invariants(snapshot, self.options.accounts, resolved, unknown)
        self.screen.verify(invariants)
        return all(invariant.holds for invariant in invariants)

    def _run(self, traffic: LoadGenerator, poller: StatusPoller, meter: ThroughputMeter) -> None:
        seen = 0
        kills = self.options.kills
        while (now := time.monotonic()) < meter.started_at + self.options.seconds:
            fresh = traffic.results[seen:]
            seen += len(fresh)
            meter.add(fresh)
            meter.advance_to(now)
            if kills and now >= meter.started_at + self.options.seconds * KILL_AT:
                kills = not self._kill(now - meter.started_at)
            self._detect_restart(now - meter.started_at)
            self.screen.draw(meter, poller.lines(), self.options.seconds)
            time.sleep(REFRESH_INTERVAL_S)
        meter.add(traffic.results[seen:])

    def _kill(self, at_s: float) -> bool:
        """Tries to kill a node. Returns False if the caller should try again."""
        try:
            found = victim.find(self.data_dir, self.cluster.status(timeout=2.0))
            self.killed_at = time.monotonic()
            found.kill()
        except (victim.NoVictim, StoreError) as error:
            if at_s < self.options.seconds * KILL_BY:
                return False
            self.screen.add_event(at_s, f"no node was killed: {error}")
            return True
        self._killed = found
        self.screen.killed_s = at_s
        self.screen.add_event(at_s, f"kill -9 of n{found.node}, process {found.pid}, which led {found.leads} groups")
        return True

    def _detect_restart(self, at_s: float) -> None:
        if self._killed is None or self._has_restarted:
            return
        pid = victim.pid_of(self.data_dir, self._killed.node)
        if pid not in (0, self._killed.pid):
            self._has_restarted = True
            self.screen.add_event(at_s, f"`up` has started n{self._killed.node} again, as process {pid}")

    def _read(self, last: int) -> verification.BankSnapshot:
        """Reads the bank with retries, because some groups may still lack a leader."""
        deadline = time.monotonic() + VERIFY_TIMEOUT_S
        while True:
            try:
                return verification.read(self.cluster, self.options.accounts, last)
            except StoreError as error:
                if not error.info.retryable or time.monotonic() > deadline:
                    raise
                time.sleep(0.5)
