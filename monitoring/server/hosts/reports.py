"""Reports the programs of each host and their recent logs, for the admin's page Hosts and the check `watch`.

It does not use the store, so it works without a majority.
"""

from __future__ import annotations

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

import msgspec
import psutil
from django.conf import settings
from django.utils.crypto import salted_hmac

from monitoring.server.hosts import rpc
from monitoring.server.launcher.supervisor import ProgramState
from nodes.hangs import HEARTBEAT_SOCKET, HangDetector
from txstore.config.data_dir import DataDir, Host
from txstore.version import VERSION

TIMEOUT_S = 2.0
LOG_LINES = 200
LOG_BYTES = 64 << 10


@dataclass(frozen=True)
class HostReport:
    """Describes a host, or has only the `error` that says why it did not answer.

    `load` is the load average of the last minute. `log` has the last lines of the log of the program that was asked
    for.
    """

    error: str = ""
    version: str = ""
    load: float = 0.0
    cores: int = 0
    free_memory_bytes: int = 0
    free_disk_bytes: int = 0
    programs: list[ProgramState] = field(default_factory=list)
    log: str = ""


def secret(data_dir: DataDir) -> str:
    """Returns the secret that a web server must send to an agent to get a report. All hosts derive the same one."""
    key = data_dir.hosts_key() or data_dir.django_secret_key()
    return salted_hmac(__name__, "", key, algorithm="sha256").hexdigest()


def local(data_dir: DataDir, program: str = "") -> HostReport:
    """Describes this host, with the log of `program`. There are no programs unless `up` has started them."""
    programs = _programs(data_dir)
    return HostReport(
        version=VERSION,
        load=os.getloadavg()[0],
        cores=os.cpu_count() or 1,
        free_memory_bytes=psutil.virtual_memory().available,
        free_disk_bytes=shutil.disk_usage(data_dir.path).free if data_dir.path.exists() else 0,
        programs=programs,
        log="".join(_tail(Path(state.log)) for state in programs if state.name == program),
    )


def hung_programs() -> dict[str, str]:
    """Describes the programs of this host that stall, or that `up` has lately killed, by their names.

    It leaves out the nodes, because all hosts report their silence or their restart, in the check `node_answers`. It
    also lists `up` while that is stopped. Only systemd restarts that, and no transaction needs it.
    """
    where = f" on {settings.HOST.address}" if settings.HOST else ""
    programs = [state for state in _programs(settings.DATA_DIR) if not re.fullmatch(r"n\d+", state.name)]
    messages = {state.name: state.hang.describe(f"{state.name}{where}") for state in programs if state.hang}
    if HEARTBEAT_SOCKET in os.environ and (hang := _supervisor().poll()):
        messages["up"] = f"up{where} {hang}, so it restarts no program: continue it with SIGCONT"
    return messages


@cache
def _supervisor() -> HangDetector:
    return HangDetector(psutil.Process(os.getppid()))


def _programs(data_dir: DataDir) -> list[ProgramState]:
    file = data_dir.programs_file
    return msgspec.json.decode(file.read_bytes(), type=list[ProgramState]) if file.exists() else []


def of_host(data_dir: DataDir, host: Host | None, program: str = "") -> HostReport:
    """Returns the report of a host, for which it asks that host's agent. None stands for this host."""
    if host is None or host == data_dir.host():
        return local(data_dir, program)
    tls = rpc.trusting(data_dir.ca_file.read_text())
    try:
        return rpc.call(host.at(host.agent_port), tls, "/report", secret(data_dir), program, HostReport, TIMEOUT_S)
    except rpc.AgentError as error:
        return HostReport(error=str(error))


def of_all(data_dir: DataDir) -> list[tuple[Host | None, HostReport]]:
    """Asks all hosts at once. A cluster on one machine has the single host None."""
    hosts: list[Host | None] = [*data_dir.hosts()] or [None]
    with ThreadPoolExecutor(len(hosts)) as threads:
        return list(zip(hosts, threads.map(partial(of_host, data_dir), hosts), strict=True))


def _tail(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_BYTES))
            return "\n".join(file.read(LOG_BYTES).decode(errors="replace").splitlines()[-LOG_LINES:])
    except OSError as error:
        return f"The log cannot be read: {error}"
