"""Mounts a small file system that a test can fill without harming anything else."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def mounted(place: Path, size: str = "300m") -> Iterator[Path]:
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "small-disk", place], check=True)
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


@contextmanager
def filled(disk: Path, is_greedy: bool = False) -> Iterator[None]:
    """Fills the disk to the last byte. With `is_greedy`, it also takes any space that others free."""
    filler, over = disk / "filler", threading.Event()

    def fill() -> None:
        with filler.open("ab", buffering=0) as file, suppress(OSError):
            while not over.is_set():
                file.write(bytes(1 << 16))

    def resume() -> None:
        while not over.wait(0.05):
            fill()

    fill()
    thread = threading.Thread(target=resume)
    if is_greedy:
        thread.start()
    try:
        yield
    finally:
        over.set()
        if is_greedy:
            thread.join()
        filler.unlink()
