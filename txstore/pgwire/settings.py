"""Keeps a session's settings. The nodes have no sessions, so those that concern them travel with each statement."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from nodes import zones
from nodes.client import arguments
from nodes.errors import NotSupported
from nodes.requests import MOST_STALENESS_MS, TimeSettings
from nodes.version import VERSION
from txstore.pgwire.errors import refusal
from txstore.pgwire.wire import encodings

MOST_TIMEOUT_MS = 1_800_000
MOST_CHARACTERS = 200
AS_OF, STALENESS, KEY = "txstore.as_of", "txstore.max_staleness_ms", "txstore.idempotency_key"
LAST_TRANSACTION, COMMITS_BEFORE_DDL = "txstore.last_transaction", "txstore.commit_before_ddl"
SHARD = "txstore.shard"
READ_ONLY = "default_transaction_read_only"
REPORTED = (
    "application_name", "client_encoding", "DateStyle", READ_ONLY, "in_hot_standby", "integer_datetimes",
    "IntervalStyle", "is_superuser", "server_encoding", "server_version", "session_authorization",
    "standard_conforming_strings", "TimeZone",
)  # fmt: skip

_UNITS_MS = {"": 1, "ms": 1, "s": 1_000, "min": 60_000, "h": 3_600_000}
_SWITCHES = {**dict.fromkeys(("on", "true", "yes", "1"), "on"), **dict.fromkeys(("off", "false", "no", "0"), "off")}
_INTERVAL_STYLES = ("postgres", "postgres_verbose", "sql_standard", "iso_8601")
_DEFAULT_TIMES = ("UTC", "Etc/UTC", "GMT", "ISO, MDY", "postgres")
_DATE_FORMS = {"iso": "ISO", "sql": "SQL", "postgres": "Postgres", "german": "German"}
_DATE_ORDERS = {
    "ymd": "YMD", **dict.fromkeys(("dmy", "euro", "european"), "DMY"),
    **dict.fromkeys(("mdy", "us", "noneuro", "noneuropean"), "MDY"),
}  # fmt: skip

Check = Callable[[str], str]
"""Returns the value to keep. Raises ValueError or KeyError for an invalid one, and NotSupported for a valid one."""


def _only(value: str, pattern: str) -> tuple[str, Check]:
    def check(text: str) -> str:
        if not re.fullmatch(pattern, text, re.I):
            raise NotSupported(f"the value {text!r}: it is always {value!r}")
        return value

    return value, check


def _switch(text: str) -> str:
    return _SWITCHES[text.lower()]


def is_on(name: str, text: str) -> bool:
    if text.lower() not in _SWITCHES:
        raise refusal("22023", f'parameter "{name}" requires a Boolean value')
    return _switch(text) == "on"


def _milliseconds(text: str) -> int:
    if (found := re.fullmatch(r" *(\d{1,10}) *([a-z]*) *", text, re.ASCII)) is None:
        raise ValueError(text)
    return int(found[1]) * _UNITS_MS[found[2]]


def _duration(most_ms: int, text: str) -> str:
    return str(min(_milliseconds(text), most_ms))


def _date_style(text: str, current: str) -> str:
    """The text may name a form, an order or both. A part that it leaves out stays, except that German means DMY."""
    words = {each.strip(' "').lower() for each in text.split(",")}
    forms, orders = ({names[each] for each in words if each in names} for names in (_DATE_FORMS, _DATE_ORDERS))
    if len(forms) > 1 or len(orders) > 1 or words - _DATE_FORMS.keys() - _DATE_ORDERS.keys():
        raise ValueError(text)
    form, order = current.split(", ")
    return f"{min(forms, default=form)}, {min(orders, default='DMY' if 'german' in words else order)}"


def _interval_style(text: str) -> str:
    if text.lower() not in _INTERVAL_STYLES:
        raise ValueError(text)
    return text.lower()


def _search_path(text: str) -> str:
    if not {each.strip(' "') for each in text.split(",")} <= {"", "$user", "public", "pg_catalog"}:
        raise NotSupported(f"the value {text!r}: name other schemas than public in each statement")
    return text


_FIXED = {
    "server_version": f"18.0 (txstore {VERSION})", "server_version_num": "180000", "server_encoding": "UTF8",
    "integer_datetimes": "on", "in_hot_standby": "off", "is_superuser": "off", "max_identifier_length": "63",
}  # fmt: skip
_SERIALIZABLE = _only("serializable", "serializable|repeatable read|read (un)?committed")
_WITHOUT_EFFECT = {
    "extra_float_digits": "1", "client_min_messages": "notice", "lock_timeout": "0", "transaction_timeout": "0",
    "idle_in_transaction_session_timeout": "0", "row_security": "on", "check_function_bodies": "on", "jit": "off",
    "default_tablespace": "", "default_table_access_method": "heap", "synchronize_seqscans": "on", "work_mem": "32MB",
    "synchronous_commit": "on", "escape_string_warning": "on", "xmloption": "content",
    "restrict_nonsystem_relation_kind": "", "default_transaction_deferrable": "off",
}  # fmt: skip
_SETTABLE: dict[str, tuple[str, Check]] = {
    **{name: (value, str) for name, value in _WITHOUT_EFFECT.items()},
    "application_name": ("", str),
    "bytea_output": _only("hex", "hex"),
    "client_encoding": ("UTF8", encodings.canonical),
    "datestyle": ("ISO, MDY", str),
    "default_transaction_isolation": _SERIALIZABLE,
    "transaction_isolation": _SERIALIZABLE,
    "intervalstyle": ("postgres", _interval_style),
    "standard_conforming_strings": _only("on", "on|true"),
    "timezone": ("UTC", zones.canonical),
    "search_path": ('"$user", public', _search_path),
    "statement_timeout": ("60000", lambda text: _duration(MOST_TIMEOUT_MS, text)),
    READ_ONLY: ("off", _switch),
    AS_OF: ("", str),
    SHARD: ("", str),
    STALENESS: ("0", lambda text: _duration(MOST_STALENESS_MS, text)),
    KEY: ("", arguments.key),
    COMMITS_BEFORE_DDL: ("off", _switch),
}

Saved = tuple[dict[str, str], dict[str, str]]


class Settings:
    """Names are in lower case. `facts` are settings that the client cannot change. `times` and `encoding` follow from
    the settings, and are kept because every statement needs them. So are the `identities`, which are the
    `Statement.session` of a reader and of a writer."""

    def __init__(self, user: str, pid: int) -> None:
        self.identities = [json.dumps({"user": user, "pid": pid, "role": role}) for role in ("reader", "writer")]
        self.facts = {"session_authorization": user, LAST_TRANSACTION: ""}
        self._initial: dict[str, str] = {}
        self._changed: dict[str, str] = {}  # this and `_local` are replaced, never modified, so that saving is cheap
        self._local: dict[str, str] = {}
        self._reported: dict[str, str] = {}
        self._on_change()

    def _on_change(self) -> None:
        self._may_differ = True
        self.encoding = encodings.ENCODINGS[self["client_encoding"]]
        given = [self[name] for name in ("timezone", "datestyle", "intervalstyle")]
        self.times = TimeSettings(*["" if each in _DEFAULT_TIMES else each for each in given])

    def __contains__(self, name: str) -> bool:
        return name in _SETTABLE or name in _FIXED or name in self.facts

    def __getitem__(self, name: str) -> str:
        for values in (self._local, self._changed, self._initial, self.facts, _FIXED):
            if name in values:
                return values[name]
        return _SETTABLE[name][0]

    def with_all(self, identity: str, is_read_only: bool) -> str:
        """Adds all settings to one of the `identities`."""
        values = {name: self[name] for name in (*_SETTABLE, *_FIXED, *self.facts)}
        values["transaction_read_only"] = "on" if is_read_only else "off"
        return json.dumps(json.loads(identity) | {"settings": values})

    def start_with(self, name: str, text: str) -> None:
        """Sets the value to which RESET returns."""
        self._initial[name] = _checked(name, text, self)
        self._on_change()

    def set(self, name: str, text: str | None, is_local: bool = False) -> None:
        """None resets the value. Raises BadRequest."""
        value = _checked(name, self[name] if text is None and name in self else text or "", self)
        value = self._initial.get(name, _SETTABLE[name][0]) if text is None else value
        others = {each: kept for each, kept in self._local.items() if each != name}
        self.restore((self._changed, others | {name: value}) if is_local else (self._changed | {name: value}, others))

    def saved(self) -> Saved:
        return self._changed, self._local

    def restore(self, saved: Saved) -> None:
        self._changed, self._local = saved
        self._on_change()

    def end_transaction(self) -> None:
        if self._local:
            self.restore((self._changed, {}))

    def news(self) -> list[tuple[str, str]]:
        """Returns the settings that clients follow, if they have changed since the last call."""
        if not self._may_differ:
            return []
        values = {name: self[name.lower()] for name in REPORTED}
        found = [(name, value) for name, value in values.items() if self._reported.get(name) != value]
        self._reported, self._may_differ = values, False
        return found

    @property
    def timeout_ms(self) -> int:
        return int(self["statement_timeout"]) or MOST_TIMEOUT_MS


def _checked(name: str, text: str, settings: Settings) -> str:
    if name not in _SETTABLE:
        if name in settings:
            raise refusal("55P02", f'parameter "{name}" cannot be changed')
        raise refusal("42704", f'unrecognized configuration parameter "{name:.80}"', "See docs/connecting.md.")
    try:
        if len(text) > MOST_CHARACTERS:
            raise ValueError(text)
        return _date_style(text, settings[name]) if name == "datestyle" else _SETTABLE[name][1](text)
    except (ValueError, KeyError):
        raise refusal("22023", f'invalid value for parameter "{name}": "{text:.80}"') from None
    except NotSupported as error:
        raise NotSupported(f"{name} cannot have {error}") from None
