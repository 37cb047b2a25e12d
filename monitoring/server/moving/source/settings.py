"""Reads the locale of the source's database, and the settings with which its sessions begin.

PostgreSQL takes a setting from the last of these levels that has it: the server, all roles, the database, the role, and
the role in that database. The catalog shows all levels but the server's, which only a session's own value reveals.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psycopg
from psycopg.sql import SQL, Identifier, Literal

from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_RELATIONS, USER_SCHEMAS
from nodes.pgwire.settings import is_custom
from txstore.protocol.requests import CONTEXT_SETTINGS, LOCALE_SETTINGS

# These settings of PostgreSQL and its extensions change what a statement stores or returns. So do the custom ones. Each
# has the value of a new database of the store.
DECISIVE = {
    **CONTEXT_SETTINGS,
    "array_nulls": "on",
    "bytea_output": "hex",
    "client_encoding": "UTF8",
    "datestyle": "ISO, MDY",
    "default_transaction_isolation": "read committed",
    "default_transaction_read_only": "off",
    "extra_float_digits": "1",
    "intervalstyle": "postgres",
    "plpgsql.check_asserts": "on",
    "plpgsql.extra_errors": "none",
    "plpgsql.variable_conflict": "error",
    "quote_all_identifiers": "off",
    "role": "none",
    "search_path": '"$user", public',
    "session_replication_role": "origin",
    "standard_conforming_strings": "on",
    "timezone": "UTC",
    "timezone_abbreviations": "Default",
    "transform_null_equals": "off",
    "xmlbinary": "base64",
    "xmloption": "content",
}
# Both sides answer this query. The columns of pg_database differ between the versions.
DATABASE_ROW = "SELECT to_json(db)::text FROM pg_catalog.pg_database AS db WHERE datname = current_database()"

# Locales and their versions sort these texts, or change their case, in different ways.
_SAMPLE = "a,B,a b,ab,_b,a-c,10,9,ä,af,Å,z,ß,st,ch,d,é,i,I,€,ж"
_SORTED = """SELECT string_agg(item || '/' || upper(item COLLATE {collation}), ' ' ORDER BY item COLLATE {collation})
FROM unnest(ARRAY[{items}]) AS item"""
_NAMED_COLLATIONS = f"""
SELECT DISTINCT collname FROM ({USER_RELATIONS}) relation JOIN pg_attribute ON attrelid = relation.oid
JOIN pg_collation ON pg_collation.oid = attcollation
WHERE collnamespace = 'pg_catalog'::regnamespace AND collname NOT IN ('default', 'C', 'POSIX') ORDER BY 1"""
_LEVELS = """
SELECT coalesce(rolname, ''), rolname = session_user, unnest(setconfig)
FROM pg_db_role_setting LEFT JOIN pg_roles ON pg_roles.oid = setrole
WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND (setrole = 0 OR rolcanlogin)
ORDER BY setdatabase"""
# It lists the name and the text of each of the users' definitions that may have an expression.
DEFINITIONS = f"""
WITH schemas AS ({USER_SCHEMAS}),
relations AS (SELECT pg_class.* FROM pg_class JOIN schemas ON schemas.oid = relnamespace),
definitions (class, id, owner, definition) AS (
    SELECT 'pg_proc', pg_proc.oid, pg_proc.oid, pg_get_functiondef(pg_proc.oid)
        FROM pg_proc JOIN schemas ON schemas.oid = pronamespace WHERE prokind <> 'a'
    UNION ALL SELECT 'pg_class', oid, oid, CASE relkind WHEN 'i' THEN pg_get_indexdef(oid) ELSE pg_get_viewdef(oid) END
        FROM relations WHERE relkind IN ('i', 'm', 'v')
    UNION ALL SELECT 'pg_attrdef', oid, adrelid, pg_get_expr(adbin, adrelid)
        FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT 'pg_trigger', oid, tgrelid, pg_get_triggerdef(oid)
        FROM pg_trigger WHERE NOT tgisinternal AND tgrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT 'pg_type', pg_type.oid, pg_type.oid, typdefault
        FROM pg_type JOIN schemas ON schemas.oid = typnamespace WHERE typdefault IS NOT NULL
    UNION ALL SELECT 'pg_constraint', pg_constraint.oid, conrelid, pg_get_constraintdef(pg_constraint.oid)
        FROM pg_constraint JOIN schemas ON schemas.oid = connamespace WHERE contype = 'c')
SELECT pg_describe_object(class::regclass, id, 0) AS name, definition FROM definitions
WHERE owner NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')"""
_READ_NAMES = rf"""SELECT DISTINCT lower(found[1]) FROM ({DEFINITIONS}) AS objects,
    regexp_matches(definition, $$current_setting\s*\(\s*'+([\w$]+\.[\w$.]+)'$$, 'gi') AS found"""
_SEES_FILES = """SELECT has_table_privilege('pg_file_settings', 'SELECT')
    AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')"""
_FILE_SETTINGS = "SELECT lower(name), setting FROM pg_file_settings WHERE applied ORDER BY seqno"
# The server keeps its command line in this file, with each argument in double quotes.
_ARGUMENTS = r"""SELECT lower(found[1])
FROM regexp_matches(pg_read_file('postmaster.opts'), '"(?:--|-c)?([\w$]+\.[\w$.]+)=', 'g') AS found"""
_OWN_SOURCES = ("user", "database user", "client")  # these values of pg_settings.source concern only the mover


class SortSample(NamedTuple):
    """A query that shows how a database sorts texts under the collation, and the source's result."""

    collation: str
    query: str
    result: str


@dataclass
class Behavior:
    """Holds what gives the statements in a database their meaning, apart from its schema.

    `locale` has the options of CREATE DATABASE, for UTF-8. `settings` has the defaults of all sessions, which include
    each of DECISIVE, and `by_role` those that a role has instead. Their names are in lower case. The `hidden` settings
    are missing, because the mover's own values conceal them. Unless the mover `sees_files`, custom settings of the
    server may be missing too.
    """

    locale: dict[str, str]
    settings: dict[str, str] = field(repr=False)  # a custom setting may be a secret
    by_role: dict[str, dict[str, str]] = field(repr=False)
    hidden: list[str] = field(default_factory=list)
    sees_files: bool = True

    def effective(self, role: str = "") -> dict[str, str]:
        """Returns the settings that change results, as a session of the role begins with them."""
        values = self.settings | self.by_role.get(role, {})
        return {name: value for name, value in values.items() if is_decisive(name)}


def is_decisive(name: str) -> bool:
    return name in DECISIVE or is_custom(name)


@source_errors()
def of_source(conn: Connection) -> Behavior:
    """Returns the behavior of the source's database. The connection keeps its own settings."""
    by_role: dict[str, dict[str, str]] = {"": {}}
    movers_own = set()
    for role, is_mover, assignment in conn.execute(_LEVELS).fetchall():
        name, _, value = assignment.partition("=")
        by_role.setdefault(role, {})[name.lower()] = value
        if is_mover:
            movers_own.add(name.lower())
    of_database = by_role.pop("")
    ((sees_files,),) = conn.execute(_SEES_FILES)
    in_files: dict[str, str] = dict(conn.execute(_FILE_SETTINGS).fetchall()) if sees_files else {}
    of_server, hidden = _server_settings(conn, in_files, movers_own)
    return Behavior(
        _locale(conn),
        _for_utf8(of_server | of_database),
        {role: _for_utf8(settings) for role, settings in by_role.items()},
        sorted(hidden - of_database.keys()),
        sees_files,
    )


def _server_settings(
    conn: Connection, in_files: dict[str, str], movers_own: set[str]
) -> tuple[dict[str, str], set[str]]:
    """Returns the decisive settings that no level of the catalog has changed, and the names of the concealed ones."""
    # pg_settings lacks the custom settings, and those of a library that the session has not loaded.
    dotted = {name for (name,) in conn.execute(_READ_NAMES)} | in_files.keys() | _arguments(conn) | DECISIVE.keys()
    with conn.transaction(force_rollback=True):
        conn.execute("RESET ALL")  # this brings back the users' search path, so the next query has no operator
        rows = conn.execute("SELECT name, setting, source FROM pg_catalog.pg_settings").fetchall()
    settings = DECISIVE | {name.lower(): value for name, value, _ in rows if name.lower() in DECISIVE}
    hidden = {name.lower() for name, _, source in rows if source in _OWN_SOURCES and name.lower() in DECISIVE}
    for name in sorted(dotted - {name for name, _, _ in rows}):
        if "." in name and is_decisive(name) and (value := _current_setting(conn, name)) is not None:
            settings[name] = value
            hidden |= {name} & movers_own
    # The mover always asks for UTF-8.
    settings["client_encoding"] = in_files.get("client_encoding") or conn.info.parameter_status("server_encoding") or ""
    hidden.discard("client_encoding")
    return {name: value for name, value in settings.items() if name not in hidden}, hidden


def _arguments(conn: Connection) -> set[str]:
    """Returns the names of the custom settings on the server's command line, if the role may read that."""
    with suppress(psycopg.errors.InsufficientPrivilege), conn.transaction():
        return {name for (name,) in conn.execute(_ARGUMENTS)}
    return set()


def _current_setting(conn: Connection, name: str) -> str | None:
    with suppress(psycopg.errors.InsufficientPrivilege), conn.transaction():  # a library may hide its settings
        ((value,),) = conn.execute("SELECT current_setting(%s, true)", [name])
        return None if value is None else str(value)
    return None


def _for_utf8(settings: dict[str, str]) -> dict[str, str]:
    return {name: _utf8_locale(value) if name in LOCALE_SETTINGS else value for name, value in settings.items()}


def _utf8_locale(name: str) -> str:
    """Returns the C library's locale for the same language, but for UTF-8."""
    if name in ("C", "POSIX") or re.search(r"\.utf-?8", name, re.I):
        return name
    return re.sub(r"^([^.@]*)[^@]*(@euro)?", r"\1.UTF-8", name)


@source_errors()
def sort_samples(conn: Connection) -> list[SortSample]:
    """Returns a sample for the database's collation, and for each of the system's that a column or an index names."""
    items = []
    for item in map(Literal, _SAMPLE.split(",")):
        with suppress(psycopg.errors.UntranslatableCharacter):  # the source's encoding may lack it
            conn.execute(SQL("SELECT upper({})").format(item))
            items.append(item)
    samples = []
    for collation in ["default", *[name for (name,) in conn.execute(_NAMED_COLLATIONS)]]:
        query = SQL(_SORTED).format(collation=Identifier("pg_catalog", collation), items=SQL(", ").join(items))
        ((result,),) = conn.execute(query)
        samples.append(SortSample(collation, query.as_string(), result))
    return samples


def locale_of(row: dict[str, Any]) -> dict[str, str]:
    """Returns the options of CREATE DATABASE for a row of pg_database."""
    provider = {"c": "libc", "i": "icu", "b": "builtin"}[row.get("datlocprovider", "c")]
    options = {
        "locale_provider": provider,
        # C.UTF-8 sorts as C does, but the store's indexes serve ranges only under the latter.
        "lc_collate": "C" if re.match(r"(C|POSIX)\b", row["datcollate"]) else _utf8_locale(row["datcollate"]),
        "lc_ctype": _utf8_locale(row["datctype"]),
        f"{provider}_locale": row.get("datlocale") or row.get("daticulocale"),
        "icu_rules": row.get("daticurules"),
    }
    return {option: value for option, value in options.items() if value}


def _locale(conn: Connection) -> dict[str, str]:
    ((row, sorts_bytes),) = conn.execute(f"SELECT ({DATABASE_ROW})::json, 'B' < 'a' AND 'Z' < '_'")
    locale = locale_of(row)
    # musl, which Alpine Linux has, accepts any name and always sorts by the bytes.
    if locale["locale_provider"] == "libc" and sorts_bytes:
        locale["lc_collate"] = "C"
    return locale
