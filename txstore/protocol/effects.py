"""Defines what a statement does to its session, besides its writes (decision 023).

| kind            | name                     | value                          |
|-----------------|--------------------------|--------------------------------|
| NOTIFY          | the channel              | the payload                    |
| SET, SET_LOCAL  | the setting              | its value, or None to reset it |
| NEXTVAL, SETVAL | the sequence's first id  | what `currval` now returns     |
| LOCK, XACT_LOCK | the advisory lock's key  | SHARED or EXCLUSIVE            |
| UNLOCK          | that key, or "" for all  | the same                       |
| DEFERS          | ""                       | None: triggers wait for COMMIT |
| WROTE_ROWS      | ""                       | None: a SELECT has written     |
| CHANGED_SCHEMA  | ""                       | None: code has run DDL         |

Some effects outlast a failure, so an error has them in its detail EFFECTS.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

NOTIFY = "notify"
SET = "set"
SET_LOCAL = "set local"
NEXTVAL = "nextval"
SETVAL = "setval"
LOCK = "lock"
XACT_LOCK = "xact lock"
UNLOCK = "unlock"
DEFERS = "defers"
WROTE_ROWS = "wrote rows"
CHANGED_SCHEMA = "changed schema"
SHARED = "shared"
EXCLUSIVE = "exclusive"
# a statement stops at an advisory lock that its session lacks
WAIT_FOR_LOCK = "wait"
TRY_LOCK = "try"

EFFECTS = "effects"
LAST_SEQUENCE = "last"  # among a session's values of sequences, this key has the id for `lastval`


class Effect(NamedTuple):
    kind: str
    name: str
    value: str | None


def compacted(effects: Iterable[Effect]) -> list[Effect]:
    """Leaves out repeated notifications and locks of the transaction, and values that later ones replace."""
    found: dict[object, Effect] = {}
    for at, each in enumerate(effects):
        if each.kind in (NOTIFY, XACT_LOCK):
            found[each] = each
        elif each.kind in (LOCK, UNLOCK):
            found[at] = each
        else:
            found.pop(each[:2], None)
            found[each[:2]] = each
    return list(found.values())


def record_sequence(values: dict[str, str | None], effect: Effect) -> None:
    """Applies a NEXTVAL or a SETVAL to a session's values of sequences."""
    values.pop(effect.name, None)
    values[effect.name] = effect.value
    if effect.kind == NEXTVAL:
        values.pop(LAST_SEQUENCE, None)
        values[LAST_SEQUENCE] = effect.name
