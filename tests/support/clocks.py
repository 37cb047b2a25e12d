"""Sets the wall clocks of running nodes with libfaketime. Their monotonic clocks are not affected."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.cluster import LocalCluster
from tests.support.waiting import eventually

CLOCK_JUMP = "clock set"
FAKETIME = "libfaketime.so.1"


def faketime_path() -> str:
    """Returns the path of Debian's libfaketime."""
    found = sorted(Path("/usr/lib").glob(f"*/faketime/{FAKETIME}"))
    assert found, f"{FAKETIME} is missing: the Debian package libfaketime has it"
    return str(found[0])


def faketime_environment(file: Path) -> dict[str, str]:
    """Returns an environment in which a program reads its clock offset, such as `-1h`, from `file`."""
    if not file.exists():
        file.write_text("+0\n")
    values = {"FAKETIME_TIMESTAMP_FILE": str(file), "FAKETIME_CACHE_DURATION": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    return {**values, "LD_PRELOAD": faketime_path()}


def set_clock(file: Path, hours: int) -> None:
    """Sets the offset. Programs that read the file follow within about a second."""
    temporary = file.with_suffix(".new")
    temporary.write_text(f"{hours:+d}h\n")
    temporary.rename(file)


class ClockedCluster(LocalCluster):
    """Each node of this cluster has a clock that can be set."""

    def wrapper_of(self, node: int) -> Sequence[str]:
        return [
            "env",
            *(f"{name}={value}" for name, value in faketime_environment(self.data_dir(node) / "clock").items()),
        ]

    def set_clocks(self, hours: int, *nodes: int) -> None:
        """Sets the clocks of these nodes, or of all, and waits until each has noticed."""
        before = {node: self._jump_count(node) for node in nodes or self.node_ids}
        for node in before:
            set_clock(self.data_dir(node) / "clock", hours)
        eventually(
            lambda: all(self._jump_count(node) > times for node, times in before.items()), "a node has not noticed"
        )

    def _jump_count(self, node: int) -> int:
        """Counts the clock jumps in the node's log."""
        return (self.data_dir(node) / "log").read_text().count(f"the clock of n{node} was set")

    def clock_jumps(self, node: int) -> list[str]:
        """Returns the clock jumps that the node reports in the status."""
        with self.client(node) as client:
            changes: list[dict[str, Any]] = client.status(wide=True)["changes"]
        return [change["words"] for change in changes if (change["kind"], change["node"]) == (CLOCK_JUMP, node)]
