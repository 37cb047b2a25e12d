"""Restores one table into a database that is in use.

The table is first built in a hidden database (hidden.py), beside empty stand-ins for the living objects that it needs.
One transaction then *publishes* it: it creates the table in its own database, where it takes over the hidden rows, and
adds its owner, its grants and its dependents (dependents.py).

That transaction decides by the objects that it finds there. Its statements lock those that they use, and the names that
they call. It then looks again, and starts over if another role has changed one of them in between.

*Invariant*: nothing that is restored uses an object whose name a role has taken that it does not trust (grants.py).
"""

import logging
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from monitoring.server.backups import renaming, schema
from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.databases import Database, by_database
from monitoring.server.backups.dependents import Dependents, describe, left_out_of_copy, taken_names
from monitoring.server.backups.destination import Destination
from monitoring.server.backups.grants import Omission, SavedRoles
from monitoring.server.backups.hidden import HiddenDatabases, finish, set_public_schema
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.backups.report import Restored, as_notes, grantees_note
from monitoring.server.backups.terminal import one_line
from txstore.protocol.requests import SchemaObject
from txstore.protocol.restoring import ADOPT_ROWS
from txstore.protocol.roles import system_statement

MAX_ATTEMPTS = 10  # to publish the table

logger = logging.getLogger(__name__)


class _Plan(NamedTuple):
    """Says how the table fits among the objects of its database.

    The `missing` objects are the table, its parts, and what it needs but the database lacks. They include the `changed`
    types and functions, of which it gets copies (renaming.py). `reused` has today's scripts of the other needed ones.
    """

    missing: list[SchemaObject]
    changed: list[SchemaObject]
    reused: dict[str, str]


class _Outdated(BackupError):
    """An object that a transaction relies on was changed before the transaction had locked it."""


class TableRestore:
    """Restores the `table` of the `saved` database as `new_name`.

    Only under its own name does it get its grants and its dependents. `present_roles` looks at the cluster's roles.
    """

    def __init__(
        self,
        databases: HiddenDatabases,
        present_roles: Callable[[], SavedRoles],
        saved: Database,
        table: str,
        new_name: str,
    ) -> None:
        self._databases = databases
        self._present_roles = present_roles
        self._roles = present_roles()
        self._saved = saved
        self._table = table
        self._new_name = new_name
        self._is_copy = renaming.new_short_name(saved.objects, table, new_name) != ""
        self._counts: dict[str, int] = {}  # the rows of each hidden table

    def run(self) -> Restored:
        """Raises BackupError or StoreError. If the table's database was dropped, it comes back with its grants."""
        cluster = self._databases.cluster
        saved = self._saved
        if present := by_database(cluster.definitions(TIMEOUT_S)).get(saved.name):
            return self._restore(Destination(cluster, saved.name, present.namespace), present)
        assert saved.entry is not None, "a database that a restore can create has an entry"
        database = self._databases.create(saved, saved.name)
        restored = self._restore(database, saved)
        public_schema = [obj for obj in saved.objects if obj.name == schema.PUBLIC_SCHEMA]
        (entry, *granted), omissions = self._roles.all_with_grants([saved.entry, *public_schema])
        set_public_schema(database, granted)
        naming = finish(database, saved, entry)
        Destination(cluster).publish(lambda store: store.run([[naming]]))
        return restored._replace(notes=(*restored.notes, *as_notes(omissions)))

    def _restore(self, database: Destination, like: Database) -> Restored:
        """Restores the table into the database, which has the locale of `like`."""
        existing = database.objects()
        plan = self._plan(existing)
        hidden = self._databases.create(like)
        objects = self._build(hidden, plan, existing)
        self._databases.jobs.show("publishing", sum(self._counts.values()))
        self._roles = self._present_roles()  # one may have been dropped meanwhile
        for _ in range(MAX_ATTEMPTS):
            try:
                restored = database.publish(lambda within: self._publish(within, hidden, plan, objects))
            except _Outdated:
                continue
            for old in plan.changed:
                copy = next(obj.name for obj in objects if obj.id == old.id)
                logger.warning("the %s %s has changed since, so the table uses its copy %s", old.kind, old.name, copy)
            return restored
        raise BackupError("other sessions keep changing the objects that the table needs: try again")

    def _usable(self, existing: dict[str, SchemaObject]) -> list[SchemaObject]:
        """Returns the saved objects without the indexes of other tables that still exist."""
        living = {obj.name for obj in existing.values() if obj.kind == schema.TABLE and obj.name != self._table}
        saved = self._saved.objects
        return [obj for obj in saved if not any(schema.is_part(obj, name) for name in living.intersection(obj.needs))]

    def _plan(self, existing: dict[str, SchemaObject]) -> _Plan:
        """Raises BackupError if a name that the table needs is taken."""
        saved = self._saved.objects
        usable = self._usable(existing)
        own, shared = renaming.rename(schema.of_table(usable, self._table), self._table, self._new_name)
        if taken := next((existing[obj.name] for obj in own if obj.name in existing), None):
            raise BackupError(f"the cluster already has the {taken.kind} {taken.name}: choose another name")
        changed = renaming.changed_since(own, shared, saved, existing, self._roles)
        missing = own + [obj for obj in shared if obj.name not in existing or obj in changed]
        if taken := next(iter(taken_names(missing, saved, existing, self._roles)), None):
            message = f"the table needs {describe(taken)}, whose name another role has taken"
            raise BackupError(f"{message}: rename or drop that object")
        return _Plan(missing, changed, {obj.name: existing[obj.name].script for obj in shared if obj not in missing})

    def _dependents(self, restored: list[SchemaObject], existing: dict[str, SchemaObject]) -> Dependents:
        return Dependents(self._saved.objects, [] if self._is_copy else restored, existing, self._roles)

    def _outdated_indexes(self, plan: _Plan, existing: dict[str, SchemaObject]) -> dict[str, Omission]:
        """Returns the table's indexes that cannot use their saved keys, by their names."""
        dependents = self._dependents(plan.missing, existing)
        return {
            obj.name: dependents.omission(obj, cause)
            for obj in plan.missing
            if (cause := dependents.outdated_keys(obj, has_copies=True))
        }

    def _with_stand_ins(self, objects: list[SchemaObject], existing: dict[str, SchemaObject]) -> list[SchemaObject]:
        """Returns the objects with all that they need. Raises BackupError.

        What exists has today's definition, so that the rows are stored as they would be in the table's own database.
        """
        saved = self._usable(existing)
        newer = [existing[name] for name in existing.keys() - {obj.name for obj in saved}]
        rivals = {rival.name for obj in objects for rival in renaming.rivals_of(obj, newer)}
        by_name = {obj.name: obj for obj in [*saved, *existing.values(), *objects] if obj.name not in rivals}
        needed = schema.with_needs(list(by_name.values()), objects)
        if called := rivals.intersection(name for obj in needed for name in obj.needs):
            raise BackupError(f"{describe(existing[min(called)])} would take over a call in the table: rename it")
        return [obj for obj in needed if obj.name != schema.PUBLIC_SCHEMA]

    def _build(self, hidden: Destination, plan: _Plan, existing: dict[str, SchemaObject]) -> list[SchemaObject]:
        """Creates and fills the table, and the materialized views among its dependents, in the hidden database.

        Returns the plan's missing objects as they are defined there, with their saved ids and privileges.
        """
        dependents = self._dependents(plan.missing, existing).missing
        views = [obj for obj in dependents if schema.is_materialized(obj)]
        outdated = self._outdated_indexes(plan, existing)
        needed = [obj for obj in self._with_stand_ins(plan.missing + views, existing) if obj.name not in outdated]
        short_name = self._new_name.rpartition(".")[2]
        if plan.changed:
            hidden.run([renaming.creation_with_copies(needed, plan.changed, short_name)])
        else:
            self._databases.define(hidden, needed)
        created = hidden.objects()
        by_short_name = {renaming.short_name(obj): obj for obj in created.values()}
        objects = []
        for obj in plan.missing:
            is_copy = obj in plan.changed
            if new := by_short_name[renaming.copy_name(obj, short_name)] if is_copy else created.get(obj.name):
                objects.append(replace(new, id=obj.id, privileges=obj.privileges))
        filled = objects + [obj for obj in dependents if obj.name in created]
        # A stand-in's code may run too, while the rows are loaded.
        hidden.set_privileges(obj for obj in needed if obj.name in created and existing.get(obj.name) is obj)
        self._counts = self._databases.fill(hidden, filled, self._roles)
        kept = hidden.objects()  # without the indexes that the rows do not fit
        return [obj for obj in objects if obj.name in kept]

    def _publish(
        self, database: Destination, hidden: Destination, plan: _Plan, objects: list[SchemaObject]
    ) -> Restored:
        """Is the body of the transaction that publishes the table. Raises _Outdated if it must start over."""
        roles = self._roles
        existing = database.objects()
        outdated = self._outdated_indexes(plan, existing)
        if self._plan(existing) != plan or any(obj.name in outdated for obj in objects):
            raise BackupError("an object that the table needs was changed during the restore: try again")
        for creation in schema.pre_data(objects):
            database.run(renaming.without_rivals(creation, existing))
        database.run(_adoption(hidden, obj) for obj in objects if obj.kind == schema.TABLE)
        dependents = self._dependents(plan.missing, existing)
        added, omissions = self._add_views(database, hidden, dependents, existing)
        granted, lost_grants = roles.all_with_grants(objects + added)
        database.set_privileges(map(roles.without_grants, objects) if self._is_copy else granted)
        for creation in schema.post_data(dependents.missing):
            obj = creation.object
            requests = renaming.without_rivals(creation, existing)
            if cause := dependents.obstacle(obj, added) or database.refusal(requests):
                omissions.append(dependents.omission(obj, cause))
            else:
                added.append(obj)
        database.set_sequences(self._databases.snapshot, objects)
        if _mentioned(objects + added, database.objects()) != _mentioned(objects + added, existing):
            raise _Outdated
        counts = [self._counts[obj.name] for obj in objects + added if obj.kind == schema.TABLE]
        if self._is_copy:
            notes = as_notes(left_out_of_copy(self._saved.objects, self._table, objects))
        else:
            listed = [one_line(f"Restored with it: {', '.join(map(describe, added))}.")] if added else []
            notes = (*listed, *grantees_note(granted, roles), *as_notes(omissions + lost_grants))
        return Restored(len(counts), sum(counts), (*notes, *as_notes(list(outdated.values()))))

    def _add_views(
        self, database: Destination, hidden: Destination, dependents: Dependents, existing: dict[str, SchemaObject]
    ) -> tuple[list[SchemaObject], list[Omission]]:
        """Creates the missing dependents other than foreign keys and triggers. Returns them, and what it has left out.

        A materialized view gets its rows only once it has its indexes, because building one would run its code. If the
        rows do not fit, everything is created again without that view.
        """
        assert database.txn is not None
        misfits: dict[str, str] = {}
        database.txn.savepoint("views")
        while True:
            added: list[SchemaObject] = []
            omissions = list(dependents.changed())
            for creation in schema.pre_data(dependents.missing):
                obj = creation.object
                cause = misfits.get(obj.name) or dependents.obstacle(obj, added)
                if cause := cause or database.refusal(renaming.without_rivals(creation, existing)):
                    omissions.append(dependents.omission(obj, cause))
                else:
                    added.append(obj)
            views = filter(schema.is_materialized, added)
            refused = {obj.name: cause for obj in views if (cause := database.refusal([_adoption(hidden, obj)]))}
            if not refused:
                return added, omissions
            misfits |= refused
            database.txn.rollback_to("views")


def _adoption(hidden: Destination, table: SchemaObject) -> list[str]:
    """Returns the request that gives a new table the rows of the hidden table with the same name."""
    return [system_statement(ADOPT_ROWS, (hidden.namespace, table.name))]


def _mentioned(objects: list[SchemaObject], existing: dict[str, SchemaObject]) -> set[tuple[int, str, int, str]]:
    """Describes those `existing` objects that the scripts of the `objects` may mean."""
    words = set[str]().union(*map(schema.words_of, objects))
    return {
        (obj.id, obj.name, obj.privileges.owner, obj.script) for obj in existing.values() if schema.is_named(obj, words)
    }
