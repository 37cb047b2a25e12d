"""Defines what an application's flows.py uses. This folder runs in the application's environment, without txstore."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from random import Random

MAX_TOURS = 20


@dataclass(frozen=True)
class Tour:
    """One run through all flows. Its `number` is below MAX_TOURS, and `rng` is seeded by that and the flow's name.

    Within `with tour.untimed():`, statements are neither timed, counted nor checked.
    """

    number: int
    rng: Random
    untimed: Callable[[], AbstractContextManager[None]]


Flow = Callable[[Tour], object]
FLOWS: dict[str, Flow] = {}


def flow(function: Flow) -> Flow:
    """Adds a flow to the tour. It returns what the sides must agree on: responses or other values, alone or listed."""
    FLOWS[function.__name__] = function
    return function
