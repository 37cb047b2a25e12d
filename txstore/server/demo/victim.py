"""Chooses the node to kill. This home's `up` must be able to restart it, and the cluster to work without it.

*Invariant*: the victim is a child of the running `up` and runs this node's configuration. A pid file alone is not
trusted.
"""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from txstore.server.config.home import UP, Home, HomeError
from txstore.server.launcher import up

MAJORITY_OF = 3  # a group needs this many replicas to survive the loss of one


class NoVictim(Exception):
    """No node may be killed. The message says why."""


@dataclass(frozen=True)
class Victim:
    """A node that may be killed, and how many groups it leads."""

    node: int
    pid: int
    led: int

    def kill(self) -> None:
        """Sends SIGKILL. Raises NoVictim if the process has already exited."""
        try:
            os.kill(self.pid, signal.SIGKILL)
        except ProcessLookupError as error:
            raise NoVictim(f"n{self.node} has ended by itself") from error


def find(home: Home, status: dict[str, Any]) -> Victim:
    """Returns the node that leads the most groups. Raises NoVictim if none may be killed."""
    supervisor = _supervisor(home)
    replicas = home.shape().replicas
    if replicas < MAJORITY_OF:
        raise NoVictim(f"a group has {replicas} of the {MAJORITY_OF} replicas that it needs to go on without one")
    down = [node["name"] for node in status["nodes"] if not node["up"]]
    leaderless = [group["group"] for group in status["groups"] if not group["leader"]]
    if down or leaderless:
        raise NoVictim(f"these nodes or groups are already down: {', '.join([*down, *leaderless])}")
    leaders = [group["leader"] for group in status["groups"]]
    nodes = sorted((node["node"] for node in status["nodes"]), key=leaders.count, reverse=True)
    for node in nodes:
        pid = pid_of(home, node)
        if pid and _is_ours(pid, supervisor, home, node):
            return Victim(node, pid, leaders.count(node))
    raise NoVictim(f"no node is a child of the `up` that runs as process {supervisor}")


def pid_of(home: Home, node: int) -> int:
    """Returns the pid in the node's pid file, or 0."""
    try:
        return int((home.node_folder(node) / "pid").read_text())
    except (OSError, ValueError):
        return 0


def _supervisor(home: Home) -> int:
    """Returns the pid of this home's `up`. Raises NoVictim if nothing would restart a node."""
    try:
        up.refuse_running(home)
    except HomeError:
        pid = int(home.pid_file.read_text())
        if _environment(pid).get("TXSTORE_RESTART_S") == "never":
            raise NoVictim("`up` was told never to start a node again (TXSTORE_RESTART_S)") from None
        return pid
    raise NoVictim(f"no `{UP}` runs on this home, so nobody would start the node again")


def _environment(pid: int) -> dict[str, str]:
    try:
        entries = Path(f"/proc/{pid}/environ").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return {}
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def _is_ours(pid: int, supervisor: int, home: Home, node: int) -> bool:
    try:
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        command = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except (OSError, ValueError, IndexError):
        return False
    return parent == supervisor and str(home.node_config(node)) in command
