"""Defines what a node finds when it checks its disk (nodes/storage/reserve.py)."""

from typing import NamedTuple


class DiskSpace(NamedTuple):
    """Describes a node's disk at one moment.

    - `problem` says why it has no room for new rows, or is "".
    - If it `is_blocked`, it has none for anything else either.
    - It has no room for new rows below `low_bytes` of free space, and is *filling* within `cushion_bytes` above that.
    - While space `is_scarce`, the stores give back what they do not use.
    """

    problem: str = ""
    is_blocked: bool = False
    low_bytes: int = 0
    cushion_bytes: int = 0
    is_scarce: bool = False
