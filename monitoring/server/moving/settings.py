"""Gives a database of the store the locale and the settings of the source's, and compares those of the two sides.

All settings become defaults of the database, or of a role in that database, so they reach no other database.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

from psycopg.sql import Identifier

from monitoring.server.models import RoleOptions
from monitoring.server.moving.access import TIMEOUT_S, find_database
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.findings import Finding, listed
from monitoring.server.moving.source.settings import DATABASE_ROW, DECISIVE, Behavior, is_decisive, locale_of, of_source
from monitoring.server.state import follower, roles
from nodes.pgwire import settings as guc
from nodes.pgwire.tuning import BOOLEANS
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.database_commands import schemas_in, setting_clause, setting_text
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import LOCALE_SETTINGS
from txstore.protocol.roles import FIRST_USER

__all__ = ["Behavior", "RoleNames", "SettingsPlan", "differences", "of_source", "of_store"]

RoleNames = Callable[[str], str | None]  # returns the store's name for a role of the source, or None if it has none

_SESSION = guc.SessionSettings("", 0)
_UNREAD_FILES = Finding(
    "The mover may not read the server's files. Of their custom settings, such as app.region, it finds only those that"
    " the schema reads by name.",
    "If they have others, give them to the source's database with ALTER DATABASE … SET before the move. Or grant the"
    " mover SELECT on pg_file_settings, and EXECUTE on pg_show_all_file_settings.",
)


def of_store(cluster: Cluster, database: str) -> Behavior:
    """Returns the behavior of a database of the store, with the store's names of the roles. Raises a StoreError."""
    info = find_database(cluster, database)
    if info is None:
        raise MoveError(f"the store has no database {database}")
    ((row,),) = cluster.in_database(database).stream(DATABASE_ROW, timeout=TIMEOUT_S)
    by_role = _role_defaults()
    for id, role in roles.current().items():
        if id in info.role_settings:
            by_role[role.name] = by_role.get(role.name, {}) | info.role_settings[id]
    return Behavior(locale_of(json.loads(row)), DECISIVE | info.settings, by_role)


def _role_defaults() -> dict[str, dict[str, str]]:
    """Returns the settings that the store's roles have in all databases, by the roles' names."""
    follower.catch_up()
    known = roles.current()
    return {known[row.role].name: row.settings for row in RoleOptions.objects.all() if row.role in known}


def differences(source: Behavior, store: Behavior, name_of: RoleNames, role_names: list[str]) -> list[str]:
    """Returns a line for each difference that changes results. `role_names` are the source's roles to compare."""
    lines = [
        f"{option} is {source.locale.get(option)!r} at the source and {store.locale.get(option)!r} in the store"
        for option in sorted(source.locale.keys() | store.locale.keys())
        if source.locale.get(option) != store.locale.get(option)
    ]
    plan = SettingsPlan(source, name_of, role_names)
    shared = dict(_unequal(plan.settings, store.settings, source.hidden))
    lines += [f"the setting {name} {text}" for name, text in shared.items()]
    for role, own in plan.by_role.items():
        for name, text in _unequal(plan.settings | own, store.effective(role), source.hidden):
            if shared.get(name) != text:
                lines.append(f"the setting {name} of the role {role} {text}")
    return lines


def _unequal(source: dict[str, str], store: dict[str, str], hidden: list[str]) -> Iterator[tuple[str, str]]:
    for name in sorted(filter(is_decisive, source.keys() | store.keys())):
        theirs, ours = (_canonical(name, side[name]) if name in side else None for side in (source, store))
        if theirs != ours and not (theirs is None and name in hidden):
            # The value of a custom setting may be a secret.
            yield name, "differs" if guc.is_custom(name) else f"is {theirs!r} at the source and {ours!r} in the store"


def _canonical(name: str, text: str, session: guc.SessionSettings = _SESSION) -> str:
    """Returns one spelling for all values of a setting that mean the same."""
    if name in LOCALE_SETTINGS and text.partition(".")[0] in ("C", "POSIX"):
        return "C"
    default = DECISIVE.get(name)
    if default in ("on", "off"):
        return BOOLEANS.get(text.lower(), text)
    try:
        value = guc.validate_initial(name, text, session)
    except StoreError:
        return default if default is not None and default.lower() == text.lower() else text
    if name == "search_path":
        return setting_text(name, schemas_in(value)) or '""'
    return "1" if name == "extra_float_digits" else value


def _refusal(name: str, value: str) -> StoreError | None:
    """Returns why no session of the store can begin with this value, or None if it can."""
    try:
        if value != DECISIVE.get(name):
            guc.validate_initial(name, value, _SESSION)
    except StoreError as error:
        return error
    return None


class SettingsPlan:
    """Says which settings the store's database gets for the source's. Making a plan changes nothing.

    `role_names` are the source's roles that log in. `by_role` has the store's names of those that have a user there.
    """

    def __init__(self, source: Behavior, name_of: RoleNames, role_names: list[str]) -> None:
        self._source = source
        self.settings = {name: _canonical(name, text) for name, text in source.settings.items()}
        # A role's DateStyle may have only the form or the order.
        session = guc.SessionSettings("", 0)
        session.set_initial("datestyle", self.settings.get("datestyle", "ISO"))
        built_in = {role.name for id, role in roles.current().items() if id < FIRST_USER}
        self.by_role: dict[str, dict[str, str]] = {}
        self._of_superusers: list[str] = []
        for role in role_names:
            if (user := name_of(role)) is None:
                continue
            if user in built_in:
                self._of_superusers += [
                    f"{name} of {role}" for name in source.by_role.get(role, {}) if is_decisive(name)
                ]
                continue
            own = {name: _canonical(name, text, session) for name, text in source.by_role.get(role, {}).items()}
            if "role" in own:  # no user of the store may become a superuser in this way
                assumed = name_of(own["role"])
                own["role"] = "none" if assumed is None or assumed in built_in else assumed
            self.by_role[user] = own

    @property
    def options(self) -> str:
        """Returns the options of CREATE DATABASE."""
        options = [f"{option} {quote_literal(value)}" for option, value in self._source.locale.items()]
        return " ".join(["TEMPLATE template0", *options])

    def assignments(self) -> list[tuple[str, str, str]]:
        """Returns each setting that differs from the store's default, as its role or "", its name and its value."""
        changed = [("", name, value) for name, value in self.settings.items() if value != DECISIVE.get(name)]
        return changed + [(role, name, value) for role, own in self.by_role.items() for name, value in own.items()]

    def obstacles(self) -> list[Finding]:
        """Returns the decisive settings that are unknown, or that the store cannot have."""
        findings = []
        if hidden := self._source.hidden:
            problem = f"The mover has its own values of these settings, which hide the server's: {listed(hidden)}."
            remedy = (
                "Give the database the application's values with ALTER DATABASE … SET at the source. Or take the"
                " mover's away, with ALTER ROLE … RESET, or from PGOPTIONS, PGTZ, PGDATESTYLE and the address."
            )
            findings.append(Finding(problem, remedy))
        for role, name, value in self.assignments():
            if (role, name) == ("", "role"):
                problem = "The source's database has a default for the setting role, which not every user may take."
                findings.append(Finding(problem, "Reset it, and give it to the users with ALTER ROLE … SET role."))
            elif is_decisive(name) and _refusal(name, value) is not None:
                findings.append(_unmatched(role, name, value))
        return findings

    def notes(self) -> list[Finding]:
        """Returns the settings that are left out, and says if some may be unknown."""
        left_out = [
            f"{name} of {role}" if role else name
            for role, name, value in self.assignments()
            if not is_decisive(name) and _refusal(name, value) is not None
        ]
        problem = f"The store does not take these settings of the database or its roles: {listed(left_out)}."
        notes = [Finding(problem, "They change no result, so the application needs nothing.")] if left_out else []
        if self._of_superusers:
            problem = f"Superusers are not copied, and neither are their settings: {listed(self._of_superusers)}."
            notes.append(Finding(problem, "If the application logs in as one, give them to its user in the store."))
        return notes if self._source.sees_files else [*notes, _UNREAD_FILES]

    def statements(self, database: str) -> list[str]:
        """Returns the statements that give the settings to a new database. The roles must exist."""
        assignments = self.assignments()
        # A role that the store had before may have defaults of its own, which would come before the database's.
        defaults = _role_defaults()
        for role, own in self.by_role.items():
            overridden = sorted(defaults.get(role, {}).keys() & self.settings.keys() - own.keys())
            assignments += [(role, name, self.settings[name]) for name in overridden]
        target = f"DATABASE {Identifier(database).as_string()}"
        statements = []
        for role, name, value in assignments:
            # `_refusal` lets a default pass that no session can set, and that each one has.
            if _refusal(name, value) is None and (name in _SESSION or guc.is_custom(name)):
                subject = f"ROLE {Identifier(role).as_string()} IN {target}" if role else target
                statements.append(f"ALTER {subject} {setting_clause(name, value)}")
        return statements


def _unmatched(role: str, name: str, value: str) -> Finding:
    whose = f"the role {role}" if role else "the source's sessions"
    if guc.is_custom(name):
        return Finding(f"The setting {name} of {whose} is too long for the store.", "Keep its value in a table.")
    subject = f"ROLE {role}" if role else "DATABASE …"
    usual = "a zone such as 'Europe/Berlin'" if name == "timezone" else f"'{DECISIVE[name]}'"
    return Finding(
        f"The store cannot give {whose} the setting {name} = {value!r}, which changes results.",
        f"Run ALTER {subject} SET {name} TO {usual} at the source, once the application works with that.",
    )
