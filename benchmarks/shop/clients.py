"""Times the shop's operations with one client, and their mix with several. There is one visitor for each database."""

from __future__ import annotations

import multiprocessing
import statistics
import time
from collections.abc import Callable

from django.db import OperationalError, connections

from benchmarks.shop import CLIENTS
from benchmarks.shop.operations import MIX, Visitor

_visitors: list[Visitor] = []  # the forked clients inherit them


def median_ms(
    operation: Callable[[Visitor], None], visitors: list[Visitor], windows: int, seconds: float
) -> list[float]:
    durations: dict[Visitor, list[float]] = {each: [] for each in visitors}
    for visitor in visitors * windows:
        operation(visitor)  # makes the plans
        end = (started := time.perf_counter()) + seconds
        while started < end:
            operation(visitor)
            durations[visitor].append(time.perf_counter() - started)
            started = time.perf_counter()
    return [round(statistics.median(each) * 1000, 3) for each in durations.values()]


def run_mix(visitors: list[Visitor], windows: int, seconds: float) -> tuple[list[float], list[int]]:
    """Returns each side's successful operations per second, and the number of its failed ones."""
    _visitors[:] = visitors
    rates = [0.0, 0.0]
    failed = [0, 0]
    connections.close_all()
    with multiprocessing.get_context("fork").Pool(CLIENTS) as pool:
        for window in range(1 + windows):
            for side in (0, 1):
                results = pool.starmap(_visit, [(side, seconds, f"{window}-{each}") for each in range(CLIENTS)], 1)
                if window:  # the first one connects and warms up
                    rates[side] += sum(rate for rate, _ in results) / windows
                    failed[side] += sum(count for _, count in results)
    return rates, failed


def _visit(side: int, seconds: float, seed: str) -> tuple[float, int]:
    visitor = _visitors[side]
    started = time.perf_counter()
    visitor.rng.seed(seed)
    done = failed = 0
    while (elapsed := time.perf_counter() - started) < seconds:
        try:
            visitor.rng.choices(list(MIX), list(MIX.values()))[0](visitor)
            done += 1
        except OperationalError:
            failed += 1
    return done / elapsed, failed
