"""Shows an evaluation its session, and collects its effects on that session (setup/60-session.sql, decision 023)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec

from nodes.postgres.client.connection import PostgresConnection
from nodes.sql.catalog import Catalog
from nodes.sql.interruptions import MissingLock
from nodes.sql.plan import GatherPlan
from nodes.sql.schema import SequenceState
from txstore.errors import NotSupported, TooLarge
from txstore.protocol import effects, notifications
from txstore.protocol.effects import LOCK, NEXTVAL, NOTIFY, SET, SET_LOCAL, SETVAL, UNLOCK, XACT_LOCK, Effect

MAX_LOCK_CALLS = 10_000  # in the detail of an error
FUNCTIONS = re.compile(r"pg_notify|set_config|pg_trgm[.]set_limit|pg_(try_)?advisory_\w+")

_SHAPE_PLANS = ("timezone", "datestyle", "intervalstyle", "search_path")
_SETTINGS = re.compile(
    r"(?!txstore\.)[\w$]+(\.[\w$]+)+|\w+_timeout|default_transaction_\w+|application_name|client_min_messages|work_mem"
    f"|jit|synchronous_commit|{'|'.join(_SHAPE_PLANS)}"
)
_KEY = re.compile(r"[-,0-9]{0,25}")
_LOCK_REQUESTS = (effects.WAIT_FOR_LOCK, effects.TRY_LOCK)
_decode_report = msgspec.json.Decoder(tuple[int, Effect]).decode


def begin_sql(is_dry_run: bool) -> str:
    """In a dry run, every advisory lock counts as free."""
    return f"SET LOCAL txstore.effects = 0; DISCARD SEQUENCES{'; SET LOCAL txstore.dry_run = on' * is_dry_run}"


def session_after(session: str, earlier: Sequence[Effect], entries: Catalog) -> str:
    """Returns `Statement.session` as the embedded PostgreSQL needs it, after the effects that it does not know yet."""
    state: dict[str, Any] = msgspec.json.decode(session or "{}")
    values, settings, locks = (state.setdefault(key, {}) for key in ("sequences", "settings", "locks"))
    for each in earlier:
        lock = f"{each.name} {each.value}"
        if each.kind in (NEXTVAL, SETVAL):
            effects.record_sequence(values, each)
        elif each.kind in (SET, SET_LOCAL):
            settings[each.name] = state.get("initial", {}).get(each.name, "") if each.value is None else each.value
        elif each.kind == UNLOCK and not each.name:
            locks.clear()
        elif each.kind in (LOCK, UNLOCK):
            locks[lock] = max(0, locks.get(lock, 0) + (1 if each.kind == LOCK else -1))
    last = state.pop("sequences").pop(effects.LAST_SEQUENCE, "0")
    state["currval"] = {it.sql_name: value for id, value in values.items() if (it := entries.created_as(int(id)))}
    state["lastval"] = values.get(last) if entries.created_as(int(last)) else None
    return msgspec.json.encode(state).decode()


def reported(connection: PostgresConnection, plan: GatherPlan) -> list[Effect]:
    """Returns the effects of the statement that has just succeeded. Raises NotSupported or TooLarge."""
    if not connection.effects:
        return []
    reports = _reports(connection)
    found = list[Effect]()
    count = int(connection.rows("SHOW txstore.effects")[0][0] or 0)
    unlocks_later = False
    for number, each in reversed(reports):
        is_undone = number >= count
        count = min(number, count)
        if each.kind in _LOCK_REQUESTS:
            raise MissingLock(each).as_error()
        if is_undone and unlocks_later and each.kind in (LOCK, UNLOCK):
            raise NotSupported("pg_advisory_unlock after an exception has ended a block that locked or unlocked")
        if plan.context.refilled and each.kind in (SET, SET_LOCAL):  # its owner must not change another's session
            continue
        if (plan.written or plan.skip_locked_scans) and each.kind in (SET, SET_LOCAL) and each.name in _SHAPE_PLANS:
            raise NotSupported(f"set_config of {each.name} in a statement that writes or skips rows: use SET before it")
        unlocks_later = unlocks_later or (each.kind == UNLOCK and each.name != "")
        if not is_undone or each.kind in (LOCK, UNLOCK):
            found.append(each)
    found = effects.compacted(reversed(found))
    if sum([notifications.bytes_of(each.name, each.value) for each in found]) > 2 * notifications.MAX_ACTION_BYTES:
        raise TooLarge("a statement has over 1 MiB of notifications, settings and advisory locks; it had no effect")
    return found


def of_failure(connection: PostgresConnection) -> tuple[list[Effect], NotSupported | None]:
    """Returns the calls on advisory locks before an error, and the true error if the statement needs another lock."""
    found = list[Effect]()
    for _, each in _reports(connection):
        if each.kind in _LOCK_REQUESTS:
            return list(dict.fromkeys(found))[:MAX_LOCK_CALLS], MissingLock(each).as_error()
        if each.kind in (LOCK, XACT_LOCK, UNLOCK):
            found.append(each)
    return effects.compacted(found)[:MAX_LOCK_CALLS], None


def assigned_values(connection: PostgresConnection, setting: str) -> list[str]:
    """Returns all values that the last run has given a setting, even if it has failed."""
    reported_effects = [effect for _, effect in _reports(connection) if effect.kind in (SET, SET_LOCAL)]
    return [effect.value or "" for effect in reported_effects if effect.name == setting]


def of_sequences(connection: PostgresConnection, plan: GatherPlan, ends: list[SequenceState | None]) -> list[Effect]:
    """Returns the values for `currval`. That for `lastval` comes last."""
    found = [
        Effect(SETVAL if plan.sets_sequences else NEXTVAL, str(sequence.first_id or sequence.id), str(end.last_value))
        for (sequence, _), end in zip(plan.sequences, ends, strict=True)
        if end is not None and end.is_called
    ]
    if len(found) > 1:
        ((last,),) = connection.rows("SELECT pg_catalog.lastval()")
        found.sort(key=lambda each: each.value == last)
    return found


def _reports(connection: PostgresConnection) -> list[tuple[int, Effect]]:
    return [each for each in map(_decode_report, connection.effects) if _is_valid(each[1])]


def _is_valid(effect: Effect) -> bool:
    if effect.kind == NOTIFY:
        return effect.value is not None and "\0" not in effect.value and len(effect.value) < 8_000
    if effect.kind in (SET, SET_LOCAL):
        return _SETTINGS.fullmatch(effect.name) is not None and "\0" not in (effect.value or "")
    return effect.kind in (LOCK, XACT_LOCK, UNLOCK, *_LOCK_REQUESTS) and _KEY.fullmatch(effect.name) is not None
