"""Describes the machine, its file system and the cost of one fdatasync. It changes no settings, such as governors."""

from __future__ import annotations

import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs", "devtmpfs")
PACKAGES = ("apsw", "msgspec", "uvloop", "psycopg", "psycopg-binary")


def file_system(path: Path) -> tuple[str, str]:
    """Returns (type, device) of the mount that holds `path`."""
    mounts = [mount for mount in psutil.disk_partitions(all=True) if path.resolve().is_relative_to(mount.mountpoint)]
    mount = max(reversed(mounts), key=lambda mount: len(mount.mountpoint))  # A later mount hides an earlier one.
    return mount.fstype, mount.device


def require_disk(path: Path) -> str:
    """Returns the file system's type. Raises SystemExit if it is in memory, where fsync costs nothing."""
    kind, _ = file_system(path)
    if kind in MEMORY_FILE_SYSTEMS:
        raise SystemExit(f"{path} is on {kind}: a benchmark of durable writes needs a real file system (--directory)")
    return kind


def fdatasync_ms(directory: Path, rounds: int = 100) -> float:
    """Returns the median time to append a 4 KiB block and sync it."""
    times = []
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        for _ in range(rounds):
            started = time.perf_counter()
            os.write(file.fileno(), b"\0" * 4096)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - started)
    return round(statistics.median(times) * 1000, 3)


def describe(directory: Path) -> dict[str, Any]:
    kind, device = file_system(directory)
    return {
        "cpu": _cpu_model(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_mib": psutil.virtual_memory().total >> 20,
        "kernel": platform.release(),
        "system": platform.platform(),
        "python": sys.version.split()[0],
        "file_system": kind,
        "device": device,
        "fdatasync_ms": fdatasync_ms(directory),
        "load_before": os.getloadavg()[0],
        "packages": {name: _version(name) for name in PACKAGES},
        "revision": _revision(),
    }


def _cpu_model() -> str:
    """Reads /proc, because psutil does not report the model."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.split(":", 1)[1].strip()
    return platform.machine()


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "absent"


def _revision() -> str:
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
        return ""
