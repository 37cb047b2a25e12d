"""Shows an evaluation its session, and collects its effects on that session (setup/60-session.sql,
docs/architecture/sql.md#effects).

An *effect* is a change of the client's session: a notification, a setting, an advisory lock, or the value for
`currval`. The session lives in the node, and not in the embedded PostgreSQL. So functions such as `set_config` only
report their calls there, in notices that the connection collects.

Each report has a number. An exception in a user's code sets the counter back, but cannot take back a notice. So the
numbers show which effects were undone: after the reports 0, 1, 1, the second one no longer counts.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec

from nodes.pgwire import tuning
from nodes.pgwire.settings import SENT_DEFAULTS
from nodes.postgres.client.connection import PostgresConnection
from nodes.sql.catalog import Catalog
from nodes.sql.interruptions import StoppedStatement
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.schema import SequenceState
from txstore.errors import NotSupported, TooLarge
from txstore.protocol import effects, notifications
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.quoting import quote_literal
from txstore.protocol.roles import NAME_BYTES
from txstore.protocol.statistics_views import FIGURE_PARTS, RowSet

MAX_LOCK_CALLS = 10_000  # a failed statement passes on at most this many calls on advisory locks
# These functions have effects, or may stop the statement to ask its session for the rows of a statistics view.
FUNCTIONS = re.compile(
    r"pg_((total_)?relation|table|indexes|database|tablespace)_size|txstore_figures|"
    r"pg_stat_get_(live_tuples|numscans|tuples_(returned|inserted|updated|deleted))|"
    r"pg_notify|txstore_(listen|reset_all)|(txstore_)?set_config|pg_trgm[.]set_limit|pg_(try_)?advisory_\w+"
    r"|pg_sleep\w*|pg_(cancel|terminate)_backend|pg_stat_statements[.]\w+|txstore_ask_session"
    r"|pg_stat_get_db_stat_reset_time|pg_stat_get_activity|pg_lock_status|pg_blocking_pids|txstore_cluster_rows"
)

# These settings shape a statement's plan, and how its values are printed.
_SHAPE_PLANS = ("timezone", "datestyle", "intervalstyle", "search_path")
# These are the settings that a statement may change in its session.
_SETTINGS = re.compile(
    r"(?!txstore\.)[\w$]+(\.[\w$]+)+|\w+_timeout|default_transaction_\w+|application_name|client_min_messages"
    f"|synchronous_commit|{'|'.join([*_SHAPE_PLANS, *tuning.SETTINGS])}"
)
_ONLY_RESET = ("client_encoding", "escape_string_warning", "extra_float_digits", "scram_iterations")
_KEY = re.compile(r"[-,0-9]{0,25}")  # of an advisory lock
_SECONDS = re.compile(r"[0-9]{1,10}\.[0-9]{6}")
_RESET = re.compile(r"[0-9]{1,10},-?[0-9]{1,19}")
_STOPS = (EffectKind.WAIT_FOR_LOCK, EffectKind.TRY_LOCK, EffectKind.NEEDS_ROWS)
# A user's code can forge a report, so an unknown kind must be ignored, and must not fail the decoding.
_decode_report = msgspec.json.Decoder(tuple[int, tuple[str, str, str | None]]).decode
_split_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode  # leaves the values encoded
_KINDS = {kind.value: kind for kind in EffectKind}


def cluster_rows_sql(plan: GatherPlan, sets: dict[str, str] | None) -> list[str]:
    """Returns the statements that give the statistics views their rows (setup/63-statistics.sql).

    The rows are those that the session's role may see. A user's code and a materialized view may run as another role,
    so such a statement gets none. The others also leave the waits of pg_sleep to the gateway (setup/61-clock.sql).
    """
    if not plan.has_effects or plan.runs_code or plan.context.refilled:
        return []
    settings = [f"SET LOCAL txstore.rows_{RowSet(name)} = {quote_literal(rows)}" for name, rows in (sets or {}).items()]
    for name in (RowSet.SIZES, RowSet.TABLES):
        for number, part in _parts_of((sets or {}).get(name, "{}")).items():
            settings.append(f"SET LOCAL txstore.part_{name}_{number} = {quote_literal(part)}")
    return ["SET LOCAL txstore.may_read_rows = on", "SET LOCAL txstore.slept_s = 0", *settings]


def _parts_of(figures: str) -> dict[int, str]:
    """Splits the figures of relations by the ids of their tables.

    A function such as pg_table_size must parse its figures at each call, so a list of all tables would otherwise take
    quadratic time.
    """
    parts: dict[int, dict[str, object]] = {}
    for key, value in msgspec.json.decode(figures).items():
        if (table_id := key.partition("/")[0]).isdigit():
            parts.setdefault(int(table_id) % FIGURE_PARTS, {})[key] = value
    return {number: msgspec.json.encode(part).decode() for number, part in parts.items()}


def estimates_sql(gathered: GatherStatement) -> list[str]:
    """Returns the statement that puts the shards' figures into pg_class, if the statement asks for them.

    Raises the error of `StoppedStatement` if its session must bring them first. Without a session, they stay unknown.
    """
    if not gathered.plan.reads_estimates or "pid" not in msgspec.json.decode(gathered.session or "{}"):
        return []
    if RowSet.SIZES not in (gathered.cluster_rows or {}):
        raise StoppedStatement(Effect(EffectKind.NEEDS_ROWS, RowSet.SIZES.value, None)).as_error()
    return ["CALL txstore_show_estimates()"]


def session_after(session: str, earlier: Sequence[Effect], entries: Catalog) -> str:
    """Returns `Statement.session` as the embedded PostgreSQL needs it, after the effects that it does not know yet."""
    state: dict[str, Any] = _split_object(session or "{}")
    # The settings are long, and only effects change them.
    for key in ("sequences", "settings", "locks", "initial", "changed") if earlier else ("sequences",):
        state[key] = msgspec.json.decode(state.get(key, "{}"))
    keys = "sequences", "settings", "locks", "changed"
    values, settings, locks, changed = (state.setdefault(key, {}) for key in keys)
    for effect in earlier:
        lock = f"{effect.name} {effect.value}"
        if effect.kind in (EffectKind.NEXTVAL, EffectKind.SETVAL):
            effects.record_sequence(values, effect)
        elif effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL):
            initial = state.get("initial", {}).get(effect.name, SENT_DEFAULTS.get(effect.name, ""))
            settings[effect.name] = initial if effect.value is None else effect.value
            changed[effect.name] = True
        elif effect.kind == EffectKind.UNLOCK and not effect.name:
            locks.clear()
        elif effect.kind in (EffectKind.LOCK, EffectKind.UNLOCK):
            locks[lock] = max(0, locks.get(lock, 0) + (1 if effect.kind == EffectKind.LOCK else -1))
    # The session knows sequences by their ids, and PostgreSQL needs their names.
    last = state.pop("sequences").pop(effects.LAST_SEQUENCE, "0")
    state["currval"] = {
        sequence.sql_name: value for id, value in values.items() if (sequence := entries.created_as(int(id)))
    }
    state["lastval"] = values.get(last) if entries.created_as(int(last)) else None
    return msgspec.json.encode(state).decode()


def reported(connection: PostgresConnection, plan: GatherPlan) -> list[Effect]:
    """Returns the effects of the statement that has just succeeded, in their order and without those that were undone.

    Raises NotSupported or TooLarge, or the error of `StoppedStatement` if the session must first provide something.
    """
    if not connection.effects:
        return []
    reports = _reports(connection)
    surviving = list[Effect]()
    count = int(connection.rows("SHOW txstore.effects")[0][0] or 0)
    unlocks_later = False
    # Going backwards, a report was undone if a later one, or the final counter, is not above its number.
    for number, effect in reversed(reports):
        is_undone = number >= count
        count = min(number, count)
        if effect.kind in _STOPS:
            raise StoppedStatement(effect).as_error()
        if effect.kind in effects.ADMINISTRATION and (plan.runs_code or plan.context.refilled or plan.written):
            # Code can forge a report. And a write would be committed before the session has checked the rights.
            raise NotSupported("a signal or a reset of statistics beside a write or a user's code: use a plain query")
        if is_undone and unlocks_later and effect.kind in (EffectKind.LOCK, EffectKind.UNLOCK):
            raise NotSupported("pg_advisory_unlock after an exception has ended a block that locked or unlocked")
        # A materialized view is filled as its owner, who must not change another role's session.
        if plan.context.refilled and effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL, EffectKind.LISTEN):
            continue
        if (
            (plan.written or plan.skip_locked_scans)
            and not is_undone
            and effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL)
            and effect.name in _SHAPE_PLANS
        ):
            raise NotSupported(
                f"a change of {effect.name} within a statement that writes or skips rows: use SET before it"
            )
        unlocks_later = unlocks_later or (effect.kind == EffectKind.UNLOCK and effect.name != "")
        # As in PostgreSQL, no exception undoes the calls on a session's advisory locks.
        if not is_undone or effect.kind in (EffectKind.LOCK, EffectKind.UNLOCK):
            surviving.append(effect)
    surviving = effects.compacted(reversed(surviving))
    if (
        sum([notifications.bytes_of(effect.name, effect.value) for effect in surviving])
        > 2 * notifications.MAX_ACTION_BYTES
    ):
        raise TooLarge("a statement has over 1 MiB of notifications, settings and advisory locks; it had no effect")
    return surviving


def of_failure(connection: PostgresConnection) -> tuple[list[Effect], NotSupported | None]:
    """Returns the calls on advisory locks, and the sleep, before a statement's error. If it has only stopped for a lock
    or for rows, the second result is the error that says so, and otherwise None.
    """
    lock_calls = list[Effect]()
    for _, effect in _reports(connection):
        if effect.kind in _STOPS:
            return list(dict.fromkeys(lock_calls))[:MAX_LOCK_CALLS], StoppedStatement(effect).as_error()
        if effect.kind in (EffectKind.LOCK, EffectKind.XACT_LOCK, EffectKind.UNLOCK, EffectKind.SLEEP):
            lock_calls.append(effect)
    return effects.compacted(lock_calls)[:MAX_LOCK_CALLS], None


def assigned_values(connection: PostgresConnection, setting: str) -> list[str]:
    """Returns all values that the last run has given a setting, even if it has failed."""
    reported_effects = [
        effect for _, effect in _reports(connection) if effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL)
    ]
    return [effect.value or "" for effect in reported_effects if effect.name == setting]


def of_sequences(connection: PostgresConnection, plan: GatherPlan, ends: list[SequenceState | None]) -> list[Effect]:
    """Returns the effects that set `currval`, given the states in which the plan's sequences have ended. The one for
    `lastval` comes last.
    """
    sequence_effects = [
        Effect(
            EffectKind.SETVAL if plan.sets_sequences else EffectKind.NEXTVAL,
            str(sequence.first_id or sequence.id),
            str(end.last_value),
        )
        for (sequence, _), end in zip(plan.sequences, ends, strict=True)
        if end is not None and end.is_called
    ]
    if len(sequence_effects) > 1:
        ((last,),) = connection.rows("SELECT pg_catalog.lastval()")
        sequence_effects.sort(key=lambda effect: effect.value == last)
    return sequence_effects


def _reports(connection: PostgresConnection) -> list[tuple[int, Effect]]:
    """Returns the number and the effect of each valid report of the last run."""
    reports = [
        (number, Effect(_KINDS[kind], name, value))
        for number, (kind, name, value) in map(_decode_report, connection.effects)
        if kind in _KINDS
    ]
    return [(number, effect) for number, effect in reports if _is_valid(effect)]


def _is_valid(effect: Effect) -> bool:
    """Returns whether a reported effect is well-formed and allowed."""
    if effect.kind == EffectKind.NEEDS_ROWS:
        return effect.name in list(RowSet)
    if effect.kind == EffectKind.SLEEP:
        return _SECONDS.fullmatch(effect.value or "") is not None
    if effect.kind == EffectKind.RESET_TOTALS:
        return _RESET.fullmatch(effect.name) is not None
    if effect.kind in (EffectKind.CANCEL, EffectKind.TERMINATE):
        return _KEY.fullmatch(effect.name) is not None
    if effect.kind == EffectKind.NOTIFY:
        return effect.value is not None and "\0" not in effect.value and len(effect.value) < 8_000
    if effect.kind == EffectKind.LISTEN:
        return "\0" not in effect.name and (effect.value is None or 0 < len(effect.name.encode()) <= NAME_BYTES)
    if effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL):
        if effect.name in _ONLY_RESET:
            return effect.value is None
        return _SETTINGS.fullmatch(effect.name) is not None and "\0" not in (effect.value or "")
    if effect.kind == EffectKind.TABLE_LOCK:  # the gateway only looks it up among the locks that it has granted
        return True
    return (
        effect.kind in (EffectKind.LOCK, EffectKind.XACT_LOCK, EffectKind.UNLOCK, *_STOPS)
        and _KEY.fullmatch(effect.name) is not None
    )
