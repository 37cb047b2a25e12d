"""Keeps a database of the embedded PostgreSQL in step with the catalog.

An *entry* of the catalog is a schema object, with the *script* that creates it. The *parts* of a table are the entries
that belong to it, such as its indexes, foreign keys and triggers.

The database is only a cache. It *loads* an entry when a statement needs it, and drops the entry when that has changed.
So neither the number of tables nor the history of the schema makes a statement or a start slower. Its table
`txstore_loaded` lists what it holds, so the next worker can go on with it.

*Invariants*: between two tasks every table is empty, except in the database of execution/table_cache.py.
Everything that the database holds is as the catalog says.
"""

from __future__ import annotations

import json
import re
import secrets
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import cached_property
from typing import NamedTuple

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.postgres.catalog import privileges
from nodes.postgres.catalog.altering import alter_table_sql
from nodes.postgres.catalog.bodies import adapted_function, with_bounded_memory
from nodes.postgres.catalog.collations import fold
from nodes.postgres.catalog.databases import listing_sql
from nodes.postgres.catalog.rewriting import script_with_calls, script_with_keywords
from nodes.postgres.client.connection import FILE_FUNCTIONS, FIRST_USER_ID, PostgresConnection
from nodes.postgres.client.temp_files import CACHE_DATABASE
from nodes.sql import routines
from nodes.sql.catalog import Catalog, name_in_catalog
from nodes.sql.conversion import EntryConverter, needs_conversion
from nodes.sql.ddl.introspection import PgObject, refresh_sql
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.privileges import PUBLIC_DROPPED, ROLES_ENTRY, Roles, public_schema
from nodes.sql.schema import ROUTINES, SHARED_KINDS, EntryKind, ForeignKeyDef, TableDef
from nodes.sql.text import identifiers_in
from nodes.sql.values import collations, types
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError, TooLarge
from txstore.protocol import temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import DEFAULT_CONTEXT, DEFAULT_TIMES, FIRST_TYPE_ID, StatementContext
from txstore.protocol.roles import ADMIN

LOAD_BATCH_SIZE = 100  # a transaction of PostgreSQL can lock only so many tables
MAX_DEAD_ROWS = 200  # every scan has to skip the rows that were rolled back
MAX_DEAD_ENTRIES = 300  # after about this many changes of PostgreSQL's catalogs, they are vacuumed
ROLE_VACUUM_TRANSACTIONS = 200  # each leaves dead memberships (`txstore_lend_role`); so many are vacuumed together
FIRST_TABLE_ID = FIRST_TYPE_ID + FIRST_TYPE_ID // 2  # see `table_oid`
SCRATCH_SCHEMA = f"txstore_scratch_{secrets.token_hex(8)}"  # no user can take this name
# These are the kinds of tables and of their parts.
TABLE_KINDS = (
    EntryKind.TABLE,
    EntryKind.INDEX,
    EntryKind.SEQUENCE,
    EntryKind.FOREIGN_KEY,
    EntryKind.TRIGGER,
)

MAX_REASON_CHARACTERS = 200
_SCRIPT_ERRORS = ("0A", "22", "23", "3F", "42", "P0")  # the classes of SQLSTATEs for which a script may be to blame
_LACKS_LOCALE = re.compile(r"^(ICU is not supported|could not create locale|collation .* does not exist)")
# A part's dependencies begin with its tables. This says how many these are; a foreign key also has the referenced one.
_TABLE_COUNTS: dict[str, int] = {
    EntryKind.INDEX: 1,
    EntryKind.SEQUENCE: 1,
    EntryKind.TRIGGER: 1,
    EntryKind.FOREIGN_KEY: 2,
}
_MATERIALIZED = "materialized view"  # the kind by which it is dropped
_READS_CATALOGS = re.compile(
    r"\bpg_(?!sleep|trgm|c_utf8|unicode_fast|temp|notify|advisory|try_advisory)\w+"
    r"|information_schema|(to_)?reg(class|type|namespace|proc|procedure)|(col|obj)_description"
    r"|has_\w+_privilege|(to_)?regrole"
)
# Loading and DDL leave dead rows in these catalogs.
_CATALOGS = "pg_class, pg_attribute, pg_type, pg_depend, pg_constraint, pg_index, pg_attrdef, pg_trigger, pg_statistic"

_available: set[str] = set()  # the extensions of this node's build
collations.fold_in_postgres = fold  # nodes/sql does no I/O, so it gets this function from here


class LoadedEntry(NamedTuple):
    """Describes an entry that the database holds, so that it can be dropped when the catalog no longer has it.

    `digest` is a hash of all that went into creating it. It is "" while the entry is being dropped.
    """

    digest: str
    kind: str  # an EntryKind, or _MATERIALIZED
    sql_name: str
    depends_on: list[str]


class ObjectName(NamedTuple):
    """Describes an object of the database. `name` is as in the catalog, and `table` owns an index or a foreign key."""

    kind: EntryKind
    name: str
    short_name: str
    table: str

    @property
    def lookup_names(self) -> set[str]:
        """Returns the names under which `ids_of` finds the object. An index is also found by its table's name, because
        a table of version 0.2.0 has no entry for the index of its primary key.
        """
        return {self.name, self.table} if self.kind == EntryKind.INDEX else {self.name}


ObjectNames = dict[str, ObjectName]  # by PostgreSQL's id


class EmbeddedDatabase:
    """A worker's database in the embedded PostgreSQL, with the entries that are loaded into it.

    `sync` drops what has changed, and `load` creates what a statement needs. `entries` is the catalog that the database
    follows. The class also looks up the names behind the ids in a typed tree, as an `OidResolver`.

    `maintenance` encloses the work that serves all tasks. A database that `is_for_tools` answers catalog queries of
    programs such as psql and pg_dump, and never gets rows. Its catalogs leave out the store's own tables, which no dump
    should have.
    """

    def __init__(
        self,
        connection: PostgresConnection,
        maintenance: Callable[[], AbstractContextManager[None]],
        is_for_tools: bool,
    ) -> None:
        self.connection = connection
        self._is_for_tools = is_for_tools
        # Entries of these kinds are *renumbered*: their type gets the object id `type_id`, which is the same on all
        # nodes. Dropping one costs a new connection (see `sync`).
        self._renumbered = (
            [EntryKind.TYPE, EntryKind.DOMAIN, EntryKind.TABLE, EntryKind.VIEW, _MATERIALIZED]
            if is_for_tools
            else [EntryKind.TYPE, EntryKind.DOMAIN]
        )
        self._maintenance = maintenance
        self._is_vacuuming = False
        self._transactions = 0  # since the last VACUUM of the memberships
        self.entries = Catalog()
        self.roles = Roles(None)
        self._access: tuple[int, str] | None = None  # the roles' version and the script of the last `_sync_roles`
        self.context = DEFAULT_CONTEXT  # of the task
        self._caller: object = None  # the role and the search path of the last task
        self._has_other_callers = False  # since the last `recompile`
        self.is_changing = False  # the task runs DDL, so the catalog may lack some of its schemas
        self.revision: object = None  # the state of the catalog that it follows; see `DatabaseCatalog` in databases.py
        self._listing = ""  # the statement that has last filled pg_database
        self.times = DEFAULT_TIMES  # of the statement that is being analysed
        self.literals: list[int] = []  # the parameters of a template that stand for literals; see `OidResolver`
        self.broken: dict[str, str] = {}  # why each entry could not be loaded; see broken.py
        self._converter: EntryConverter | None = None  # for `entries`, once an old one is needed
        self._loaded: dict[str, LoadedEntry] = {}
        self._scripts: dict[str, str] = {}  # of the entries that this connection has loaded
        self.read_loaded()
        self._objects: ObjectNames = {}  # what `objects` has listed so far
        self._ids_by_name: dict[str, dict[str, int]] = {}  # each id with its place in the order of listing
        self._listed_count = 0
        self.has_listed_domain = False
        self.descriptions: dict[str, tuple[str, PgObject]] = {}  # by id; see ddl/descriptions.py
        self._newest_id = 0  # among the objects, apart from the renumbered ones
        self._has_new_objects = True
        self._names: dict[tuple[str, str], str] = {}  # caches the answers of `_name`
        # This counts each table's rolled-back rows. Those of earlier workers are unknown, so it assumes the most.
        self._dead_rows = Counter[str](
            dict.fromkeys((loaded.sql_name for loaded in self._loaded.values()), MAX_DEAD_ROWS)
        )
        # This is a rough count of the changes of PostgreSQL's catalogs since their last VACUUM.
        self._dead_entries = 0
        # `database` is "" for a worker's ordinary database. Its last worker may have been killed while it was writing,
        # so the disk space of its tables is freed.
        if not connection.database:
            connection.send("CALL txstore_shrink(NULL)")

    def begin_task(self, context: StatementContext) -> None:
        """Adopts the role and the search path of the next task, and forgets what the last one has left."""
        self._has_other_callers |= (context.role_id, context.search_path) != self._caller
        self._caller = context.role_id, context.search_path
        self.context = context
        self.is_changing = False
        self.connection.trees.clear()

    def forget_types(self) -> None:
        """Makes the next `recompile` discard all compiled functions. Call it if they may use types that the rollback
        removes.
        """
        self._has_other_callers = True

    def recompile(self) -> None:
        """Keeps the task from using functions that were compiled for another role or search path."""
        if self._has_other_callers:
            self.connection.run("CALL txstore_recompile()")
            self._has_other_callers = False
            self._dead_entries += 3

    # -- following the catalog

    def read_loaded(self) -> None:
        """Reads which entries the database holds, including those that other workers have loaded."""
        rows = self.connection.rows("TABLE txstore_loaded")
        self._loaded = {name: LoadedEntry(*json.loads(loaded)) for name, loaded in rows}
        self._unlisted = set(self._loaded)  # `objects` may not have seen these

    def sync(self, entries: Catalog, changed: set[str] | None) -> bool:
        """Makes the database follow `entries`, by dropping or altering what differs from them.

        `entries` must not change until the next call. `changed` has the names that have changed since the last one, or
        is None if they are unknown.

        Returns False if the caller must connect anew. That is so after a type was dropped, because its id will return
        while PostgreSQL's session still knows the old type, or if a routine may have remembered a dropped table's
        types.
        """
        self.entries = entries
        self.broken = {}
        self._converter = None
        self.connection.store_database = entries.database.short_name
        self._sync_roles()
        if (listing := listing_sql(entries, self.roles)) != self._listing:
            self.connection.run(listing)
            self._listing = listing
        if entries.has_code:
            self.connection.routines = entries.routine_names
            self.connection.watch()
        self._note_missing_extensions()
        stale = self._stale_names(changed)
        altered = self._alter(stale)
        stale -= altered.keys()
        # Sequences are dropped last. Indexes, foreign keys and triggers go with their tables.
        names = (
            sorted(self._dropped_with(stale), key=lambda name: self._loaded[name].kind == EntryKind.SEQUENCE)
            if stale
            else []
        )
        drops = [
            self._loaded[name]
            for name in names
            if self._loaded[name].kind not in (EntryKind.INDEX, EntryKind.FOREIGN_KEY, EntryKind.TRIGGER)
        ]
        script = [f"DROP {drop_keyword(loaded.kind)} IF EXISTS {loaded.sql_name} CASCADE" for loaded in drops]
        # The drops may take several transactions. Their digests (element 0 of the JSON) are cleared first, so that the
        # next worker finishes the job if this one is killed.
        if names:
            self._commit(
                [f"UPDATE txstore_loaded SET entry = jsonb_set(entry, '{{0}}', '\"\"') WHERE name IN ({_list(names)})"]
            )
            for start in range(0, len(script), LOAD_BATCH_SIZE):
                self._commit(script[start : start + LOAD_BATCH_SIZE])
            self._commit([f"DELETE FROM txstore_loaded WHERE name IN ({_list(names)})"])
            self._forget(set(names))
        has_dropped_type = any(drop.kind in (*self._renumbered, EntryKind.EXTENSION) for drop in drops)
        return not has_dropped_type and not self._may_declare([*drops, *altered.values()])

    def _alter(self, stale: set[str]) -> dict[str, LoadedEntry]:
        """Alters stale tables, and drops their stale parts, where that spares loading the table again. Returns the
        entries that it has dealt with, as they were loaded before.
        """
        if len(stale) > LOAD_BATCH_SIZE or self.connection.database.startswith(CACHE_DATABASE):
            return {}
        scripts = {name: sql for name in sorted(stale) if (sql := self._alter_sql(name))}
        if not scripts:
            return {}
        excluded = self._dropped_with(others) if (others := stale - scripts.keys()) else set()
        # Only a table's own parts may depend on it. Any other use of the table may rely on its row type.
        for dependent in self._loaded.values():
            excluded.update(dependent.depends_on[_TABLE_COUNTS.get(dependent.kind, 0) :])
        if not (alterable := {name: self._loaded[name] for name in scripts if name not in excluded}):
            return {}
        tables = [self.entries.by_name[name] for name, old in alterable.items() if old.kind == EntryKind.TABLE]
        loaded = {table.name: alterable[table.name]._replace(digest=self._digest(table)) for table in tables}
        script = [self._adapted(scripts[name]) for name in alterable]
        try:
            self._commit(
                [*script, f"DELETE FROM txstore_loaded WHERE name IN ({_list([*alterable])})", _insert_sql(loaded)]
            )
        except BadRequest, NotSupported, TooLarge:  # ALTER computes a CHECK's constants, and CREATE does not
            return {}
        self._loaded |= loaded
        self._scripts |= {table.name: table.script for table in tables}
        if dropped := alterable.keys() - loaded.keys():
            self._forget(dropped)
        return alterable

    def _alter_sql(self, name: str) -> str:
        """Returns the SQL that updates a stale table or drops a stale part, or "" if the entry has to go together with
        its table.
        """
        loaded = self._loaded[name]
        script = self._scripts.get(name, "")
        entry = self.entries.table(name)
        if not loaded.digest:  # a worker was killed while it was dropping this
            return ""
        if loaded.kind == EntryKind.FOREIGN_KEY:
            return f"ALTER TABLE {self._loaded[loaded.depends_on[0]].sql_name} DROP CONSTRAINT {loaded.sql_name}"
        if script.startswith("CREATE INDEX "):
            return f"DROP INDEX {loaded.sql_name}"
        # Nothing but the script may have changed.
        if (
            entry is None
            or loaded.kind != EntryKind.TABLE
            or self._digest(replace(entry, script=script)) != loaded.digest
        ):
            return ""
        # A domain or a function could run code.
        is_plain = all(
            needed.kind in (EntryKind.SCHEMA, EntryKind.SEQUENCE, EntryKind.COLLATION, EntryKind.EXTENSION)
            for needed in self.entries.dependencies(entry)
        )
        return alter_table_sql(entry.sql_name, script, entry.script) if is_plain else ""

    def _forget(self, gone: set[str]) -> None:
        """Removes the dropped entries with these names from all caches."""
        for id in [id for id, obj in self._objects.items() if obj.name in gone or obj.table in gone]:
            self._remove_object(id)
        self.descriptions = {id: description for id, description in self.descriptions.items() if id in self._objects}
        self._forget_descriptions([self._loaded[name] for name in gone])
        for name in gone:
            del self._dead_rows[self._loaded.pop(name).sql_name]
            self._scripts.pop(name, None)

    def _forget_descriptions(self, created_or_dropped: Iterable[LoadedEntry]) -> None:
        """Clears the cached descriptions, unless only tables and their parts have come or gone."""
        if any(loaded.kind not in TABLE_KINDS for loaded in created_or_dropped):
            self.descriptions.clear()

    def _may_declare(self, dropped: list[LoadedEntry]) -> bool:
        """Returns whether a routine may have variables with types of these relations, such as `t.a%TYPE`. PL/pgSQL
        looks them up only once in a session."""
        names = identifiers_in(
            " ".join(
                [gone.sql_name for gone in dropped if gone.kind in (EntryKind.TABLE, EntryKind.VIEW, _MATERIALIZED)]
            )
        )
        loaded_routines = (
            self.entries.by_name[name] for name, loaded in self._loaded.items() if loaded.kind in ROUTINES
        )
        return bool(names) and any(names & routines.names_in(routine.script) for routine in loaded_routines)

    def _stale_names(self, changed: set[str] | None) -> set[str]:
        """Returns the loaded entries that differ from the catalog. If the roles have changed, it compares all, because
        the digest of each entry depends on them.
        """
        names = self._loaded.keys() if changed is None or ROLES_ENTRY in changed else self._loaded.keys() & changed
        return {name for name in names if self._loaded[name].digest != self._digest(self.entries.table(name))}

    def _note_missing_extensions(self) -> None:
        """Tells the connection which of the catalog's extensions this node's build lacks, so that it can explain
        errors.
        """
        names = {entry.short_name for entry in self.entries.implicit.values() if entry.kind == EntryKind.EXTENSION}
        if names and not _available:
            _available.update([name for (name,) in self.connection.rows("SELECT name FROM pg_available_extensions")])
        self.connection.missing_extensions = sorted(names - _available)

    @property
    def is_admin(self) -> bool:
        """Returns whether the task's role has the privileges of all roles."""
        return ADMIN in self.roles.of(self.context.role_id)

    def _sync_roles(self) -> None:
        """Updates the roles, and the privileges on the database and on the schema public, if any have changed."""
        self.roles = self.roles.following(self.entries.table(ROLES_ENTRY))
        database_sql = privileges.database_sql(self.roles.effective(self.entries.database.privileges), is_trial=False)
        comment = self.public_schema.script.removeprefix(PUBLIC_DROPPED)
        script = f"{database_sql}; {self.hand_over_sql(self.public_schema)}; {comment}"
        if self._access != (self.roles.version, script):
            self.connection.run(privileges.set_roles_sql(self.roles))
            self.connection.run(script)
            self._access = self.roles.version, script
            self.descriptions.clear()

    @property
    def public_schema(self) -> TableDef:
        return public_schema(self.entries.table, self.entries.namespace)

    def _dropped_with(self, stale: set[str]) -> set[str]:
        """Returns everything that goes when these entries go. A part of a table can only go with the table, and the
        sequences that a table needs may be its own."""
        loaded = self._loaded
        dependents = dict[str, list[str]]()
        for name, entry in loaded.items():
            for needed in entry.depends_on:
                dependents.setdefault(needed, []).append(name)
        parts = [
            loaded[name]
            for name in stale
            if loaded[name].kind in (EntryKind.INDEX, EntryKind.FOREIGN_KEY, EntryKind.SEQUENCE, EntryKind.TRIGGER)
        ]
        pending = [*stale, *(needed for part in parts for needed in part.depends_on[:1] if needed in loaded)]
        dropped = set[str]()
        while pending:
            if (name := pending.pop()) not in dropped:
                dropped.add(name)
                pending += dependents.get(name, [])
                pending += [
                    needed
                    for needed in loaded[name].depends_on
                    if needed in loaded and loaded[needed].kind == EntryKind.SEQUENCE
                ]
        return dropped

    def named(self, identifiers: set[str]) -> list[TableDef]:
        """Returns the entries that PostgreSQL needs to analyse a statement with these identifiers. They include the
        schemas of the search path, and the *implicit* entries, such as extensions, which a statement can use without
        naming them.
        """
        implicit = [*self.entries.implicit.values(), *self.entries.path_schemas]
        return self.with_dependencies(implicit + self.entries.mentioned(identifiers))

    def referenced(self, identifiers: set[str]) -> list[TableDef]:
        """Returns the entries that a statement with these identifiers may refer to. If it reads the catalogs, that is
        all of them.
        """
        named = self.named(identifiers)
        if self.reads_catalogs(identifiers, named):
            # An entry with a `job_id` is still being filled by a schema change, and nothing else may see it.
            all_entries = [
                entry for entry in self.entries.by_name.values() if not entry.job_id and entry.kind not in SHARED_KINDS
            ]
            hidden = {
                entry.name for entry in all_entries if self._is_for_tools and entry.name.startswith(RESERVED_PREFIX)
            } - identifiers
            return [entry for entry in all_entries if entry.name not in hidden]
        return named

    def reads_catalogs(self, identifiers: set[str], entries: list[TableDef]) -> bool:
        """Returns whether a statement with these identifiers, or one of these entries, may look at PostgreSQL's
        catalogs.
        """
        return any(map(_READS_CATALOGS.fullmatch, identifiers)) or any(map(_reads_catalogs, entries))

    def with_dependencies(self, entries: list[TableDef]) -> list[TableDef]:
        """Returns the entries together with all that they need and with their parts, at any depth."""
        return closure(entries, lambda entry: [*self.entries.dependencies(entry), *self.entries.parts(entry)])

    def with_named(self, entries: Iterable[TableDef]) -> list[TableDef]:
        """Works like `with_dependencies`, and also follows the names in the bodies of routines."""
        catalog = self.entries
        return closure(
            entries,
            lambda entry: [*catalog.dependencies(entry), *catalog.parts(entry), *routines.named_by(catalog, entry)],
        )

    def needs_loading(self, entry: TableDef) -> bool:
        is_built_in = (entry.kind, entry.short_name) == (EntryKind.SCHEMA, "public")
        return entry.name not in self._loaded and entry.name not in self.broken and not is_built_in

    def refuse_broken(self, entries: Iterable[TableDef]) -> None:
        """Raises BadRequest if one of the entries could not be loaded. Call it after `load`."""
        for entry in entries if self.broken else ():
            if entry.name in self.broken:
                message = f"{self.describe_broken(entry.name)}; nothing happened"
                raise BadRequest(f"{message}. Drop it by a statement of its own, and create it again", sqlstate="42P17")

    def describe_broken(self, name: str) -> str:
        entry = self.entries.by_name[name]
        return f"the {entry.kind} {entry.sql_name} cannot be loaded ({self.broken[name]})"

    def load(self, entries: Iterable[TableDef]) -> None:
        """Creates the entries, after those that they need. It leaves out those that are `broken`.

        Raises Unavailable if one has yet to be converted after an upgrade.
        """
        missing: dict[str, TableDef] = {}

        def add(entry: TableDef, path: tuple[str, ...]) -> None:
            """Lists an entry after its dependencies and before its parts. `path` guards against cycles."""
            if entry.name not in path and entry.name not in missing:
                for dep in self.entries.dependencies(entry) if entry.name not in self._loaded else ():
                    add(dep, (*path, entry.name))
                if entry.name not in self._loaded:
                    missing[entry.name] = entry
                for part in self.entries.parts(entry):
                    add(part, (entry.name,))

        if self.entries.has_code:  # creating an index may already need what the body of its function names
            absent = [entry for entry in self.with_named(entries) if entry.name not in self._loaded]
            entries = sorted(absent, key=lambda entry: not routines.needs_no_table(self.entries, entry))
        for entry in entries:
            add(entry, ())
        ordered = [entry for entry in missing.values() if self.needs_loading(entry)]
        for old in filter(needs_conversion, ordered):
            self._converter = self._converter or EntryConverter(self.entries)
            if reason := self._converter.obstacle(old):
                self.broken[old.name] = reason
        for start in range(0, len(ordered), LOAD_BATCH_SIZE):
            with self._maintenance():
                self._create_loadable(ordered[start : start + LOAD_BATCH_SIZE])

    def _create_loadable(self, entries: list[TableDef]) -> None:
        """Creates the entries, except those that are or turn out to be `broken`. After a failure, it tries them one by
        one to find out which.
        """
        for entry in entries if self.broken else ():
            for needed in self.entries.dependencies(entry):
                if needed.name in self.broken:
                    self.broken[entry.name] = f"it needs the {needed.kind} {needed.sql_name}"
        entries = [entry for entry in entries if entry.name not in self.broken]
        try:
            if entries:
                self._create(entries)
        except (BadRequest, NotSupported, ConstraintViolation) as error:
            if not self._is_fault_of_script(error):
                raise
            if len(entries) == 1:
                self.broken[entries[0].name] = error.info.message[:MAX_REASON_CHARACTERS]
            else:
                for entry in entries:
                    self._create_loadable([entry])

    def _is_fault_of_script(self, error: StoreError) -> bool:
        """Returns whether an error proves that an entry is broken. It must not depend on this node or this moment,
        because a dump must not leave out what another node could load, or this one later.
        """
        connection = self.connection
        if not connection.is_open or connection.database.startswith(CACHE_DATABASE):
            return False
        depends_on_build = bool(connection.missing_extensions) or _LACKS_LOCALE.search(str(error))
        return error.info.sqlstate[:2] in _SCRIPT_ERRORS and not depends_on_build

    def staged_indexes_sql(self, tables: Iterable[TableDef]) -> str:
        """Returns the statements that create the tables' staged indexes, and loads what these need.

        A *staged* index is one that a schema change is still building. Only the transaction of a write has it, so that
        neither DDL nor a query of the catalogs sees it.
        """
        staged = [index for table in tables for index in self.entries.staged(table)]
        for index in staged:
            self.load(self.entries.dependencies(index))
            self._dead_entries += 1
        return "; ".join([self._without_domain_checks(index, index.script) for index in staged])

    def _create(self, entries: list[TableDef]) -> None:
        """Creates the entries in this order, in one transaction, and gives them their owners and privileges."""
        loaded = {
            entry.name: LoadedEntry(
                self._digest(entry),
                _MATERIALIZED if entry.is_materialized_view else entry.kind,
                entry.sql_name,
                list(entry.depends_on),
            )
            for entry in entries
        }
        # The store checks foreign keys itself, so PostgreSQL only carries out their actions.
        foreign_keys = [entry for entry in entries if entry.kind == EntryKind.FOREIGN_KEY and not self._is_for_tools]
        disable_checks = (
            [*map(self._order_sql, foreign_keys), "CALL txstore_disable_fk_checks()"] if foreign_keys else []
        )
        scripts = map(self._adapted, map(self._script, entries))
        insert = _insert_sql(loaded)
        # The loader borrows the loaded entries that the new ones need, and hands them back afterwards (privileges.py).
        needed = {dep for entry in entries for dep in self.entries.dependencies(entry) if dep.name in self._loaded}
        # These tables get an index that depends on more than its table, such as on a function.
        indexed = {entry.depends_on[0] for entry in entries if entry.kind == EntryKind.INDEX and entry.depends_on[1:]}
        needed.add(self.public_schema)
        take_back = {entry: sql for entry in needed if (sql := privileges.take_back_sql(entry, entry.name in indexed))}
        hand_over = [self.hand_over_sql(entry) for entry in (*entries, *take_back)]
        self._commit(
            [
                *take_back.values(),
                *map(self._without_domain_checks, entries, scripts, strict=False),
                *hand_over,
                *disable_checks,
                insert,
            ]
        )
        self._loaded |= loaded
        self._scripts |= {entry.name: entry.script for entry in entries}
        self._unlisted.update(loaded)
        self._forget_descriptions(loaded.values())

    def _order_sql(self, key: TableDef) -> str:
        """Returns the statement that makes a foreign key act in the order of its entry's id, and not in the order of
        loading.
        """
        table = self.entries.by_name[key.depends_on[0]]
        return f"CALL txstore_order_actions({_list([table.sql_name, key.short_name])}, {key.id})"

    def _disabled_sides_sql(self, key: TableDef, detail: ForeignKeyDef) -> str:
        """Returns the statements that follow a foreign key's script if DISABLE TRIGGER ALL has disabled its sides."""
        if not detail.is_child_disabled and not detail.is_parent_disabled:
            return ""
        names = _list([self.entries.by_name[key.depends_on[0]].sql_name, key.short_name])
        return (
            f"; CALL txstore_switch_key({names}, true, {detail.is_child_disabled})"
            f"; CALL txstore_switch_key({names}, false, {detail.is_parent_disabled})"
        )

    def _adapted(self, script: str) -> str:
        """Returns a script with keywords such as CURRENT_DATE in the form that this database needs (rewriting.py)."""
        return script_with_keywords(script) if self._is_for_tools else script_with_calls(script)

    def hand_over_sql(self, entry: TableDef) -> str:
        """Returns the statements that give a loaded entry its owner and its privileges (privileges.py)."""
        return privileges.hand_over_sql(entry, self.roles.effective(entry.privileges), self._is_for_tools)

    def _script(self, entry: TableDef) -> str:
        """Returns the statements that create an entry in this database."""
        # No code runs in the table cache, so it has no triggers, and its routines are disabled.
        if entry.kind == EntryKind.TRIGGER and self.connection.database.startswith(CACHE_DATABASE):
            return ""
        if entry.kind in ROUTINES:
            script = with_bounded_memory(entry.script if self._is_for_tools else adapted_function(entry.script))
            if self.connection.database.startswith(CACHE_DATABASE):
                script += f"; CALL txstore_disable_routine({quote_literal(entry.sql_name)})"
            return f"SET LOCAL check_function_bodies = off; {script}"
        if isinstance(entry.detail, ForeignKeyDef):
            return entry.script + self._disabled_sides_sql(entry, entry.detail)
        if entry.kind == EntryKind.EXTENSION:
            return f"CALL txstore_load_extension({_list([entry.short_name, entry.script])})"
        if entry.kind == EntryKind.SCHEMA and temporary.schema_of(entry.name):
            return f"CALL txstore_create_temp_schema('{entry.short_name}')"
        if entry.kind == EntryKind.SCHEMA and self._is_for_tools:
            return f"{entry.script}; CALL txstore_renumber_schema({quote_literal(entry.sql_name)}, {table_oid(entry)})"
        if refresh := refresh_sql(entry):  # refreshing a materialized view would run its query
            populate = f"; CALL txstore_populate({quote_literal(entry.sql_name)})"
            entry = replace(entry, script=entry.script.removesuffix(refresh) + populate)
        if entry.kind == EntryKind.TABLE and not self.connection.database.startswith(CACHE_DATABASE):
            renumber = f"CALL txstore_renumber_table({quote_literal(entry.sql_name)}, {table_oid(entry)})"
            entry = replace(entry, script=f"{entry.script}; {renumber}")
        if entry.kind not in self._renumbered:
            return entry.script
        procedure = "txstore_renumber_row" if entry.kind in (EntryKind.TABLE, EntryKind.VIEW) else "txstore_renumber"
        return f"{entry.script}; CALL {procedure}({quote_literal(entry.sql_name)}, {type_id(entry)})"

    def _digest(self, entry: TableDef | None) -> str:
        """Returns a hash of all that goes into loading an entry. None stands for an entry that the catalog no longer
        has.
        """
        if entry is None:
            return "none"
        access = self.roles.effective(entry.privileges)
        return xxhash.xxh3_128_hexdigest(f"{entry.kind}{entry.depends_on}{self._script(entry)}{access}".encode())

    def _without_domain_checks(self, entry: TableDef, script: str) -> str:
        """Returns the entry's script, with the constraints of domains suspended around it if necessary. A domain would
        validate the constant arrays and records in the script again, and might refuse them by now.
        """
        if not may_check_domains(script) or all(
            needed.kind != EntryKind.DOMAIN for needed in closure([entry], self.entries.dependencies)
        ):
            return script
        return f"CALL txstore_suspend(txstore_rules('{{}}', '{{}}')); {script}; CALL txstore_resume_constraints()"

    def _commit(self, statements: list[str]) -> None:
        self._has_new_objects = True
        self._dead_entries += len(statements)
        self.connection.commit(";\n".join(statements))

    # -- cleaning up

    def roll_back(self, filled: dict[str, int] | None = None) -> None:
        """Rolls the transaction back, and starts a VACUUM where many dead rows have piled up. It does not wait for
        either.

        `filled` says how many rows the transaction has put into each table, by SQL name. None means that it has changed
        the schema instead. So a transaction that has done both calls this twice.
        """
        if not self.connection.is_open:
            return
        self.connection.send("ROLLBACK")
        self._dead_rows.update(filled or {})
        self._dead_entries += 10 if filled is None else 0
        for name in [name for name in filled or () if self._dead_rows[name] > MAX_DEAD_ROWS]:
            del self._dead_rows[name]
            self._dead_entries += 1
            self.connection.send(f"CALL txstore_shrink({quote_literal(name)})")
            self.connection.send(f"VACUUM {name}")
            # Without statistics, PostgreSQL plans as it does for a new table.
            self.connection.send(
                "SELECT pg_clear_relation_stats(nspname, relname) FROM pg_class JOIN pg_namespace AS n"
                f" ON n.oid = relnamespace WHERE pg_class.oid = {quote_literal(name)}::regclass"
            )
        if self._dead_entries > MAX_DEAD_ENTRIES:
            self._dead_entries = 0
            self._is_vacuuming = True
            self.connection.send(f"VACUUM {_CATALOGS}, pg_proc, pg_statistic_ext, txstore_loaded")
        self._transactions += self.connection.is_watched
        if self._transactions > ROLE_VACUUM_TRANSACTIONS:  # all workers share this catalog, so none may wait for it
            self._transactions = 0
            self.connection.send("VACUUM (SKIP_LOCKED, TRUNCATE false) pg_auth_members")

    def count_dead_entries(self, count: int) -> None:
        """Counts changes of PostgreSQL's catalogs that will be rolled back, towards the next VACUUM."""
        self._dead_entries += count

    def wait_for_vacuum(self) -> None:
        """Waits for the VACUUM that an earlier task has started."""
        if self._is_vacuuming:
            self._is_vacuuming = False
            with self._maintenance():
                self.connection.run("")

    # -- ids

    def objects(self) -> ObjectNames:
        """Returns the names of the database's objects by their ids. It asks PostgreSQL only after something was loaded
        or dropped.
        """
        if self._has_new_objects:
            loaded = filter(None, map(self.entries.table, self._unlisted))
            fixed_ids = {str(table_oid(entry)) for entry in loaded if entry.kind in (EntryKind.TABLE, EntryKind.SCHEMA)}
            for id, obj in self.read_objects([id for id in fixed_ids if id not in self._objects]).items():
                if id not in self._objects:
                    self._add_object(id, obj)
            self._unlisted.clear()
            self._has_new_objects = False
        return self._objects

    def _add_object(self, id: str, added: ObjectName) -> None:
        self._objects[id] = added
        self._listed_count += 1
        for name in added.lookup_names:
            self._ids_by_name.setdefault(name, {})[id] = self._listed_count
        self.has_listed_domain |= added.kind == EntryKind.DOMAIN
        if self._newest_id < int(id) < FIRST_TYPE_ID:
            self._newest_id = int(id)

    def _remove_object(self, id: str) -> None:
        for name in self._objects.pop(id).lookup_names:
            del self._ids_by_name[name][id]
            if not self._ids_by_name[name]:
                del self._ids_by_name[name]

    def ids_of(self, names: set[str]) -> list[str]:
        """Returns the ids of the objects with these names and of their indexes, in the order of `objects`."""
        self.objects()
        places: dict[str, int] = {}
        for name in names:
            places |= self._ids_by_name.get(name, {})
        return sorted(places, key=places.__getitem__)

    def read_objects(self, ids: list[str]) -> ObjectNames:
        """Asks PostgreSQL for the objects that `objects` has not listed yet, those of `ids` that still exist, and the
        renumbered types.

        After DDL, that shows what it has added and what it has left. New objects come in the order of their creation,
        in which their entries then get their ids.
        """
        arguments = f"'{{{','.join(ids)}}}', {self._newest_id}, {FIRST_TABLE_ID}"
        rows = self.connection.rows(f"SELECT * FROM txstore_list_objects({arguments})")
        listed: ObjectNames = {}
        namespace = self.entries.namespace
        for id, kind_name, schema, word, owner, suffix in rows:  # a table comes before its parts
            kind = EntryKind(kind_name)
            parent = listed.get(owner) or self._objects.get(owner)
            table = "" if parent is None else parent.name.removeprefix(namespace)
            is_part = kind in (EntryKind.FOREIGN_KEY, EntryKind.TRIGGER)
            name = f"{table}/{word}{suffix}" if is_part else name_in_catalog(kind, schema, word + suffix)
            listed[id] = _in_namespace(ObjectName(kind, name, word, table), namespace)
        return listed

    def entry_of(self, id: str) -> TableDef | None:
        """Returns the entry for one of PostgreSQL's object ids, or None for a built-in or unknown object."""
        obj = self.objects().get(id) if int(id) >= FIRST_USER_ID else None
        return None if obj is None else self.entries.table(obj.name)

    def operator(self, id: str) -> str:
        """Returns the name of the operator with this id."""
        return self._name("SELECT txstore_qualified(oid, oprname) FROM pg_operator WHERE oid = ", id)

    def function(self, id: str) -> str:
        """Returns the name of the function with this id."""
        return self._name("SELECT txstore_qualified(oid, proname) FROM pg_proc WHERE oid = ", id)

    def is_polymorphic(self, id: str) -> bool:
        """Returns whether the function with this id takes other types than it declares, as through VARIADIC."""
        pseudo_types = "ARRAY(SELECT t.oid FROM pg_type AS t WHERE typtype = 'p')"
        query = f"SELECT provariadic <> 0 OR proargtypes::oid[] && {pseudo_types} FROM pg_proc WHERE oid = "
        return self._name(query, id) == "t"

    @cached_property
    def missing_functions(self) -> dict[str, str]:
        """Maps the ids of the built-in functions that the store does not have to their names."""
        query = f"""SELECT oid, proname FROM pg_proc WHERE oid < {FIRST_USER_ID} AND proacl IS NOT NULL
            AND proname !~ '^(txstore_|{FILE_FUNCTIONS})' AND NOT has_function_privilege('public', oid, 'EXECUTE')"""
        return dict(self.connection.rows(query))

    def type(self, id: str) -> str:
        """Returns our name of a type. A domain has the name of its base type, and a user's type its own."""
        return self.result_type(id)[0]

    def result_type(self, id: str) -> tuple[str, int]:
        """Returns the `type` and the `type_id` of a `Column` with this type: our name for it, and an id that is the
        same on all nodes. That id is 0 unless it is a user's type or a row type.
        """
        if int(id) in types.NATIVE:
            return types.NATIVE[int(id)], 0
        oid, base, relation, is_array, name = self._name(_TYPE, id).split(" ", 4)
        name = types.NATIVE.get(int(base)) or (name.upper() if int(base) < FIRST_USER_ID else name)
        if int(oid) >= FIRST_TYPE_ID or 0 < int(relation) < FIRST_USER_ID:
            stable_id = int(oid)
        else:
            stable_id = type_id(entry) + int(is_array == "t") if (entry := self.entry_of(relation)) else 0
        return f"{name}[]" if is_array == "t" else name, stable_id

    def operand_type(self, operator: str) -> str:
        """Returns the id of the type of an operator's left operand."""
        return self._name("SELECT oprleft FROM pg_operator WHERE oid = ", operator)

    def extension_type(self, id: str) -> str:
        """Returns the name of a type without its schema if an extension defines it, or else ""."""
        query = "SELECT max(typname) FROM pg_type WHERE typtype = 'b' AND typelem = 0 AND oid = "
        return self._name(query, id) if int(id) >= FIRST_USER_ID else ""

    def extensions_of(self, ids: Iterable[str]) -> dict[str, str]:
        """Maps those of the ids that belong to an extension to the id of that extension."""
        own = [id for id in ids if int(id) >= FIRST_USER_ID]
        query = f"SELECT id, extension FROM txstore_members WHERE id IN ({_list(own)})"
        return dict(self.connection.rows(query)) if own else {}

    def collation(self, id: str) -> collations.Collation:
        if id == collations.NONE:
            return collations.C
        return _decode_collation(self._name("SELECT txstore_collation(oid) FROM pg_collation WHERE oid = ", id))

    def is_enum(self, id: str) -> bool:
        return self._name("SELECT count(*) FROM pg_type WHERE typtype = 'e' AND oid = ", id) == "1"

    def field_types(self, type: str) -> list[str]:
        """Returns our names of the types of a composite type's fields, or [] for another type."""
        fields = f"pg_attribute JOIN pg_type ON typrelid = attrelid WHERE pg_type.oid = {quote_literal(type)}::regtype"
        return [self.type(id) for (id,) in self.connection.rows(f"SELECT atttypid FROM {fields} ORDER BY attnum")]

    def _name(self, query: str, id: str) -> str:
        """Completes `query` with the id, and returns its single value. The answer is cached, except for the description
        of a user's type.
        """
        if (query, id) not in self._names or (query is _TYPE and int(id) >= FIRST_USER_ID):
            self._names[query, id] = self.connection.rows(f"{query}{int(id)}")[0][0]
        return self._names[query, id]


_decode_collation = msgspec.json.Decoder(collations.Collation).decode

# This describes a type, with domains resolved. It gives its id, the id of its element (or its own), that element's
# relation (or 0), whether it is an array, and the element's name.
_TYPE = """SELECT concat_ws(' ', t.oid, e::oid, (SELECT typrelid FROM pg_type WHERE oid = e), e <> t.oid,
    format_type(e, NULL)) FROM pg_type AS given JOIN pg_type AS t ON t.oid = pg_basetype(given.oid),
    pg_basetype(CASE WHEN t.typname LIKE '\\_%' AND t.typelem <> 0 THEN t.typelem ELSE t.oid END) AS e
    WHERE given.oid = """


def drop_keyword(kind: str) -> str:
    """Returns the word with which DROP names this kind of entry.

    DROP AGGREGATE wants other arguments than `sql_name` has, so an aggregate is dropped as a ROUTINE. Other routines
    are not, because DROP ROUTINE would also match OUT parameters.
    """
    return "ROUTINE" if kind == EntryKind.AGGREGATE else kind


def may_check_domains(script: str) -> bool:
    """Returns whether a definition, as PostgreSQL prints it, may have a constant array or record, such as
    `'{1,2}'::d[]`. Reading such a constant runs the constraints of the domains in it.
    """
    return "}'::" in script or ")'::" in script


def _in_namespace(local: ObjectName, namespace: str) -> ObjectName:
    """Returns the object with its database's namespace in front of its names. Raises NotSupported if its own name looks
    as if it had one.
    """
    if prefix := namespace_of(local.name):
        raise NotSupported(f'a name with "{prefix}" in front, which stands for a database: choose another one')
    return (
        local._replace(name=namespace + local.name, table=local.table and namespace + local.table)
        if namespace
        else local
    )


def _reads_catalogs(entry: TableDef) -> bool:
    """Returns whether a view or a default may look at objects that it does not depend on."""
    return (
        bool(_READS_CATALOGS.search(entry.script))
        if entry.kind == EntryKind.VIEW
        else "pg_get_serial_sequence" in entry.script
    )


def type_id(entry: TableDef) -> int:
    """Returns the id by which clients know a type, or the row type of a table or a view. Its array has the next one."""
    return FIRST_TYPE_ID + 2 * (entry.first_id or entry.id)


def table_oid(entry: TableDef) -> int:
    """Returns the id that a table has in pg_class, or that tools see for a schema. Other relations have different ones
    in each embedded database.
    """
    return FIRST_TABLE_ID + (entry.first_id or entry.id)


def _insert_sql(loaded: dict[str, LoadedEntry]) -> str:
    """Returns the statement that lists these entries in `txstore_loaded`, or "" if there are none."""
    rows = ", ".join([f"({_list([name, json.dumps(entry)])})" for name, entry in loaded.items()])
    return f"INSERT INTO txstore_loaded VALUES {rows}" if rows else ""


def _list(names: list[str]) -> str:
    return ", ".join(map(quote_literal, names))
