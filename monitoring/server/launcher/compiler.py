"""Compiles the nodes' code with mypyc in the background of `up`, or says why it cannot (nodes/compile.py).

*Left out*: restarting the nodes afterwards, because that would abort their open transactions.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from monitoring.server.launcher.supervisor import Program
from nodes import compiled
from nodes.compile import obstacle
from nodes.parent_death import die_with_parent

COMPILE = (sys.executable, "-m", "nodes.compile")
DONE = "The nodes are compiled. They use the faster code from their next start: restart txstore when it suits you."


def programs(log: Path, environment: Mapping[str, str], report: Callable[[str], None]) -> list[Program]:
    """Returns the compiler as a program for the supervisor, or [] if it is unwanted, not needed or unable to run."""
    if environment.get(compiled.INTERPRETED) or environment.get("TXSTORE_COMPILE") == "0":
        return []
    if compiled.output_dir().is_dir():
        return []
    if reason := obstacle():
        report(f"The nodes run interpreted, which is slower, because {reason}")
        return []
    report("Compiling the nodes in the background for their next start; this takes a few minutes.")
    # The supervisor runs this module, whose `run_in_background` runs the compiler.
    return [Program("compiler", [sys.executable, "-m", __name__, *COMPILE], log, restart_s=None, success_message=DONE)]


def run_in_background(command: list[str]) -> int:
    """Runs the command on idle processors, and returns its exit status.

    If `up` is killed, this ends the whole process group, which includes gcc.
    """
    signal.signal(signal.SIGTERM, lambda *_: os.killpg(os.getpid(), signal.SIGKILL))
    die_with_parent(os.getppid(), signal.SIGTERM)
    os.nice(19)
    with suppress(OSError):  # a container may forbid these
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        Path("/proc/self/oom_score_adj").write_text("1000")  # the kernel should kill the compiler rather than a node
    return subprocess.call(command)


if __name__ == "__main__":
    sys.exit(run_in_background(sys.argv[1:]))
