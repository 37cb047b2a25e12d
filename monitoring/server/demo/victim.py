"""Chooses the node that the demo kills.

The cluster must be able to work without that node, and `up`, which supervises the programs of this data directory, must
be able to restart it.

*Invariant*: the victim is a child of the running `up` and runs this node's configuration. A pid file alone is not
trusted.
"""

import os
import signal
from dataclasses import dataclass
from typing import Any

import psutil

from monitoring.server.launcher import up
from txstore.config.data_dir import UP, DataDir, DataDirError

MIN_REPLICAS = 3  # a group needs this many replicas to survive the loss of one


class NoVictim(Exception):
    """No node may be killed. The message says why."""


@dataclass(frozen=True)
class Victim:
    """A node that may be killed, and how many groups it leads."""

    node: int
    pid: int
    leads: int

    def kill(self) -> None:
        """Sends SIGKILL. Raises NoVictim if the process has already exited."""
        try:
            os.kill(self.pid, signal.SIGKILL)
        except ProcessLookupError as error:
            raise NoVictim(f"n{self.node} has ended by itself") from error


def find(data_dir: DataDir, status: dict[str, Any]) -> Victim:
    """Returns the node that leads the most groups, among those that this data directory's `up` runs.

    Raises NoVictim if none may be killed.
    """
    supervisor = _supervisor(data_dir)
    replicas = min(len(group["members"]) for group in status["groups"])
    if replicas < MIN_REPLICAS:
        raise NoVictim(f"a group has {replicas} of the {MIN_REPLICAS} replicas that it needs to go on without one")
    down = [node["name"] for node in status["nodes"] if not node["up"]]
    leaderless = [group["group"] for group in status["groups"] if not group["leader"]]
    if down or leaderless:
        raise NoVictim(f"these nodes or groups are already down: {', '.join([*down, *leaderless])}")
    leaders = [group["leader"] for group in status["groups"]]
    nodes = sorted((node["node"] for node in status["nodes"]), key=leaders.count, reverse=True)
    for node in nodes:
        pid = pid_of(data_dir, node)
        if pid and _is_ours(pid, supervisor, data_dir, node):
            return Victim(node, pid, leaders.count(node))
    raise NoVictim(f"no node is a child of the `up` that runs as process {supervisor}")


def pid_of(data_dir: DataDir, node: int) -> int:
    """Returns the pid in the node's pid file, or 0."""
    try:
        return int((data_dir.node_folder(node) / "pid").read_text())
    except OSError, ValueError:
        return 0


def _supervisor(data_dir: DataDir) -> int:
    """Returns the pid of this data directory's `up`. Raises NoVictim if nothing would restart a node."""
    try:
        up.check_not_running(data_dir)
    except DataDirError:  # This means that `up` is running.
        pid = int(data_dir.pid_file.read_text())
        if _environment(pid).get("TXSTORE_RESTART_S") == "never":
            raise NoVictim("`up` was told never to start a node again (TXSTORE_RESTART_S)") from None
        return pid
    raise NoVictim(f"no `{UP}` runs on this data directory, so nobody would start the node again")


def _environment(pid: int) -> dict[str, str]:
    try:
        return dict(psutil.Process(pid).environ())
    except psutil.Error:
        return {}


def _is_ours(pid: int, supervisor: int, data_dir: DataDir, node: int) -> bool:
    """Returns whether the process is a child of the supervisor, and runs this node's configuration."""
    try:
        process = psutil.Process(pid)
        parent = process.ppid()
        command = process.cmdline()
    except psutil.Error, ValueError:
        return False
    return parent == supervisor and str(data_dir.node_config(node)) in command
