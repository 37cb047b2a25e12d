"""Leaves a host half dead: one of its processes hangs, or its disk is slow or full."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import NamedTuple

import psutil

from tests.e2e.hosts.network import Machine
from tests.support import small_disk
from tests.support.processes import is_alive
from tests.support.slow_disk import delayed_syncs
from tests.support.waiting import eventually

SYNC_DELAY_US = 3_000_000
LOOP = signal.SIGUSR2  # see tests/support/endless_loop/
# Each program of `up` has this word in its command.
COMMANDS = {
    "node": "nodes",
    "sql": "txstore.server.pgwire",
    "web": "txstore.server.web",
    "worker": "worker",
    "beat": "beat",
    "agent": "monitoring.server.agent",
    "archiver": "txstore.server.backups",
}


class HostFault(NamedTuple):
    """A fault that lasts while the block of `cause` runs, unless txstore ends it, and the alert that must name it.

    In `subject`, {node} stands for the name of the host's node.
    """

    cause: Callable[[Machine], AbstractContextManager[None]]
    check: str
    subject: str


def _up(machine: Machine) -> psutil.Process:
    return psutil.Process(int(machine.data_dir.pid_file.read_text()))


def _processes(machine: Machine, kind: str) -> list[psutil.Process]:
    """Returns one of the COMMANDS, the postmaster, the backends, or the helpers of the node with this process name."""
    word = COMMANDS.get(kind, COMMANDS["node"])
    (program,) = [child for child in _up(machine).children() if word in child.cmdline()]
    if kind in COMMANDS:
        return [program]
    helpers = program.children(recursive=True)
    if kind == "postmaster":
        return [helper for helper in helpers if helper.parent().name() == "txstore-pgctl"]
    if kind == "backend":
        return [helper for helper in helpers if "txstore worker" in " ".join(helper.cmdline())]
    return [helper for helper in helpers if helper.name() == kind]


@contextmanager
def _hanging(kind: str, signum: signal.Signals, machine: Machine) -> Iterator[None]:
    def send() -> list[int]:
        try:
            processes = _processes(machine, kind)
            for process in processes:
                process.send_signal(signum)
        except psutil.NoSuchProcess:  # an idle worker has just ended
            return []
        return [process.pid for process in processes]

    pids = eventually(send, f"{machine.name} has no {kind}")
    yield
    eventually(lambda: not any(map(is_alive, pids)), f"{kind} still hangs")


@contextmanager
def _frozen_up(machine: Machine) -> Iterator[None]:
    _up(machine).suspend()
    yield
    _up(machine).resume()


@contextmanager
def _slow_disk(machine: Machine) -> Iterator[None]:
    """Delays each sync of each program. None of them may be restarted for that."""
    pids = [child.pid for child in _up(machine).children()]
    with delayed_syncs(pids, SYNC_DELAY_US):
        yield
    assert all(map(is_alive, pids)), machine.output()


@contextmanager
def _full_disk(machine: Machine) -> Iterator[None]:
    ballast = machine.home / "ballast"
    with ballast.open("wb") as file:  # this takes most of the space without writing it
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(machine.home).free - (16 << 20))
    with small_disk.filled(machine.home):
        yield
    ballast.unlink()


def _frozen(kind: str, subject: str = "", check: str = "watch") -> HostFault:
    return HostFault(partial(_hanging, kind, signal.SIGSTOP), check, subject or kind)


def _looping(kind: str, subject: str = "", check: str = "watch") -> HostFault:
    return HostFault(partial(_hanging, kind, LOOP), check, subject or kind)


HOST_FAULTS = {
    "sql frozen": _frozen("sql"),
    "backend frozen": _frozen("backend", "PostgreSQL of {node}"),
    "postmaster frozen": _frozen("postmaster", "PostgreSQL of {node}"),
    "node frozen": _frozen("node", "{node}", "node_answers"),
    "web frozen": _frozen("web"),
    "node's worker frozen": _frozen("txstore-worker", "worker process of {node}"),
    "pgctl frozen": _frozen("txstore-pgctl", "PostgreSQL of {node}"),
    "fork server frozen": _frozen("txstore-forksrv", "{node}", "node_answers"),
    "worker frozen": _frozen("worker"),
    "beat frozen": _frozen("beat"),
    "agent frozen": _frozen("agent"),
    "archiver frozen": _frozen("archiver"),
    "up frozen": HostFault(_frozen_up, "watch", "up"),
    "sql loops": _looping("sql"),
    "web loops": _looping("web"),
    "node loops": _looping("node", "{node}", "node_answers"),
    "pgctl loops": _looping("txstore-pgctl", "PostgreSQL of {node}"),
    "worker loops": _looping("worker"),
    "beat loops": _looping("beat"),
    "agent loops": _looping("agent"),
    "archiver loops": _looping("archiver"),
    "disk slow": HostFault(_slow_disk, "fsync_latency", "{node}"),
    "disk full": HostFault(_full_disk, "disk_space", "{node}"),
}
