"""Builds the statements that give the embedded PostgreSQL its roles, and its objects their owners and privileges.

Workers act as the *loader* `txstore`. It creates all objects, and then hands them over to their owners. It is a
member of every owner. If an owner has revoked privileges from itself, the loader needs a grant of its own, which no
entry records and no tool sees.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nodes.sql.privileges import Roles
from nodes.sql.schema import EntryKind, TableDef
from txstore.protocol.quoting import quote_literal
from txstore.protocol.roles import ADMIN, PUBLIC, Grant, Privileges

# This maps each kind of entry that has an owner to the SQL that finds its id by its name, its word in GRANT, and the
# number of its privileges.
OWNED_KINDS = {
    **dict.fromkeys((EntryKind.TABLE, EntryKind.VIEW), ("{}::regclass", "TABLE", 8)),
    **dict.fromkeys((EntryKind.TYPE, EntryKind.DOMAIN), ("{}::regtype", "TYPE", 1)),
    **dict.fromkeys((EntryKind.FUNCTION, EntryKind.AGGREGATE), ("{}::regprocedure", "FUNCTION", 1)),
    EntryKind.PROCEDURE: ("{}::regprocedure", "PROCEDURE", 1),
    EntryKind.SEQUENCE: ("{}::regclass", "SEQUENCE", 3),
    EntryKind.SCHEMA: ("{}::regnamespace", "SCHEMA", 2),
    EntryKind.COLLATION: ("{}::regcollation", "", 0),
    EntryKind.SEARCH_CONFIGURATION: ("{}::regconfig", "", 0),
    EntryKind.SEARCH_DICTIONARY: ("{}::regdictionary", "", 0),
    EntryKind.STATISTICS: ("pg_catalog.txstore_statistics_id({})", "", 0),
    EntryKind.EXTENSION: ("pg_catalog.txstore_extension_id({})", "", 0),
}


def json_text(value: object) -> str:
    return msgspec.json.encode(value).decode()


def as_json(value: object) -> str:
    """Returns an SQL literal with the value as JSON."""
    return quote_literal(json_text(value))


def set_roles_sql(roles: Roles) -> str:
    """Returns the statement that replaces the server's roles, unless it has a later version of them."""
    return f"CALL pg_catalog.txstore_set_roles({roles.version}, {as_json(roles.all)}, {ADMIN})"


def database_sql(own: Privileges, is_trial: bool) -> str:
    """Returns the statement that gives the embedded database the owner and the privileges of a database of the store.

    It normally gets only CREATE, because it needs no more and must not allow temporary objects. For the trial of a
    GRANT (`is_trial`), it gets all.
    """
    acl = own.acl
    if acl is None:
        # These are PostgreSQL's defaults.
        acl = Grant(PUBLIC, own.owner, "TEMPORARY,CONNECT"), Grant(own.owner, own.owner, "CREATE,TEMPORARY,CONNECT")
    if not is_trial:
        acl = tuple([Grant(grant.grantee, grant.grantor, "CREATE") for grant in acl if "CREATE" in grant.privileges])
    return f"CALL pg_catalog.txstore_set_privileges(0, 'database', {as_json(replace(own, acl=acl))})"


def hand_over_sql(entry: TableDef, privileges: Privileges, is_for_tools: bool) -> str:
    """Returns the statements that give a loaded entry its owner and its privileges, or "" if its kind has none. In a
    database for tools, the loader gets no grant of its own.
    """
    if entry.kind not in OWNED_KINDS:
        return ""
    return f"{_set_sql(entry, as_json(privileges))}; {'' if is_for_tools else _grant_sql(entry)}"


def take_back_sql(entry: TableDef, is_indexed: bool) -> str:
    """Returns the statement that lets the loader create an object that depends on this loaded entry, or "".
    `hand_over_sql` undoes it.

    Usually a grant suffices. The loader owns it again in two cases. A sequence must have the same owner as the
    new table that owns it. And a table that `is_indexed` gets a new index, which PostgreSQL builds as the table's
    owner, who may no longer have the privilege for a function in it.
    """
    if entry.kind == EntryKind.SEQUENCE or is_indexed:
        return _set_sql(entry, "pg_catalog.format('[%s, null, [], []]', 'txstore'::regrole::oid)::jsonb")
    return _grant_sql(entry)


def _set_sql(entry: TableDef, privileges: str) -> str:
    """Returns the statement that sets an entry's owner and privileges. `privileges` is an SQL expression for a
    `Privileges` as JSON, which is an array that begins with the owner's id.
    """
    id = OWNED_KINDS[entry.kind][0].format(quote_literal(entry.sql_name))
    return f"CALL pg_catalog.txstore_set_privileges({id}, '{entry.kind}', {privileges})"


def _grant_sql(entry: TableDef) -> str:
    """Returns the loader's own GRANT on an entry whose owner lacks some of its privileges, or else ""."""
    owner = entry.privileges.owner
    acl = entry.privileges.acl
    if acl is None or entry.kind not in OWNED_KINDS:
        return ""
    _, word, count = OWNED_KINDS[entry.kind]
    owners_privileges = {name for grant in acl if grant.grantee == owner for name in grant.privileges.split(",")}
    return f"GRANT ALL ON {word} {entry.sql_name} TO txstore" if len(owners_privileges) < count else ""
