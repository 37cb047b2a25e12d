"""Keeps a recovery from giving back the access that was taken away after the timestamp to which it goes back.

A password is changed or a token is revoked without most shards, so that can go on long after one has lost its majority.
The rules are those of a restore (revoked_access.py and revoked_grants.py in txstore/protocol/). The servers then derive
the roles from the rows. A prepared transaction whose outcome no survivor knows counts as committed, because it may have
been acknowledged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.txn.entries import CommitTxn, DiscardSpills, PrepareTxn, Spill, UndoSpill
from nodes.sql import keys
from nodes.sql.databases import all_databases, database_def, find_database
from nodes.sql.images import Image
from nodes.sql.privileges import PUBLIC_SCHEMA, ROLES_ENTRY, Roles, public_schema, with_owner
from nodes.sql.schema import SYSTEM_TABLE, UNCOMMITTED, Change, TableDef, TableLifetime, definition_id
from nodes.sql.shard_map import ShardMap
from nodes.sql.versions import definition_version, schema_object
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.engine import SqliteEngine
from txstore.errors import SnapshotTooOld
from txstore.protocol import ids
from txstore.protocol.namespaces import DATABASE_PREFIX, namespace_of
from txstore.protocol.revoked_access import KINDS, KindRows, StateRow, without_revoked
from txstore.protocol.revoked_grants import GrantHistories, Place, explicit_acl
from txstore.protocol.roles import ORPHAN, Acl, Privileges
from txstore.protocol.schema_objects import acts_as_owner
from txstore.protocol.versions import DefinitionVersion

StateRows = dict[tuple[str, str], tuple[int, str]]  # the commit timestamp and the data, by kind and key


class Write(NamedTuple):
    """An entry with changes of a transaction that commits at `ts`. No store of the recovery has applied that commit."""

    ts: int
    entry: PrepareTxn | CommitTxn | Spill


def final_entries(log: Iterable[Any]) -> Iterator[PrepareTxn | CommitTxn | Spill]:
    """Yields the entries that prepare or commit a transaction in one replica's log, each after its remaining spills."""
    spills = defaultdict[bytes, dict[int, Spill]](dict)
    for entry in log:
        if isinstance(entry, Spill):
            spills[entry.txn][entry.number] = entry
        elif isinstance(entry, UndoSpill):
            spills[entry.txn].pop(entry.number, None)
        elif isinstance(entry, DiscardSpills):
            spills[entry.txn] = {number: spill for number, spill in spills[entry.txn].items() if number <= entry.kept}
        elif isinstance(entry, PrepareTxn | CommitTxn):
            yield from spills.pop(entry.txn, {}).values()
            yield entry


class SharedState:
    """Reads and writes the `table` of users and tokens in the stores of user shards, which `engines` has by name.

    A row belongs to its shard in the map `shards`. If that has no store, the nearest ancestor stands in for it.
    """

    def __init__(self, table: TableDef, engines: Mapping[str, SqliteEngine], shards: ShardMap) -> None:
        self._table = table
        self._engines = engines
        self._shards = shards

    def _owner(self, kind: str) -> str:
        shard = self._shards.shard_of(keys.shard_slot([self._table.columns[0].type], [kind]))
        while shard and ids.group_name(shard) not in self._engines:
            shard = self._shards.parent_of(shard)
        return ids.group_name(shard)

    def rows(self) -> StateRows:
        return {
            (kind, key): (commit_ts, data)
            for name, engine in self._engines.items()
            for commit_ts, kind, key, data in cast(list[Any], rewind.current_rows(engine, self._table))
            if self._owner(kind) == name
        }

    def newest(self, closed_ts: Mapping[str, int], writes: list[Write]) -> dict[str, KindRows]:
        """Returns the newest rows of each kind whose shard has survived. Each store is complete up to `closed_ts`."""
        kinds = {
            kind: KindRows(max(closed_ts[name], self._engines[name].watermarks.largest_ts), {})
            for kind in KINDS
            if (name := self._owner(kind)) in self._engines and name != SYSTEM_SHARD
        }
        stored = self.rows()
        changes: list[tuple[Any, ...]] = [(ts, *key, data) for key, (ts, data) in stored.items()]
        for ts, entry in writes:
            for image in [image for image in entry.images if image.table == self._table.id]:
                changes += [(ts, *image.old_key, None)] if image.old_key else []
                changes += [(ts, *image.row)] if image.row else []
        for ts, kind, key, data in sorted(changes, key=lambda change: change[0]):
            if kind in kinds:
                kinds[kind].rows[key] = data
                kinds[kind].as_of = max(kinds[kind].as_of, ts)
        return kinds

    def revoke(self, newest: list[StateRow], ts: int) -> None:
        """Takes away the access that the `newest` rows lack, and commits that at `ts`."""
        rewound = self.rows()
        saved: list[StateRow] = [[kind, key, data] for (kind, key), (_, data) in rewound.items()]
        if {tuple(row) for row in saved if row[0] in KINDS} == set(map(tuple, newest)):
            return
        kept = without_revoked(saved, newest)
        wanted = {(str(kind), str(key)): data for kind, key, data in kept}
        images: dict[str, list[Image]] = {}
        for key in sorted(rewound.keys() | wanted.keys()):
            old_ts, old_data = rewound.get(key, (0, None))
            if wanted.get(key) != old_data:
                row = [*key, wanted[key]] if key in wanted else None
                image = Image(self._table.id, list(key) if key in rewound else None, old_ts, row)
                images.setdefault(self._owner(key[0]), []).append(image)
        for name, changes in images.items():
            rewind.commit_images(self._engines[name], changes, ts)


def later_definitions(engines: list[SqliteEngine], writes: list[Write], ts: int) -> list[DefinitionVersion]:
    """Returns the versions that objects have got after `ts` in any of the stores, or get by the `writes`."""
    commits = {write.entry.txn: write.ts for write in writes}
    versions: dict[tuple[int, int, bool], tuple[int, TableDef]] = {}  # by id, version and whether it is the drop
    last = {lifetime.table.id: lifetime.table for engine in engines for lifetime in engine.lifetimes()}
    for at, entry in writes:
        if not isinstance(entry, CommitTxn) and entry.ddl is not None:
            change = entry.ddl
            versions |= {(id, last[id].version, True): (at, last[id]) for id in change.dropped if id in last}
            versions |= {(table.id, table.version, False): (at, table) for table in change.put}
            last |= {table.id: table for table in change.put}
    for engine in engines:
        spilled = {id: commits.get(txn, 0) for txn, info in engine.spilled().items() for id in info.tables}
        for at, table, is_dropped in _history(engine, ts):
            spill_ts = spilled.get(table.id) or spilled.get(definition_id(table.id), 0)
            if (commit_ts := spill_ts if at == UNCOMMITTED else at) > ts:
                versions[table.id, table.version, is_dropped] = commit_ts, table
    return [definition_version(table, at, is_dropped) for (_, _, is_dropped), (at, table) in sorted(versions.items())]


def _history(engine: SqliteEngine, ts: int) -> Iterator[tuple[int, TableDef, bool]]:
    """Yields the definitions in a store that may be later than `ts`, each with its time and whether it is a drop."""
    for lifetime in engine.lifetimes():
        id = lifetime.table.id
        if lifetime.end:
            yield lifetime.end, lifetime.table, True
        try:
            definitions = engine.definitions_since(id, ts) if engine.defined_at(id) > ts else []
        except SnapshotTooOld:
            definitions = [TableLifetime(lifetime.table, engine.defined_at(id), lifetime.end)]
        yield from ((definition.begin, definition.table, False) for definition in definitions)


def revoke_grants(engines: Mapping[str, SqliteEngine], later: list[DefinitionVersion], ts: int) -> None:
    """Takes away the grants and the ownerships that the `later` definitions lack, in one schema change at `ts`."""
    system = engines[SYSTEM_SHARD]
    entries = {entry.name: entry for entry in system.tables()}
    for version in later:
        if version.object.name not in entries and (default := _default_entry(version, entries)) is not None:
            entries[default.name] = default
    histories = GrantHistories(list(map(schema_object, entries.values())), later)
    roles = Roles(entries.get(ROLES_ENTRY))
    number = max([system.catalog_version, *(version.object.version for version in later)]) + 1
    put = [
        replace(entry, version=number, privileges=privileges, defined_in=0)
        for entry in entries.values()
        if (privileges := _remaining(entry, histories, roles)) != entry.privileges
    ]
    if not put:
        return
    listed = {row[2]: row for row in cast(list[Any], rewind.current_rows(system, SYSTEM_TABLE))}  # by id
    images = [
        Image(SYSTEM_TABLE.id, [entry.name], listed[entry.id][0], [entry.name, entry.id, number, entry.script])
        for entry in put
        if entry.id in listed
    ]
    for name, engine in engines.items():
        rewind.commit_images(engine, images if name == SYSTEM_SHARD else [], ts, Change(number, tuple(put)))


def _default_entry(version: DefinitionVersion, entries: Mapping[str, TableDef]) -> TableDef | None:
    """Returns what the schema `public` or a built-in database was before it got this entry, or None for others."""
    name = version.object.name
    default = None
    if version.object.local_name == PUBLIC_SCHEMA:
        namespaces = {database_def(entry).namespace for entry in all_databases(entries.values())}
        default = public_schema(entries.get, namespace_of(name)) if namespace_of(name) in namespaces else None
    elif name.startswith(DATABASE_PREFIX):
        default = find_database(entries.get, name.removeprefix(DATABASE_PREFIX))
    return default and replace(default, id=version.object.id)


def _remaining(entry: TableDef, histories: GrantHistories, roles: Roles) -> Privileges:
    """Returns the entry's last owner, with those of its grants that were not revoked later."""
    saved = schema_object(entry)
    old = entry.privileges
    owner = histories.owner(saved)
    if owner != old.owner and not roles.exists(owner):
        owner = ORPHAN
    # Such an object would let others reach the objects of all roles that are gone.
    is_closed = owner == ORPHAN != old.owner and acts_as_owner(saved)

    def kept(acl: Acl, place: Place) -> Acl:
        grants = [histories.split(saved, place, grant, is_known=True)[0] for grant in acl]
        return tuple(grant for grant in grants if grant and (grant.grantee == old.owner or not is_closed))

    def reassigned(acl: Acl | None) -> Acl | None:
        return with_owner(Privileges(old.owner, acl), owner).acl

    explicit = explicit_acl(saved) or ()
    acl = kept(explicit, "")
    columns = [(name, reassigned(kept(column_acl, name))) for name, column_acl in old.columns]
    return Privileges(
        owner,
        reassigned(old.acl if acl == explicit else acl),
        tuple((name, column_acl) for name, column_acl in columns if column_acl),
        tuple((role, kind, kept(default_acl, (role, kind))) for role, kind, default_acl in old.defaults),
    )
