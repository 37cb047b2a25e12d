"""Keeps a session's settings, which SET changes and SHOW reads, and validates their values.

Settings that concern the shards and the workers travel with each statement. Other modules import this one as `guc`,
which is PostgreSQL's word for a setting. docs/how-to/connecting.md lists the settings for users.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache

import msgspec

from nodes.pgwire import encodings, tuning
from nodes.pgwire.durations import format_ms, parse_ms
from nodes.pgwire.errors import sql_error
from nodes.pgwire.tuning import BOOLEANS, Validator, boolean, one_of
from txstore.errors import NotSupported, StoreError, TooLarge
from txstore.protocol import ids, temporary, zones
from txstore.protocol.database_commands import resolve_search_path, schemas_in
from txstore.protocol.limits import MAX_SQL_CONNECTIONS
from txstore.protocol.requests import (
    CONTEXT_SETTINGS,
    LOCALE_SETTINGS,
    MAX_STALENESS_MS,
    MAX_TIMEOUT_MS,
    SEARCH_CONFIGURATION,
    TRIGRAM_THRESHOLDS,
    DatabaseInfo,
    Isolation,
    StatementContext,
    TimeSettings,
)
from txstore.protocol.roles import NAME_BYTES
from txstore.version import VERSION

MAX_DURATION_MS = 2**31 - 1
OUTCOME_MARGIN_MS = 5_000  # after its timeout, a statement has at least this long to learn whether it has happened
MAX_CHARACTERS = 200  # of a value
MAX_CUSTOM_CHARACTERS = 32_000  # of the names and values of all settings such as app.tenant
MAX_PATH_CHARACTERS = 2_000  # of search_path

# These are the names of the settings to which other code refers.
AS_OF = "txstore.as_of"
STALENESS = "txstore.max_staleness_ms"
IDEMPOTENCY_KEY = "txstore.idempotency_key"
LAST_TRANSACTION = "txstore.last_transaction"
SHARD = "txstore.shard"
READ_ONLY = "default_transaction_read_only"
ISOLATION = "transaction_isolation"
DEFAULT_ISOLATION = "default_transaction_isolation"
DEFERRABLE = "transaction_deferrable"
ISOLATION_LEVELS = {level.value: level for level in Isolation} | {"read uncommitted": Isolation.READ_COMMITTED}
IDLE_IN_TRANSACTION = "idle_in_transaction_session_timeout"
IDLE_SESSION = "idle_session_timeout"
LOCK_TIMEOUT = "lock_timeout"
TRANSACTION_TIMEOUT = "transaction_timeout"
# The client gets a ParameterStatus message whenever one of these changes.
REPORTED = (
    "application_name", "client_encoding", "DateStyle", READ_ONLY, "in_hot_standby", "integer_datetimes",
    "IntervalStyle", "is_superuser", "scram_iterations", "search_path", "server_encoding", "server_version",
    "session_authorization", "standard_conforming_strings", "TimeZone",
)  # fmt: skip

_TIMEOUTS = (LOCK_TIMEOUT, TRANSACTION_TIMEOUT, IDLE_IN_TRANSACTION, IDLE_SESSION)
# A custom setting has a dot in its name, and a prefix that belongs neither to txstore nor to an extension.
_CUSTOM = re.compile(r"(?!(txstore|plpgsql|auto_explain|pg_trgm|pgcrypto)\.)[a-z_][a-z0-9_$]*(\.[a-z_][a-z0-9_$]*)+")
_LEVELS = ("debug5", "debug4", "debug3", "debug2", "debug", "debug1", "log", "info", "notice", "warning", "error")
_INTERVAL_STYLES = ("postgres", "postgres_verbose", "sql_standard", "iso_8601")
# These values of TimeZone, DateStyle and IntervalStyle travel as "", which stands for the default.
_DEFAULT_TIMES = ("UTC", "Etc/UTC", "GMT", "ISO, MDY", "postgres")
_WITHOUT_SESSION = ("search_path", "timezone", "datestyle", *CONTEXT_SETTINGS)  # these also apply to REST and to loads
_DATE_FORMS = {"iso": "ISO", "sql": "SQL", "postgres": "Postgres", "german": "German"}
_DATE_ORDERS = {
    "ymd": "YMD", **dict.fromkeys(("dmy", "euro", "european"), "DMY"),
    **dict.fromkeys(("mdy", "us", "noneuro", "noneuropean"), "MDY"),
}  # fmt: skip


def _fixed_value(value: str, pattern: str) -> tuple[str, Validator]:
    """Returns the default and the validator of a setting that is always `value`. `pattern` matches its spellings."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text, re.I):
            raise NotSupported(f"the value {text!r}: it is always {value!r}")
        return value

    return value, check


def is_on(name: str, text: str) -> bool:
    """Returns the Boolean value that `text` means. Raises BadRequest, which mentions the setting `name`."""
    if text.lower() not in BOOLEANS:
        raise sql_error("22023", f'parameter "{name}" requires a Boolean value')
    return boolean(text) == "on"


def _timeout(text: str) -> str:
    """Validates a timeout, and returns it as PostgreSQL shows it."""
    if (ms := parse_ms(text)) > MAX_DURATION_MS:
        raise ValueError(text)
    return format_ms(ms)


def _float_digits(text: str) -> str:
    """Validates extra_float_digits. All positive values mean the shortest text that is exact."""
    if not -15 <= int(text) <= 3:
        raise ValueError(text)
    if int(text) < 1:
        raise NotSupported(f"the value {text!r}: floats are always shown exactly, so round them in the query")
    return str(int(text))


def _fraction(text: str) -> str:
    if not 0 <= float(text) <= 1:
        raise ValueError(text)
    return repr(float(text)).removesuffix(".0")


def _locale_name(text: str) -> str:
    """Validates the form of a locale's name. Only the embedded PostgreSQL can tell whether its host has the locale."""
    if not re.fullmatch(r"[\w.@-]+", text, re.ASCII):
        raise ValueError(text)
    return text


def _search_configuration(text: str) -> str:
    """Validates the form of the name of a text search configuration, which may have a schema."""
    if not re.fullmatch(r'(\w+|("[^"]+")+)(\.(\w+|("[^"]+")+))?', text):
        raise ValueError(text)
    return text


def _date_style(text: str, current: str) -> str:
    """Returns the DateStyle that results if a client sets `text` while the style is `current`.

    The text may name a form, an order or both. A part that it leaves out stays, except that German means DMY.
    """
    keywords = {part.strip(' "').lower() for part in text.split(",")}
    forms = {_DATE_FORMS[keyword] for keyword in keywords if keyword in _DATE_FORMS}
    orders = {_DATE_ORDERS[keyword] for keyword in keywords if keyword in _DATE_ORDERS}
    if len(forms) > 1 or len(orders) > 1 or keywords - _DATE_FORMS.keys() - _DATE_ORDERS.keys():
        raise ValueError(text)
    form, order = current.split(", ")
    # Each set has at most one element, which `min` takes out.
    return f"{min(forms, default=form)}, {min(orders, default='DMY' if 'german' in keywords else order)}"


def _idempotency_key(text: str) -> str:
    if text:
        ids.key_of(text)  # raises an error for an invalid key
    return text


def _search_path(text: str) -> str:
    schemas_in(text)  # raises an error for an invalid list
    return text


_schemas = lru_cache(maxsize=1_000)(resolve_search_path)


# A client can read these settings, but cannot set them.
_FIXED = {
    "server_version": f"18.0 (txstore {VERSION})", "server_version_num": "180000", "server_encoding": "UTF8",
    "integer_datetimes": "on", "in_hot_standby": "off", "is_superuser": "off", "max_identifier_length": "63",
    "max_connections": str(MAX_SQL_CONNECTIONS), "reserved_connections": "0", "superuser_reserved_connections": "0",
    "fsync": "on",
}  # fmt: skip
# These take "on" or "off". Only check_function_bodies has an effect: it travels in `StatementContext`. The others have
# nothing to act on, because the store has no row policies, only standard strings, and read-only transactions that never
# fail for a conflict.
_NO_OP_SETTINGS = {
    "row_security": "on", "check_function_bodies": "on", "escape_string_warning": "on",
    f"default_{DEFERRABLE}": "off", DEFERRABLE: "off",
}  # fmt: skip
# This has the default and the validator of each setting that a client can set. The validator `str` accepts any text.
_SETTABLE: dict[str, tuple[str, Validator]] = {
    **tuning.SETTINGS,
    **{name: (value, boolean) for name, value in _NO_OP_SETTINGS.items()},
    **{name: (value, _fraction) for name, value in TRIGRAM_THRESHOLDS.items()},
    **dict.fromkeys(LOCALE_SETTINGS, ("C", _locale_name)),
    SEARCH_CONFIGURATION: (CONTEXT_SETTINGS[SEARCH_CONFIGURATION], _search_configuration),
    **dict.fromkeys(_TIMEOUTS, ("0", _timeout)),
    "client_min_messages": ("notice", one_of(_LEVELS)),
    "default_table_access_method": _fixed_value("heap", "heap"),
    "default_tablespace": _fixed_value("", "|pg_default"),
    "extra_float_digits": ("1", _float_digits),
    "role": ("none", str),
    "scram_iterations": _fixed_value("4096", "4096"),
    "xmloption": _fixed_value("content", "content"),
    "application_name": ("", str),
    "bytea_output": _fixed_value("hex", "hex"),
    "client_encoding": ("UTF8", encodings.canonical),
    "datestyle": ("ISO, MDY", str),
    **dict.fromkeys((ISOLATION, DEFAULT_ISOLATION), ("serializable", one_of(tuple(ISOLATION_LEVELS)))),
    "intervalstyle": ("postgres", one_of(_INTERVAL_STYLES)),
    "standard_conforming_strings": _fixed_value("on", "on|true"),
    "timezone": ("UTC", zones.canonical),
    "search_path": ('"$user", public', _search_path),
    "statement_timeout": ("0", _timeout),
    # This has no effect, because every commit waits for the disks of a majority.
    "synchronous_commit": ("on", one_of(("local", "remote_write", "remote_apply"), BOOLEANS)),
    READ_ONLY: ("off", boolean),
    AS_OF: ("", str),
    SHARD: ("", str),
    STALENESS: ("0", lambda text: str(min(parse_ms(text), MAX_STALENESS_MS))),
    IDEMPOTENCY_KEY: ("", _idempotency_key),
}
_DEFAULTS = {name: default for name, (default, _) in _SETTABLE.items()} | _FIXED
# The embedded PostgreSQL knows the defaults of the tuning settings, so statements need not carry them.
SENT_DEFAULTS = {name: default for name, default in _DEFAULTS.items() if name not in tuning.SETTINGS}

_DEFAULT_DATABASE = DatabaseInfo()

SavedSettings = tuple[dict[str, str], dict[str, str]]  # the values from SET, and those from SET LOCAL


class SessionSettings:
    """The settings of one session. `settings[name]` returns the current value, and takes the name in lower case.

    A value comes from the first of these layers that has it: SET LOCAL (`_local`), SET (`_changed`), the start of the
    session (`_initial`), and the defaults. `server_values` are settings that the client cannot change. The other
    attributes follow from the settings, and are kept because every statement needs them.

    Three of them follow from `statement_timeout`:

    - `statement_timeout_ms` limits a whole statement. It is 0 for no limit.
    - `request_timeout_ms` is how long the session waits for one request to the store, such as a batch of COPY.
    - `timeout_ms` is sent with that request. It is longer, so that a request which the session has cancelled still has
      time to learn its outcome.
    """

    def __init__(self, user: str, pid: int, database: DatabaseInfo = _DEFAULT_DATABASE, user_id: int = 0) -> None:
        self._user_id = user_id
        self.version = 0  # counts the changes, except those by `note_commit`
        self._pid = pid
        self._database = database
        self.server_values = {"session_authorization": user, LAST_TRANSACTION: ""}
        self._initial: dict[str, str] = {}
        self._changed: dict[str, str] = {}  # this and `_local` are replaced, never modified, so that saving is cheap
        self._local: dict[str, str] = {}
        self._reported: dict[str, str] = {}  # what the client was last told
        self._temp_schema = ""
        self._defaults = SENT_DEFAULTS  # a custom setting stays once it was set, as in PostgreSQL
        self._on_change()

    def _on_change(self) -> None:
        """Computes all attributes that follow from the settings."""
        self._is_dirty = True  # `unreported_changes` must compare the values again
        self.version += 1
        self._values = {**self._initial, **self._changed, **self._local}
        self._values.setdefault(DEFERRABLE, self[f"default_{DEFERRABLE}"])
        self.encoding = encodings.ENCODINGS[self["client_encoding"]]
        styles = [self[name] for name in ("timezone", "datestyle", "intervalstyle")]
        self.times = TimeSettings(*["" if style in _DEFAULT_TIMES else style for style in styles])
        self.context = StatementContext(
            role="" if self["role"] == "none" else self["role"],
            settings=tuple([(name, self[name]) for name in CONTEXT_SETTINGS if name in self._values]),
            checks_bodies=self["check_function_bodies"] == "on",
            database=self._database.name,
            namespace=self._database.namespace,
            search_path=temporary.on_path(self._temp_schema, _schemas(self["search_path"], self.current_user)),
            temp_schema=self._temp_schema,
        )
        if new_custom_names := self._values.keys() - self._defaults.keys() - tuning.SETTINGS.keys():
            self._defaults = self._defaults | dict.fromkeys(new_custom_names, "")
        self.application = self["application_name"][:NAME_BYTES]
        self.reads_past = bool(self[AS_OF]) or self[STALENESS] != "0"
        self.reads_all_latest = not (self.reads_past or self[SHARD])
        self.defaults_to_read_only = not self.reads_all_latest or self[READ_ONLY] == "on"
        # Sessions with the same scope share their known statements (nodes/gateway/sessions/short_path.py).
        self.plan_scope = msgspec.msgpack.encode((self._user_id, self.context, self.times))
        self.timeouts_ms = {name: parse_ms(self[name]) for name in _TIMEOUTS}
        self.has_timeouts = any(self.timeouts_ms.values())
        self.statement_timeout_ms = parse_ms(self["statement_timeout"])
        self.request_timeout_ms = min(self.statement_timeout_ms or MAX_TIMEOUT_MS, MAX_TIMEOUT_MS)
        self.timeout_ms = min(self.request_timeout_ms * 3 // 2 + OUTCOME_MARGIN_MS, MAX_TIMEOUT_MS)

    def __contains__(self, name: str) -> bool:
        return name in self._defaults or name in self.server_values or name in tuning.SETTINGS

    def __getitem__(self, name: str) -> str:
        if name in self._values:
            return self._values[name]
        if name in self._defaults:
            return self._defaults[name]
        return self.server_values[name] if name in self.server_values else _DEFAULTS[name]

    def facts(self, is_read_only: bool, isolation: str) -> dict[str, object]:
        """Returns the settings' part of `Statement.session`, from which the embedded PostgreSQL learns of the session.

        The arguments are the modes of the current transaction. `with_last_commit` must complete the JSON of the result.
        """
        values = {**self._defaults, **self.server_values, **self._values, ISOLATION: isolation, LAST_TRANSACTION: ""}
        values["transaction_read_only"] = "on" if is_read_only else "off"
        changed = dict.fromkeys(sorted((self._changed.keys() | self._local.keys()) - {"role", DEFERRABLE}), True)
        return {"pid": self._pid, "settings": values, "initial": self._initial, "changed": changed}

    def with_last_commit(self, facts: str) -> str:
        """Fills in txstore.last_transaction. Each commit changes it, and encoding all `facts` anew takes 12 µs."""
        key = f'"{LAST_TRANSACTION}":'  # no string contains this, because its quotes would be escaped
        return facts.replace(f'{key}""', f'{key}"{self.server_values[LAST_TRANSACTION]}"', 1)

    def note_commit(self, id: str) -> None:
        """Shows the id of the transaction that has just committed in txstore.last_transaction."""
        self.server_values[LAST_TRANSACTION] = id

    def use_temp_schema(self, name: str) -> None:
        """Makes `name` the session's temporary schema. "" means that it has none."""
        self._temp_schema = name
        self._on_change()

    def check_room(self, name: str, text: str) -> None:
        """Raises TooLarge unless a custom setting may get this value."""
        other_names = self._defaults.keys() - _DEFAULTS.keys() - {name}
        # A value that SET LOCAL hides comes back after the transaction, so the longer of the two counts.
        sizes = [
            len(other_name) + max(len(self[other_name]), len(self._changed.get(other_name, "")))
            for other_name in other_names
        ]
        if sum(sizes) + len(name) + len(text) > MAX_CUSTOM_CHARACTERS:
            raise TooLarge(f"the custom settings of a session have at most {MAX_CUSTOM_CHARACTERS} characters together")

    def set_initial(self, name: str, text: str) -> None:
        """Sets the value to which RESET returns."""
        self._initial[name] = validate_initial(name, text, self)
        self._on_change()

    def set(self, name: str, text: str | None, is_local: bool = False) -> None:
        """Runs SET, or SET LOCAL if the value `is_local`. A `text` of None resets the setting.

        Raises BadRequest or TooLarge.
        """
        # A reset validates the current value, so that an unknown or fixed setting is refused as it is for SET.
        checked_text = self[name] if text is None and name in self else text or ""
        value = validate(name, checked_text, self)
        if text is None:
            value = self._initial.get(name, _DEFAULTS.get(name, ""))
        other_locals = {local_name: setting for local_name, setting in self._local.items() if local_name != name}
        changed = self._changed | {name: value}
        if text is None:
            del changed[name]
        self.restore((self._changed, other_locals | {name: value}) if is_local else (changed, other_locals))

    def reset_all(self) -> None:
        """Runs RESET ALL. As in PostgreSQL, the role stays."""
        changed, local = ({name: value for name, value in layer.items() if name == "role"} for layer in self.saved())
        self.restore((changed, local))

    @property
    def current_user(self) -> str:
        return self["session_authorization"] if self["role"] == "none" else self["role"]

    def saved(self) -> SavedSettings:
        """Returns the state to which `restore` goes back after a rollback."""
        return self._changed, self._local

    def restore(self, saved: SavedSettings) -> None:
        if saved != self.saved():
            self._changed, self._local = saved
            self._on_change()

    def end_transaction(self) -> None:
        """Drops the values from SET LOCAL."""
        if self._local:
            self.restore((self._changed, {}))

    def unreported_changes(self) -> list[tuple[str, str]]:
        """Returns the name and the value of each REPORTED setting that has changed since the last call."""
        if not self._is_dirty:
            return []
        values = {name: self[name.lower()] for name in REPORTED}
        changes = [(name, value) for name, value in values.items() if self._reported.get(name) != value]
        self._reported = values
        self._is_dirty = False
        return changes

    def wants(self, severity: str) -> bool:
        """Returns whether the client wants notices of this severity."""
        return _LEVELS.index(severity.lower()) >= _LEVELS.index(self["client_min_messages"])


def without_session(
    stored: tuple[tuple[str, str], ...], own: tuple[tuple[str, str], ...], role: str
) -> tuple[StatementContext, TimeSettings]:
    """Returns a context with the search path and the settings, and the times, of a statement without a session.

    `stored` are the settings of its database, of which invalid ones are left out, as in a session. DateStyle gives only
    the order of day and month, and IntervalStyle nothing, so that results keep the forms that programs parse. `own` is
    `Statement.settings`.
    """
    settings = SessionSettings(role, 0)
    settings.set_initial("search_path", "public")
    for name, value in stored:
        if name in _WITHOUT_SESSION:
            with suppress(StoreError):
                settings.set_initial(name, value)
    for name, value in dict(own).items():
        if name in _WITHOUT_SESSION:
            settings.set_initial(name, value)
    settings.set_initial("datestyle", "ISO")
    return settings.context, settings.times


def is_custom(name: str) -> bool:
    """Returns whether a setting is an application's own, such as app.tenant."""
    return _CUSTOM.fullmatch(name) is not None and name not in _DEFAULTS


def validate_initial(name: str, text: str, settings: SessionSettings) -> str:
    """Works like `validate`, for a value with which a session starts."""
    if name == ISOLATION:
        raise NotSupported(f"{ISOLATION} outside a transaction: set {DEFAULT_ISOLATION}")
    return validate(name, text, settings)


def validate(name: str, text: str, settings: SessionSettings) -> str:
    """Returns the value that the setting `name` keeps for a client's `text`. Raises BadRequest or TooLarge."""
    if is_custom(name):
        settings.check_room(name, text)
        return text
    if name not in _SETTABLE:
        if name in settings:
            raise sql_error("55P02", f'parameter "{name}" cannot be changed')
        raise sql_error("42704", f'unrecognized configuration parameter "{name:.80}"', "See docs/how-to/connecting.md.")
    try:
        if len(text) > (MAX_PATH_CHARACTERS if name == "search_path" else MAX_CHARACTERS):
            raise ValueError(text)
        if name == "datestyle":  # only this setting depends on its current value
            return _date_style(text, settings[name])
        _, validator = _SETTABLE[name]
        return validator(text)
    except ValueError, KeyError:
        raise sql_error("22023", f'invalid value for parameter "{name}": "{text:.80}"') from None
    except NotSupported as error:
        raise NotSupported(f"{name} cannot have {error}") from None
