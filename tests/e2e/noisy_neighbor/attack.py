"""Registers each attack with its name and the rights that it needs.

The modules in `MODULES` define the attacks. An attack is a function that takes an `Attacker` and tries once; it is
repeated until the time is up. The report prints the first line of its docstring.

*Left out*: locking rows that other users need, which any writer may legitimately do. Attackers therefore lock only
their own tables and one that they all share.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.e2e.noisy_neighbor.attacker import Attacker

ANONYMOUS = "anonymous"
READER = "reader"
WRITER = "writer"
MODULES = (
    "slowloris", "public_endpoints", "node_ports", "planner", "reads", "postgres", "reports", "locks", "writes",
    "sessions",
)  # fmt: skip
PASSWORD = "a password for all attackers"
AttackFunction = Callable[["Attacker"], None]


@dataclass(frozen=True)
class Attack:
    """`role` are the least that the attacker needs. `concurrency` is its number of concurrent connections."""

    name: str
    role: str
    description: str
    run: AttackFunction
    concurrency: int

    def is_for(self, role: str) -> bool:
        """Anonymous clients have attacks of their own; a writer may do what a reader may."""
        return role == self.role or (role, self.role) == (WRITER, READER)


_attacks: dict[str, Attack] = {}


def attack(role: str, concurrency: int = 2) -> Callable[[AttackFunction], AttackFunction]:
    """Registers the function under its name."""

    def register(run: AttackFunction) -> AttackFunction:
        description = (run.__doc__ or "").partition("\n")[0]
        assert description, f"{run.__name__} does not say what it tries"
        assert run.__name__ not in _attacks, f"there are two attacks named {run.__name__}"
        _attacks[run.__name__] = Attack(run.__name__, role, description, run, concurrency)
        return run

    return register


def all_attacks() -> dict[str, Attack]:
    """Returns every attack by name, in the order of the modules."""
    for module in MODULES:
        import_module(f"tests.e2e.noisy_neighbor.attacks.{module}")
    return _attacks
