"""Runs a cluster of real node processes, which tests can kill and stop.

Each node is `python -m nodes serve --config FILE`. It dies with this process and logs to `DIRECTORY/nodes/nK/log`. A
thread restarts dead nodes after `restart_s`. It records exits that no test caused in `crashes`, which must stay empty.
After `mark_removed`, a node may exit with EXIT_NOT_A_MEMBER and stays down.

*Invariant*: signals go only to processes that were started here, by pid.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from monitoring.server.moving.access import mover_statement
from nodes.constants import Constants
from nodes.gateway.failures.errors import GatewayCause
from nodes.runtime.node import EXIT_NOT_A_MEMBER
from tests.support import logs, worker_coverage
from tests.support.processes import die_with_parent, is_alive, is_stopped
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from txstore.client import Cluster
from txstore.client.blocking import Transaction
from txstore.config.authority import Subject
from txstore.config.data_dir import DataDir, Topology
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.namespaces import BUILT_IN
from txstore.protocol.requests import DEFAULT_DATABASE, Request
from txstore.protocol.roles import FIRST_USER, SET_ROLES, system_statement

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
REQUEST_S = 60.0
STATUS_S = 30.0  # callers also ask nodes that are down, and then try again
STAYS_DOWN_S = 1.0  # longer than under `up`, or the quick return of a single node could hide a failover that is slow
# A busy machine may stall a node for longer than the default, and the election would abort a test's transactions.
# A killed leader is still replaced at once, because its connections break.
LONG_ELECTION_TIMEOUT = {"election_timeout_ms": 5_000}
DEFAULT_ELECTION_TIMEOUT = {"election_timeout_ms": Constants().election_timeout_ms}
NO_REBALANCING = {"rebalance_after_ms": 3_600_000}
# One statement for each kind. Tables go first, because a function that their indexes rely on cannot be dropped.
_DROP_STATEMENTS = """SELECT format('DROP %s IF EXISTS %s CASCADE', keyword, string_agg(name, ', ')) FROM (
    SELECT coalesce((SELECT 'materialized view' FROM pg_class WHERE oid = id AND relkind = 'm'),
        replace(kind, 'aggregate', 'routine')) AS keyword,
    CASE WHEN kind IN ('schema', 'extension') THEN quote_ident(word) ELSE format('%I.%I', schema, word) END
    || concat((SELECT '(' || oidvectortypes(proargtypes) || ')' FROM pg_proc WHERE oid = id)) AS name
    FROM pg_catalog.txstore_objects WHERE kind NOT IN ('index', 'foreign key', 'trigger')
    AND word !~ '^txstore_(tables|system_state)$' AND schema !~ '^pg_temp') AS objects
    GROUP BY keyword ORDER BY keyword NOT IN ('table', 'materialized view'), keyword = 'sequence', keyword"""
_ROLE_NAMES = f"SELECT string_agg(quote_ident(rolname), ', ') FROM pg_roles WHERE oid >= {FIRST_USER}"


class NotReady(AssertionError):
    """The cluster did not reach the expected state in time."""


_port_numbers = itertools.count(97 * os.getpid())  # separate runs on one machine begin at different ports


def free_ports(count: int) -> list[int]:
    """Returns distinct ports that are free right now, below the range for outgoing connections.

    Processes that run tests in parallel choose from different ports, because a port is free until its server starts.
    Only every third port is given out, because the nodes of `up` take three in a row.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first_outgoing = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    candidates = range(10_000 + 3 * worker, max(first_outgoing, 11_000) - 2, 3 * workers)
    ports: list[int] = []
    while len(ports) < count:
        port = candidates[next(_port_numbers) % len(candidates)]
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            if port not in ports:
                ports.append(port)
    return ports


class LocalCluster:
    """Runs `nodes` processes with `shards` user shards and `replicas` replicas per group.

    `directory` becomes a data directory like that of `up`, so a web server can use it. `constants` overrides
    nodes/constants.py. `nodes/` is imported from the folder `code`. `wrapper` is a command prefix that must exec the
    node, so that the pid stays the same. If `restart_s` is None, dead nodes stay down.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        shards: int = 6,
        replicas: int = 3,
        *,
        restart_s: float | None = STAYS_DOWN_S,
        code: Path = ROOT,
        wrapper: Sequence[str] = (),
        constants: Mapping[str, int] | None = None,
    ) -> None:
        self.directory = directory
        self.shards = shards
        self.replicas = replicas
        self.restart_s = restart_s
        self.code = code
        self.wrapper = tuple(wrapper)
        self.node_ids = list(range(1, nodes + 1))
        self.addresses = dict(zip(self.node_ids, (f"{HOST}:{port}" for port in free_ports(nodes)), strict=True))
        data_dir = DataDir(directory)
        if constants:
            directory.mkdir(parents=True, exist_ok=True)
            data_dir.topology_file.write_text(Topology(nodes, shards, replicas).as_toml())
            data_dir.constants_file.write_text("".join(f"{name} = {value}\n" for name, value in constants.items()))
        data_dir.create(Topology(nodes, shards, replicas), self.addresses)
        self.secret = data_dir.cluster_secret().encode()
        self.operator_secret = data_dir.operator_secret_file
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.crashes: list[str] = []
        self.is_dirty = False  # a test has sent a signal, or has changed the members or the credentials
        self._signalled: set[int] = set()
        self._removed: set[int] = set()
        self._lock = threading.RLock()
        self._stopping = threading.Event()
        self._stopped = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name="restarts", daemon=True)
        logs.show_on_failure(directory, lambda: not self._stopped.is_set())

    def data_dir(self, node: int) -> Path:
        return self.directory / "nodes" / f"n{node}"

    # -- processes
    def wrapper_of(self, node: int) -> Sequence[str]:
        """Returns the command prefix for this node."""
        return self.wrapper

    def start(self, node: int) -> None:
        """Starts one node without waiting for it."""
        with self._lock:
            command = [*die_with_parent(), *self.wrapper_of(node), sys.executable, "-m", "nodes"]
            command += ["serve", "--config", str(self.data_dir(node) / "config.toml")]
            with (self.data_dir(node) / "log").open("ab") as log:
                environment = {**os.environ, "PYTHONPATH": str(self.code)}
                self.processes[node] = subprocess.Popen(
                    command, cwd=self.code, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            (self.data_dir(node) / "pid").write_text(f"{self.processes[node].pid}\n")

    def start_all(self) -> None:
        for node in self.node_ids:
            self.start(node)
        self._watcher.start()

    def join(self, node: int) -> None:
        """Starts a new node, which asks to join."""
        self.is_dirty = True
        address = f"{HOST}:{free_ports(1)[0]}"
        DataDir(self.directory).create_joining(node, address)
        self.addresses[node] = address
        self.node_ids.append(node)
        self.start(node)

    def add_nodes(self, *nodes: int) -> None:
        """Starts new nodes, and admits them."""
        with self.operator() as operator:
            for node in nodes:
                self.join(node)
            eventually(lambda: {each[0] for each in operator.status()["waiting"]} >= set(nodes), operator.status)
            for node in nodes:
                operator.add_node(node)

    def mark_removed(self, node: int) -> None:
        """Marks a node that is being removed, so that it may exit or stay down."""
        self._removed.add(node)
        self.node_ids.remove(node)
        self.addresses.pop(node)

    def wait_exit(self, node: int, timeout: float = TIMEOUT_S) -> int:
        """Returns the node's exit status. Raises NotReady if it is still running after `timeout`."""
        try:
            return self.processes[node].wait(timeout)
        except subprocess.TimeoutExpired as error:
            raise NotReady(f"n{node} is still running after {timeout} s; see {self.data_dir(node)}/log") from error

    def kill(self, *nodes: int) -> None:
        """Sends SIGKILL to these nodes at once, and waits until they have ended."""
        for process in [self._signal(node, signal.SIGKILL) for node in nodes]:
            process.wait(TIMEOUT_S)

    def stop(self, node: int) -> int:
        """Sends SIGTERM, and returns the node's exit status."""
        return self._signal(node, signal.SIGTERM).wait(TIMEOUT_S)

    def _signal(self, node: int, number: signal.Signals) -> subprocess.Popen[bytes]:
        self.is_dirty = True
        with self._lock:
            process = self.processes[node]
            self._signalled.add(process.pid)
            process.send_signal(number)
        return process

    def pause(self, node: int) -> None:
        """Sends SIGSTOP and waits until the kernel has stopped the process."""
        process = self.processes[node]
        process.send_signal(signal.SIGSTOP)
        self.is_dirty = True
        eventually(lambda: is_stopped(process.pid) or not is_alive(process.pid))

    def resume(self, node: int) -> None:
        self.processes[node].send_signal(signal.SIGCONT)

    def pause_for(self, node: int, seconds: float) -> None:
        """Stops the node for `seconds`, and blocks until then."""
        self.pause(node)
        time.sleep(seconds)
        self.resume(node)

    def manage(self, *arguments: str) -> str:
        """Runs `manage.py cluster` on this cluster, and returns what it printed."""
        self.is_dirty = True
        command = [sys.executable, str(ROOT / "manage.py"), "cluster", *arguments]
        return subprocess.check_output(command, env={**os.environ, "TXSTORE_HOME": str(self.directory)}, text=True)

    def application(self, name: str, *rights: str) -> str:
        """Returns a new credential of an application, without recording it."""
        return DataDir(self.directory).authority().issue(Subject(CredentialRole.APPLICATION, name, rights=rights))

    def alive(self, node: int) -> bool:
        return self.processes[node].poll() is None

    def terminate(self) -> None:
        """Sends SIGTERM to all nodes, and SIGKILL after TIMEOUT_S. Each must exit with 0, or by the signal if it has
        only just started."""
        with self._lock:
            self._stopping.set()
        running = {node for node in self.processes if self.alive(node)}
        for node in running:
            worker_coverage.save(self.processes[node].pid)
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.terminate()
        deadline = time.monotonic() + TIMEOUT_S
        for node, process in self.processes.items():
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.crashes.append(f"n{node} did not end after SIGTERM")
                process.kill()
                process.wait()
            if node in running and process.returncode not in self._allowed_exits(node):
                self.crashes.append(
                    f"n{node} ended with {process.returncode} after SIGTERM; see {self.data_dir(node)}/log"
                )
        self._stopped.set()

    def _allowed_exits(self, node: int) -> tuple[int, ...]:
        """Returns the acceptable exit statuses after SIGTERM."""
        clean = (0, -signal.SIGTERM, -signal.SIGKILL)
        return (*clean, EXIT_NOT_A_MEMBER) if node in self._removed else clean

    def _watch(self) -> None:
        """Restarts dead nodes and records unexpected exits. It ends last, because a node dies with the thread that
        started it."""
        died: dict[int, float] = {}  # process id -> when it was found dead
        while not self._stopping.wait(0.02):
            for node, process in list(self.processes.items()):
                if process.poll() is None:
                    continue
                if process.pid not in died:
                    died[process.pid] = time.monotonic()
                    self._check_exit(node, process)
                elif node in self._removed or self.restart_s is None:
                    continue
                elif time.monotonic() - died[process.pid] >= self.restart_s:
                    del died[process.pid]
                    self._restart(node)
        self._stopped.wait()

    def _restart(self, node: int) -> None:
        with self._lock:
            if not self._stopping.is_set():
                self.start(node)

    def _check_exit(self, node: int, process: subprocess.Popen[bytes]) -> None:
        may_exit = node in self._removed and process.returncode == EXIT_NOT_A_MEMBER
        if process.pid not in self._signalled and not may_exit:
            self.crashes.append(f"n{node} ended by itself with {process.returncode}; see {self.data_dir(node)}/log")

    def ignore_failed_starts(self, node: int) -> None:
        """Forgets the node's exits with status 74. Call it once the node runs again, because the last exit may be
        recorded after its cause is gone."""
        refused = f"n{node} ended by itself with 74"
        self.crashes = [message for message in self.crashes if not message.startswith(refused)]

    # -- clients and status
    def endpoints(self) -> str:
        return ",".join(self.addresses.values())

    def client(self, *nodes: int, timeout: float = REQUEST_S) -> Cluster:
        """Connects to the given nodes, or to all."""
        chosen = [self.addresses[node] for node in nodes] if nodes else list(self.addresses.values())
        return Cluster.connect(",".join(chosen), secret=self.secret, timeout=timeout, discover=not nodes)

    def operator(self, *nodes: int) -> Cluster:
        """Connects like `client`, with the operator credential."""
        chosen = [self.addresses[node] for node in nodes or self.addresses]
        return Cluster.connect(",".join(chosen), secret=self.operator_secret, timeout=REQUEST_S, discover=not nodes)

    def node_status(self, node: int) -> dict[str, Any]:
        """Returns one node's own status."""
        with self.client(node, timeout=STATUS_S) as client:
            return client.status(wide=False)

    def status(self) -> dict[str, Any]:
        with self.client(timeout=STATUS_S) as client:
            return client.status(wide=True)

    def complete_status(self) -> dict[str, Any]:
        """Waits for a status that has every node that is neither dead nor paused. `status` leaves out slow ones."""

        def is_complete(status: dict[str, Any]) -> bool:
            running = {node for node in self.node_ids if self.alive(node) and not is_stopped(self.processes[node].pid)}
            return running <= {each["node"] for each in status["nodes"] if each["up"]}

        return eventually(lambda: is_complete(status := self.status()) and status, "a running node does not answer")

    def leader_of(self, group: str) -> int:
        """Returns the node that leads `group`, or raises NotReady."""
        leader = next((each["leader"] for each in self.complete_status()["groups"] if each["group"] == group), None)
        if not leader:
            raise NotReady(f"{group} has no leader")
        return node_id_of(leader)

    def wait_ready(self, timeout: float = TIMEOUT_S, *, caught_up: bool = False) -> None:
        """Waits until every node answers and every group has a leader. Raises NotReady after `timeout` seconds.

        With `caught_up`, every replica must also apply what was chosen when the wait began. Waiting for a lag of zero
        would not work, because writes continue.
        """
        deadline = time.monotonic() + timeout
        targets: dict[str, int] = {}
        while reason := self._not_ready_reason(caught_up, targets):
            if time.monotonic() > deadline:
                raise NotReady(f"not ready after {timeout} s: {reason}; logs are below {self.directory}/nodes")
            time.sleep(0.05)

    def stabilize(self) -> None:
        """Waits until all replicas have caught up, and gives each group to its preferred leader. Otherwise that node
        would take the group seconds later, which aborts the open transactions of a test."""
        self.wait_ready(caught_up=True)
        with self.operator() as operator:
            for group in operator.status()["groups"]:
                if group["leader"] != group["members"][0]:
                    operator.transfer_leader(group["group"], group["members"][0])

    def split(self, *shards: str) -> None:
        """Splits these shards in turn, and waits until each node routes to their children."""

        def knows(node: int, shard: str) -> bool:
            with self.client(node) as client:
                return shard not in [each.name for each in client.shards()]

        self.is_dirty = True
        with self.operator() as operator:
            for shard in shards:
                operator.split_shard(shard)
                for node in self.node_ids:
                    eventually(partial(knows, node, shard))
                eventually(lambda: all(each.ended_ms for each in operator.placement().moves))

    def wait_unlocked(self) -> None:
        """Waits for the locks of ended transactions, because a rollback is answered before the shards release them.

        It fails if a transaction is still open, whose locks only the idle timeout would release.
        """
        with self.operator() as operator:
            expired = self.complete_status()["aborts"].get(GatewayCause.IDLE, 0)
            eventually(lambda: not from_all_nodes(operator.running).locks)
            assert self.complete_status()["aborts"].get(GatewayCause.IDLE, 0) == expired, "a transaction was left open"

    def clear(self) -> None:
        """Deletes what tests have left: transactions, tables, roles, Django's database, its logs and Celery's tasks."""
        with self.operator() as operator:
            for each in from_all_nodes(operator.running).running:
                operator.cancel(each.id)
            drop_everything(operator)
            # The next file's roles get the same ids, and would inherit the grants on the schema public.
            if operator.roles_version().version and (roles := operator.execute(_ROLE_NAMES).rows[0][0]):
                operator.execute(f"DROP OWNED BY {roles}")
            operator.execute("DROP TABLE IF EXISTS txstore_system_state")
            operator.execute("DROP TABLE IF EXISTS txstore_system_log")
            operator.execute(system_statement(SET_ROLES, (operator.roles_version().version, [])))
        database = DataDir(self.directory).database_file.name
        for pattern in (f"{database}*", "logs/*", "broker/queue/*"):
            for file in self.directory.glob(pattern):
                file.unlink()

    def _not_ready_reason(self, caught_up: bool, targets: dict[str, int]) -> str:
        """Returns why the cluster is not ready, or ""."""
        dead = [f"n{node}" for node in self.node_ids if node not in self.processes or not self.alive(node)]
        if dead:
            return f"{', '.join(dead)} not running"
        try:
            status = self.status()
        except (StoreError, OSError) as error:
            return str(error)
        if down := set(self.node_ids) - {node["node"] for node in status["nodes"] if node["up"]}:
            return f"no answer from the nodes {sorted(down)}"
        return not_ready_reason(status, self.shards, self.replicas if caught_up else 0, targets)


@contextlib.contextmanager
def serving[ClusterT: LocalCluster](cluster: ClusterT) -> Iterator[ClusterT]:
    """Starts the cluster and waits until it is ready. At the end, it asserts that no node exited unexpectedly."""
    try:
        cluster.start_all()
        cluster.stabilize()
        yield cluster
    finally:
        cluster.terminate()
    assert not cluster.crashes, cluster.crashes
    shutil.rmtree(cluster.directory, ignore_errors=True)


def running_cluster(
    directory: Path, constants: Mapping[str, int] | None = None, **options: Any
) -> contextlib.AbstractContextManager[LocalCluster]:
    """Creates a LocalCluster with these options and LONG_ELECTION_TIMEOUT, and runs it like `serving`."""
    return serving(LocalCluster(directory, constants={**LONG_ELECTION_TIMEOUT, **(constants or {})}, **options))


def begin_in(client: Cluster, commit_group: str, timeout: float = REQUEST_S) -> Transaction:
    """Begins a transaction with this commit group. The client's gateway must not lead another coordinator group."""

    def begin() -> Transaction | None:
        txn = client.transaction(timeout=timeout)
        txn.begin()
        if ids.commit_group_of(ids.from_text(txn.id)) == commit_group:
            return txn
        txn.rollback()
        return None

    return eventually(begin)


def drop_everything(client: Cluster) -> None:
    """Drops all tables, views, types, sequences, schemas and databases."""
    for name in [each.name for each in client.databases() if each.name not in BUILT_IN]:
        # A move may have left the database restricted.
        client.submit(Request([mover_statement(DEFAULT_DATABASE, f'DROP DATABASE "{name}"')], round(REQUEST_S * 1000)))
    if drops := [(sql, []) for (sql,) in client.execute(_DROP_STATEMENTS).rows]:
        client.execute_many(drops)


def keep_on_failure(directory: Path, run: Callable[[], int]) -> int:
    """Returns the exit status of `run`, and deletes the directory if it is 0."""
    failed = 1
    try:
        failed = run()
    finally:
        if failed:
            print(f"the data and logs of this run are kept in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return failed


def not_ready_reason(status: dict[str, Any], shards: int, replicas: int, targets: dict[str, int]) -> str:
    """Describes a missing leader, or a group with fewer than `replicas` replicas at its target slot. Returns "" if
    there is neither. Groups that are missing from `targets` get their current chosen slot."""
    groups = {entry["group"]: entry for entry in status["groups"]}
    leaderless = [name for name, entry in groups.items() if not entry["leader"]]
    if sum(name.startswith("s") for name in groups) <= shards or "c1" not in groups:
        return f"there are only the groups {list(groups)}"
    if leaderless:
        return f"no leader of {', '.join(leaderless)}"
    for name, entry in groups.items():
        target = targets.setdefault(name, max(replica["chosen_slot"] for replica in entry["replicas"]))
        present = [replica for replica in entry["replicas"] if replica["applied_slot"] >= target]
        if replicas and len(present) < replicas:
            return f"{name} has {len(present)} of {replicas} replicas that keep up"
    return ""


def node_id_of(node: int | str) -> int:
    """Converts `n2` or 2 to 2."""
    return int(str(node).removeprefix("n"))
