"""Defines *effects*: what a statement does to its SQL session, besides its writes (docs/architecture/sql.md#effects).

A statement runs in a worker's embedded PostgreSQL, which has no such session. So functions such as `pg_notify` only
report what they would do there, and the session carries that out when it gets the result.

| kind            | name                     | value                          |
|-----------------|--------------------------|--------------------------------|
| NOTIFY          | the channel              | the payload                    |
| LISTEN          | that, or "" for all      | "on", or None for UNLISTEN     |
| SET, SET_LOCAL  | the setting              | its value, or None to reset it |
| NEXTVAL, SETVAL | the sequence's first id  | what `currval` now returns     |
| LOCK, XACT_LOCK | the advisory lock's key  | SHARED or EXCLUSIVE            |
| UNLOCK          | that key, or "" for all  | the same                       |
| CANCEL          | the pid of a session     | None                           |
| TERMINATE       | the same                 | None                           |
| RESET_TOTALS    | "role id,query id"       | the database, or None for all  |
| DEFERS          | ""                       | None: triggers wait for COMMIT |
| WROTE_ROWS      | ""                       | None: a SELECT has written     |
| CHANGED_SCHEMA  | ""                       | None: code has run DDL         |

ALTER may give a sequence a new id in the catalog. Effects name it by its first one, so that it keeps its `currval`.

No rollback undoes LOCK, UNLOCK, NEXTVAL or SETVAL. So an error carries the effects before it, in its detail EFFECTS.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple


class EffectKind(StrEnum):
    """The kind of an effect. The table above says what each one carries."""

    NOTIFY = "notify"
    LISTEN = "listen"
    SET = "set"
    SET_LOCAL = "set local"
    NEXTVAL = "nextval"
    SETVAL = "setval"
    LOCK = "lock"
    XACT_LOCK = "xact lock"
    UNLOCK = "unlock"
    CANCEL = "cancel"
    TERMINATE = "terminate"
    RESET_TOTALS = "reset statements"
    DEFERS = "defers"
    WROTE_ROWS = "wrote rows"
    CHANGED_SCHEMA = "changed schema"
    # A statement stops at an advisory lock that its session lacks. It then asks for the lock with one of these kinds.
    WAIT_FOR_LOCK = "wait"
    TRY_LOCK = "try"
    # It stops in the same way at a statistics view, and names a `RowSet` (docs/architecture/sql.md#statistics-views).
    NEEDS_ROWS = "needs rows"
    SLEEP = "sleep"  # has the seconds of all calls of pg_sleep so far; the gateway waits, and no session gets this
    TABLE_LOCK = "table lock"  # names a table and the mode of its LOCK TABLE; no session gets this either


class AdvisoryMode(StrEnum):
    """The mode of an advisory lock."""

    SHARED = "shared"
    EXCLUSIVE = "exclusive"


# These reach beyond the session, which checks that its role has the right to them.
ADMINISTRATION = (EffectKind.CANCEL, EffectKind.TERMINATE, EffectKind.RESET_TOTALS)
EFFECTS = "effects"
UNFETCHED = "unfetched"  # stands for the value of a sequence from which rows have drawn that are not fetched yet
LAST_SEQUENCE = "last"  # among a session's values of sequences, this key has the id for `lastval`


class Effect(NamedTuple):
    """One thing that a statement has done to its session. The table above says what each `kind` has in its fields."""

    kind: EffectKind
    name: str
    value: str | None


def compacted(effects: Iterable[Effect]) -> list[Effect]:
    """Returns the effects without those that change nothing, in their order.

    Those are repeated notifications, repeated locks of the transaction, and values that later ones replace.
    """
    by_key: dict[object, Effect] = {}
    for index, effect in enumerate(effects):
        if effect.kind in (EffectKind.NOTIFY, EffectKind.XACT_LOCK, *ADMINISTRATION):
            by_key[effect] = effect
        elif effect.kind in (
            EffectKind.LOCK,
            EffectKind.UNLOCK,
        ):  # each call counts, because each lock needs its own unlock
            by_key[index] = effect
        else:
            # Only the last effect of a kind and a name stays, and it moves to the end.
            kind_and_name = effect[:2]
            by_key.pop(kind_and_name, None)
            by_key[kind_and_name] = effect
    return list(by_key.values())


def record_sequence(values: dict[str, str | None], effect: Effect) -> None:
    """Applies a NEXTVAL or a SETVAL to a session's values of sequences, which stay in the order of their last use."""
    values.pop(effect.name, None)
    values[effect.name] = effect.value
    if effect.kind == EffectKind.NEXTVAL:
        values.pop(LAST_SEQUENCE, None)
        values[LAST_SEQUENCE] = effect.name
