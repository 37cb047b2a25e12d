"""Mounts a small file system that a test can fill without harming anything else."""

from __future__ import annotations

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def mounted(mount_point: Path, size: str = "300m") -> Iterator[Path]:
    mount_point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "small-disk", mount_point], check=True)
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


@contextmanager
def filled(disk: Path, is_greedy: bool = False) -> Iterator[None]:
    """Fills the disk to the last byte. With `is_greedy`, it also takes any space that others free."""
    filler = disk / "filler"
    stopping = threading.Event()

    def fill() -> None:
        """Takes only what is free now. On a slow machine, it would otherwise also get the reserves of the nodes."""
        with filler.open("ab", buffering=0) as file, suppress(OSError):
            for _ in range(shutil.disk_usage(disk).free // (1 << 16) + 1):
                file.write(bytes(1 << 16))

    def refill() -> None:
        while not stopping.wait(0.05):
            fill()

    fill()
    thread = threading.Thread(target=refill)
    if is_greedy:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
        if is_greedy:
            thread.join()
        filler.unlink()
