"""Makes and finds the catalog's entries for databases (docs/architecture/sql.md#catalog).

A database is a namespace: a prefix of the names of its objects (txstore/protocol/namespaces.py). The built-in databases
have no entry until they are altered, so the functions here supply one. Each `lookup` finds an entry by its full name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import asdict, replace

from nodes.sql.schema import BIGINT, ColumnDef, DatabaseDef, EntryKind, Locale, TableDef
from nodes.sql.values.engine_literals import literal
from txstore.errors import BadRequest
from txstore.protocol.database_commands import set_locale_sql, setting_clause
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, marker_name
from txstore.protocol.quoting import quote
from txstore.protocol.requests import DEFAULT_DATABASE, DatabaseInfo, Isolation
from txstore.protocol.restoring import restore_of

DEFAULT_LOCALE = Locale("builtin", "C", "C.UTF-8", "C.UTF-8")
_EMPTY = TableDef(0, "", 0, 1, (ColumnDef("one", BIGINT, True),), (0,), (0,), kind=EntryKind.DATABASE)


def database_def(entry: TableDef) -> DatabaseDef:
    assert isinstance(entry.detail, DatabaseDef), "the entry is a database or a marker"
    return entry.detail


def database_entry(name: str, detail: DatabaseDef, old: TableDef = _EMPTY) -> TableDef:
    """Returns the entry of a database with this name and definition. It keeps the id and the privileges of the `old`
    one.
    """
    script = "; ".join(_statements(name, detail))
    return replace(
        old, name=DATABASE_PREFIX + name, short_name=name, sql_name=quote(name), script=script, detail=detail, job_id=""
    )


def _statements(name: str, detail: DatabaseDef) -> list[str]:
    """Returns the statements that create the database again.

    A restore runs the first one before it fills the database, and the others afterwards.
    """
    target = f"DATABASE {quote(name)}"
    locale = asdict(detail.locale)
    options = "".join([f" {option.upper()} {literal(value)}" for option, value in locale.items() if value])
    statements = [f"ALTER {target} RESET ALL" if name in BUILT_IN else f"CREATE {target} TEMPLATE template0{options}"]
    # The locale is set before the rows are restored, and again afterwards. The second time does nothing, or fails if a
    # starting server has changed the locale in between.
    if name == DEFAULT_DATABASE:
        statements[:0] = [set_locale_sql(detail.locale == DEFAULT_LOCALE)] * 2
    statements.append(f"ALTER {target} IS_TEMPLATE {detail.is_template} ALLOW_CONNECTIONS {detail.allows_connections}")
    if detail.reads_committed:
        statements[-1] += " READ_COMMITTED true"
    statements += [f"ALTER {target} {setting_clause(setting, text)}" for setting, text in detail.settings]
    # A restore takes the role's id in place of its name, which may change.
    for role, setting, text in detail.role_settings:
        statements.append(f'ALTER ROLE "{role}" IN {target} {setting_clause(setting, text)}')
    return statements + ([f"COMMENT ON {target} IS {literal(detail.comment)}"] if detail.comment else [])


def _built_in(name: str) -> TableDef:
    locale = Locale() if name == DEFAULT_DATABASE else DEFAULT_LOCALE
    return database_entry(name, DatabaseDef(BUILT_IN[name], locale, name.startswith("template"), name != "template0"))


_BUILT_IN = {name: _built_in(name) for name in BUILT_IN}


def find_database(lookup: Callable[[str], TableDef | None], name: str, finds_hidden: bool = False) -> TableDef | None:
    """Returns the entry of the database with this name, or None.

    A built-in database has the id 0 until it is altered. A hidden one is a restore's (txstore/protocol/restoring.py).
    """
    if restore_of(name) and not finds_hidden:
        return None
    entry = lookup(DATABASE_PREFIX + name)
    return entry if entry is not None and _is_database(entry) else _BUILT_IN.get(name)


def _is_database(entry: TableDef) -> bool:
    """Returns whether the entry is a database.

    The prefix of its name is not enough, because early builds of 0.3.0 allowed such names for any object. Its kind is
    not enough either, because a marker has that kind too.
    """
    return entry.kind == EntryKind.DATABASE and entry.name.startswith(DATABASE_PREFIX)


def require_database(lookup: Callable[[str], TableDef | None], name: str, namespace: str = "") -> TableDef:
    """Returns the entry of the database with this name, or raises BadRequest.

    `namespace` is as in `StatementContext`. Unless it is "", the database must still have that one, and may be hidden.
    """
    entry = find_database(lookup, name, finds_hidden=bool(namespace))
    if entry is None or namespace not in ("", database_def(entry).namespace):
        hint = {"hint": "It was dropped or renamed after this session began. Connect again."} if namespace else {}
        raise BadRequest(f'database "{name[:80]}" does not exist', sqlstate="3D000", detail=hint)
    return entry


def next_markers(database: TableDef) -> tuple[str, ...]:
    """Returns the name of the marker that appears if the database is renamed, dropped or given a stricter access.

    A built-in database has none.
    """
    detail = database_def(database)
    return () if database.short_name in BUILT_IN else (marker_name(detail.namespace, detail.renames),)


def session_defaults(lookup: Callable[[str], TableDef | None], entry: TableDef) -> dict[str, str]:
    """Returns the settings with which the sessions of a database begin.

    The default isolation level depends on the version that created the database (`DatabaseDef.reads_committed`). All
    built-in databases were created with their cluster, so they take it from the default database.
    """
    origin = require_database(lookup, DEFAULT_DATABASE) if entry.short_name in BUILT_IN else entry
    level = Isolation.READ_COMMITTED if database_def(origin).reads_committed else Isolation.SERIALIZABLE
    return {"default_transaction_isolation": level.value, **dict(database_def(entry).settings)}


def all_databases(entries: Iterable[TableDef]) -> list[TableDef]:
    """Returns the databases among the entries together with the built-in ones, ordered by name. None is hidden."""
    by_name = _BUILT_IN | {entry.short_name: entry for entry in entries if _is_database(entry)}
    return [by_name[name] for name in sorted(by_name) if not restore_of(name)]


def database_info(lookup: Callable[[str], TableDef | None], entry: TableDef) -> DatabaseInfo:
    """Returns what a session must know of its database."""
    detail = database_def(entry)
    settings = session_defaults(lookup, entry)
    by_role = settings_by_role(detail)
    return DatabaseInfo(
        entry.short_name, detail.namespace, detail.allows_connections, settings, detail.access, detail.move, by_role
    )


def settings_by_role(detail: DatabaseDef) -> dict[int, dict[str, str]]:
    """Returns the defaults from ALTER ROLE … IN DATABASE by the roles' ids, which include those of dropped roles."""
    by_role: dict[int, dict[str, str]] = {}
    for role, name, value in detail.role_settings:
        by_role.setdefault(role, {})[name] = value
    return by_role
