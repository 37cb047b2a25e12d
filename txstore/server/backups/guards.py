"""Keeps everybody from writing to a table while it is restored into a cluster that is in use.

Until the table has its triggers and foreign keys, a write would escape them. Privileges cannot prevent that. The table
needs its owner early, or a cascade would run that owner's code as `postgres`, and writers need no grants at all. So the
table is created with a *guard*, a trigger that refuses every statement. The restore's own writes fire no triggers.
Loaders of fixtures disable all triggers, so nodes/postgres/setup/95-sandbox.sql refuses that. It knows a guard by its
name.

A backup or a recovery of a moment within a restore keeps the guard, because the table may be incomplete there. So the
guard's error says how to remove it.
"""

from uuid import uuid4

from msgspec.structs import replace

from txstore.protocol.requests import SchemaObject
from txstore.server.backups import renaming, schema

MAX_DROPPED = 100  # guards in one request; a database may have thousands of tables
# This names no operator, and no function without its schema, because it runs with the search path of whoever writes.
_BODY = """BEGIN RAISE 'the table % is being restored', TG_TABLE_NAME
    USING ERRCODE = 'object_not_in_prerequisite_state',
    HINT = pg_catalog.format('Try again when the restore has ended. If none is running, the table may lack rows, \
foreign keys and triggers, so drop it and restore it again. To keep it as it is, have a superuser run: \
DROP FUNCTION %I.%I CASCADE', TG_TABLE_SCHEMA, TG_NAME); END"""


class Guards:
    """Makes and removes the guards for the ordinary tables among the `objects`."""

    def __init__(self, objects: list[SchemaObject]) -> None:
        # The name is random, so that no other role can take it first.
        self._prefix = f"being_restored_{uuid4().hex[:12]}"
        self._functions = {
            obj.name: f"{renaming.schema_prefix(obj)}{self._name(obj)}()"
            for obj in objects
            if obj.kind == schema.TABLE and schema.has_own_rows(obj)
        }

    def _name(self, table: SchemaObject) -> str:
        """Returns the name of both the trigger and its function."""
        return f"{self._prefix}_{table.id}"

    @property
    def functions(self) -> list[str]:
        """Returns the SQL names of the triggers' functions, which outlast their tables."""
        return list(self._functions.values())

    def added_to(self, obj: SchemaObject) -> SchemaObject:
        """Returns the object with a script that creates its guard, if it has one, in the same transaction."""
        if (function := self._functions.get(obj.name)) is None:
            return obj
        first, *others = schema.statements(obj.script)
        guard = [
            f"CREATE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql AS $$ {_BODY} $$",
            f"CREATE TRIGGER {self._name(obj)} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {obj.sql_name} "
            f"FOR EACH STATEMENT EXECUTE FUNCTION {function}",
        ]
        return replace(obj, script="; ".join([first, *guard, *others]))

    def removal(self) -> schema.Requests:
        """Returns the requests that open all tables. One whose definition was refused has no guard."""
        functions = self.functions
        return [
            [f"DROP FUNCTION IF EXISTS {', '.join(functions[start : start + MAX_DROPPED])} CASCADE"]
            for start in range(0, len(functions), MAX_DROPPED)
        ]
