"""Says what the engine may assume about a collation, and folds texts that are equal without being the same.

A *folding* maps a text to a key. Two texts get the same key if they are equal as CITEXT, or under a nondeterministic
collation (docs/architecture/sql.md#values). Indexes, foreign keys and searches compare these keys. A folding is written
as a text that needs no catalog, so that plans and the engine's SQL can carry it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import lru_cache
from typing import Any

import msgspec

from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded
from nodes.sql.values import cases
from nodes.sql.values.engine_literals import literal

DEFAULT = "100"  # the id of the database's collation (DEFAULT_COLLATION_OID)
NONE = "0"  # stands for no collation or an indeterminate one (InvalidOid)
CITEXT = "citext"


class Casing(Enum):
    """The mapping by which a collation changes the case of a text."""

    ASCII = auto()
    SIMPLE = auto()  # the simple mapping of Unicode (cases.py)
    OTHER = auto()  # only PostgreSQL has it


class Collation(msgspec.Struct, frozen=True, omit_defaults=True):
    """Holds the options of CREATE COLLATION, and the `version` of its provider's data on this node."""

    provider: str = "libc"
    locale: str = "C"
    ctype: str = ""
    rules: str = ""
    is_deterministic: bool = True
    version: str = ""

    @property
    def is_bytewise(self) -> bool:
        """Returns whether it sorts as the engine does. Every deterministic one has the engine's equality."""
        return self.provider == "builtin" or (self.provider == "libc" and self.locale in ("C", "POSIX"))

    @property
    def casing(self) -> Casing:
        """Returns the mapping by which it changes the case of a text."""
        if self.provider != "icu" and (self.ctype or self.locale) in ("C", "POSIX"):
            return Casing.ASCII
        return Casing.SIMPLE if (self.provider, self.locale) == ("builtin", "C.UTF-8") else Casing.OTHER


C = Collation()

fold_in_postgres: Callable[[Collation, str], str]
"""Has PostgreSQL fold a text. nodes/postgres/catalog/database.py sets it, because this package does no I/O."""


def folding_of(collation: Collation) -> str:
    """Returns the folding for a collation, which is its description in JSON.

    A deterministic collation is folded only for CITEXT, and its folding means lower case. A nondeterministic one may
    give other keys in another version of its provider, so only its folding includes the version.
    """
    described = msgspec.structs.replace(collation, version="") if collation.is_deterministic else collation
    return msgspec.json.encode(described).decode()


def is_folding(text: str) -> bool:
    """Tells a folding from the name of a type."""
    return text.startswith("{")


@lru_cache(maxsize=64)
def _collation_in(folding: str) -> Collation:
    return msgspec.json.decode(folding, type=Collation)


def fold(folding: str, text: str | None) -> str | None:
    """Returns the key of a text, or None for NULL. Raises BudgetExceeded on the event loop if it needs PostgreSQL."""
    collation = _collation_in(folding)
    if text is None or collation.casing == Casing.SIMPLE:
        return cases.lower(text)
    if collation.casing == Casing.ASCII:
        return text.encode().lower().decode()
    if LOOP_BUDGET.is_limited:
        raise BudgetExceeded
    return fold_in_postgres(collation, text)  # noqa: F821


def folded_sql(folding: str, sql: str) -> str:
    """Returns the engine's SQL for the key of an expression."""
    return f"pg_fold({literal(folding)}, {sql})"


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {"pg_fold": (2, fold)}
