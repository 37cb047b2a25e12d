"""Plans a schema change: the new entries of the catalog, and the passes over existing rows (passes.py).

A pass writes to *staged* entries, which an earlier change has created under hidden names. The final change gives them
their real names. So a request that needs them is planned twice.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.sql.catalog import Entries
from nodes.sql.ddl.comparison import Comparison, Trial
from nodes.sql.ddl.described import TypeNames
from nodes.sql.ddl.fragments import NOW, Commit, commit_of
from nodes.sql.ddl.passes import Pass, Passes
from nodes.sql.gather.planner import lean
from nodes.sql.schema import SEQUENCE, SYSTEM_TABLE, Origin, TableDef
from nodes.sql.sequences import State, counter_of
from nodes.sql.text import has_not_valid
from txstore.errors import BadRequest
from txstore.protocol.requests import DEFAULT_TIMES, TimeSettings


class Request(msgspec.Struct, array_like=True):
    """Holds the DDL statements of a request. `builder` marks its staged entries, and begins with the time in
    microseconds after which they are abandoned. `counters` maps new sequences to the states that a pass has left.
    `last_values` are those of existing sequences, by id.
    `converted` has the ids of the tables in whose copy a pass has changed values."""

    statements: list[str]
    shards: int
    now_us: int
    builder: str
    counters: dict[str, State] = {}
    times: TimeSettings = DEFAULT_TIMES
    session: str = ""  # as in `Statement`
    last_values: dict[int, int] = {}
    converted: list[int] = []
    is_qualified: bool = False  # see `Statement`
    is_restore: bool = False  # likewise


class SchemaChange(msgspec.Struct, array_like=True):
    """If it `stages`, `commit` only creates the staged entries, and the request is planned again afterwards. Otherwise
    the `passes` come first, and `commit` completes the change. `changed` has the names of all entries concerned.
    If there are `unread` sequences, the request can only be planned with their last values. Those of the
    `limited` ones, which get new limits, must stay as they are until the commit."""

    commit: Commit
    changed: list[str]
    stages: bool = False
    passes: list[Pass] = []
    unread: list[TableDef] = []
    has_not_valid: bool = False
    limited: list[TableDef] = []


def plan_change(request: Request, entries: Entries, trial: Trial, names: TypeNames) -> SchemaChange:
    """Raises NotSupported for features that the store does not have."""
    compared = Comparison(trial, entries, names, request.counters)
    put, dropped = compared.changed(), compared.dropped()
    changed = sorted({each.name for each in [*dropped, *put.values(), *filter(None, map(compared.old.get, put))]})
    if SYSTEM_TABLE.name in changed:
        raise BadRequest(f"permission denied for table {SYSTEM_TABLE.name}", sqlstate="42501")
    filled = [id for id in put if _needs_staging(compared, id)]
    staged = {id: entry for id in filled if (entry := entries.table(_hidden_name(request, put[id])))}
    abandoned = _abandoned(request, entries, compared)
    targets = {
        id: replace(lean(put[id]), id=it.id, version=it.version, builder=it.builder) for id, it in staged.items()
    }
    passes = Passes(compared, entries, targets, request.shards).plan()
    if new := [_staged(request, compared, id) for id in filled if id not in staged]:
        commit = commit_of(request.shards, entries, [*new, *_tables_of(entries, new + abandoned)], abandoned)
        return SchemaChange(commit, changed, stages=True)
    abandoned += [each for each in _staged_by(request, entries) if each not in staged.values()]  # of an earlier plan
    put |= {id: replace(put[id], id=entry.id, complete_at=NOW) for id, entry in staged.items()}
    for id in compared.copied:
        if compared.old[id].id in request.converted:
            put[id] = replace(put[id], origin=Origin(compared.old[id].id))
    others = [table for table in _tables_of(entries, abandoned) if table.name not in changed]
    commit = commit_of(request.shards, entries, [*put.values(), *others], dropped + abandoned)
    limited = [lean(old) for id, old in compared.old.items() if id in put and _has_new_limits(old, put[id])]
    return SchemaChange(
        commit, changed, passes=passes, limited=limited, has_not_valid=any(map(has_not_valid, request.statements))
    )


def plan_clean_up(request: Request, entries: Entries) -> SchemaChange:
    """Plans to drop the staged entries of a request."""
    staged = _staged_by(request, entries)
    return SchemaChange(commit_of(request.shards, entries, _tables_of(entries, staged), staged), [])


def has_expired(builder: str, now_us: int) -> bool:
    return int(builder.partition("-")[0]) < now_us


def _staged_by(request: Request, entries: Entries) -> list[TableDef]:
    return [each for each in entries.named.values() if each.builder == request.builder]


def _has_new_limits(old: TableDef, new: TableDef) -> bool:
    """Returns whether a sequence keeps its last value, which may lie outside its new limits."""
    if old.kind != SEQUENCE or old.id != new.id:
        return False
    return counter_of(new).least > counter_of(old).least or counter_of(new).most < counter_of(old).most


def _needs_staging(compared: Comparison, id: str) -> bool:
    """Returns whether a pass has to write the rows of this entry, or it has to judge the writes beside a pass."""
    entry = compared.new[id]
    judges = bool(compared.after[id].using) and not compared.earlier(id) and compared.owner(id) not in compared.copied
    is_new_index = (entry.is_stored_index or judges) and not entry.id
    return id in compared.copied or (is_new_index and compared.owner(id) in compared.old and not compared.truncates)


def _hidden_name(request: Request, entry: TableDef) -> str:
    """A name that PostgreSQL chooses may belong to another index in the next plan, so this includes the definition."""
    return f"#{request.builder}/{xxhash.xxh3_64_hexdigest(entry.script.encode())}/{entry.name}"


def _staged(request: Request, compared: Comparison, id: str) -> TableDef:
    """Writers maintain a staged index only if it has its `detail`. Its script makes an index that refuses the same
    values. That one is not unique, because the engine finds the duplicates."""
    table, entry = compared.owner(id) or id, compared.new[id]
    name, detail = _hidden_name(request, entry), None if table in compared.copied else entry.detail
    old, using = compared.old[table], compared.after[id].using
    script = f"CREATE INDEX ON {old.sql_name} {using}" if detail and using else ""
    needs = (old.name, *entry.needs[1:]) if script else (old.name,)
    return replace(entry, name=name, word=name, script=script, needs=needs, detail=detail, builder=request.builder)


def _tables_of(entries: Entries, staged: Iterable[TableDef]) -> list[TableDef]:
    """Returns the tables that need a new version, so that their writers notice these entries."""
    return [entries.named[name] for name in dict.fromkeys(each.needs[0] for each in staged)]


def _abandoned(request: Request, entries: Entries, compared: Comparison) -> list[TableDef]:
    """Returns the staged entries of other requests that have run out of time, or that no longer fit their table."""
    found: list[TableDef] = []
    for id, table in compared.old.items():
        is_altered = id in compared.copied or compared.before[id] != compared.after.get(id)
        for each in entries.dependents(table):
            is_foreign = each.builder not in ("", request.builder)
            if is_foreign and each not in found and (is_altered or has_expired(each.builder, request.now_us)):
                found.append(each)
    return found
