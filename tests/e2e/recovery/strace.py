"""Finds in strace's output when journal writes were synced, and when a reply was sent to a client.

It reads the files of `strace -ff -ttt -T -yy -xx`, one per thread, so that no call is split over two lines. A call
returns after its start time plus its duration plus the delay that strace injected.

Only `CALLS` are traced. If the store switches to other system calls, the tests find nothing and fail.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

WRITES = ("write", "writev", "pwrite64", "pwritev", "pwritev2")
SENDS = ("write", "writev", "sendto", "sendmsg", "sendmmsg")
SYNCS = ("fdatasync", "fsync")
CALLS = (*dict.fromkeys((*WRITES, *SENDS, *SYNCS)),)
JOURNAL_FILE = "/segment-"

_JOURNAL_HEX = "".join(f"\\x{byte:02x}" for byte in JOURNAL_FILE.encode())
_LINE = re.compile(
    r"(\d+\.\d+) (\w+)\((\d+)<(TCP\w*:\[[^\]]*\]|[^>]*)>(.*)\) += (-?\d+).*?( \(DELAYED\))? <(\d+\.\d+)>$"
)
_TEXT = re.compile(r'"((?:\\x[0-9a-f]{2})*)"')


class Syscall(NamedTuple):
    """Describes one system call. `target` is a path or `TCP:[local->remote]`, and times are Unix seconds."""

    name: str
    target: str
    data: bytes
    result: int
    begun: float
    returned: float


def command(prefix: Path, sync_delay_us: int) -> list[str]:
    """Returns an strace prefix that keeps the program's pid and delays every fdatasync by `sync_delay_us`."""
    options = ["-D", "-f", "-ff", "-ttt", "-T", "-yy", "-xx", "-s", "65536", "--seccomp-bpf"]
    inject = ["-e", f"inject=fdatasync:delay_exit={sync_delay_us}"]
    return ["strace", *options, "-e", f"trace={','.join(CALLS)}", *inject, "-o", str(prefix)]


def calls(prefix: Path, sync_delay_us: int) -> list[Syscall]:
    """Returns the calls on journals and sockets that were traced to `prefix`, ordered by start time."""
    found: list[Syscall] = []
    for path in prefix.parent.glob(f"{prefix.name}.*"):
        lines = path.read_text(errors="replace").splitlines()
        found += [call for line in lines if (call := _call(line, sync_delay_us / 1e6)) is not None]
    return sorted(found, key=lambda call: call.begun)


def _call(line: str, delay: float) -> Syscall | None:
    head = line[: line.find(">")]
    is_relevant = "<TCP" in head or _JOURNAL_HEX in head  # most of the output is PostgreSQL's unpacked data directory
    match = _LINE.match(line) if is_relevant else None
    if match is None:
        return None
    begun, name, _, target, arguments, result, delayed, took = match.groups()
    data = bytes.fromhex("".join(_TEXT.findall(arguments)).replace("\\x", ""))
    path = bytes.fromhex(target.replace("\\x", "")).decode() if target.startswith("\\x") else target
    returned = float(begun) + float(took) + (delay if delayed else 0.0)
    return Syscall(name, path, data, int(result), float(begun), returned)


def synced_at(trace: Sequence[Syscall], marker: bytes) -> float | None:
    """Returns when the first journal write that contains `marker` became durable through a later sync of its file."""
    write = next((call for call in trace if _writes_journal(call) and marker in call.data), None)
    if write is None:
        return None
    syncs = [
        call.returned
        for call in trace
        if call.name in SYNCS and call.target == write.target and call.begun >= write.returned and call.result == 0
    ]
    return min(syncs, default=None)


def _writes_journal(call: Syscall) -> bool:
    return call.name in WRITES and JOURNAL_FILE in call.target


def sent_at(traces: Iterable[Sequence[Syscall]], size: int, ports: set[int]) -> float | None:
    """Returns when the first message of at least `size` bytes was sent to a client on one of these ports."""
    sends = [
        call.begun
        for trace in traces
        for call in trace
        if call.name in SENDS and len(call.data) >= size and _remote_port(call.target) in ports
    ]
    return min(sends, default=None)


def _remote_port(target: str) -> int:
    match = re.search(r"->[^\]]*:(\d+)\]$", target)
    return int(match[1]) if match and target.startswith("TCP") else 0


def own_ports() -> set[int]:
    """Returns the local ports of this process's TCP connections."""
    return {connection.laddr.port for connection in psutil.Process().net_connections("tcp4")}
