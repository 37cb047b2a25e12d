"""Makes the plan of a gathered statement from PostgreSQL's plan (docs/architecture/sql.md#gathered-statements).

A statement is gathered if the shards cannot run it: the gateway reads the rows that it needs, and PostgreSQL runs it
over them. scans.py finds out which rows these are. This module adds the order of the reads, the written tables with
their foreign keys, the sequences, and whether the statement can run page by page. Start at `GatherPlanner.read`.

To *draw* is to take the next value of a sequence.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto

import msgspec
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.sql import tree
from nodes.sql.catalog import Catalog
from nodes.sql.gather import access_paths, indexes
from nodes.sql.gather.first_matches import add_first_matches
from nodes.sql.gather.joined_ranges import add_joined_ranges
from nodes.sql.gather.recursion import add_recursions
from nodes.sql.gather.row_filters import shape_of
from nodes.sql.gather.scans import ScanCollector
from nodes.sql.gather.self_joins import cover_self_joins
from nodes.sql.gather.token_conditions import ExpressionSource, add_searches
from nodes.sql.gather.transitivity import add_implied_equalities
from nodes.sql.gather.unions import add_unions
from nodes.sql.gather.unused_columns import leave_out_unused_columns
from nodes.sql.gather.value_lists import add_value_lists
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import ForeignKeyRef, GatherPlan, IndexedTable, Scan, TopN
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.pushdown.expressions import OidResolver
from nodes.sql.schema import CATALOG_TABLE, ConstraintTiming, EntryKind, TableDef
from nodes.sql.tree import CmdType, CoercionForm, LockClauseStrength, Node, OnConflictAction
from nodes.sql.values import types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.roles import ADMIN, NO_GRANTS

_FIRST_ATTRIBUTE = -7  # PostgreSQL's sets of columns begin at this number (FirstLowInvalidHeapAttributeNumber)
SEQUENCE_STATES = ("pg_get_sequence_data", "pg_sequence_last_value")  # these may look at any sequence
_VOLATILE = ("random", "random_normal", "gen_random_uuid", "uuidv4", "uuidv7", "nextval", "clock_timestamp",
             "timeofday", "array_sample", "array_shuffle", "currval", "lastval")  # fmt: skip


class GatherPlanner:
    """Completes a new `GatherPlan` from PostgreSQL's plan of the statement. `plan` is its latest version.

    `entry_of` returns the catalog's entry for an id of the embedded database, or None for PostgreSQL's own objects.
    """

    def __init__(
        self, plan: GatherPlan, entries: Catalog, entry_of: Callable[[str], TableDef | None], names: OidResolver
    ) -> None:
        self.plan = plan
        self.locked: list[str] = []  # the tables that FOR UPDATE or FOR SHARE names
        self.reads_catalogs = False
        self._entries = entries
        self._entry_of = entry_of
        self._names = names
        self._positions: dict[str, int] = {}  # in `plan.tables`, by the name of the table

    def amend(self, **fields: object) -> None:
        """Replaces the plan by a copy with these fields."""
        self.plan = replace(self.plan, **fields)

    def read(
        self, statement: Node, loaded: list[TableDef], in_pages: bool, source: ExpressionSource | None = None
    ) -> None:
        """Fills the plan. Raises BadRequest for a write to a system table, and NotSupported for some uses of sequences
        and SKIP LOCKED.

        `statement` is PostgreSQL's plan, and `loaded` are the entries that its text may refer to. With `in_pages`, the
        result of a SELECT is wanted in pages. Inverted indexes are used only with a `source`.
        """
        nodes = tree.operations([statement["planTree"], statement["subplans"]])
        collector = ScanCollector(statement, self._names, len(self.plan.parameters), self._scanned, self.plan.scans)
        collector.collect()
        writes = [node for node in nodes if node[""] == "MODIFYTABLE"]
        targets = [self._written(statement["rtable"][int(node["nominalRelation"]) - 1]["relid"]) for node in writes]
        self.write_to(targets)
        on_conflict = {node["onConflictAction"] for node in writes} - {OnConflictAction.ONCONFLICT_NONE}
        self.amend(
            resolves_conflicts=bool(on_conflict),
            skips_conflicts=bool(on_conflict) and not any(node["onConflictWhere"] for node in writes),
            only_adds_rows=len(writes) == 1 and on_conflict == {OnConflictAction.ONCONFLICT_NOTHING},
            arbiters=frozenset().union(*map(self._arbiters_of, targets, writes, strict=True)),
            may_do_nothing=OnConflictAction.ONCONFLICT_NOTHING in on_conflict,
            may_replace_rows=len(writes) > 1 or any(node["operation"] == CmdType.CMD_MERGE for node in writes),
        )
        self._add_sequences(statement["planTree"], nodes, loaded)
        if writes == [statement["planTree"]] and writes[0]["operation"] == CmdType.CMD_INSERT:
            self._count_draws(writes[0]["lefttree"])
        row_marks = [mark for mark in statement["rowMarks"] or () if mark["strength"] != LockClauseStrength.LCS_NONE]
        self.locked = [self._written(statement["rtable"][int(mark["rti"]) - 1]["relid"]).name for mark in row_marks]
        plan = self.plan
        if not plan.skip_locked_scans:
            add_value_lists(collector)
            add_unions(plan, collector)
            if source is not None:
                add_searches(plan, collector.lineage, source)
            if not any(scan.tokens for scan in plan.scans):  # a covered scan would lose them
                cover_self_joins(plan, collector)
            add_joined_ranges(plan, collector)
            add_recursions(collector)
        # Find out whether the first rows are enough, and whether the statement can run page by page.
        if plan.skip_locked_scans:
            for number, scan in enumerate(plan.scans):
                if scan.wait == WaitPolicy.SKIP_LOCKED:
                    collector.cover(number, unique_keys(plan.tables[scan.table]))
            self.amend(top_n=collector.top_n_skip_locked(nodes))
        elif not writes:
            is_split = in_pages and self._is_repeatable(statement["planTree"], statement["subplans"])
            self._add_top_n(collector, statement["planTree"], may_share=False)
            self.amend(stream=collector.stream() if is_split else None)
        elif writes == [statement["planTree"]] and self._is_repeatable(writes[0]["lefttree"], statement["subplans"]):
            self.amend(paged_scan=self._paged(writes[0], collector.unshared(collector.drivers(writes[0]["lefttree"]))))
            # Without any condition for the shards, the gateway would fetch the whole table.
            if plan.scans and not plan.scans[0].conjuncts:
                collector.add_whole_filter(writes[0]["lefttree"])
        if not plan.skip_locked_scans:
            add_first_matches(self.plan, collector)
            if self.plan.top_n is None and not writes and self._only_reads():
                counted = collector.counted_limit()
                self._add_top_n(collector, counted or statement["planTree"], may_share=counted is None)
            add_implied_equalities(self.plan, collector.lineage, nodes)
        self.amend(rounds=rounds_of(self.plan, collector.covered))
        self._add_projections(statement["permInfos"] or [])

    def _add_top_n(self, collector: ScanCollector, top: Node, may_share: bool) -> None:
        """Sets the plan's `top_n`, if the first rows of a scan may be enough. It works like `collector.top_n`."""
        plan = self.plan
        if (top_n := collector.top_n(top, may_share)) is None:
            return
        if not top_n.order:
            drivers = collector.drivers(top["lefttree"])
            drivers = drivers if may_share else collector.unshared(drivers)
            top_n = replace(top_n, scan=_first_with_many_rows(plan, collector.covered, drivers))
        if plan.scans[top_n.scan].first_matches is not None or plan.scans[top_n.scan].first_by is not None:
            return
        top_n = replace(top_n, is_shared=may_share, is_counted=top is not collector.statement["planTree"])
        if _is_filtered_by_join(plan, top_n):  # it then reads some more rows than the LIMIT at once
            collector.amend(top_n.scan, is_complete=False)
        if top_n.is_shared:
            top_n = collector.locate_key(top_n)
        # PostgreSQL computes the columns of the skipped rows too, and locks these rows.
        elif self._only_reads() and not top_n.is_counted:
            keys = [unique_keys(plan.tables[scan.table]) for scan in plan.scans]
            top_n = collector.locate_offset(top_n, plan.sql, keys)
        self.amend(top_n=top_n)

    def _only_reads(self) -> bool:
        """Returns whether a SELECT has no effects, uses no sequence, and locks no rows."""
        return not (self.plan.has_effects or self.plan.sequences or self.locked)

    def _add_projections(self, permissions: list[Node]) -> None:
        """Records the columns that the statement uses, for the tables that it only reads.

        PostgreSQL lists these columns, to check privileges. The number 0 is the whole row.
        """
        selected: dict[int, set[int]] = {}
        for permission in permissions:
            if (entry := self._entry_of(permission["relid"])) is not None and entry.name in self._positions:
                numbers = [bit + _FIRST_ATTRIBUTE for bit in tree.numbers(permission["selectedCols"])]
                selected.setdefault(self._positions[entry.name], set()).update(numbers)
        # SKIP LOCKED reads its rows again when it locks them, and compares all their columns.
        for scan in self.plan.skip_locked_scans:
            selected.pop(scan.table, None)
        for position, used in selected.items():
            table = self.plan.tables[position].table
            if (
                position not in self.plan.written
                and 0 not in used
                and not any(column.is_generated for column in table.columns)
            ):
                columns = [column for number, column in enumerate(table.visible, 1) if number in used]
                self.plan.projections[position] = (*table.primary_key, *columns)
        leave_out_unused_columns(self.plan, self._entries)

    def _table_index(self, table: TableDef) -> int:
        """Returns the table's position in `plan.tables`, and adds it if it is new."""
        if table.name not in self._positions:
            self._positions[table.name] = len(self.plan.tables)
            indexes = [without_ddl(index) for index in self._entries.indexes(table)]
            self.plan.tables.append(IndexedTable(without_ddl(table), indexes))
        return self._positions[table.name]

    def _scanned(self, id: str) -> tuple[int, TableDef] | None:
        """Returns the position in the plan and the entry of the scanned table with this id, or None if it is no table
        of the store. It also notes the scans of sequences and of PostgreSQL's catalogs."""
        entry = self._entry_of(id)
        if entry is not None and entry.kind == EntryKind.SEQUENCE:
            self.plan.sequences.append((without_ddl(entry), 0))
        self.reads_catalogs = self.reads_catalogs or entry is None
        return (self._table_index(entry), entry) if entry is not None and entry.kind == EntryKind.TABLE else None

    def _written(self, id: str) -> TableDef:
        """Returns the entry of a table that the statement writes or locks. Raises BadRequest for a system table."""
        table = self._entry_of(id)
        if table is None or table.id == CATALOG_TABLE:
            message = f"permission denied for table {table.name if table else 'of the system'}"
            raise BadRequest(message, sqlstate="42501")
        return table

    def _arbiters_of(self, table: TableDef, write: Node) -> frozenset[int]:
        """Returns the `GatherPlan.arbiters` of a MODIFYTABLE node. These are all keys of the table if ON CONFLICT has
        no target, or one that the catalog does not know.
        """
        if write["onConflictAction"] == OnConflictAction.ONCONFLICT_NONE:
            return frozenset()
        all_ids = frozenset([keyed.id for keyed in self.plan.tables[self._table_index(table)].with_indexes])
        ids = set()
        for index in [self._entry_of(str(id)) for id in tree.numbers(write["arbiterIndexes"])]:
            if index is None or not (index.id in all_ids or indexes.detail_of(index).is_primary):
                return all_ids
            ids.add(index.id if index.id in all_ids else table.id)
        return frozenset(ids) or all_ids

    def write_to(self, targets: list[TableDef]) -> None:
        """Sets the plan's written tables and their foreign keys. They include the tables that actions such as CASCADE
        reach.
        """
        entries = self._entries
        role = self.plan.context.role_id
        roles = Roles(entries.table(ROLES_ENTRY))
        tables = [entry for entry in closure(targets, entries.cascades) if entry.kind == EntryKind.TABLE]
        written = [self._table_index(table) for table in tables]
        keys = {key.name: key for table in tables for key in entries.foreign_keys(table)}.values()
        shown_keys = [
            (index or table).id
            for table in tables
            for index in [None, *entries.indexes(table)]
            if roles.may_see_key(role, table, index, entries.database)
        ]
        self.amend(written=written, references=[self._reference(key, roles) for key in keys], shown_keys=shown_keys)

    def _reference(self, key: TableDef, roles: Roles) -> ForeignKeyRef:
        """Connects a foreign key with its tables. Its error will not show values that the role may not read."""
        entries = self._entries
        role = self.plan.context.role_id
        child, parent = [entries.by_name[name] for name in key.depends_on[:2]]
        reference = ForeignKeyRef(
            without_ddl(key), self._table_index(child), self._table_index(parent), key.may_have_orphans
        )
        if role == ADMIN:
            return reference
        return replace(
            reference,
            shows_child_key=roles.may_select(role, child, reference.detail.columns, entries.database),
            shows_parent_key=roles.may_select(role, parent, reference.detail.parent_columns, entries.database),
        )

    def _add_sequences(self, top: Node, nodes: list[Node], loaded: list[TableDef]) -> None:
        """Adds the sequences that the statement may use, with their numbers of draws (see `GatherPlan.sequences`).
        Raises NotSupported.

        The plan does not tell which sequence `pg_get_serial_sequence` names, so that call adds all `loaded` ones.
        """
        calls = [
            (self._names.function(node["funcid"]), node["args"][0])
            for node in nodes
            if node[""] == "FUNCEXPR" and node["args"]
        ]
        name_arguments = [argument for name, argument in calls if name in ("nextval", "setval")]
        for argument in [name_argument for name_argument in name_arguments if not _id_in(name_argument)]:
            called = [self._names.function(node["funcid"]) for node in tree.walk([argument]) if node[""] == "FUNCEXPR"]
            if "pg_get_serial_sequence" not in called:
                raise NotSupported("a computed name of a sequence: write it as a constant")
        ids = [node["seqid"] for node in nodes if node[""] == "NEXTVALUEEXPR"] + [
            _id_in(name_argument) for name_argument in name_arguments
        ]
        self.amend(sets_sequences=any(name == "setval" for name, _ in calls))
        if self.plan.sets_sequences and len(ids) > sum(name == "setval" for name, _ in calls):
            raise NotSupported("setval and nextval in one statement")
        nextvals = _nextval_calls(top, self._names)
        candidates = loaded if "" in ids else [self._entry_of(id) for id in dict.fromkeys(ids)]
        candidates = list(
            {entry.name: entry for entry in [*candidates, *self._sequences_of_actions()] if entry}.values()
        )
        counts = {entry.name: nextvals.count(id) for id in set(nextvals) if (entry := self._entry_of(id))}
        self.plan.sequences.extend(
            (without_ddl(sequence), counts.get(sequence.name, -1))
            for sequence in candidates
            if sequence and sequence.kind == EntryKind.SEQUENCE
        )
        if any(name in SEQUENCE_STATES for name, _ in calls):
            self.plan.sequences[:0] = [
                (without_ddl(sequence), 0) for sequence in loaded if sequence.kind == EntryKind.SEQUENCE
            ]

    def _count_draws(self, source: Node) -> None:
        """Counts the draws for each row, if `source`, the input of an INSERT, is all rows of a function.

        COPY and Django's `bulk_create` insert in that way.
        """
        plan = self.plan
        if source[""] != "FUNCTIONSCAN" or source["qual"]:
            return
        ids = certain_draws([target["expr"] for target in source["targetlist"] or ()], self._names)
        drawn = [entry.id for id in ids if (entry := self._entry_of(id))]
        if all(sequence.id in drawn and count < 0 for sequence, count in plan.sequences):
            self.amend(draws_per_row=[drawn.count(sequence.id) for sequence, _ in plan.sequences])
            lengths = [self._unnested_length(function["funcexpr"]) for function in source["functions"]]
            self.amend(sequences=self.plan.sequences_for(max(lengths)))

    def _unnested_length(self, call: Node) -> int:
        """Returns how many rows the call has at least: the first dimension of a constant array, or else 0."""
        if call[""] != "FUNCEXPR" or self._names.function(call["funcid"]) != "unnest":
            return 0
        array = call["args"][0]
        is_array = int(array.get("consttype", 0)) in types.NATIVE_ARRAYS | types.NORMALIZED_ARRAYS
        # The length of the first dimension follows the array's header of 16 bytes.
        return int.from_bytes(array.get("datum", b"")[16:20], "little") if is_array else 0

    def _sequences_of_actions(self) -> list[TableDef]:
        """Returns the sequences from which a foreign key's SET DEFAULT may take values."""
        entries = self._entries
        plan = self.plan
        keys = [
            entries.by_name[reference.key.name] for reference in plan.references if reference.parent in plan.written
        ]
        children = [entries.by_name[key.depends_on[0]] for key in keys if "SET DEFAULT" in key.script]
        related = [entry for child in children for entry in (*entries.dependencies(child), *entries.parts(child))]
        return [entry for entry in related if entry.kind == EntryKind.SEQUENCE]

    def _is_repeatable(self, source: Node, subplans: list[Node] | None) -> bool:
        """Returns whether the inputs of `source` and the subqueries give the same rows each time, and have no effects.

        Every page evaluates the inputs of joins and the subqueries again.
        """
        nodes = tree.operations([source["lefttree"], source["righttree"], source.get("subplan"), subplans])
        names = {self._names.function(node["funcid"]) for node in nodes if node[""] == "FUNCEXPR"}
        if self.plan.has_effects or any(name.startswith(("pgcrypto.", "uuid-ossp.")) for name in names):
            return False
        return names.isdisjoint(_VOLATILE) and all(node[""] != "SAMPLESCAN" for node in nodes)

    def _paged(self, write: Node, drivers: list[int]) -> int:
        """Returns the number of the scan over whose rows a write can run page by page, or -1. It is one of the
        `drivers` (see `ScanCollector.drivers`).

        A later page must not see what an earlier one wrote. So an INSERT must not read a written table, and an UPDATE
        must not change the primary key, which could move a row into a later page. A sequence must not be set twice.
        """
        plan = self.plan
        if not plan.written:  # a MERGE that does nothing may name any view
            return -1
        target = plan.tables[plan.written[0]].table
        target_scans = [number for number, scan in enumerate(plan.scans) if scan.table in plan.written]
        if (
            plan.sets_sequences
            or plan.resolves_conflicts
            or (plan.references and any(_is_circular(plan, reference) for reference in plan.references))
        ):
            return -1
        if write["operation"] == CmdType.CMD_INSERT:
            return drivers[0] if drivers and not target_scans else -1
        changed = {
            target.visible[number - 1]
            for column_numbers in write["updateColnosLists"] or ()
            for number in tree.numbers(column_numbers)
        }
        is_moved = any(column in changed or target.columns[column].is_generated for column in target.primary_key)
        hashed = [
            index for index in map(indexes.detail_of, plan.tables[plan.written[0]].indexes) if not index.is_lossless
        ]
        # Under a unique index with hashed keys, a row may conflict with those of other pages.
        may_conflict = any(index.is_unique and changed.intersection(index.columns) for index in hashed)
        is_usable = (
            write["operation"] in (CmdType.CMD_UPDATE, CmdType.CMD_DELETE)
            and len(target_scans) == 1
            and target_scans[0] in drivers
        )
        return target_scans[0] if is_usable and not is_moved and not may_conflict else -1


def without_ddl(entry: TableDef) -> TableDef:
    """Returns the entry without what only the embedded database needs, such as its script and its privileges."""
    return msgspec.structs.replace(entry, script="", checks=(), privileges=NO_GRANTS, ancestry=None)


def _is_circular(plan: GatherPlan, reference: ForeignKeyRef) -> bool:
    """Returns whether an action of the foreign key may change the statement's own table."""
    return reference.child == plan.written[0] and reference.parent in plan.written and reference.detail.has_action


def _id_in(argument: Node) -> str:
    """Returns the id in a constant of the type `regclass`, or "" if the argument is no such constant."""
    return str(int.from_bytes(argument["datum"][:4], "little")) if "datum" in argument else ""


def _nextval_calls(top: Node, names: OidResolver) -> list[str]:
    """Returns the id of a sequence once for each value that the statement certainly takes from it. It counts them only
    if the rows come from VALUES, or from a SELECT without FROM and WHERE.
    """
    source = top["lefttree"] if top[""] == "MODIFYTABLE" else top
    if (
        source[""] not in ("RESULT", "VALUESSCAN")
        or source["lefttree"]
        or source["qual"]
        or source.get("resconstantqual")
    ):
        return []
    rows = source.get("values_lists") or [[]]
    targets = [target["expr"] for target in source["targetlist"] or ()]
    return certain_draws(targets * len(rows) + [value for row in rows for value in row], names)


def certain_draws(expressions: list[Node], names: OidResolver) -> list[str]:
    """Returns the id of a sequence for each expression that is its next value, perhaps with a cast."""
    ids = []
    for node in expressions:
        # This skips the casts.
        while node[""] == "FUNCEXPR" and node["funcformat"] != CoercionForm.COERCE_EXPLICIT_CALL and node["args"]:
            node = node["args"][0]
        ids.append(sequence_in(node, names))
    return [id for id in ids if id]


def sequence_in(node: Node, names: OidResolver) -> str:
    """Returns the id of the sequence whose next value this node is, or ""."""
    if node[""] == "NEXTVALUEEXPR" or (node[""] == "FUNCEXPR" and names.function(node["funcid"]) == "nextval"):
        return node.get("seqid") or _id_in(node["args"][0])
    return ""


def unique_keys(stored: IndexedTable) -> list[set[int]]:
    """Returns the sets of columns that identify a row at any time: the primary key, and the keys of the unique indexes
    that are finished, lossless, and neither partial nor deferrable.
    """
    details = [indexes.detail_of(index) for index in stored.indexes if not index.job_id]
    unique = [
        detail
        for detail in details
        if detail.is_unique and not detail.condition and detail.timing == ConstraintTiming.IMMEDIATE
    ]
    return [
        set(stored.table.primary_key),
        *({key.column for key in detail.keys} for detail in unique if detail.is_lossless),
    ]


def rounds_of(plan: GatherPlan, covered: set[int]) -> list[list[int]]:
    """Orders the scans into rounds, and returns the numbers of the scans in each. The `covered` ones are not read (see
    `ScanCollector.cover`).

    It begins with the scans that find few rows, and continues with those that their rows restrict.
    """
    pending = [number for number in range(len(plan.scans)) if number not in covered]
    scheduled = set[int]()
    rounds = []
    ranks = {number: _rank(plan, number) for number in pending}
    while pending:
        linked = [number for number in pending if any(source in scheduled for source, _ in plan.scans[number].sources)]
        ready = (
            [number for number in pending if ranks[number] == _Rank.FEW_ROWS]
            or linked
            or [min(pending, key=ranks.__getitem__)]
        )
        # If no key narrows the first read, the scan of an ORDER BY … LIMIT goes first, since it needs only few rows.
        if (
            ready is not linked
            and plan.top_n is not None
            and plan.top_n.scan not in ready
            and not scheduled
            and ranks[ready[0]] > _Rank.PAGED
        ):
            ready = [plan.top_n.scan]
        rounds.append(ready)
        scheduled.update(ready)
        pending = [number for number in pending if number not in scheduled]
    return rounds


class _Rank(IntEnum):
    """An estimate of how many rows a scan finds by itself. A lower rank means fewer."""

    FEW_ROWS = auto()  # it needs one row, or only its first rows
    KEY_PREFIX = auto()  # it has values for the first column of the primary key or of an index
    PAGED = auto()  # it is read page by page
    EQUALITY = auto()  # it has another equality
    CONDITION = auto()  # it has another condition
    WHOLE_TABLE = auto()


def _rank(plan: GatherPlan, number: int) -> _Rank:
    """Estimates how many rows a scan finds by itself."""
    scan = plan.scans[number]
    stored = plan.tables[scan.table]
    fixed = _fixed_exprs(scan)
    table = stored.table
    keys = [([table.columns[column].sql for column in table.primary_key], True)]
    keys += [
        ([key.compared for key in index.keys], index.is_unique) for index in map(indexes.detail_of, stored.indexes)
    ]
    if scan.first_by is not None or any(is_unique and fixed.issuperset(compared) for compared, is_unique in keys):
        return _Rank.FEW_ROWS
    if scan.tokens is not None or any(compared[0] in fixed for compared, _ in keys):
        return _Rank.KEY_PREFIX
    is_paged = number == (plan.paged_scan if plan.stream is None else plan.stream.scan)
    if is_paged:
        return _Rank.PAGED
    if fixed:
        return _Rank.EQUALITY
    return _Rank.CONDITION if scan.conjuncts else _Rank.WHOLE_TABLE


def _fixed_exprs(scan: Scan) -> set[str]:
    """Returns the expressions for which the scan has values without any other scan."""
    return {equal.compared for equal in scan.equal if equal.source is None}


def _first_with_many_rows(plan: GatherPlan, covered: set[int], drivers: list[int]) -> int:
    """Returns the one of the `drivers` that a LIMIT without an order restricts.

    That is the first one to be read that may find many rows, so that the later scans get few keys.
    """
    with_few_rows: set[int] = set()
    for number in [number for numbers in rounds_of(plan, covered) for number in numbers]:
        scan = plan.scans[number]
        known = {equal.column for equal in scan.equal if equal.source is None or equal.source[0] in with_few_rows}
        if any(key <= known for key in unique_keys(plan.tables[scan.table])):
            with_few_rows.add(number)
        elif number in drivers:
            return number
    return drivers[0]


def _is_filtered_by_join(plan: GatherPlan, top_n: TopN) -> bool:
    """Returns whether a join with a filtered table may discard rows that the scan of a LIMIT has found."""
    scan = plan.scans[top_n.scan]
    fixed = _fixed_exprs(scan)
    is_joined = any(equal.source is not None and equal.compared not in fixed for equal in scan.equal)
    return is_joined and any(other.conjuncts or not other.is_complete for other in plan.scans if other is not scan)


def finds_all_rows_by_filter(plan: GatherPlan) -> bool:
    """Returns whether the plan has one scan, which needs all rows of its filter, and has no other way to find them."""
    if len(plan.scans) != 1 or plan.top_n is not None or plan.unions:
        return False
    return plan.scans[0].first_by is None and plan.scans[0].tokens is None


def uses_index(plan: GatherPlan) -> bool:
    """Returns whether gathering the rows may be faster than pushing the statement down. Each run then decides."""
    return bool(plan.unions) or searches_index(plan)


def searches_index(plan: GatherPlan) -> bool:
    """Works like `uses_index` for the plan without its unions.

    That is so if an index may find the rows of the plan's only scan better than the primary key, or if the shards can
    skip its OFFSET. It is also so if the statement only asks for minimums and maximums, and a key leads to each.
    """
    if not plan.scans or (len(plan.scans) > 1 and not all(scan.first_by for scan in plan.scans)):
        return False
    top_n = plan.top_n
    for scan in plan.scans:
        shape = shape_of(scan, scan.equal, scan.first_by if top_n is None else top_n.order)
        direct, *by_index = access_paths.candidates(plan.tables[scan.table], shape)
        skips_rows = top_n is not None and top_n.may_skip
        if direct.is_unique or not (by_index or scan.tokens or skips_rows or (scan.first_by and direct.is_ordered)):
            return False
    return True
