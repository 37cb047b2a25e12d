"""Keeps a database of the embedded PostgreSQL in step with the catalog.

An *entry* of the catalog is a schema object, with the *script* that creates it. The *parts* of a table are the entries
that belong to it, such as its indexes, foreign keys and triggers.

The database is only a cache. It *loads* an entry when a statement needs it, and drops the entry when that has changed.
So neither the number of tables nor the history of the schema makes a statement or a start slower. Its table
`txstore_loaded` lists what it holds, so the next worker can go on with it.

*Invariants*: a task finds every table empty, except in the database of execution/table_cache.py, and except for
the rows of its own statement (kept_rows.py). Everything that the database holds is as the catalog says.
"""

from __future__ import annotations

import json
import re
import secrets
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, cast

import xxhash
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.lru import LruCache
from nodes.postgres.catalog import privileges
from nodes.postgres.catalog.altering import alter_table_sql
from nodes.postgres.catalog.collations import fold
from nodes.postgres.catalog.databases import listing_sql
from nodes.postgres.catalog.kept_rows import SAVEPOINT, KeptRows
from nodes.postgres.catalog.names import NameResolver
from nodes.postgres.catalog.objects import ObjectIndex
from nodes.postgres.catalog.scripts import (
    MATERIALIZED,
    EntryScripts,
    drop_keyword,
    literal_list,
    needs_stubs,
    order_sql,
    with_paused_code,
    with_stubs,
    without_domain_checks,
)
from nodes.postgres.catalog.vacuum import Vacuum
from nodes.postgres.catalog.version_checks import VersionChecks
from nodes.postgres.client.connection import FIRST_USER_ID, PostgresConnection, texts
from nodes.postgres.client.prepared import Command
from nodes.postgres.client.temp_files import CACHE_DATABASE
from nodes.sql import routines
from nodes.sql.catalog import Catalog
from nodes.sql.conversion import EntryConverter, needs_conversion
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.privileges import PUBLIC_DROPPED, ROLES_ENTRY, Roles, public_schema
from nodes.sql.schema import ROUTINES, SHARED_KINDS, EntryKind, TableDef
from nodes.sql.text import identifiers_in
from nodes.sql.values import collations
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError, TooLarge
from txstore.protocol.requests import DEFAULT_CONTEXT, StatementContext
from txstore.protocol.roles import ADMIN

LOAD_BATCH_SIZE = 100  # a transaction of PostgreSQL can lock only so many tables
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
MAX_DERIVED_BYTES = 4 << 20
DERIVED_VALUE_BYTES = 4 << 10  # each value of `derived` counts as at least this much
_SCRIPT_ERRORS = ("0A", "22", "23", "3F", "42", "P0")  # the classes of SQLSTATEs for which a script may be to blame
_LACKS_LOCALE = re.compile(r"^(ICU is not supported|could not create locale|collation .* does not exist)")
# A part's dependencies begin with its tables. This says how many these are; a foreign key also has the referenced one.
_TABLE_COUNTS: dict[str, int] = {
    EntryKind.INDEX: 1,
    EntryKind.SEQUENCE: 1,
    EntryKind.TRIGGER: 1,
    EntryKind.FOREIGN_KEY: 2,
}
_READS_CATALOGS = re.compile(
    r"\bpg_(?!sleep|trgm|c_utf8|unicode_fast|temp|notify|advisory|try_advisory)\w+"
    r"|information_schema|(to_)?reg(class|type|namespace|proc|procedure)|(col|obj)_description"
    r"|has_\w+_privilege|(to_)?regrole"
)

_available: set[str] = set()  # the extensions of this node's build
collations.fold_in_postgres = fold  # nodes/sql does no I/O, so it gets this function from here


class LoadedEntry(NamedTuple):
    """Describes an entry that the database holds, so that it can be dropped when the catalog no longer has it.

    `digest` is a hash of all that went into creating it. It is "" while the entry is being dropped.
    """

    digest: str
    kind: str  # an EntryKind, or MATERIALIZED
    sql_name: str
    depends_on: list[str]


class EmbeddedDatabase:
    """A worker's database in the embedded PostgreSQL, with the entries that are loaded into it.

    `sync` drops what has changed, and `load` creates what a statement needs. `entries` is the catalog that the database
    follows. `objects` lists what it holds by PostgreSQL's ids, and `names` looks up the other ids in a typed tree.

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
        self._sql = EntryScripts(is_for_tools, connection.database.startswith(CACHE_DATABASE))
        self._maintenance = maintenance
        self.entries = Catalog()
        self.roles = Roles(None)
        self._access: tuple[int, str] | None = None  # the roles' version and the script of the last `_sync_roles`
        self.context = DEFAULT_CONTEXT  # of the task
        self._caller: object = None  # the role and the search path of the last task
        self._has_other_callers = False  # since the last `recompile`
        self.is_changing = False  # the task runs DDL, so the catalog may lack some of its schemas
        self.revision: object = None  # the state of the catalog that it follows; see `DatabaseCatalog` in databases.py
        self._listing = ""  # the statement that has last filled pg_database
        self.broken: dict[str, str] = {}  # why each entry could not be loaded; see broken.py
        self._converter: EntryConverter | None = None  # for `entries`, once an old one is needed
        self._loaded: dict[str, LoadedEntry] = {}
        self._scripts: dict[str, str] = {}  # of the entries that this connection has loaded
        self._derived = LruCache[Hashable, object](MAX_DERIVED_BYTES)
        self.kept_rows: KeptRows | None = None
        self._kept_versions = Counter[str]()  # what the runs with these rows have put into each table, by SQL name
        self.version_checks = VersionChecks(connection)
        self.objects = ObjectIndex(connection, lambda: self.entries)
        self.names = NameResolver(connection, self.entry_of)
        self._read_loaded()
        self.descriptions: dict[str, tuple[str, PgObject]] = {}  # by id; see ddl/descriptions.py
        self.vacuum = Vacuum(connection, maintenance, [loaded.sql_name for loaded in self._loaded.values()])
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
            self.vacuum.count_dead_entries(3)

    # -- following the catalog

    def notice_loaded(self, following: Sequence[Command]) -> None:
        """Learns which entries other workers have loaded into a shared database. Their number tells whether there are
        any, because nobody drops an entry while the catalog stays the same.

        The `following` commands are sent ahead in the same round trip.
        """
        query = Command("SELECT count(*) FROM txstore_loaded")
        self.connection.send_ahead([query, *following])
        ((count,),) = texts(self.connection.fetch([query])[0])
        if self.revision is None or int(count) != len(self._loaded):
            self._read_loaded()

    def _read_loaded(self) -> None:
        rows = self.connection.rows("TABLE txstore_loaded")
        self._loaded = {name: LoadedEntry(*json.loads(loaded)) for name, loaded in rows}
        self.objects.unlisted = set(self._loaded)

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
        self._derived = LruCache(MAX_DERIVED_BYTES)
        self.version_checks.drop_all()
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
        # Indexes, foreign keys and triggers go with their tables. Sequences are dropped last, and so are extensions,
        # whose CASCADE may remove a support function before the index that needs it to be opened.
        last = (EntryKind.SEQUENCE, EntryKind.EXTENSION)
        names = sorted(self._dropped_with(stale), key=lambda name: self._loaded[name].kind in last) if stale else []
        drops = [
            self._loaded[name]
            for name in names
            if self._loaded[name].kind not in (EntryKind.INDEX, EntryKind.FOREIGN_KEY, EntryKind.TRIGGER)
        ]
        script = [f"DROP {drop_keyword(loaded.kind)} IF EXISTS {loaded.sql_name} CASCADE" for loaded in drops]
        if drops and entries.has_code:  # the body of a function may name any of them
            script.append("CALL txstore_forget_inlined()")
        # The drops may take several transactions. Their digests (element 0 of the JSON) are cleared first, so that the
        # next worker finishes the job if this one is killed.
        if names:
            listed = literal_list(names)
            self._commit(
                [f"UPDATE txstore_loaded SET entry = jsonb_set(entry, '{{0}}', '\"\"') WHERE name IN ({listed})"]
            )
            for start in range(0, len(script), LOAD_BATCH_SIZE):
                self._commit(script[start : start + LOAD_BATCH_SIZE])
            self._commit([f"DELETE FROM txstore_loaded WHERE name IN ({listed})"])
            self._forget(set(names))
        has_dropped_type = any(drop.kind in (*self._sql.renumbered, EntryKind.EXTENSION) for drop in drops)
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
        script = [self._sql.adapted(scripts[name]) for name in alterable]
        try:
            self._commit(
                [
                    *script,
                    f"DELETE FROM txstore_loaded WHERE name IN ({literal_list([*alterable])})",
                    _insert_sql(loaded),
                ]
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
        for id in self.objects.forget(gone):
            self.descriptions.pop(id, None)
        self._forget_descriptions([self._loaded[name] for name in gone])
        for name in gone:
            self.vacuum.forget_table(self._loaded.pop(name).sql_name)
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
                [gone.sql_name for gone in dropped if gone.kind in (EntryKind.TABLE, EntryKind.VIEW, MATERIALIZED)]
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
        all of them, and the database drops its `version_checks`. So call it outside a transaction.
        """
        named = self.named(identifiers)
        if self.reads_catalogs(identifiers, named):
            self.version_checks.drop_all()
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

    def may_use_domain(self, entries: Iterable[TableDef]) -> bool:
        """Returns whether planning an expression of these entries, or of their parts, may meet a domain."""
        return any(entry.kind == EntryKind.DOMAIN for entry in self.with_named(entries))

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

        if self.entries.has_code:  # opening an index may need what the body of its function names
            entries = [entry for entry in self.with_named(entries) if entry.name not in self._loaded]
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
            self.vacuum.count_dead_entries(1)
        return "; ".join([without_domain_checks(self.entries, index, index.script) for index in staged])

    def _create(self, entries: list[TableDef]) -> None:
        """Creates the entries in this order, in one transaction, and gives them their owners and privileges."""
        loaded = {
            entry.name: LoadedEntry(
                self._digest(entry),
                MATERIALIZED if entry.is_materialized_view else entry.kind,
                entry.sql_name,
                list(entry.depends_on),
            )
            for entry in entries
        }
        # The store checks foreign keys itself, so PostgreSQL only carries out their actions.
        foreign_keys = [entry for entry in entries if entry.kind == EntryKind.FOREIGN_KEY and not self._is_for_tools]
        disable_checks = (
            [*[order_sql(self.entries, key) for key in foreign_keys], "CALL txstore_disable_fk_checks()"]
            if foreign_keys
            else []
        )
        scripts = list(map(self._loading_sql, entries))
        if self.may_use_domain(entries):
            scripts = with_paused_code(scripts)
        insert = _insert_sql(loaded)
        # The loader borrows the loaded entries that the new ones need, and hands them back afterwards (privileges.py).
        needed = {dep for entry in entries for dep in self.entries.dependencies(entry) if dep.name in self._loaded}
        # These tables get an index that depends on more than its table, such as on a function.
        indexed = {entry.depends_on[0] for entry in entries if entry.kind == EntryKind.INDEX and entry.depends_on[1:]}
        needed.add(self.public_schema)
        take_back = {entry: sql for entry in needed if (sql := privileges.take_back_sql(entry, entry.name in indexed))}
        hand_over = [self.hand_over_sql(entry) for entry in (*entries, *take_back)]
        self._commit([*take_back.values(), *scripts, *hand_over, *disable_checks, insert])
        self._loaded |= loaded
        self._scripts |= {entry.name: entry.script for entry in entries}
        self.objects.unlisted.update(loaded)
        self._forget_descriptions(loaded.values())

    def _loading_sql(self, entry: TableDef) -> str:
        """Returns the statements that create an entry, whatever has become of its functions and domains."""
        script = self._sql.adapted(self._sql.creating(self.entries, entry))
        script = with_stubs(script) if needs_stubs(self.entries, entry) else script
        return without_domain_checks(self.entries, entry, script)

    def hand_over_sql(self, entry: TableDef) -> str:
        """Returns the statements that give a loaded entry its owner and its privileges (privileges.py)."""
        return privileges.hand_over_sql(entry, self.roles.effective(entry.privileges), self._is_for_tools)

    def _digest(self, entry: TableDef | None) -> str:
        """Returns a hash of all that goes into loading an entry. None stands for an entry that the catalog no longer
        has.
        """
        if entry is None:
            return "none"
        access = self.roles.effective(entry.privileges)
        script = self._sql.creating(self.entries, entry)
        return xxhash.xxh3_128_hexdigest(f"{entry.kind}{entry.depends_on}{script}{access}".encode())

    def _commit(self, statements: list[str]) -> None:
        self.objects.is_outdated = True
        self.vacuum.count_dead_entries(len(statements))
        self.connection.commit(";\n".join(statements))

    # -- for the tasks

    def roll_back(self, filled: dict[str, int] | None = None) -> None:
        """Rolls the transaction back, and starts a VACUUM where many dead rows have piled up. It does not wait for
        either.

        `filled` says how many rows the transaction has put into each table, by SQL name. None means that it has changed
        the schema instead. So a transaction that has done both calls this twice.
        """
        earlier = self._kept_versions
        self.kept_rows = None
        if not self.connection.is_open:
            return
        self.connection.roll_back()
        if earlier:
            self._kept_versions = Counter()
            earlier.update(filled or {})
        self.vacuum.after_rollback(earlier or filled)

    def keep_rows(self, kept: KeptRows, filled: dict[str, int]) -> None:
        """Works like `roll_back`, but keeps the rows that were filled in before the savepoint."""
        self.connection.roll_back_to(SAVEPOINT)
        self.kept_rows = kept
        self._kept_versions.update(filled)

    def release_rows(self) -> None:
        """Rolls back the `kept_rows`, if there are any."""
        if self.kept_rows is not None:
            if self.connection.is_at_savepoint:
                self.connection.resume()
            self.roll_back({})

    def derived[T](self, key: Hashable, compute: Callable[[], T], size: int = 0) -> T:
        """Returns what `compute` returns, and remembers that until the catalog changes. Nobody may change the value.

        It must depend only on the catalog and on the `key`, which begins with the caller's own type or function. `size`
        counts the bytes of a key that may be large.
        """
        if (value := self._derived.get(key)) is None:
            value = compute()
            self._derived.put(key, value, DERIVED_VALUE_BYTES + size)
        return cast("T", value)

    def entry_of(self, id: str) -> TableDef | None:
        """Returns the entry for one of PostgreSQL's object ids, or None for a built-in or unknown object."""
        obj = self.objects.by_id().get(id) if int(id) >= FIRST_USER_ID else None
        return None if obj is None else self.entries.table(obj.name)


def _reads_catalogs(entry: TableDef) -> bool:
    """Returns whether a view or a default may look at objects that it does not depend on."""
    return (
        bool(_READS_CATALOGS.search(entry.script))
        if entry.kind == EntryKind.VIEW
        else "pg_get_serial_sequence" in entry.script
    )


def _insert_sql(loaded: dict[str, LoadedEntry]) -> str:
    """Returns the statement that lists these entries in `txstore_loaded`, or "" if there are none."""
    rows = ", ".join([f"({literal_list([name, json.dumps(entry)])})" for name, entry in loaded.items()])
    return f"INSERT INTO txstore_loaded VALUES {rows}" if rows else ""
