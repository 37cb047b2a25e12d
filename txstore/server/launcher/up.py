"""Defines what `make up` starts: the nodes, the web server, the SQL server, a Celery worker and beat.

It reads the options from the environment, and refuses wrong ones before it changes anything.

*Invariants*: only one `up` runs on a home, because it locks `up.pid`. A home keeps the shape that it was created with.
Every program listens on 127.0.0.1.
"""

from __future__ import annotations

import fcntl
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from http.client import HTTPException
from typing import TextIO
from urllib.error import HTTPError
from urllib.request import urlopen

from txstore.server.config import secret_files
from txstore.server.config.environment import SQL_PORT
from txstore.server.config.home import NODE_MAX, Home, HomeError, Shape, module_search
from txstore.server.launcher.steps import Steps
from txstore.server.launcher.supervisor import Program

ENGINES = ("sqlite",)
NODES_MAX, SHARDS_MAX, PORT_MAX = 5, 999, 65_535
FIRST_NODE_PORT = 7101
METRICS_PORT_OFFSET = 2000
# After an `up` is killed, the kernel needs a moment to release its ports.
PORT_GRACE_S = 1.0
BACK_OFF_S_MAX = 30.0
MUST_NOT_RUN = 3  # the exit status of a node that was removed from its cluster, or is a stranger in it
# These variables point a separately started program to its cluster. `up` starts its own cluster and refuses them.
FOR_LONE_PROGRAMS = ("TXSTORE_NODES_AT", "TXSTORE_SECRETS")
CERTIFICATE_FILES = ("TXSTORE_SQL_CERTIFICATE", "TXSTORE_SQL_KEY")


@dataclass(frozen=True)
class Options:
    """Holds the options from the environment. With `restart_s` None, a node that exits stays down."""

    shape: Shape
    web_port: int
    node_port: int
    restart_s: float | None
    metrics_port: int = FIRST_NODE_PORT + METRICS_PORT_OFFSET
    sql_port: int = SQL_PORT

    def addresses(self) -> dict[int, str]:
        return {node: f"127.0.0.1:{self.node_port + node - 1}" for node in range(1, self.shape.nodes + 1)}


def options_from(environment: Mapping[str, str], home: Home) -> Options:
    """Reads and validates the variables. An unset count comes from the home, or is the default for a new home."""
    for name in FOR_LONE_PROGRAMS:
        if environment.get(name):
            raise HomeError(f"{name} is for programs that are started one by one; up starts its own nodes: unset it.")
    kept = home.shape() if home.exists() else Shape()
    nodes = _integer(environment, "TXSTORE_NODES", kept.nodes, 1, NODES_MAX)
    shape = Shape(
        nodes=nodes,
        shards=_integer(environment, "TXSTORE_SHARDS", kept.shards, 1, SHARDS_MAX),
        replicas=_integer(environment, "TXSTORE_REPLICAS", kept.replicas, 1, NODES_MAX),
        engine=environment.get("TXSTORE_ENGINE") or kept.engine,
    )
    _refuse_shape(shape, kept, home)
    options = Options(
        shape=shape,
        web_port=_integer(environment, "TXSTORE_WEB_PORT", 8000, 1, PORT_MAX),
        node_port=_integer(environment, "TXSTORE_NODE_PORT", FIRST_NODE_PORT, 1, PORT_MAX - nodes + 1),
        restart_s=_restart_s(environment.get("TXSTORE_RESTART_S") or "1"),
    )
    options = replace(options, metrics_port=_metrics_port(environment, options))
    return replace(options, sql_port=_sql_port(environment, options))


def _sql_port(environment: Mapping[str, str], options: Options) -> int:
    """A machine's second PostgreSQL usually has the default port, so the default is the first free one from there."""
    firsts = filter(None, (options.node_port, options.metrics_port))
    own = {options.web_port, *(first + node for first in firsts for node in range(options.shape.nodes))}
    if not environment.get("TXSTORE_SQL_PORT"):
        return next(port for port in range(SQL_PORT, PORT_MAX) if port not in own and is_free(port))
    if (port := _integer(environment, "TXSTORE_SQL_PORT", SQL_PORT, 1, PORT_MAX)) in own:
        raise HomeError(f"Port {port} is configured twice: it is TXSTORE_SQL_PORT, and the cluster uses it too.")
    return port


def _metrics_port(environment: Mapping[str, str], options: Options) -> int:
    """Returns the metrics port of n1, or 0 for none. A default that does not fit beside the other ports becomes 0."""
    nodes, highest, usual = options.shape.nodes, PORT_MAX - NODE_MAX, options.node_port + METRICS_PORT_OFFSET
    port = _integer(environment, "TXSTORE_METRICS_PORT", usual if usual <= highest else 0, 0, highest)
    if not port or (abs(port - options.node_port) >= nodes and not port <= options.web_port < port + nodes):
        return port
    if environment.get("TXSTORE_METRICS_PORT"):
        raise HomeError(f"TXSTORE_METRICS_PORT needs {nodes} ports from {port} on, but the cluster uses one of them.")
    return 0


def _integer(environment: Mapping[str, str], name: str, default: int, low: int, high: int) -> int:
    text = environment.get(name) or str(default)
    if not text.isascii() or not text.isdecimal() or not low <= int(text) <= high:
        raise HomeError(f"{name} is a whole number from {low} to {high}, not {text!r}.")
    return int(text)


def _restart_s(text: str) -> float | None:
    if text == "never":
        return None
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= 3600:
        raise HomeError(f"TXSTORE_RESTART_S is a number of seconds from 0 to 3600, or never, not {text!r}.")
    return seconds


def _refuse_shape(shape: Shape, kept: Shape, home: Home) -> None:
    if shape.engine not in ENGINES:
        raise HomeError(f"TXSTORE_ENGINE is one of: {', '.join(ENGINES)}; not {shape.engine!r}.")
    if home.exists():
        for field in fields(Shape):
            asked, has = getattr(shape, field.name), getattr(kept, field.name)
            if asked != has:
                variable = f"TXSTORE_{field.name.upper()}"
                raise HomeError(f"{variable} is {asked}, but the home {home.path} was made with {has}.")
    if shape.replicas > shape.nodes:
        raise HomeError(
            f"TXSTORE_REPLICAS is {shape.replicas}, but there are only {shape.nodes} nodes (TXSTORE_NODES)"
            " and no node holds two replicas of a group."
        )


def refuse_ports(options: Options) -> None:
    """Raises HomeError if a port is taken or is configured twice."""
    wanted = {options.node_port + n: f"TXSTORE_NODE_PORT, node n{n + 1}" for n in range(options.shape.nodes)}
    if options.web_port in wanted:
        raise HomeError(
            f"Port {options.web_port} is configured twice: TXSTORE_WEB_PORT and {wanted[options.web_port]}."
        )
    deadline = time.monotonic() + PORT_GRACE_S
    for port, whose in {options.web_port: "TXSTORE_WEB_PORT", options.sql_port: "TXSTORE_SQL_PORT", **wanted}.items():
        while not is_free(port):
            if time.monotonic() > deadline:
                raise HomeError(f"Port {port} of 127.0.0.1 is taken by another program ({whose}).")
            time.sleep(0.05)


def is_free(port: int) -> bool:
    """Returns whether the port is free on 127.0.0.1. Raises HomeError if this user may not open it."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except PermissionError as error:
            raise HomeError(f"Port {port} may not be opened by this user.") from error
        except OSError:
            return False
        return True


def lock(home: Home) -> TextIO:
    """Locks the home for this process. The lock lasts while the returned file is open."""
    home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = home.pid_file.open("a+")
    _refuse_running(home, file)
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file


def refuse_running(home: Home) -> None:
    """Raises HomeError, naming the pid, if another `up` runs on the home."""
    if home.pid_file.exists():
        with home.pid_file.open("r+") as file:
            _refuse_running(home, file)


def _refuse_running(home: Home, file: TextIO) -> None:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.seek(0)
        raise HomeError(f"txstore already runs on {home.path}, as process {file.read().strip()}.") from error


def programs(home: Home, options: Options, with_celery: bool = True) -> list[Program]:
    """Returns all programs of the cluster, starting with the nodes that have not been removed."""
    nodes = [*home.founding_nodes(), *home.joining_nodes()]
    return [*(_node(home, number, options.restart_s) for number in nodes), *_front(home, with_celery)]


def _node(home: Home, number: int, restart_s: float | None) -> Program:
    command = [sys.executable, "-m", "nodes", "serve", "--config", str(home.node_config(number))]
    return Program(
        f"n{number}",
        command,
        home.node_folder(number) / "log",
        home.node_pid_file(number),
        restart_s,
        restart_s or 0.0,
        MUST_NOT_RUN,
        home.node_lock_file(number),
    )


def _front(home: Home, with_celery: bool) -> list[Program]:
    celery = [sys.executable, "-m", "celery", "--app", "txstore.celery"]
    commands = {
        "web": [sys.executable, "-m", "txstore.server.web"],
        "sql": [sys.executable, "-m", "txstore.server.pgwire"],
    }
    if with_celery:
        # The pool uses threads, because a pool of processes would outlive a killed worker.
        pool = ["--pool=threads", "--concurrency=4", "--without-gossip", "--without-mingle"]
        commands |= {"worker": [*celery, "worker", *pool], "beat": [*celery, "beat", "--pidfile="]}
    return [
        Program(name, command, home.log_file(name), restart_s=1.0, restart_s_max=BACK_OFF_S_MAX)
        for name, command in commands.items()
    ]


def environment_for(home: Home, options: Options, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the programs' environment: the caller's, plus this home and its port, with absolute paths."""
    files = {*(f"{name}_FILE" for name in secret_files.NAMES), *CERTIFICATE_FILES} & inherited.keys()
    return {
        "TXSTORE_SERVERS": f"http://127.0.0.1:{options.web_port},postgresql://127.0.0.1:{options.sql_port}",
        **inherited,
        **{name: os.path.abspath(inherited[name]) for name in files if inherited[name]},
        **module_search(inherited),
        "DJANGO_SETTINGS_MODULE": "txstore.settings",
        "PYTHONUNBUFFERED": "1",
        "TXSTORE_HOME": str(home.path),
        "TXSTORE_SQL_PORT": str(options.sql_port),
        "TXSTORE_WEB_PORT": str(options.web_port),
    }


def missing(web_port: int, timeout_s: float) -> str:
    """Asks `/readyz`, and returns why the cluster cannot serve yet, or "" if it can."""
    try:
        with urlopen(f"http://127.0.0.1:{web_port}/readyz", timeout=timeout_s) as response:
            return "" if response.status == 200 else f"the web server answers {response.status}"
    except HTTPError as error:
        return _unready(error)
    except TimeoutError:  # the web server is up, but is waiting for the nodes
        return "the nodes are not connected yet"
    except (OSError, HTTPException):
        return "the web server does not answer yet"


def missing_sql(sql_port: int) -> str:
    try:
        socket.create_connection(("127.0.0.1", sql_port), timeout=1).close()
    except OSError:
        return "the SQL server does not answer yet"
    return ""


def _unready(answer: HTTPError) -> str:
    """Explains a 503 from `/readyz`, which has a line for each check."""
    with answer, suppress(OSError, HTTPException):
        if b"ok\tnode_answers" in answer.read():
            return "not every group has a leader yet"
    return "the nodes are not connected yet"


class Welcome:
    """Shows what the cluster is waiting for, and prints the welcome message once it is ready."""

    POLL_S, PATIENCE_S = 0.2, 30.0

    def __init__(self, home: Home, options: Options, missing: Callable[[], str], steps: Steps) -> None:
        self._home, self._options, self._missing, self._steps = home, options, missing, steps
        self._said = False
        self._impatient_at = time.monotonic() + self.PATIENCE_S

    def each_turn(self) -> float:
        """Checks the cluster, and returns the seconds until the next check."""
        if self._said:
            return 3600.0
        if words := self._missing():
            self._steps.show("Starting the nodes and the web server", words)
        else:
            self._said = True
            self._steps.end()
            self._steps.say(welcome(self._home, self._options))
        if not self._said and time.monotonic() > self._impatient_at:
            self._impatient_at += self.PATIENCE_S
            self._steps.say(
                f"Not ready yet: http://127.0.0.1:{self._options.web_port}/readyz and the logs in {self._home.path}"
            )
        return self.POLL_S


def welcome(home: Home, options: Options) -> str:
    url, sql_url = f"http://127.0.0.1:{options.web_port}", f"postgresql://admin@127.0.0.1:{options.sql_port}/txstore"
    return (
        f"txstore is ready at {url}/ (API: {url}/api/v1/); Ctrl-C ends it.\n"
        f"The password of the user admin is in {home.admin_password_file}\n"
        f'  curl -H "Authorization: Bearer $(cat {home.api_token_file})" {url}/api/v1/cluster\n'
        f'  PGPASSWORD=$(cat {home.admin_password_file}) psql "{sql_url}"'
    )
