"""Checks that threads can use a type for the first time at once, as the first requests of a web server do."""

from __future__ import annotations

import subprocess
import sys

# With msgspec 0.22, one thread reads the description of a type that another has only half built, and the process dies.
RACE = """
import sys, threading, msgspec
sys.setswitchinterval(1e-6)
for _ in range(300):
    inner = msgspec.defstruct("Inner", [(f"field{n}", "list[int] | None", None) for n in range(5)])
    outer, together = msgspec.defstruct("Outer", [("all", list[inner])]), threading.Barrier(4)
    def convert():
        together.wait()
        msgspec.convert({"all": [{"field4": [1]}]}, outer)
    threads = [threading.Thread(target=convert) for _ in range(4)]
    for step in (threading.Thread.start, threading.Thread.join):
        list(map(step, threads))
"""


def test_the_first_use_of_a_type_in_several_threads_does_not_crash() -> None:
    ended = subprocess.run([sys.executable, "-c", RACE], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
