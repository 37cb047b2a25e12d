"""Plans a schema change: the new entries of the catalog, and the passes over existing rows (passes.py).

Start reading at `plan_change`. The result is a `DdlPlan`, which nodes/gateway/execution/ddl/ carries out.

A pass writes to *staged* entries, which an earlier change has created under hidden names. The final change gives them
their real names. So a request that needs them is planned at least twice.

Every user shard gets the change under the X locks of its entries. A change also locks its new names, and takes IS on
the entries that it builds on. So it waits for the uncommitted changes that it would conflict with.

A change of privileges locks only the *definitions* of its entries, as every other change does too. So it waits for no
reader or writer, and their plans go on working (`TableDef.fits`). Each statement confirms its grants by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.sql import keys, routines
from nodes.sql.binding import placeholders
from nodes.sql.catalog import Catalog
from nodes.sql.databases import database_def, find_database
from nodes.sql.ddl.diff import RELATIONS, DryRun, SchemaDiff
from nodes.sql.ddl.introspection import TypeNames
from nodes.sql.ddl.passes import PassPlanner, TablePass
from nodes.sql.fragments import Fragment, Revocation
from nodes.sql.gather.planner import without_ddl
from nodes.sql.locks import Lock, LockMode
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.privileges import PUBLIC_DROPPED, PUBLIC_SCHEMA, ROLES_ENTRY, Roles, public_schema, takes_away
from nodes.sql.schema import (
    CATALOG_TABLE,
    NO_LAYER,
    SHARED_KINDS,
    SYSTEM_TABLE,
    TEXT,
    CatalogLayer,
    Change,
    EntryKind,
    SequenceState,
    TableDef,
    TableOrigin,
    definition_id,
)
from nodes.sql.sequences import definition_of
from nodes.sql.shard_map import ShardMap
from txstore.errors import BadRequest, NotSupported, TooLarge
from txstore.protocol.namespaces import marker_name, namespace_of
from txstore.protocol.requests import DEFAULT_CONTEXT, DEFAULT_TIMES, StatementContext, TimeSettings
from txstore.protocol.roles import ADMIN, NO_GRANTS
from txstore.protocol.schema_log import LoggedStatement
from txstore.protocol.workload import SYSTEM_PREFIX

MAX_DEFINITION_BYTES = 256 << 10
"""Every node keeps all entries in memory, and SQLite rereads a shard's whole schema after each change."""
MAX_CHANGE_BYTES = 1 << 20  # every shard applies a change in one turn of its event loop
MAX_LAYER_BYTES = 4 << 20
"""Limits a transaction's changed entries. Each task for a worker carries them, and `s0` applies them in one turn."""
BATCH_ENTRIES = 300  # of a change that copies or drops a part of a database
MAX_QUICK_BYTES = 16 << 10  # see `_is_quick`
THIS_VERSION = -1  # as `complete_at`, this stands for the version of the change
_CATALOG_LOCK = [Lock(CATALOG_TABLE, b"", LockMode.X)]


class PlannedChange(msgspec.Struct, array_like=True):
    """One change of the catalog, as the `fragment` that each user shard spills. That is None if nothing changes.

    It was planned with the committed entries of `catalog_version`. Its new ids and its version follow `last_used`.
    With it, the entries that its transaction has changed may have `max_layer_bytes`.
    """

    catalog_version: int
    last_used: int = 0
    fragment: Fragment | None = None
    max_layer_bytes: int = MAX_LAYER_BYTES

    @property
    def change(self) -> Change:
        return Change(0) if self.fragment is None or self.fragment.ddl is None else self.fragment.ddl

    @property
    def contended_locks(self) -> list[Lock]:
        """Returns the locks that other transactions may want too, which are all but those on the new ids."""
        if self.fragment is None:
            return []
        new_ids = set(self.change.ids) - {id for id, _ in self.fragment.tables}
        return [lock for lock in self.fragment.locks if lock.table not in new_ids]


def planned_change(
    request: DdlRequest, catalog: Catalog, put: Sequence[TableDef], dropped: Sequence[TableDef]
) -> PlannedChange:
    """Returns the change that creates or replaces the entries in `put`, and removes those in `dropped`.

    An entry with the id 0 gets a new one. Raises NotSupported or TooLarge if the definitions are too large.
    """
    if not put and not dropped:
        return PlannedChange(catalog.version)
    # Ids and versions come from one counter. The change takes one number for each new entry, and the last is its
    # version.
    last_used = request.last_used(catalog)
    version = last_used + max(1, sum(entry.id == 0 for entry in put))
    ids = iter(range(last_used + 1, version + 1))
    is_of_privileges = not dropped and _changes_only_privileges(catalog, put)
    if is_of_privileges:
        put = [replace(catalog.by_id[entry.id], privileges=entry.privileges) for entry in put]
    stamped = [
        replace(
            entry,
            defined_in=(entry.defined_in or entry.version) if is_of_privileges else 0,
            id=entry.id or next(ids),
            version=version,
            complete_at=version if entry.complete_at == THIS_VERSION else entry.complete_at,
        )
        for entry in put
    ]
    sizes = [len(msgspec.msgpack.encode(entry)) for entry in stamped]
    for entry, size in zip(stamped, sizes, strict=True):
        if size > MAX_DEFINITION_BYTES and not request.is_restore and not _may_be_large(catalog, entry):
            raise NotSupported(f"a definition of over {MAX_DEFINITION_BYTES} bytes (names, defaults, CHECKs)")
    if sum(sizes) > MAX_CHANGE_BYTES:
        raise TooLarge(f"the changed definitions have over {MAX_CHANGE_BYTES} bytes together: split the request")
    existing = [*dropped, *(catalog.by_id[entry.id] for entry in put if entry.id)]
    change = Change(version, tuple(stamped), tuple([entry.id for entry in dropped]))
    locks = _locks(catalog, change)
    versions = [(entry.id, entry.version) for entry in existing]
    fragment = Fragment(0, "", [], versions, locks, writes=True, ddl=change, spills_ddl=True)
    fragment.point = _is_quick(change, existing)
    fragment.revocation = None if dropped else _revocation(catalog, put, locks)
    return PlannedChange(catalog.version, last_used, fragment)


def _may_be_large(catalog: Catalog, entry: TableDef) -> bool:
    """Returns whether the entry is the one with all roles, or a conversion has made it exceed MAX_DEFINITION_BYTES."""
    old = catalog.table(entry.name)
    return entry.kind == EntryKind.ROLE or len(msgspec.msgpack.encode(old)) > MAX_DEFINITION_BYTES


def _revocation(catalog: Catalog, put: Sequence[TableDef], locks: list[Lock]) -> Revocation | None:
    """Returns None unless the change only concerns privileges, and takes one away. Then only the owners of its entries
    and the superusers may keep it waiting.
    """
    pairs = [(old, entry) for entry in put if (old := _predecessor(catalog, entry)) is not None]
    if len(pairs) < len(put) or not _differ_only_in_privileges(pairs):
        return None
    owners = {new.privileges.owner for old, new in pairs if takes_away(old, new)}
    return _preempting(catalog, locks, lambda roles: not owners <= roles) if owners else None


def _predecessor(catalog: Catalog, entry: TableDef) -> TableDef | None:
    """Returns the entry that this one replaces. That may be a built-in one, which the catalog does not store yet."""
    if entry.name == catalog.namespace + PUBLIC_SCHEMA:
        return public_schema(catalog.table, catalog.namespace)
    if entry.kind == EntryKind.DATABASE:
        return find_database(catalog.table, entry.short_name)
    return catalog.by_id.get(entry.id)


def _preempting(catalog: Catalog, locks: list[Lock], is_aborted: Callable[[frozenset[int]], bool]) -> Revocation:
    """Returns what aborts the holders of these locks, if `is_aborted` holds for the roles of their user."""
    users = Roles(catalog.table(ROLES_ENTRY)).users_of(is_aborted, catalog.database)
    return Revocation(tuple(sorted({lock.table for lock in locks})), users)


def _changes_only_privileges(catalog: Catalog, put: Sequence[TableDef]) -> bool:
    """Returns whether some of these entries get other privileges, and nothing else about any of them changes."""
    if not all(entry.id in catalog.by_id for entry in put):
        return False
    return _differ_only_in_privileges([(catalog.by_id[entry.id], entry) for entry in put])


def _differ_only_in_privileges(pairs: list[tuple[TableDef, TableDef]]) -> bool:
    definition = attrgetter("name", "script", "depends_on", "detail")
    is_same = all(definition(old) == definition(new) for old, new in pairs)
    return is_same and any(old.privileges != new.privileges for old, new in pairs)


def _is_quick(change: Change, existing: Sequence[TableDef]) -> bool:
    """Returns whether a shard can validate the change on its event loop, which `Fragment.point` tells it.

    The change must be small, and add no column to one of the `existing` entries. A new column's default may make rows
    too large, which only a scan can show.
    """
    widths = {entry.id: len(entry.columns) for entry in existing}
    is_wider = any(len(entry.columns) > widths[entry.id] for entry in change.put if entry.id in widths)
    return not is_wider and len(msgspec.msgpack.encode(change)) <= MAX_QUICK_BYTES


def _locks(catalog: Catalog, change: Change) -> list[Lock]:
    """Returns the locks of a change on a user shard: X on its entries and its new names, and IS on what these depend
    on.

    That includes indirect dependencies. A new constraint of a domain, for example, must see every table that uses the
    domain through another one.
    """
    definition_locks = [Lock(definition_id(id), b"", LockMode.X) for id in sorted(change.ids) if id in catalog.by_id]
    if change.is_of_privileges:
        return definition_locks
    defined = [entry for entry in change.put if not _changes_only_privileges(catalog, [entry])]
    direct = [dependency for entry in defined for dependency in catalog.dependencies(entry)]
    needed = {dependency.id for dependency in closure(direct, catalog.dependencies)} - {CATALOG_TABLE, *change.ids}
    named = [entry for entry in change.put if not entry.job_id or entry.kind == EntryKind.DATABASE]
    names = [entry.name for entry in named if catalog.table(entry.name) is None]
    # An extension brings functions and types whose names are not locked one by one. So it locks all names instead.
    changes_members = any(
        entry.kind == EntryKind.EXTENSION and namespace_of(entry.name) == catalog.namespace
        for entry in [*named, *[catalog.by_id[id] for id in change.dropped]]
    )
    word_locks = _word_locks(catalog, defined, change.dropped)
    concerns_names = bool(names or word_locks)
    return [
        *[Lock(id, b"", LockMode.X) for id in sorted(set(change.ids))],
        *[Lock(id, b"", LockMode.IS) for id in sorted(needed)],
        # A name is locked like a row of the catalog table. IX makes that wait for a transaction whose very many names
        # have been escalated to a lock on the whole table.
        *([Lock(CATALOG_TABLE, b"", LockMode.IX)] if concerns_names else []),
        *[Lock(CATALOG_TABLE, keys.encode([TEXT], [name]), LockMode.X) for name in names],
        *(
            [_namespace_lock(catalog.namespace, LockMode.X if changes_members else LockMode.S)]
            if concerns_names
            else []
        ),
        *word_locks,
        *definition_locks,
    ]


def _word_locks(catalog: Catalog, defined: Sequence[TableDef], dropped: Sequence[int]) -> list[Lock]:
    """Returns the locks on words whose meaning must stay, although no dependency says so (routines.py).

    A change has S on the name of each function that it calls, which an overload could take over, and on each word
    in the routines that they inline. A change of what such a word may mean has IX. So each of the two sees the
    other and may refuse it, while changes of the same kind do not wait for each other.
    """
    replaced = [catalog.by_id[id] for id in (*dropped, *[entry.id for entry in defined]) if id in catalog.by_id]
    # A change concerns another database only to copy or purge it, and nobody can name anything there meanwhile.
    new = [entry for entry in defined if namespace_of(entry.name) == catalog.namespace]
    old = [entry for entry in replaced if namespace_of(entry.name) == catalog.namespace]
    used = {call.name for entry in new for call in routines.calls_in(entry.script)}
    for caller in [entry for entry in new if entry.kind in (EntryKind.INDEX, EntryKind.TABLE)]:
        used.update(*map(routines.inlined_names, routines.inlined_by(catalog, caller)))
    never_called = (*RELATIONS, EntryKind.FOREIGN_KEY, EntryKind.TRIGGER, EntryKind.STATISTICS, *SHARED_KINDS)
    changed = {entry.short_name for entry in new + old if entry.kind not in never_called}
    return [
        Lock(CATALOG_TABLE, keys.encode([TEXT], [f"{catalog.namespace}{word} (word)"]), mode)
        for words, mode in ((used, LockMode.S), (changed, LockMode.IX))
        for word in sorted(words)
    ]


def _namespace_lock(namespace: str, mode: LockMode) -> Lock:
    """Returns the lock on the set of all names in a database.

    A change that adds a name, or relies on the meaning of one, has S. One that must have seen all entries of the
    database has X.
    """
    return Lock(CATALOG_TABLE, keys.encode([TEXT], [namespace]), mode)


def lock_namespace(planned: PlannedChange, namespace: str) -> None:
    """Makes a change exclude all others that add a name to this database."""
    if planned.fragment is not None:
        planned.fragment.locks += [Lock(CATALOG_TABLE, b"", LockMode.IX), _namespace_lock(namespace, LockMode.X)]


def preempt_all(planned: PlannedChange, entries: Sequence[TableDef], roles: Roles) -> None:
    """Makes a change lock these further entries, and abort the transactions that keep it waiting."""
    assert planned.fragment is not None, "the change has an entry"
    planned.fragment.locks += [Lock(entry.id, b"", LockMode.X) for entry in entries]
    planned.fragment.revocation = Revocation((CATALOG_TABLE, *[entry.id for entry in entries]), roles.all_users())


def catalog_fragments(version: int, change: Change, existing: Sequence[TableDef]) -> list[Fragment]:
    """Returns what `s0` runs if its catalog has this version. The change replaces or drops the `existing` entries."""
    first = Fragment(0, "", [], [], _CATALOG_LOCK, writes=True, ddl=change, catalog=version)
    first.point = _is_quick(change, ())
    return [first, *map(_delete_catalog_row, _tables(existing)), *map(_insert_catalog_row, _tables(change.put))]


def _tables(entries: Sequence[TableDef]) -> list[TableDef]:
    """Returns the entries that have a row in the system table: the finished tables of the default database."""
    return [
        entry
        for entry in entries
        if entry.kind == EntryKind.TABLE and not entry.job_id and not namespace_of(entry.name)
    ]


def _delete_catalog_row(table: TableDef) -> Fragment:
    head = f"DELETE FROM {SYSTEM_TABLE.physical}"
    sql = f"{head} WHERE name = ?1"
    return Fragment(0, sql, [table.name], [(CATALOG_TABLE, 1)], [], True, point=True, condition=(len(head), len(sql)))


def _insert_catalog_row(table: TableDef) -> Fragment:
    sql = f"INSERT INTO {SYSTEM_TABLE.physical} (name, id, version, definition) VALUES {placeholders(4, 1, 0)}"
    row = [table.name, table.id, table.version, table.script]
    return Fragment(0, sql, row, [(CATALOG_TABLE, 1)], [], writes=True, point=True)


class DdlRequest(msgspec.Struct, array_like=True):
    """Holds the DDL statements of one change, and what earlier rounds of planning it have found out.

    - `job_id` marks its staged entries, and begins with the time in microseconds after which they are abandoned.
    - `seq_states` maps the names of new sequences to the states that a pass has left.
    - `last_values` are those of existing sequences, by id.
    - `converted` has the ids of the tables in whose copy a pass has changed values.

    It is planned in the uncommitted changes of its transaction (`layer`), which has reserved the versions after
    `last_version`, unless that is 0. The tables with the ids in `empty_tables` need no pass.
    """

    statements: list[str]
    shards: ShardMap
    now_us: int
    job_id: str
    seq_states: dict[str, SequenceState] = {}
    times: TimeSettings = DEFAULT_TIMES
    session: str = ""  # as in `Statement`
    last_values: dict[int, int] = {}
    converted: list[int] = []
    context: StatementContext = DEFAULT_CONTEXT
    lock_timeout_ms: int = 0
    is_restore: bool = False  # see `Statement`
    is_internal: bool = False  # likewise
    is_alone: bool = False  # its transaction does nothing else
    layer: CatalogLayer = NO_LAYER
    last_version: int = 0
    empty_tables: list[int] = []
    is_replayed: bool = False  # code has run it already, and has fired its triggers
    may_delete: bool = True  # a TRUNCATE may be planned as in truncation.py

    def last_used(self, catalog: Catalog) -> int:
        """Returns the number that its new ids follow. Without a reservation, it expects to get the next numbers."""
        return self.last_version or catalog.version


class Fill(msgspec.Struct, array_like=True):
    """Describes the INSERT that fills a table or a materialized view after a schema change.

    The `insert` runs in its `context`, between the DDL `before` and `after` if there is any.
    """

    insert: str
    context: StatementContext
    is_new_table: bool
    before: str = ""
    after: str = ""


class VacatedDatabase(msgspec.Struct, array_like=True, frozen=True):
    """A database that must have no SQL sessions before it is dropped or renamed.

    If it `is_forced`, they are ended with the rights of the statement's `context`.
    """

    name: str
    is_forced: bool
    context: StatementContext


class DdlPlan(msgspec.Struct, array_like=True):
    """Says what the gateway must do next for a `DdlRequest`.

    If it `needs_staging`, `planned` is only a first stage, such as the creation of the staged entries, and the request
    is planned again afterwards. Otherwise the `passes` come first, and `planned` completes the change. `changed` has
    the names of all entries concerned.

    If there are `unread_sequences`, the request can only be planned with their last values. Those of the
    `narrowed_sequences`, which get new limits, must stay as they are until the commit.
    """

    planned: PlannedChange
    changed: list[str]
    needs_staging: bool = False
    stages_online: bool = False  # the staged entries commit at once, so that others need not wait for the passes
    passes: list[TablePass] = []
    unread_sequences: list[TableDef] = []
    narrowed_sequences: list[TableDef] = []
    copies: list[tuple[int, int]] = []  # the ids of a template's entries, and of those that get their rows first
    needs_clean_up: bool = False  # the request has staged entries even after the commit
    truncated: list[IndexedTable] = []  # the request only deletes their rows
    fill: Fill | None = None
    warnings: list[dict[str, str]] = []  # as in `Result.notices`
    vacated: VacatedDatabase | None = None
    logged: dict[str, list[LoggedStatement]] = {}  # by the names of databases, for their sources


def plan_change(
    request: DdlRequest,
    entries: Catalog,
    dry_run: DryRun,
    names: TypeNames,
    built_in: Sequence[TableDef] = (),
    unloaded: Sequence[TableDef] = (),
) -> DdlPlan:
    """Plans the schema change that a dry run in the embedded database has shown (diff.py). Raises NotSupported for
    features that the store does not have.

    The dry run does not show everything. `built_in` has further changed entries, such as that of the schema `public`.
    `unloaded` has further dropped ones, which the embedded database did not have.
    """
    diff = SchemaDiff(dry_run, entries, names, request.seq_states, request.empty_tables, unloaded)
    put = diff.changed()
    dropped = [*diff.dropped(), *unloaded]
    changed = sorted(
        {changed_entry.name for changed_entry in [*dropped, *put.values(), *filter(None, map(diff.old.get, put))]}
    )
    changed += [name for new_entry in put.values() for name in new_entry.depends_on if name.startswith(SYSTEM_PREFIX)]
    if SYSTEM_TABLE.name in changed:
        raise BadRequest(f"permission denied for table {SYSTEM_TABLE.name}", sqlstate="42501")
    # Entries that a pass fills are staged first. If some are missing, this plan only creates them.
    filled = [id for id in put if _needs_staging(diff, id)]
    staged = {id: entry for id in filled if (entry := entries.table(_hidden_name(request, put[id])))}
    abandoned = _abandoned(request, entries, diff)
    targets = {
        id: replace(without_ddl(put[id]), id=staged_entry.id, version=staged_entry.version, job_id=staged_entry.job_id)
        for id, staged_entry in staged.items()
    }
    passes = PassPlanner(diff, entries, targets, request.shards).plan()
    if unstaged := [_staged(request, diff, id) for id in filled if id not in staged]:
        planned = planned_change(request, entries, [*unstaged, *_tables_of(entries, unstaged + abandoned)], abandoned)
        return DdlPlan(planned, changed, needs_staging=True, stages_online=request.is_alone and not diff.copied)
    # An earlier plan of this request may have staged entries that this one does not need.
    abandoned += [leftover for leftover in _staged_by(request, entries) if leftover not in staged.values()]
    # The final change gives the staged entries their real names. They keep their ids, and so their rows.
    put |= {id: replace(put[id], id=entry.id, complete_at=THIS_VERSION) for id, entry in staged.items()}
    for id in diff.copied:
        if diff.old[id].id in request.converted:
            put[id] = replace(put[id], origin=TableOrigin(diff.old[id].id))
    concerned = dict.fromkeys([*_tables_of(entries, abandoned), *surviving_tables(entries, unloaded)])
    also_put = [table for table in concerned if table.name not in changed]
    # A new overload may change the meaning of any call, so its marker makes the plans with calls stale.
    if any(diff.after[id].overloads and (id not in diff.old or diff.old[id].script != put[id].script) for id in put):
        name = entries.next_overload_marker
        also_put.append(replace(entries.database, id=0, name=name, short_name=name, script="", privileges=NO_GRANTS))
    planned = planned_change(request, entries, [*put.values(), *also_put, *built_in], dropped + abandoned)
    if any(built_in_entry.script == PUBLIC_DROPPED for built_in_entry in built_in):
        lock_namespace(planned, entries.namespace)
    narrowed_sequences = [
        without_ddl(old) for id, old in diff.old.items() if id in put and _has_new_limits(old, put[id])
    ]
    return DdlPlan(planned, changed, passes=passes, narrowed_sequences=narrowed_sequences)


def plan_drop_owned(request: DdlRequest, entries: Catalog, whole: DdlPlan, owners: set[int]) -> DdlPlan:
    """Returns the next stage of a DROP OWNED BY the roles `owners`, whose `whole` effect is planned.

    Its revocations are a change of their own, so that they wait for no user of their objects. The drops follow, and
    abort the transactions of these roles and their members that keep them waiting, if the sender has the privileges of
    those. So a group's member cannot abort the others.
    """
    fragment = whole.planned.fragment
    change = whole.planned.change
    if fragment is None or change.is_of_privileges:
        return whole
    revoked = [
        replace(old, privileges=entry.privileges)
        for entry in change.put
        if (old := entries.by_id.get(entry.id)) is not None and old.privileges != entry.privileges
    ]
    if revoked:
        return DdlPlan(planned_change(request, entries, revoked, []), whole.changed, needs_staging=True)
    sender = Roles(entries.table(ROLES_ENTRY)).within(request.context.role_id, entries.database)

    def is_aborted(roles: frozenset[int]) -> bool:
        return not owners.isdisjoint(roles) and (ADMIN in sender or roles <= sender)

    fragment.revocation = _preempting(entries, fragment.locks, is_aborted)
    return whole


def plan_truncation(request: DdlRequest, entries: Catalog, tables: list[TableDef]) -> DdlPlan:
    """Plans a TRUNCATE that deletes the rows of these tables, and leaves the catalog as it is (truncation.py)."""
    stored = [IndexedTable(without_ddl(table), list(map(without_ddl, entries.indexes(table)))) for table in tables]
    return DdlPlan(planned_change(request, entries, (), ()), [table.name for table in tables], truncated=stored)


def plan_clean_up(request: DdlRequest, entries: Catalog) -> DdlPlan:
    """Plans to drop the staged entries of a request."""
    staged = _staged_by(request, entries)
    if staged and staged[0].kind == EntryKind.DATABASE:
        return _plan_purge(request, entries, staged[0])
    return DdlPlan(planned_change(request, entries, _tables_of(entries, staged), staged), [])


def _plan_purge(request: DdlRequest, entries: Catalog, marker: TableDef) -> DdlPlan:
    """Plans to drop a batch of the entries in the namespace of a dropped or unfinished database (databases.py).

    The `marker` that stands for this database goes with the last batch.
    """
    namespace = database_def(marker).namespace
    contents = [entry for entry in entries.by_name.values() if namespace_of(entry.name) == namespace]
    # Staged entries go first, because their own clean-up would fail once their table is gone.
    contents.sort(key=lambda entry: not entry.job_id)
    if has_more := len(contents) > BATCH_ENTRIES:
        planned = planned_change(request, entries, [replace(marker, script="-- purging")], contents[:BATCH_ENTRIES])
    else:
        markers = [
            entries.by_name[marker_name(namespace, renames)] for renames in range(database_def(marker).renames + 1)
        ]
        planned = planned_change(request, entries, [], contents + markers + entries.overload_markers(namespace))
    lock_namespace(planned, namespace)
    return DdlPlan(planned, [], needs_clean_up=has_more)


def has_expired(job_id: str, now_us: int) -> bool:
    """Returns whether the time is up for the request with this `job_id`, so that others may drop its staged entries."""
    return int(job_id.partition("-")[0]) < now_us


def _staged_by(request: DdlRequest, entries: Catalog) -> list[TableDef]:
    return [entry for entry in entries.of_jobs.values() if entry.job_id == request.job_id]


def _has_new_limits(old: TableDef, new: TableDef) -> bool:
    """Returns whether this is a sequence that keeps its row but gets narrower limits, so that its last value may lie
    outside of them.
    """
    if old.kind != EntryKind.SEQUENCE or old.id != new.id:
        return False
    return (
        definition_of(new).min_value > definition_of(old).min_value
        or definition_of(new).max_value < definition_of(old).max_value
    )


def _needs_staging(diff: SchemaDiff, id: str) -> bool:
    """Returns whether this entry must exist before a pass runs: either the pass writes its rows, or it is a new index
    that must already check the writes of others during the pass.
    """
    entry = diff.new[id]
    checks_writes = bool(diff.after[id].using) and not diff.old_id(id) and diff.owner(id) not in diff.copied
    is_new_index = (entry.is_stored_index or checks_writes) and not entry.id
    return (id in diff.copied or is_new_index) and diff.may_have_rows(diff.owner(id) or id)


def _hidden_name(request: DdlRequest, entry: TableDef) -> str:
    """Returns the name of an entry while it is staged.

    PostgreSQL chooses the name of an unnamed index, and may give that name to another index when the request is planned
    again. So the hidden name includes a hash of the definition.
    """
    return f"#{request.job_id}/{xxhash.xxh3_64_hexdigest(entry.script.encode())}/{entry.name}"


def _staged(request: DdlRequest, diff: SchemaDiff, id: str) -> TableDef:
    """Returns the staged form of a new entry.

    Other writers maintain a staged index only if it has its `detail`. The index of a copy lacks that, because writers
    wait for the copy. If the index may refuse a value, its script lets writers create one like it in their embedded
    database. That one is not unique, because the engine finds the duplicates.
    """
    table = diff.owner(id) or id
    entry = diff.new[id]
    name = _hidden_name(request, entry)
    detail = None if table in diff.copied else entry.detail
    old = diff.old[table]
    using = diff.after[id].using
    script = f"CREATE INDEX ON {old.sql_name} {using}" if detail and using else ""
    depends_on = (old.name, *entry.depends_on[1:]) if script or entry.is_searched_by_pointer else (old.name,)
    return replace(
        entry, name=name, short_name=name, script=script, depends_on=depends_on, detail=detail, job_id=request.job_id
    )


def _tables_of(entries: Catalog, staged: Iterable[TableDef]) -> list[TableDef]:
    """Returns the tables that need a new version, so that their writers notice these entries."""
    return [entries.by_name[name] for name in dict.fromkeys(entry.depends_on[0] for entry in staged)]


def surviving_tables(entries: Catalog, dropped: Sequence[TableDef]) -> list[TableDef]:
    """Returns the tables and views that lose a part or a foreign key, and so need a new version."""
    parts = [entry for entry in dropped if entry.kind in (EntryKind.INDEX, EntryKind.TRIGGER, EntryKind.FOREIGN_KEY)]
    needed = dict.fromkeys(entry for part in parts for entry in entries.dependencies(part))
    return [entry for entry in needed if entry.kind in (EntryKind.TABLE, EntryKind.VIEW) and entry not in dropped]


def _abandoned(request: DdlRequest, entries: Catalog, diff: SchemaDiff) -> list[TableDef]:
    """Returns the staged entries of other requests that have run out of time, or that no longer fit their table."""
    abandoned: list[TableDef] = []
    for id, table in diff.old.items():
        is_altered = id in diff.copied or diff.before[id] != diff.after.get(id)
        for entry in entries.dependents(table):
            is_of_other_job = entry.job_id not in ("", request.job_id)
            if is_of_other_job and entry not in abandoned and (is_altered or has_expired(entry.job_id, request.now_us)):
                abandoned.append(entry)
    return abandoned
