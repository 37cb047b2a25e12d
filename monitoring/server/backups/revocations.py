"""Applies the rule for revoked grants (txstore/protocol/revoked_grants.py) to a snapshot of the archive."""

from msgspec.structs import replace

from monitoring.server.backups import schema
from monitoring.server.backups.databases import Database
from monitoring.server.backups.later import Later
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX
from txstore.protocol.requests import SchemaObject
from txstore.protocol.revoked_grants import GrantHistories
from txstore.protocol.roles import DATABASE_OWNER, PUBLIC, Grant, Privileges

_PUBLIC_SCHEMA_ACL = (Grant(DATABASE_OWNER, DATABASE_OWNER, "USAGE,CREATE"), Grant(PUBLIC, DATABASE_OWNER, "USAGE"))


def _without_entry(obj: SchemaObject) -> SchemaObject | None:
    """Returns what the schema `public` or a built-in database was before it got an entry, or None for other objects."""
    if obj.local_name == schema.PUBLIC_SCHEMA:
        script = "COMMENT ON SCHEMA public IS 'standard public schema'"
        return replace(obj, script=script, privileges=Privileges(DATABASE_OWNER, _PUBLIC_SCHEMA_ACL))
    if obj.name.startswith(DATABASE_PREFIX) and obj.local_name in BUILT_IN:
        requests = Database(obj.local_name, None, []).requests or [[f"ALTER DATABASE {obj.sql_name} RESET ALL"]]
        return replace(obj, script="; ".join(sql for (sql,) in requests), privileges=Privileges())
    return None


class Revocations(GrantHistories):
    """Compares the `saved` definitions of a snapshot with the `later` ones.

    `definitions` has the saved ones, and those objects that had their defaults then and so no entry, but have got one
    since.
    """

    def __init__(self, saved: list[SchemaObject], later: Later) -> None:
        self.are_ignored = later.is_ignored
        names = {obj.name for obj in saved}
        unlisted = {version.object.name: version.object for version in later.definitions}
        self.definitions = saved + list(filter(None, [_without_entry(unlisted[at]) for at in unlisted.keys() - names]))
        super().__init__(self.definitions, later.definitions, later.listed_at)
