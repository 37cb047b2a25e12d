"""Makes the plan of a gathered statement from PostgreSQL's plan (docs/architecture/8-sql.md)."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from nodes.sql import tree
from nodes.sql.catalog import Catalog, closure
from nodes.sql.gather import indexes, reads
from nodes.sql.gather.scans import ScanCollector
from nodes.sql.plan import ForeignKeyRef, GatherPlan, IndexedTable, Scan, SortKey
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.pushdown.expressions import OidResolver
from nodes.sql.schema import CATALOG_TABLE, IMMEDIATE, SEQUENCE, SKIP_LOCKED, TABLE, TableDef
from nodes.sql.tree import Node
from nodes.sql.values import types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.roles import ADMIN, NO_GRANTS

# PostgreSQL's CmdType
UPDATE = "2"
INSERT = "3"
DELETE = "4"
MERGE = "5"
_FIRST_ATTRIBUTE = -7  # PostgreSQL's sets of columns begin at this number
SEQUENCE_STATES = ("pg_get_sequence_data", "pg_sequence_last_value")  # these may look at any sequence
_VOLATILE = ("random", "random_normal", "gen_random_uuid", "uuidv4", "uuidv7", "nextval", "clock_timestamp",
             "timeofday", "array_sample", "array_shuffle", "currval", "lastval")  # fmt: skip


class GatherPlanner:
    """Fills `plan`. `entry_of` returns the catalog's entry for an id of the embedded database, or None for PostgreSQL's
    own."""

    def __init__(
        self, plan: GatherPlan, entries: Catalog, entry_of: Callable[[str], TableDef | None], names: OidResolver
    ) -> None:
        self.plan = plan
        self.locked: list[str] = []  # the tables that FOR UPDATE or FOR SHARE names
        self.reads_catalogs = False
        self._entries = entries
        self._entry_of = entry_of
        self._names = names
        self._positions: dict[str, int] = {}

    def read(self, statement: Node, loaded: list[TableDef], in_pages: bool) -> None:
        """`statement` is PostgreSQL's plan, and `loaded` are the entries that its text may refer to."""
        plan = self.plan
        nodes = list(tree.walk([statement["planTree"], statement["subplans"]]))
        scans = ScanCollector(statement, self._names, len(plan.parameters), self._scanned, plan.scans)
        scans.collect()
        writes = [node for node in nodes if node[""] == "MODIFYTABLE"]
        self.write_to(
            [self._written(statement["rtable"][int(node["nominalRelation"]) - 1]["relid"]) for node in writes]
        )
        plan.resolves_conflicts = any(node["onConflictAction"] != "0" for node in writes)
        plan.may_replace_rows = len(writes) > 1 or any(node["operation"] == MERGE for node in writes)
        self._add_sequences(statement["planTree"], nodes, loaded)
        if writes == [statement["planTree"]] and writes[0]["operation"] == INSERT:
            self._count_draws(writes[0]["lefttree"])
        row_marks = [mark for mark in statement["rowMarks"] or () if mark["strength"] != "0"]
        self.locked = [self._written(statement["rtable"][int(mark["rti"]) - 1]["relid"]).name for mark in row_marks]
        if plan.skip_locked_scans:
            for at, scan in enumerate(plan.scans):
                if scan.wait == SKIP_LOCKED:
                    scans.cover(at, unique_keys(plan.tables[scan.table]))
            plan.top_n = scans.top_n_skip_locked(nodes)
        elif not writes:
            is_split = in_pages and self._is_repeatable(statement["planTree"], statement["subplans"])
            plan.top_n, plan.stream = scans.top_n(statement["planTree"]), scans.stream() if is_split else None
        elif writes == [statement["planTree"]] and self._is_repeatable(writes[0]["lefttree"], statement["subplans"]):
            plan.paged_scan = self._paged(writes[0], scans.drivers(writes[0]["lefttree"]))
            if plan.scans and not plan.scans[0].conjuncts:  # or else it would fetch the whole table
                scans.add_whole_filter(writes[0]["lefttree"])
        plan.rounds = rounds_of(plan, scans.covered)
        self._add_projections(statement["permInfos"] or [])

    def _add_projections(self, permissions: list[Node]) -> None:
        """PostgreSQL lists the columns that a statement reads, to check privileges. The number 0 is the whole row."""
        selected: dict[int, set[int]] = {}
        for each in permissions:
            if (entry := self._entry_of(each["relid"])) is not None and entry.name in self._positions:
                numbers = [bit + _FIRST_ATTRIBUTE for bit in tree.numbers(each["selectedCols"])]
                selected.setdefault(self._positions[entry.name], set()).update(numbers)
        for scan in self.plan.skip_locked_scans:  # its rows are compared when they are locked
            selected.pop(scan.table, None)
        for at, used in selected.items():
            table = self.plan.tables[at].table
            if at not in self.plan.written and 0 not in used and not any(each.is_generated for each in table.columns):
                columns = [column for number, column in enumerate(table.visible, 1) if number in used]
                self.plan.projections[at] = (*table.primary_key, *columns)

    def _table_index(self, table: TableDef) -> int:
        if table.name not in self._positions:
            self._positions[table.name] = len(self.plan.tables)
            indexes = [without_ddl(index) for index in self._entries.indexes(table)]
            self.plan.tables.append(IndexedTable(without_ddl(table), indexes))
        return self._positions[table.name]

    def _scanned(self, id: str) -> tuple[int, TableDef] | None:
        entry = self._entry_of(id)
        if entry is not None and entry.kind == SEQUENCE:
            self.plan.sequences.append((without_ddl(entry), 0))
        self.reads_catalogs = self.reads_catalogs or entry is None
        return (self._table_index(entry), entry) if entry is not None and entry.kind == TABLE else None

    def _written(self, id: str) -> TableDef:
        table = self._entry_of(id)
        if table is None or table.id == CATALOG_TABLE:
            message = f"permission denied for table {table.name if table else 'of the system'}"
            raise BadRequest(message, sqlstate="42501")
        return table

    def write_to(self, targets: list[TableDef]) -> None:
        entries = self._entries
        plan = self.plan
        tables = [each for each in closure(targets, entries.cascades) if each.kind == TABLE]
        plan.written = [self._table_index(table) for table in tables]
        plan.references = []
        for key in {key.name: key for table in tables for key in entries.foreign_keys(table)}.values():
            child, parent = (self._table_index(entries.by_name[name]) for name in key.depends_on[:2])
            plan.references.append(ForeignKeyRef(without_ddl(key), child, parent, key.may_have_orphans))
        if plan.references and plan.context.role_id != ADMIN:
            self._hide_unreadable_keys()

    def _hide_unreadable_keys(self) -> None:
        entries = self._entries
        role = self.plan.context.role_id
        roles = Roles(entries.table(ROLES_ENTRY))
        for each in self.plan.references:
            child, parent = [entries.by_name[self.plan.tables[at].table.name] for at in (each.child, each.parent)]
            each.shows_child_key = roles.may_select(role, child, each.detail.columns, entries.database)
            each.shows_parent_key = roles.may_select(role, parent, each.detail.parent_columns, entries.database)

    def _add_sequences(self, top: Node, nodes: list[Node], loaded: list[TableDef]) -> None:
        """A sequence that is named by `pg_get_serial_sequence` may be any one, and all are `loaded` then."""
        calls = [(self._names.function(n["funcid"]), n["args"][0]) for n in nodes if n[""] == "FUNCEXPR" and n["args"]]
        named = [argument for name, argument in calls if name in ("nextval", "setval")]
        for argument in [each for each in named if not _id_in(each)]:
            called = [self._names.function(n["funcid"]) for n in tree.walk([argument]) if n[""] == "FUNCEXPR"]
            if "pg_get_serial_sequence" not in called:
                raise NotSupported("a computed name of a sequence: write it as a constant")
        ids = [node["seqid"] for node in nodes if node[""] == "NEXTVALUEEXPR"] + [_id_in(each) for each in named]
        self.plan.sets_sequences = any(name == "setval" for name, _ in calls)
        if self.plan.sets_sequences and len(ids) > sum(name == "setval" for name, _ in calls):
            raise NotSupported("setval and nextval in one statement")
        nextvals = _nextval_calls(top, self._names)
        found = loaded if "" in ids else [self._entry_of(id) for id in dict.fromkeys(ids)]
        found = list({each.name: each for each in [*found, *self._sequences_of_actions()] if each}.values())
        counts = {entry.name: nextvals.count(id) for id in set(nextvals) if (entry := self._entry_of(id))}
        self.plan.sequences += [
            (without_ddl(each), counts.get(each.name, -1)) for each in found if each and each.kind == SEQUENCE
        ]
        if any(name in SEQUENCE_STATES for name, _ in calls):
            self.plan.sequences[:0] = [(without_ddl(each), 0) for each in loaded if each.kind == SEQUENCE]

    def _count_draws(self, source: Node) -> None:
        """Takes the input of an INSERT. COPY and Django's `bulk_create` insert all rows of a function."""
        plan = self.plan
        if source[""] != "FUNCTIONSCAN" or source["qual"]:
            return
        ids = certain_draws([target["expr"] for target in source["targetlist"] or ()], self._names)
        drawn = [entry.id for id in ids if (entry := self._entry_of(id))]
        if all(sequence.id in drawn and count < 0 for sequence, count in plan.sequences):
            plan.draws_per_row = [drawn.count(sequence.id) for sequence, _ in plan.sequences]
            lengths = [self._unnested_length(function["funcexpr"]) for function in source["functions"]]
            plan.sequences = plan.sequences_for(max(lengths))

    def _unnested_length(self, call: Node) -> int:
        """Returns how many rows the call has at least: the first dimension of a constant array, or else 0."""
        if call[""] != "FUNCEXPR" or self._names.function(call["funcid"]) != "unnest":
            return 0
        array = call["args"][0]
        is_array = int(array.get("consttype", 0)) in types.NATIVE_ARRAYS | types.NORMALIZED_ARRAYS
        return int.from_bytes(array.get("datum", b"")[16:20], "little") if is_array else 0

    def _sequences_of_actions(self) -> list[TableDef]:
        """Returns the sequences from which a foreign key's SET DEFAULT may take values."""
        entries = self._entries
        plan = self.plan
        keys = [entries.by_name[each.key.name] for each in plan.references if each.parent in plan.written]
        children = [entries.by_name[key.depends_on[0]] for key in keys if "SET DEFAULT" in key.script]
        related = [each for child in children for each in (*entries.dependencies(child), *entries.parts(child))]
        return [each for each in related if each.kind == SEQUENCE]

    def _is_repeatable(self, source: Node, subplans: list[Node] | None) -> bool:
        """Every page evaluates the inputs of joins and the subqueries again, and they must give the same rows."""
        nodes = list(tree.walk([source["lefttree"], source["righttree"], source.get("subplan"), subplans]))
        names = {self._names.function(node["funcid"]) for node in nodes if node[""] == "FUNCEXPR"}
        if self.plan.has_effects or any(name.startswith(("pgcrypto.", "uuid-ossp.")) for name in names):
            return False
        return names.isdisjoint(_VOLATILE) and all(node[""] != "SAMPLESCAN" for node in nodes)

    def _paged(self, write: Node, drivers: list[int]) -> int:
        """A later page must not see what an earlier one wrote, and a sequence must not be set twice."""
        plan = self.plan
        if not plan.written:  # a MERGE that does nothing may name any view
            return -1
        target = plan.tables[plan.written[0]].table
        target_scans = [at for at, scan in enumerate(plan.scans) if scan.table in plan.written]
        if (
            plan.sets_sequences
            or plan.resolves_conflicts
            or (plan.references and any(_is_circular(plan, each) for each in plan.references))
        ):
            return -1
        if write["operation"] == INSERT:
            return drivers[0] if drivers and not target_scans else -1
        changed = {target.visible[at - 1] for each in write["updateColnosLists"] or () for at in tree.numbers(each)}
        is_moved = any(at in changed or target.columns[at].is_generated for at in target.primary_key)
        hashed = [each for each in map(indexes.detail_of, plan.tables[plan.written[0]].indexes) if not each.is_lossless]
        may_conflict = any(each.is_unique and changed.intersection(each.columns) for each in hashed)  # of other pages
        is_usable = write["operation"] in (UPDATE, DELETE) and len(target_scans) == 1 and target_scans[0] in drivers
        return target_scans[0] if is_usable and not is_moved and not may_conflict else -1


def without_ddl(entry: TableDef) -> TableDef:
    """Leaves out what only the embedded database needs."""
    return msgspec.structs.replace(entry, script="", checks=(), privileges=NO_GRANTS)


def _is_circular(plan: GatherPlan, reference: ForeignKeyRef) -> bool:
    """Returns whether an action of the foreign key may change the statement's own table."""
    return reference.child == plan.written[0] and reference.parent in plan.written and reference.detail.has_action


def _id_in(argument: Node) -> str:
    return str(int.from_bytes(argument["datum"][:4], "little")) if "datum" in argument else ""


def _nextval_calls(top: Node, names: OidResolver) -> list[str]:
    """Returns the id of a sequence once for each value that INSERT … VALUES takes from it."""
    source = top["lefttree"] if top[""] == "MODIFYTABLE" else top
    if (
        source[""] not in ("RESULT", "VALUESSCAN")
        or source["lefttree"]
        or source["qual"]
        or source.get("resconstantqual")
    ):
        return []
    rows = source.get("values_lists") or [[]]
    targets = [each["expr"] for each in source["targetlist"] or ()]
    return certain_draws(targets * len(rows) + [each for row in rows for each in row], names)


def certain_draws(expressions: list[Node], names: OidResolver) -> list[str]:
    """Returns the id of a sequence for each expression that is its next value, perhaps with a cast."""
    found = []
    for node in expressions:
        while node[""] == "FUNCEXPR" and node["funcformat"] != "0" and node["args"]:  # a cast
            node = node["args"][0]
        found.append(sequence_in(node, names))
    return [id for id in found if id]


def sequence_in(node: Node, names: OidResolver) -> str:
    """Returns the id of the sequence whose next value this node is, or ""."""
    if node[""] == "NEXTVALUEEXPR" or (node[""] == "FUNCEXPR" and names.function(node["funcid"]) == "nextval"):
        return node.get("seqid") or _id_in(node["args"][0])
    return ""


def unique_keys(stored: IndexedTable) -> list[set[int]]:
    details = [indexes.detail_of(each) for each in stored.indexes if not each.job_id]
    unique = [each for each in details if each.is_unique and not each.condition and each.timing == IMMEDIATE]
    return [set(stored.table.primary_key), *({key.column for key in each.keys} for each in unique if each.is_lossless)]


def rounds_of(plan: GatherPlan, covered: set[int]) -> list[list[int]]:
    """Begins with the scans that find few rows, and continues with those that their rows restrict."""
    pending = [at for at in range(len(plan.scans)) if at not in covered]
    done = set[int]()
    rounds = []
    ranks = {at: _rank(plan, at) for at in pending}
    while pending:
        linked = [at for at in pending if any(each.source and each.source[0] in done for each in plan.scans[at].equal)]
        ready = [at for at in pending if ranks[at] == 0] or linked or [min(pending, key=ranks.__getitem__)]
        if (
            ready is not linked
            and plan.top_n is not None
            and plan.top_n.scan not in ready
            and not done
            and ranks[ready[0]] > 2
        ):
            ready = [plan.top_n.scan]
        rounds.append(ready)
        done.update(ready)
        pending = [at for at in pending if at not in done]
    return rounds


def _rank(plan: GatherPlan, at: int) -> int:
    """Returns 0 for a scan of one row, 1 for one by another key, and more for the others."""
    scan = plan.scans[at]
    stored = plan.tables[scan.table]
    fixed = _fixed_exprs(scan)
    table = stored.table
    keys = [([table.columns[each].sql for each in table.primary_key], True)]
    keys += [([key.compared for key in each.keys], each.is_unique) for each in map(indexes.detail_of, stored.indexes)]
    if scan.first_by is not None or any(is_unique and fixed.issuperset(compared) for compared, is_unique in keys):
        return 0
    if any(compared[0] in fixed for compared, _ in keys):
        return 1
    is_paged = at == (plan.paged_scan if plan.stream is None else plan.stream.scan)
    return 2 if is_paged else 3 if fixed else 4 if scan.conjuncts else 5


def _fixed_exprs(scan: Scan) -> set[str]:
    return {each.compared for each in scan.equal if each.source is None}


def _has_ordered_key(stored: IndexedTable, order: list[SortKey]) -> bool:
    index = reads.best_index(stored, reads.RowFilter(order=order, limit=1))
    return index is not None or order[0].column == stored.table.primary_key[0]


def uses_index(plan: GatherPlan) -> bool:
    """Returns whether an index may find the rows of the plan's only scan better than the primary key, or
    whether keys lead to the rows of all its min and max."""
    if plan.scans and all(each.first_by for each in plan.scans):
        return all(_has_ordered_key(plan.tables[each.table], each.first_by or []) for each in plan.scans)
    if len(plan.scans) != 1:
        return False
    (scan,) = plan.scans
    top_n = plan.top_n
    row_filter = reads.RowFilter([([compared], [(None,)]) for compared in _fixed_exprs(scan)], scan.conjuncts)
    row_filter.ranges = [(each.compared, each.operator, None) for each in scan.ranges]
    row_filter.order, row_filter.limit = (top_n.order, 1) if top_n is not None else ((), 0)
    return reads.best_index(plan.tables[scan.table], row_filter) is not None
