"""Describes for the audit log how a transaction has changed owners and privileges.

It compares the entries of the catalog, and does not look at statements. So it also sees what functions, default
privileges and restores have done, and nothing that was rolled back.

*Left out*: temporary objects, and the privileges that end with their object.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence

from msgspec.structs import replace

from nodes.sql.privileges import PUBLIC_SCHEMA, Roles, public_schema, rights_in, with_default_acl
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from txstore.protocol import temporary
from txstore.protocol.audit import AccessChange
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.roles import DATABASE_OWNER, PUBLIC, Privileges

_OWNER = -1  # as a grantee, this stands for whoever owns the object
_TABLE_PRIVILEGES = "SELECT,INSERT,UPDATE,DELETE,TRUNCATE,REFERENCES,TRIGGER,MAINTAIN"
# These kinds have privileges. An owner has the listed ones until the object gets an ACL.
_OWNER_DEFAULTS = {
    EntryKind.TABLE: _TABLE_PRIVILEGES,
    EntryKind.VIEW: _TABLE_PRIVILEGES,
    EntryKind.SEQUENCE: "SELECT,UPDATE,USAGE",
    EntryKind.SCHEMA: "USAGE,CREATE",
    EntryKind.DATABASE: "CONNECT,TEMPORARY,CREATE",
    EntryKind.TYPE: "USAGE",
    EntryKind.DOMAIN: "USAGE",
} | dict.fromkeys(ROUTINES, "EXECUTE")
_DEFAULT_KINDS = {"r": "tables", "S": "sequences", "f": "functions", "T": "types", "n": "schemas"}


def grant_changes(
    entries: Sequence[TableDef],
    committed: Callable[[int], TableDef | None],
    roles: Roles,
    authors: Container[int],
    database_of: Callable[[str], str],
) -> list[AccessChange]:
    """Returns a change for each of the new `entries` whose owner or privileges differ from the `committed` ones.

    `authors` are the roles as which the transaction has run its changes. `database_of` returns the name of the database
    with a namespace.
    """
    changes = []
    for entry in entries:
        if entry.kind not in _OWNER_DEFAULTS or entry.job_id or temporary.schema_of(entry.name):
            continue
        old = _predecessor(entry, committed, authors)
        if old.privileges != entry.privileges and (details := "; ".join(_differences(old, entry, roles))):
            place = "" if entry.kind == EntryKind.DATABASE else f" in {database_of(namespace_of(entry.name))}"
            changes.append(AccessChange(f"change privileges of {entry.kind} {entry.sql_name}{place}", details))
    return changes


def _predecessor(entry: TableDef, committed: Callable[[int], TableDef | None], authors: Container[int]) -> TableDef:
    """Returns the entry as it was before the transaction, or a new one as it would be without any grant."""
    for id in (entry.id, *([entry.origin.table] if entry.origin else [])):
        if (old := committed(id)) is not None and not old.job_id:
            return old
    if entry.local_name == PUBLIC_SCHEMA:
        return public_schema(lambda name: None, namespace_of(entry.name))
    # An object that is made for another role gives that role access, as a new schema or database often does.
    is_given = entry.kind in (EntryKind.SCHEMA, EntryKind.DATABASE) or entry.privileges.owner not in authors
    return replace(entry, privileges=Privileges() if is_given else Privileges(entry.privileges.owner))


def _differences(old_entry: TableDef, new_entry: TableDef, roles: Roles) -> Iterator[str]:
    def name(role: int) -> str:
        special = {PUBLIC: "PUBLIC", _OWNER: "the owner", DATABASE_OWNER: "pg_database_owner"}
        return roles.by_id[role].name if role in roles.by_id else special.get(role, f"role {role}")

    old = roles.effective(old_entry.privileges)
    new = roles.effective(new_entry.privileges)
    if old.owner != new.owner:
        yield f"owned by {name(new.owner)}"
    before = _rights(replace(old_entry, privileges=old))
    after = _rights(replace(new_entry, privileges=new))
    for text, rights in (("grant {} to {}", after - before), ("revoke {} from {}", before - after)):
        by_grantee = defaultdict(list)
        for grantee, column, privilege in sorted(rights):
            shown = privilege.replace("GRANT ", "the grant option for ")
            by_grantee[grantee].append(f"{shown} ({column})" if column else shown)
        yield from [text.format(", ".join(listed), name(grantee)) for grantee, listed in by_grantee.items()]
    old_defaults = {(creator, kind): acl for creator, kind, acl in old.defaults}
    new_defaults = {(creator, kind): acl for creator, kind, acl in new.defaults}
    for creator, kind in old_defaults | new_defaults:
        if (acl := new_defaults.get((creator, kind))) != old_defaults.get((creator, kind)):
            grants = ", ".join([f"{grant.privileges} for {name(grant.grantee)}" for grant in acl or ()])
            yield f"new {_DEFAULT_KINDS.get(kind, kind)} of {name(creator)} get {grants or 'no default privileges'}"


def _rights(entry: TableDef) -> set[tuple[int, str, str]]:
    """Works like `rights_in`, but has the defaults too, and names the owner as _OWNER."""
    owner = entry.privileges.owner
    rights = rights_in(with_default_acl(entry))
    if entry.privileges.acl is None:
        rights |= {(owner, "", privilege) for privilege in _OWNER_DEFAULTS[entry.kind].split(",")}
    return {(_OWNER if grantee == owner else grantee, column, name) for grantee, column, name in rights}
