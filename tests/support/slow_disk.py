"""Makes the disk of running processes slow. Attaching to a process needs root on most machines."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import programs
from tests.support.processes import die_with_parent

SYNCS = "fsync,fdatasync"


@contextmanager
def delayed_syncs(pids: Iterable[int], delay_us: int, files: Iterable[Path] = ()) -> Iterator[None]:
    """Delays each sync of these processes and their threads. With `files`, it delays only the syncs of those."""
    options = ["-qq", "-f", "-o/dev/null", f"-etrace={SYNCS}", f"-einject={SYNCS}:delay_enter={delay_us}"]
    options += [f"-P{file}" for file in files]
    command = [*die_with_parent(), programs.COMMON_BIN / "strace", *options, *(f"-p{pid}" for pid in pids)]
    with subprocess.Popen(command) as tracer:
        try:
            yield
        finally:
            tracer.terminate()
