"""Registers each attack with its name and the rights that it needs.

The modules in `FAMILIES` define the attacks. An attack is a function that takes an `Attacker` and tries once; it is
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
    from tests.e2e.harm.attacker import Attacker

STRANGER, READER, WRITER = "stranger", "reader", "writer"
FAMILIES = (
    "half_requests", "doors", "node_ports", "planning", "reading", "gathering", "questions", "locking", "writing",
)  # fmt: skip
Try = Callable[["Attacker"], None]


@dataclass(frozen=True)
class Attack:
    """`rights` are the least that the attacker needs. `hands` is its number of concurrent connections."""

    name: str
    rights: str
    says: str
    run: Try
    hands: int

    def is_for(self, rights: str) -> bool:
        """Strangers have attacks of their own; a writer may do what a reader may."""
        return rights == self.rights or (rights, self.rights) == (WRITER, READER)


_attacks: dict[str, Attack] = {}


def attack(rights: str, hands: int = 2) -> Callable[[Try], Try]:
    """Registers the function under its name."""

    def register(run: Try) -> Try:
        says = (run.__doc__ or "").partition("\n")[0]
        assert says, f"{run.__name__} does not say what it tries"
        assert run.__name__ not in _attacks, f"there are two attacks named {run.__name__}"
        _attacks[run.__name__] = Attack(run.__name__, rights, says, run, hands)
        return run

    return register


def all_attacks() -> dict[str, Attack]:
    """Returns every attack by name, in the order of the families."""
    for family in FAMILIES:
        import_module(f"tests.e2e.harm.{family}")
    return _attacks
