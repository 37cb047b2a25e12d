"""Lists PostgreSQL's *tuning settings*, which change how fast a statement runs, but never its result.

A session validates, keeps and shows them as PostgreSQL does, because tools and migrations set them. They have no
effect, so no client can use them to take more of a node's memory.

*Invariant*: each default is the value of the embedded PostgreSQL. So a tuning setting travels with statements only
after the session has set it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from sys import float_info

Validator = Callable[[str], str]
"""Takes the text that a client has given for a setting, and returns the value to keep.

Raises ValueError or KeyError for an invalid text, and NotSupported for one that only PostgreSQL would accept.
"""

BOOLEANS = {
    **dict.fromkeys(("on", "true", "t", "yes", "y", "1"), "on"),
    **dict.fromkeys(("off", "false", "f", "no", "n", "0"), "off"),
}
WORK_MEM = "32MB"  # for each sort or hash table of the embedded PostgreSQL
_MAX_INT = 2**31 - 1
_KB = 1 << 10
_BLOCK_BYTES = 8 * _KB
# `_size` relies on the order, from the largest unit to the smallest.
_UNITS_BYTES = {"TB": 1 << 40, "GB": 1 << 30, "MB": 1 << 20, "kB": _KB, "B": 1}
_NUMBER = re.compile(r" *([-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d{1,2})?) *([A-Za-z]*) *", re.ASCII)


def boolean(text: str) -> str:
    return BOOLEANS[text.lower()]


def one_of(values: tuple[str, ...], synonyms: Mapping[str, str] | None = None) -> Validator:
    spellings = {**(synonyms or {}), **{value: value for value in values}}
    return lambda text: spellings[text.lower()]


def _number(text: str, units: Mapping[str, float]) -> float:
    """Reads a number with one of these units, among which "" stands for none."""
    if (match := _NUMBER.fullmatch(text)) is None:
        raise ValueError(text)
    return float(match[1]) * units[match[2]]


def _check_range(number: float, lowest: float, highest: float) -> None:
    if not lowest <= number <= highest:
        raise ValueError(number)


def _integer(lowest: int, highest: int = _MAX_INT) -> Validator:
    def validate(text: str) -> str:
        number = round(_number(text, {"": 1}))
        _check_range(number, lowest, highest)
        return str(number)

    return validate


def _real(lowest: float = 0.0, highest: float = float_info.max) -> Validator:
    def validate(text: str) -> str:
        number = _number(text, {"": 1})
        _check_range(number, lowest, highest)
        return f"{number:g}"

    return validate


def _size(unit_bytes: int, lowest: int, highest: int = _MAX_INT) -> Validator:
    """Returns the validator of an amount of memory. Its limits, and a number without a unit, count `unit_bytes`."""

    def validate(text: str) -> str:
        count = round(_number(text, {**_UNITS_BYTES, "": unit_bytes}) / unit_bytes)
        _check_range(count, lowest, highest)
        size = count * unit_bytes
        if not size:
            return "0"
        return next(f"{size // factor}{unit}" for unit, factor in _UNITS_BYTES.items() if size % factor == 0)

    return validate


_PLAN_TYPES = (
    "async_append", "bitmapscan", "distinct_reordering", "gathermerge", "group_by_reordering", "hashagg", "hashjoin",
    "incremental_sort", "indexonlyscan", "indexscan", "material", "memoize", "mergejoin", "nestloop", "parallel_append",
    "parallel_hash", "partition_pruning", "presorted_aggregate", "self_join_elimination", "seqscan", "sort", "tidscan",
)  # fmt: skip
_COSTS = {
    "seq_page_cost": "1", "random_page_cost": "4", "cpu_tuple_cost": "0.01", "cpu_index_tuple_cost": "0.005",
    "cpu_operator_cost": "0.0025", "parallel_setup_cost": "1000", "parallel_tuple_cost": "0.1",
}  # fmt: skip
_JIT_COSTS = {"jit_above_cost": "100000", "jit_inline_above_cost": "500000", "jit_optimize_above_cost": "500000"}

# This has the default and the validator of each setting.
SETTINGS: dict[str, tuple[str, Validator]] = {
    **{f"enable_{name}": ("on", boolean) for name in _PLAN_TYPES},
    **{name: (cost, _real()) for name, cost in _COSTS.items()},
    **{name: (cost, _real(-1)) for name, cost in _JIT_COSTS.items()},
    "constraint_exclusion": ("partition", one_of(("partition",), BOOLEANS)),
    "cursor_tuple_fraction": ("0.1", _real(0, 1)),
    "default_statistics_target": ("10", _integer(1, 10_000)),
    "effective_cache_size": ("4GB", _size(_BLOCK_BYTES, 1)),
    "effective_io_concurrency": ("16", _integer(0, 1_000)),
    "enable_partitionwise_aggregate": ("off", boolean),
    "enable_partitionwise_join": ("off", boolean),
    "from_collapse_limit": ("8", _integer(1)),
    "geqo": ("on", boolean),
    "geqo_threshold": ("12", _integer(2)),
    "hash_mem_multiplier": ("2", _real(1, 1_000)),
    "jit": ("off", boolean),
    "join_collapse_limit": ("8", _integer(1)),
    "maintenance_io_concurrency": ("16", _integer(0, 1_000)),
    "maintenance_work_mem": ("64MB", _size(_KB, 64)),
    "max_parallel_maintenance_workers": ("2", _integer(0, 1_024)),
    "max_parallel_workers": ("8", _integer(0, 1_024)),
    "max_parallel_workers_per_gather": ("0", _integer(0, 1_024)),
    "min_parallel_index_scan_size": ("512kB", _size(_BLOCK_BYTES, 0, _MAX_INT // 3)),
    "min_parallel_table_scan_size": ("8MB", _size(_BLOCK_BYTES, 0, _MAX_INT // 3)),
    "parallel_leader_participation": ("on", boolean),
    "plan_cache_mode": ("auto", one_of(("auto", "force_generic_plan", "force_custom_plan"))),
    "synchronize_seqscans": ("on", boolean),
    "temp_buffers": ("8MB", _size(_BLOCK_BYTES, 100, _MAX_INT // 2)),
    "work_mem": (WORK_MEM, _size(_KB, 64)),
}


def fits_work_mem(text: str) -> bool:
    """Returns whether a value of work_mem is at most WORK_MEM. A spelling that only PostgreSQL knows does not count."""
    units = {**_UNITS_BYTES, "": _KB}
    try:
        return _number(text, units) <= _number(WORK_MEM, units)
    except ValueError, KeyError:
        return False
