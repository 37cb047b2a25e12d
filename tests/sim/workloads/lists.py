"""Generates traffic on lists, registers and sets, whose values reveal their history without any log.

Lists grow by unique elements, and registers get unique values. A row enters a group once, and readers find a group's
rows by a predicate. Requests append, write, enter and read on several rows, usually the same few.

dependencies.py checks the answers. history.py also checks them against the logs, like all other operations.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from tests.sim.workloads.operations import READS, REPLAYS, STATEMENTS, SerialState, Steps

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

ROWS = 5
INITIAL = 0  # the initial value of every register
SCHEMA = "CREATE TABLE lists (id BIGINT PRIMARY KEY, items TEXT NOT NULL, value BIGINT NOT NULL)"
GROUPS = "CREATE TABLE groups (grp BIGINT, id BIGINT, PRIMARY KEY (grp, id)) SHARD BY (id)"
READ_STEPS = ("items", "value", "read_all", "read_set")
STEP_NAMES = ("append", "write", "add_to_set", *READ_STEPS)
READS.update(READ_STEPS)

STATEMENTS.update({
    "fill": lambda: ("INSERT INTO lists VALUES " + ", ".join(f"({row}, '', {INITIAL})" for row in range(ROWS)), [], -1),
    "append": lambda row, element: ("UPDATE lists SET items = items || $1 WHERE id = $2", [f" {element}", row], 1),
    "write": lambda row, value: ("UPDATE lists SET value = $1 WHERE id = $2", [value, row], 1),
    "add_to_set": lambda group, row: ("INSERT INTO groups (grp, id) VALUES ($1, $2)", [group, row], 1),
    "read_set": lambda group: ("SELECT id FROM groups WHERE grp = $1 ORDER BY id", [group], -1),
    "items": lambda row: ("SELECT items FROM lists WHERE id = $1", [row], -1),
    "value": lambda row: ("SELECT value FROM lists WHERE id = $1", [row], -1),
    "read_all": lambda: ("SELECT id, items, value FROM lists ORDER BY id", [], -1),
})  # fmt: skip


def _lists(state: SerialState) -> dict[int, list[Any]]:
    return state.tables.setdefault("lists", {})


def _replay_fill(state: SerialState) -> tuple[list[list[Any]], int]:
    _lists(state).update({row: [row, "", INITIAL] for row in range(ROWS)})
    return [], ROWS


def _replay_append(state: SerialState, row: int, element: int) -> tuple[list[list[Any]], int]:
    _lists(state)[row][1] += f" {element}"
    return [], 1


def _replay_write(state: SerialState, row: int, value: int) -> tuple[list[list[Any]], int]:
    _lists(state)[row][2] = value
    return [], 1


def _replay_add_to_set(state: SerialState, group: int, row: int) -> tuple[list[list[Any]], int]:
    state.tables.setdefault("groups", {})[row] = [group, row]
    return [], 1


def _replay_read_set(state: SerialState, group: int) -> tuple[list[list[Any]], int]:
    rows = [[row] for row, (place, _) in sorted(state.tables.get("groups", {}).items()) if place == group]
    return rows, len(rows)


REPLAYS.update({
    "add_to_set": _replay_add_to_set,
    "read_set": _replay_read_set,
    "fill": _replay_fill,
    "append": _replay_append,
    "write": _replay_write,
    "items": lambda state, row: ([[_lists(state)[row][1]]], 1),
    "value": lambda state, row: ([[_lists(state)[row][2]]], 1),
    "read_all": lambda state: ([list(row) for _, row in sorted(_lists(state).items())], ROWS),
})  # fmt: skip


class ListWorkload:
    """Draws requests. At the end, `read_final_state` reads the final order of each list."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rng = simulation.schedule.rng
        self.last_value = 0  # the last unique element or value

    def set_up(self) -> None:
        for sql in (SCHEMA, GROUPS):
            self.simulation.until_committed([("schema", [sql])])
        self.simulation.until_committed([("fill", [])])

    def read_final_state(self) -> None:
        self.simulation.until_committed([("read_all", [])])
        self.simulation.until_committed([("read_set", [group]) for group in range(ROWS)])

    def plan(self, count: int, within: int) -> None:
        """Plans requests in bursts, so that they conflict."""
        bursts = [self.rng.randint(0, within) for _ in range(self.rng.randint(1, 4))]
        for _ in range(count):
            when = self.rng.choice(bursts) + self.rng.randint(0, 8_000)
            for steps in self.draw():
                request = partial(self.simulation.submit_any, steps)
                self.simulation.schedule.at(when, "request of lists", request)

    def draw(self) -> list[Steps]:
        """Returns simultaneous requests: usually one, or two that each read what the other writes."""
        rng = self.rng
        rows = rng.sample(range(rng.choice((2, ROWS))), 2)
        if rng.random() < 0.15:
            return [[("read_all", [])]]
        if rng.random() < 0.1:
            return [[("read_set", [row]) for row in rows]]
        if rng.random() < 0.4:
            pairs = (("items", "append"), ("value", "write"), ("items", "write"), ("read_set", "add_to_set"))
            read, change = rng.choice(pairs)
            both = [[(read, [one]), (change, [other, self._next()])] for one, other in (rows, rows[::-1])]
            return both[: rng.randint(1, 2)]
        return [[self._step(rng.choice(rows)) for _ in range(rng.randint(1, 3))]]

    def _step(self, row: int) -> tuple[str, list[Any]]:
        step_name = self.rng.choice(("append", "append", "write", "add_to_set", "items", "value", "read_set"))
        return (step_name, [row]) if step_name in READ_STEPS else (step_name, [row, self._next()])

    def _next(self) -> int:
        self.last_value += 1
        return self.last_value
