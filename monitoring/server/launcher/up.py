"""Defines what `make up` starts: the nodes, the web server, the SQL server, the archiver, a Celery worker and beat.

If a cluster runs on several machines, each of them is a *host* (docs/architecture/cluster.md#hosts), and also runs an
agent.

This module reads the options from the environment, and refuses wrong ones before anything is changed. supervisor.py
then runs the programs, and management/commands/up.py puts the two together.

*Invariants*: only one `up` runs on a data directory, because it locks `up.pid`. A data directory keeps the `Topology`
that it was created with. Every program listens on 127.0.0.1, unless the data directory is that of a host.
"""

import fcntl
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from http.client import HTTPException
from typing import TextIO
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import msgspec

from monitoring.server.launcher.progress import ProgressDisplay
from monitoring.server.launcher.supervisor import Program, ProgramState
from nodes.constants import read_constants
from nodes.hangs import STALLING_S, Patience
from txstore.config import environment as secret_files
from txstore.config import shared_settings, tls
from txstore.config.data_dir import (
    MANAGE,
    DataDir,
    DataDirError,
    Host,
    Topology,
    python_path_variables,
    with_port,
)
from txstore.config.environment import BACKUPS_OFF, SQL_PORT
from txstore.protocol.ids import MAX_NODE
from txstore.protocol.placement import MAX_INITIAL_SHARDS, MAX_REPLICAS

ENGINES = ("sqlite",)
MAX_PORT = 65_535
FIRST_NODE_PORT = 7101
NODE_RESTART_S = 0.1  # the default is short, because the service waits this long if a majority of the nodes has died
NODE_BACKOFF_S = 1.0  # the delay grows to this if a node keeps dying
METRICS_PORT_OFFSET = 2000  # by default, a node's metrics port is this far above its own port
# After an `up` is killed, the kernel needs a moment to release its ports.
PORT_GRACE_S = 1.0
MAX_BACKOFF_S = 30.0
BACKGROUND_PROGRAMS = ("archiver", "worker", "beat")  # no transaction needs them
# The others work around a silent node within seconds, so it gets much time for a long step.
NODE_PATIENCE = Patience(computing_s=30.0, waiting_s=30.0)
SERVER_PATIENCE = Patience(computing_s=8.0, waiting_s=8.0, stalling_s=STALLING_S)  # an event loop waits for nothing
SERVICE_PATIENCE = Patience(computing_s=8.0, waiting_s=120.0, stalling_s=STALLING_S)  # they wait for store or broker
# The steps of the archiver grow with the number of commits, so a long one is no sign of a fault.
ARCHIVER_PATIENCE = Patience(computing_s=8.0, waiting_s=120.0)
EXIT_NOT_A_MEMBER = 3  # the exit status of a node that was removed from its cluster, or is unknown to it
# These variables point a separately started program to its cluster. `up` starts its own cluster and refuses them.
STANDALONE_VARIABLES = ("TXSTORE_NODES_AT", "TXSTORE_SECRETS")
CERTIFICATE_FILES = (*tls.VARIABLES[tls.Server.WEB], *tls.VARIABLES[tls.Server.SQL])
# Maps the port fields of `Host` to their variables.
HOST_PORTS = {f"{name}_port": f"TXSTORE_{name.upper()}_PORT" for name in ("agent", "node", "web", "sql")}


class NotAMember(Exception):
    """This host's node was removed from its cluster, or has lost its data."""


class CannotStart(Exception):
    """A program that the cluster needs has failed at each of its starts."""


@dataclass(frozen=True)
class UpOptions:
    """Holds the options of `up` from the environment.

    `node_port` and `metrics_port` are those of the first node, and the others follow; a `metrics_port` of 0 means none.
    With `restart_s` None, a node that exits stays down. `host` is None for a cluster on one machine.
    """

    topology: Topology
    web_port: int
    node_port: int
    restart_s: float | None
    metrics_port: int = FIRST_NODE_PORT + METRICS_PORT_OFFSET
    sql_port: int = SQL_PORT
    host: Host | None = None

    @property
    def web_url(self) -> str:
        return self.host.web_url if self.host else f"http://127.0.0.1:{self.web_port}"

    @property
    def loopback(self) -> str:
        return "::1" if self.host and ":" in self.host.listen else "127.0.0.1"

    @property
    def local_nodes(self) -> int:
        """Returns the number of nodes on this machine, without those that joined a one-machine cluster later."""
        return self.host.nodes if self.host else self.topology.nodes

    def addresses(self) -> dict[int, str]:
        """Returns the `host:port` of each initial node of a cluster on one machine."""
        return {node: f"127.0.0.1:{self.node_port + node - 1}" for node in range(1, self.topology.nodes + 1)}


def options_from(environment: Mapping[str, str], data_dir: DataDir) -> UpOptions:
    """Reads and validates the variables. Raises DataDirError.

    An unset count comes from the data directory, or is the default for a new data directory.
    """
    for name in STANDALONE_VARIABLES:
        if environment.get(name):
            message = f"{name} is for programs that are started one by one; up starts its own nodes: unset it."
            raise DataDirError(message)
    _check_constants(data_dir)
    if host := data_dir.host():
        if not data_dir.exists():
            raise DataDirError(f"The setup of this host was interrupted: repeat `{MANAGE} init` or `join`.")
        return _host_options(environment, host, data_dir.topology())
    stored = data_dir.topology() if data_dir.exists() else Topology()
    nodes = _integer(environment, "TXSTORE_NODES", stored.nodes, 1, MAX_NODE)
    topology = Topology(
        nodes=nodes,
        shards=_integer(environment, "TXSTORE_SHARDS", stored.shards, 1, MAX_INITIAL_SHARDS),
        replicas=_integer(environment, "TXSTORE_REPLICAS", stored.replicas, 1, MAX_REPLICAS),
        engine=environment.get("TXSTORE_ENGINE") or stored.engine,
    )
    _check_topology(topology, stored, data_dir)
    options = UpOptions(
        topology=topology,
        web_port=_integer(environment, "TXSTORE_WEB_PORT", 8000, 1, MAX_PORT),
        node_port=_integer(environment, "TXSTORE_NODE_PORT", FIRST_NODE_PORT, 1, MAX_PORT - nodes + 1),
        restart_s=_restart_s(environment),
    )
    options = replace(options, metrics_port=_metrics_port(environment, options))
    return replace(options, sql_port=_sql_port(environment, options))


def _host_options(environment: Mapping[str, str], host: Host, topology: Topology) -> UpOptions:
    """Returns the options of a host. The other hosts know its ports, so a variable that changes one is refused."""
    for field, variable in HOST_PORTS.items():
        port = getattr(host, field)
        if environment.get(variable, "") not in ("", str(port)):
            raise DataDirError(f"This host was set up with {variable}={port}, and its ports cannot change.")
    restart_s = _restart_s(environment)
    options = UpOptions(topology, host.web_port, host.node_port, restart_s, sql_port=host.sql_port, host=host)
    return replace(options, metrics_port=_metrics_port(environment, options))


def new_host(environment: Mapping[str, str], address: str, names: list[str], nodes: int, zone: str) -> Host:
    """Describes this machine as the host of n1. Raises DataDirError if a name or a port cannot be used."""
    ports = {
        field: _integer(environment, name, getattr(Host, field), 1, MAX_PORT) for field, name in HOST_PORTS.items()
    }
    if len(set(ports.values())) < len(ports):
        raise DataDirError(f"{', '.join(HOST_PORTS.values())} must all differ.")
    host = Host(1, address, names, nodes=nodes, zone=zone, **ports)
    # The further nodes take the ports after that of the first.
    if any(port > MAX_PORT or port in ports.values() for port in list(host.node_ports.values())[1:]):
        raise DataDirError(f"{nodes} nodes need as many unused ports from TXSTORE_NODE_PORT={host.node_port} on.")
    check_ports(_host_options(environment, host, Topology(nodes=1)))
    return host


def topology_of_hosts(environment: Mapping[str, str]) -> Topology:
    """Returns the topology of a new cluster on several hosts.

    It begins with one node, and the hosts that join get the other replicas.
    """
    shards = _integer(environment, "TXSTORE_SHARDS", Topology.shards, 1, MAX_INITIAL_SHARDS)
    return Topology(1, shards, _integer(environment, "TXSTORE_REPLICAS", Topology.replicas, 1, MAX_REPLICAS))


def _sql_port(environment: Mapping[str, str], options: UpOptions) -> int:
    """Returns the port of the SQL server.

    The default is the first free one from SQL_PORT on, because a machine's second PostgreSQL usually has that port.
    """
    base_ports = filter(None, (options.node_port, options.metrics_port))
    reserved = {options.web_port, *(first + node for first in base_ports for node in range(options.topology.nodes))}
    if not environment.get("TXSTORE_SQL_PORT"):
        return next(port for port in range(SQL_PORT, MAX_PORT) if port not in reserved and is_free(port))
    if (port := _integer(environment, "TXSTORE_SQL_PORT", SQL_PORT, 1, MAX_PORT)) in reserved:
        raise DataDirError(f"Port {port} is configured twice: it is TXSTORE_SQL_PORT, and the cluster uses it too.")
    return port


def _metrics_port(environment: Mapping[str, str], options: UpOptions) -> int:
    """Returns the metrics port of n1, or 0 for none. A default that does not fit beside the other ports becomes 0."""
    nodes = options.local_nodes
    # Each node's metrics port follows from its number, so there must be room up to the highest number.
    highest = MAX_PORT - MAX_NODE
    default = options.node_port + METRICS_PORT_OFFSET
    port = _integer(environment, "TXSTORE_METRICS_PORT", default if default <= highest else 0, 0, highest)
    overlaps_nodes = abs(port - options.node_port) < nodes
    overlaps_web = port <= options.web_port < port + nodes
    if not port or not (overlaps_nodes or overlaps_web):
        return port
    if environment.get("TXSTORE_METRICS_PORT"):
        message = f"TXSTORE_METRICS_PORT needs {nodes} ports from {port} on, but the cluster uses one of them."
        raise DataDirError(message)
    return 0


def _integer(environment: Mapping[str, str], name: str, default: int, low: int, high: int) -> int:
    """Returns the variable as a number from `low` to `high`, or raises DataDirError."""
    text = environment.get(name) or str(default)
    if not text.isascii() or not text.isdecimal() or not low <= int(text) <= high:
        raise DataDirError(f"{name} is a whole number from {low} to {high}, not {text!r}.")
    return int(text)


def _restart_s(environment: Mapping[str, str]) -> float | None:
    """Parses TXSTORE_RESTART_S. "never" gives None."""
    text = environment.get("TXSTORE_RESTART_S") or str(NODE_RESTART_S)
    if text == "never":
        return None
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= 3600:
        raise DataDirError(f"TXSTORE_RESTART_S is a number of seconds from 0 to 3600, or never, not {text!r}.")
    return seconds


def _check_topology(topology: Topology, stored: Topology, data_dir: DataDir) -> None:
    """Raises DataDirError if the requested topology is impossible, or differs from that of the data directory."""
    if topology.engine not in ENGINES:
        raise DataDirError(f"TXSTORE_ENGINE is one of: {', '.join(ENGINES)}; not {topology.engine!r}.")
    if data_dir.exists():
        for field in fields(Topology):
            requested = getattr(topology, field.name)
            actual = getattr(stored, field.name)
            if requested != actual:
                variable = f"TXSTORE_{field.name.upper()}"
                message = f"{variable} is {requested}, but the data directory {data_dir.path} was made with {actual}."
                raise DataDirError(message)
    if topology.replicas > topology.nodes:
        raise DataDirError(
            f"TXSTORE_REPLICAS is {topology.replicas}, but there are only {topology.nodes} nodes (TXSTORE_NODES)"
            " and no node holds two replicas of a group."
        )


def _check_constants(data_dir: DataDir) -> None:
    """Raises DataDirError if constants.toml is not valid.

    The nodes would refuse a wrong constant at each of their starts, and say so only in their logs.
    """
    try:
        if data_dir.constants_file.exists():
            read_constants(tomllib.loads(data_dir.constants_file.read_text()))
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise DataDirError(f"{data_dir.constants_file}: {error}. Nothing was started: correct this file.") from error


def check_ports(options: UpOptions) -> None:
    """Raises DataDirError if a port is taken or is configured twice."""
    assigned = {
        options.node_port + index: f"TXSTORE_NODE_PORT, node n{index + 1}" for index in range(options.topology.nodes)
    }
    if options.web_port in assigned:
        message = f"Port {options.web_port} is configured twice: TXSTORE_WEB_PORT and {assigned[options.web_port]}."
        raise DataDirError(message)
    deadline = time.monotonic() + PORT_GRACE_S
    ports = {options.web_port: "TXSTORE_WEB_PORT", options.sql_port: "TXSTORE_SQL_PORT", **assigned}
    if options.host:
        ports = {getattr(options.host, field): variable for field, variable in HOST_PORTS.items()}
        ports |= dict.fromkeys(options.host.node_ports.values(), HOST_PORTS["node_port"])
    for port, variable in ports.items():
        while not is_free(port):
            if time.monotonic() > deadline:
                raise DataDirError(f"Port {port} of 127.0.0.1 is taken by another program ({variable}).")
            time.sleep(0.05)


def is_free(port: int) -> bool:
    """Returns whether the port is free on 127.0.0.1. Raises DataDirError if this user may not open it."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except PermissionError as error:
            raise DataDirError(f"Port {port} may not be opened by this user.") from error
        except OSError:
            return False
        return True


def install_postgres() -> None:
    """Installs the nodes' PostgreSQL if it is missing. Raises DataDirError if that fails, or if it does not start."""
    command = [sys.executable, "-m", "nodes", "install-postgres"]
    environment = {**os.environ, **python_path_variables(os.environ)}
    result = subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True)
    if result.returncode:
        reason = result.stderr.strip() or f"`{' '.join(command)}` ended with {result.returncode}"
        raise DataDirError(f"{reason.removesuffix('.')}.")


def lock(data_dir: DataDir) -> TextIO:
    """Locks the data directory for this process. The lock lasts while the returned file is open."""
    data_dir.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = data_dir.pid_file.open("a+")
    _take_lock(data_dir, file)
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file


def check_not_running(data_dir: DataDir) -> None:
    """Raises DataDirError, naming the pid, if another `up` runs on the data directory."""
    if data_dir.pid_file.exists():
        with data_dir.pid_file.open("r+") as file:
            _take_lock(data_dir, file)


def _take_lock(data_dir: DataDir, file: TextIO) -> None:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.seek(0)
        raise DataDirError(f"txstore already runs on {data_dir.path}, as process {file.read().strip()}.") from error


def programs(data_dir: DataDir, options: UpOptions, with_celery: bool = True) -> list[Program]:
    """Returns all programs of the cluster, starting with the nodes that have not been removed."""
    nodes = data_dir.host_nodes() if options.host else [*data_dir.initial_nodes(), *data_dir.joining_nodes()]
    return [*(_node(data_dir, number, options.restart_s) for number in nodes), *_services(data_dir, with_celery)]


def _node(data_dir: DataDir, number: int, restart_s: float | None) -> Program:
    """Returns the program of one node. It stays down once it is no member."""
    command = [sys.executable, "-m", "nodes", "serve", "--config", str(data_dir.node_config(number))]
    log = data_dir.node_folder(number) / "log"
    pid_file = data_dir.node_pid_file(number)
    lock_file = data_dir.node_lock_file(number)
    restart_s_max = max(restart_s or 0.0, NODE_BACKOFF_S)
    program = Program(f"n{number}", command, log, pid_file, restart_s, restart_s_max, EXIT_NOT_A_MEMBER, lock_file)
    return replace(program, patience=NODE_PATIENCE)


def _services(data_dir: DataDir, with_celery: bool) -> list[Program]:
    """Returns the programs besides the nodes."""
    celery = [sys.executable, "-m", "celery", "--app", "txstore.celery"]
    commands = {
        "web": [sys.executable, "-m", "txstore.server.web"],
        "sql": [sys.executable, "-m", "txstore.server.pgwire"],
    }
    patience = dict.fromkeys(commands, SERVER_PATIENCE) | {"archiver": ARCHIVER_PATIENCE}
    if host := data_dir.host():
        commands = {name: [*command, "--address", host.listen] for name, command in commands.items()}
        commands["agent"] = [sys.executable, "-m", "monitoring.server.agent"]
    if os.environ.get("TXSTORE_BACKUPS") != BACKUPS_OFF:
        commands["archiver"] = [sys.executable, "-m", "txstore.server.backups"]
    if with_celery:
        # The pool uses threads, because a pool of processes would outlive a killed worker.
        # It has eight, because during an outage several health checks and notifications each block one for seconds.
        pool = ["--pool=threads", "--concurrency=8", "--without-gossip", "--without-mingle"]
        commands |= {"worker": [*celery, "worker", *pool], "beat": [*celery, "beat", "--pidfile="]}
    return [
        Program(
            name,
            command,
            data_dir.log_file(name),
            restart_s=1.0,
            restart_s_max=MAX_BACKOFF_S,
            patience=patience.get(name, SERVICE_PATIENCE),
        )
        for name, command in commands.items()
    ]


def environment_for(data_dir: DataDir, options: UpOptions, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the programs' environment: the caller's, plus this data directory and the servers' ports.

    Paths of files are made absolute, because the programs run in the data directory.
    """
    files = {*(f"{name}_FILE" for name in secret_files.SECRET_VARIABLES), *CERTIFICATE_FILES, "TXSTORE_POSTGRES"}
    files &= inherited.keys()
    scheme = "https" if data_dir.host() or tls.own_files(tls.Server.WEB, inherited) else "http"
    return {
        "TXSTORE_SERVERS": f"{scheme}://127.0.0.1:{options.web_port},postgresql://127.0.0.1:{options.sql_port}",
        **shared_settings.with_absolute_paths(inherited),
        **{name: os.path.abspath(inherited[name]) for name in files if inherited[name]},
        **python_path_variables(inherited),
        "DJANGO_SETTINGS_MODULE": "txstore.settings",
        "PYTHONUNBUFFERED": "1",
        "TXSTORE_HOME": str(data_dir.path),
        "TXSTORE_SQL_PORT": str(options.sql_port),
        "TXSTORE_WEB_PORT": str(options.web_port),
    }


def not_ready_reason(
    web_port: int, timeout_s: float, context: ssl.SSLContext | None = None, address: str = "127.0.0.1"
) -> str:
    """Asks `/readyz`, and returns why the cluster cannot serve yet, or "" if it can."""
    url = f"{'https' if context else 'http'}://{with_port(address, web_port)}/readyz"
    try:
        with build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(url, timeout=timeout_s) as response:
            return "" if response.status == 200 else f"the web server answers {response.status}"
    except HTTPError as error:
        return _explain_readyz(error)
    except TimeoutError:  # the web server is up, but is waiting for the nodes
        return "the nodes are not connected yet"
    except OSError, HTTPException:
        return "the web server does not answer yet"


def sql_not_ready_reason(sql_port: int, address: str = "127.0.0.1") -> str:
    """Returns "" if the SQL server accepts connections, or else a reason."""
    try:
        socket.create_connection((address, sql_port), timeout=1).close()
    except OSError:
        return "the SQL server does not answer yet"
    return ""


def _explain_readyz(answer: HTTPError) -> str:
    """Explains a 503 from `/readyz`, which has a line for each check."""
    with answer, suppress(OSError, HTTPException):
        lines = answer.read()
        if b"fail\tsql" in lines:
            return "the SQL server does not answer yet"
        # The check `node_answers` passes, so the nodes are reachable, and the likely cause is an election.
        if b"ok\tnode_answers" in lines:
            return "not every group has a leader yet"
    return "the nodes are not connected yet"


def joining_reason(data_dir: DataDir, host: Host | None) -> str:
    """Returns what this host waits for while it is still becoming a member, or else ""."""
    if host is None or host in data_dir.hosts():
        return ""
    addresses = ", ".join(host.node_addresses.values())
    return f"joining as {host.node_names}; the other hosts must be able to reach {addresses}"


def check_is_member(host: Host | None, states: list[ProgramState]) -> None:
    """Raises NotAMember if all nodes of this host have left their cluster, so that its servers stop too."""
    names = [f"n{node}" for node in host.node_ports] if host else []
    if host and all(state.code == EXIT_NOT_A_MEMBER for state in states if state.name in names):
        raise NotAMember(
            f"{states[0].name} no longer belongs to the cluster, so this host has stopped; {states[0].log} says why."
            f" To use the host again, run `{MANAGE} reset`, and join with a new token."
        )


def check_started(host: Host | None, states: list[ProgramState], was_ready: bool) -> None:
    """Raises CannotStart if a program cannot start, unless ending would do more harm than going on.

    Replacing a node that has lost its disk needs a running cluster, so a minority of nodes may fail. Hosts share their
    settings, so a wrong one for backups or alerts must not take all of them out of service. `was_ready` says whether
    the cluster has served since `up` began.
    """
    dispensable = BACKGROUND_PROGRAMS if host else ()
    failed = [state.name for state in states if state.cannot_start and state.name not in dispensable]
    if was_ready:  # the nodes and servers did start, so what has ended them since are crashes
        failed = [name for name in failed if name in BACKGROUND_PROGRAMS]
    nodes = {state.name for state in states if re.fullmatch(r"n\d+", state.name)}
    # On one machine, a majority of the nodes must start. A host needs only one, because other hosts have nodes too.
    tolerated = len(nodes) - 1 if host else (len(nodes) - 1) // 2
    if failed and (not nodes.issuperset(failed) or len(failed) > tolerated):
        raise CannotStart(f"txstore has ended, because {', '.join(failed)} cannot start. The reason is printed above.")


class FirstBackup:
    """Delays the welcome until the local archive has a full backup, so that even the first mistake can be repaired.

    A large backup has taken its snapshot within WAIT_S, and a failing archiver must not hold up the start.
    """

    WAIT_S = 15.0

    def __init__(self, data_dir: DataDir, is_expected: bool) -> None:
        self._folder = data_dir.local_backups
        self._is_expected = is_expected
        self._deadline = 0.0

    def reason(self) -> str:
        """Returns what is still awaited, or "". The wait begins with the first call."""
        self._deadline = self._deadline or time.monotonic() + self.WAIT_S
        is_missing = self._is_expected and not any(self._folder.glob("*/full/*"))
        return "the first backup is being made" if is_missing and time.monotonic() < self._deadline else ""


class ReadinessReporter:
    """Shows what the cluster is waiting for, and prints the welcome message once it is ready."""

    POLL_S = 0.2
    HINT_INTERVAL_S = 30.0

    def __init__(
        self, data_dir: DataDir, options: UpOptions, not_ready_reason: Callable[[], str], steps: ProgressDisplay
    ) -> None:
        self._data_dir = data_dir
        self._options = options
        self._not_ready_reason = not_ready_reason
        self._steps = steps
        self.is_announced = False
        self._next_hint_at = time.monotonic() + self.HINT_INTERVAL_S

    def on_poll(self) -> float:
        """Checks the cluster, and returns the seconds until the next check."""
        if self.is_announced:
            return 3600.0  # nothing is left to check
        if message := self._not_ready_reason():
            self._steps.show("Starting the nodes and the web server", message)
        else:
            self.is_announced = True
            self._steps.end()
            self._steps.print_line(welcome(self._data_dir, self._options))
        if not self.is_announced and time.monotonic() > self._next_hint_at:
            self._next_hint_at += self.HINT_INTERVAL_S
            places = f"{self._options.web_url}/readyz and the logs in {self._data_dir.path}"
            self._steps.print_line(f"Still starting. If this lasts, see {places}")
        return self.POLL_S


def welcome(data_dir: DataDir, options: UpOptions) -> str:
    """Returns the message that announces a ready cluster, with commands to try."""
    url = options.web_url
    sql_url = f"postgresql://admin@127.0.0.1:{options.sql_port}/txstore"
    curl = "curl"
    if host := options.host:
        sql_url = (
            f"postgresql://admin@{host.at(host.sql_port)}/txstore?sslmode=verify-full&sslrootcert={data_dir.ca_file}"
        )
        curl += f" --cacert {data_dir.ca_file}"
    return (
        f"txstore is ready at {url}/ (API: {url}/api/v1/); Ctrl-C ends it.\n"
        f"The password of the user admin is in {data_dir.admin_password_file}\n"
        f'  {curl} -H "Authorization: Bearer $(cat {data_dir.api_token_file})" {url}/api/v1/cluster\n'
        f'  PGPASSWORD=$(cat {data_dir.admin_password_file}) {_psql()} "{sql_url}"'
    )


def _psql() -> str:
    """Names the psql that came with the nodes' PostgreSQL, if the user has none."""
    installed = os.path.join(sys.prefix, "postgres", "bin", "psql")
    return shlex.quote(installed) if os.path.exists(installed) and not shutil.which("psql") else "psql"
