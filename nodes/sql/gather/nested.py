"""Finds the rows that one run of users' code depends on, from the plans of all its statements.

No plan tells which rows a function or a trigger will read. So the code first runs on the rows that are known, and
PostgreSQL reports the plan of each *nested* statement in it. The gateway reads what these plans scan, and repeats the
run until they need nothing new (docs/architecture/sql.md#functions-and-triggers, and nodes/postgres/routines/code.py).

scans.py has the rules for one statement. But a statement also sees what earlier ones have written, so two more apply:

- A join also needs the partners of the rows that the run has written.
- A LIMIT can restrict a scan to its first rows only if the run neither updates nor deletes rows of that table.

A `Node` is a dict with the fields of PostgreSQL's plan node, and with its kind under the key "" (nodes/sql/tree.py).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.catalog import Catalog
from nodes.sql.gather import indexes
from nodes.sql.gather.costs import best_index
from nodes.sql.gather.planner import GatherPlanner, rounds_of, unique_keys, without_ddl
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import Row
from nodes.sql.gather.scans import ScanCollector, renumbered
from nodes.sql.gather.steps import ComputeValues
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import EqualityFilter, ForeignKeyRef, GatherPlan, Scan, TopN
from nodes.sql.pushdown import operators
from nodes.sql.pushdown.expressions import OidResolver, conjuncts
from nodes.sql.schema import BIGINT, TEXT, UUID, EntryKind, TableDef
from nodes.sql.tree import CmdType, Node, OnConflictAction, ParamKind
from nodes.sql.values import types
from txstore.errors import NotSupported

MAX_SEPARATE = 8  # more lookups that differ only in their values are merged into one scan
MAX_SEPARATE_IN_TIME = 64  # the same if the clock was read between them
MAX_SCANS = 400  # beyond this many scans in one run, further statements read their whole tables
MAX_FIRST_ROWS = 1_000  # a larger LIMIT does not restrict its scan
_TIMES = {"1082", "1114", "1184"}  # the ids of DATE, TIMESTAMP and TIMESTAMPTZ, whose functions may depend on settings


class Execution(NamedTuple):
    """Describes one execution of a nested statement."""

    planning: int  # a number by which the next run can raise a lock error in this very execution, or 0
    clock_readings: int  # how often the run has read the clock before it


# The executions of one nested statement have the same plan with other constants. These are the keys, as PostgreSQL
# has printed them. It is None if the executions are not known.
type Executions = Mapping[tuple[str, ...], Execution] | None

type KeyValues = dict[str, list[int | str]]  # the values of some columns, by their names


class Lookup(NamedTuple):
    """Stands for all rows of a table in which each of the named columns has one of its `values`."""

    table: str
    values: KeyValues


class NestedPlanner(GatherPlanner):
    """Plans the reads that the statements of one run need. Call `add_writes` with all of them, then `add_scans` for
    each, and then `finish`.

    It extends a copy of `plan` by the tables that the statements use; the earlier tables keep their positions. It
    leaves out the scans whose hashes are `known`, because these have already been read. `operations` maps the position
    of each written table to the ways in which it is written, such as INSERT. `sampled` has the sequences whose states
    are read. With `offers_all_rows`, a LIMIT does not restrict the rows that SKIP LOCKED may choose from.

    The caller sets `known`, `versions` and `offers_all_rows` first. Afterwards, `has_upserts` says whether a statement
    has ON CONFLICT, and `joins_written_rows` whether a join takes its values from a table that the run writes.
    `readings_before` has the `Execution.clock_readings` of each scan.

    The caller may also name `closed` tables (nodes/postgres/routines/withholding.py). These are read whole, or by a
    `Lookup` without any further condition. `closed_lookups` has the new ones, by the hash of their scans.
    """

    def __init__(
        self, plan: GatherPlan, entries: Catalog, entry_of: Callable[[str], TableDef | None], names: OidResolver
    ) -> None:
        super().__init__(replace(plan, tables=list(plan.tables), scans=[], rounds=[]), entries, entry_of, names)
        self._positions = {stored.table.name: position for position, stored in enumerate(plan.tables)}
        self.known: set[bytes] = set()
        self.versions: dict[int, list[Row]] | None = None  # by table, the rows that the run has written, if known
        self.offers_all_rows = self.has_upserts = self.joins_written_rows = False
        self.operations: dict[int, set[str]] = {}
        self.arbiters: dict[int, set[frozenset[int]]] = {}  # by table, the `GatherPlan.arbiters` of each of its writes
        self._assigned: set[tuple[int, int]] = set()  # the positions of the tables and the columns that are updated
        self.sampled: dict[str, TableDef] = {}
        self.readings_before: list[int] = []
        self.closed: set[str] = set()
        self.closed_lookups: dict[bytes, list[Lookup]] = {}
        # By kind, the lookups that wait for `finish`, each with its `Execution.clock_readings`.
        self._lookups: dict[tuple[object, ...], list[tuple[Scan, int]]] = {}

    def add_writes(self, statements: list[Node], refreshed: list[TableDef]) -> None:
        """Records which tables the plans in `statements` write, and how. It adds whole scans of the `refreshed` views.

        Call it before `add_scans`. Raises BadRequest.
        """
        for id, node in [write for statement in statements for write in writes_in(statement)]:
            table = self._entry_of(id)
            if table is not None and table.kind == EntryKind.TABLE:
                operations = self.operations.setdefault(self._table_index(table), set())
                operations.add(node["operation"])
                if node["onConflictAction"] == OnConflictAction.ONCONFLICT_UPDATE:
                    operations.add(CmdType.CMD_UPDATE)
                self.arbiters.setdefault(self._table_index(table), set()).add(self._arbiters_of(table, node))
                self.has_upserts |= node["onConflictAction"] != OnConflictAction.ONCONFLICT_NONE
                self._assigned |= {(self._table_index(table), column) for column in assigned_columns(table, node)}
        for position in map(self._table_index, refreshed):
            self.operations[position] = {CmdType.CMD_DELETE, CmdType.CMD_INSERT}
            self.add_table(position, 0)
        if not self.operations.keys() <= set(self.plan.written):
            self.write_to([self.plan.tables[position].table for position in [*self.plan.written, *self.operations]])

    def add_unscanned(self, table: TableDef) -> int:
        """Adds a table to the plan before any scan has asked for its rows, and returns its position."""
        return self._table_index(table)

    def may_mend(self, key: ForeignKeyRef) -> bool:
        """Returns whether one write of the run may have violated the foreign key, and a later one mended that.

        A check after the run would miss such a violation, so PostgreSQL must check that key itself during the run.
        """
        written = [
            (table, operation) for table in {key.child, key.parent} for operation in self.operations.get(table, ())
        ]
        if len(written) != 1:
            return bool(written)
        table, operation = written[0]
        # A single written row cannot both violate the key and mend it.
        if (
            operation in (CmdType.CMD_INSERT, CmdType.CMD_UPDATE)
            and self.versions is not None
            and len(self.versions.get(table, ())) < 2
        ):
            return False
        # Inserts alone or deletes alone can only do both if the table refers to itself.
        if operation in (CmdType.CMD_INSERT, CmdType.CMD_DELETE):
            return key.child == key.parent
        return self._assigns(key)

    def may_violate(self, key: ForeignKeyRef) -> bool:
        """Returns whether the run inserts a child of the foreign key, deletes a parent, or may update its columns."""
        of_child = self.operations.get(key.child, set())
        of_parent = self.operations.get(key.parent, set())
        if CmdType.CMD_INSERT in of_child or CmdType.CMD_DELETE in of_parent or self._assigns(key):
            return True
        sides = (key.child, key.detail.columns), (key.parent, key.detail.parent_columns)
        return any(self._may_update_unassigned(table, columns) for table, columns in sides)

    def _may_update_unassigned(self, at: int, columns: Sequence[int]) -> bool:
        """Returns whether these columns of the table at this position may change although no UPDATE names them: by
        ON CONFLICT, by a trigger, or because they are generated.
        """
        operations = self.operations.get(at, set())
        if CmdType.CMD_UPDATE not in operations:
            return False
        table = self.plan.tables[at].table
        has_trigger = any(part.kind == EntryKind.TRIGGER for part in self._entries.parts(table))
        is_generated = any(table.columns[column].is_generated for column in columns)
        return has_trigger or is_generated or (self.has_upserts and CmdType.CMD_INSERT in operations)

    def _assigns(self, key: ForeignKeyRef) -> bool:
        columns = [(key.child, column) for column in key.detail.columns]
        return not self._assigned.isdisjoint(columns + [(key.parent, column) for column in key.detail.parent_columns])

    def _scanned(self, id: str) -> tuple[int, TableDef] | None:
        """Returns the position and the entry of a scanned table, or None for another relation. It adds a sequence to
        `sampled`.
        """
        entry = self._entry_of(id)
        if entry is not None and entry.kind == EntryKind.SEQUENCE:
            self.sampled[entry.name] = without_ddl(entry)
        return (self._table_index(entry), entry) if entry is not None and entry.kind == EntryKind.TABLE else None

    def add_scans(self, statement: Node, executions: Executions, clock_readings: int) -> None:
        """Adds the scans of each execution of the plan `statement`. If these are unknown or too many, it reads whole
        tables. `clock_readings` are those before the first execution.
        """
        nodes = list(tree.walk([statement["planTree"], statement["subplans"]]))
        constants = tree.constants(statement)
        # The list makes sure that every node is normalized, even after one has returned False.
        is_plain = executions is not None and False not in [self._normalize(node) for node in nodes]
        for values, execution in (executions or {}).items():
            if len(self.plan.scans) <= MAX_SCANS:
                tree.bind(constants, values)
                self._add_execution(statement, nodes, is_plain, execution)
        if executions is None or len(self.plan.scans) > MAX_SCANS:
            self._add_tables(statement, nodes, clock_readings)

    def _add_tables(self, statement: Node, nodes: list[Node], clock_readings: int) -> None:
        """Adds a scan of each whole table that these nodes of a plan read."""
        for node in [candidate for candidate in nodes if candidate.get("scanrelid", "0") != "0"]:
            if scanned := self._scanned(statement["rtable"][int(node["scanrelid"]) - 1].get("relid", "0")):
                self.add_table(scanned[0], clock_readings, bool(statement["rowMarks"]))

    def _add_execution(self, statement: Node, nodes: list[Node], is_plain: bool, execution: Execution) -> None:
        """Adds the scans of a plan whose constants are those of one execution.

        It `is_plain` if `_normalize` has kept all its orders and conditions. Only then can a LIMIT restrict a scan.
        """
        collector = ScanCollector(statement, self._names, len(self.plan.parameters), self._scanned)
        collector.collect()
        scans = collector.scans
        closed = [at for at, scan in enumerate(scans) if self.plan.tables[scan.table].table.name in self.closed]
        if any(scans[at].wait == WaitPolicy.SKIP_LOCKED or not key_filters(scans[at]) for at in closed):
            self._add_tables(statement, nodes, execution.clock_readings)
            return
        if is_plain and len(scans) == 1:
            self._limit(collector, statement["planTree"])
        # The first rows are not enough if the run updates or deletes rows of the table.
        for number, scan in enumerate(scans):
            if self.operations.get(scan.table, {CmdType.CMD_INSERT}) != {CmdType.CMD_INSERT}:
                collector.amend(number, first_by=None)
        self._skip_locked(collector, nodes if is_plain else [])
        for number, scan in enumerate(scans):
            equalities = [widened for equal in scan.equal if (widened := self._with_written(scans, equal))]
            collector.amend(number, equal=equalities, planning=execution.planning)
        if closed:
            self._widen_to_lookups(closed, scans)
        # A loop may repeat one lookup with many values. `finish` merges those of one kind.
        if len(scans) == 1 and _is_lookup(scans[0]) and not execution.planning:
            (scan,) = scans
            locking = (scan.writes, scan.row_mode, scan.has_row_mark, scan.is_key_share)
            kind = scan.table, *locking, *[equal.compared for equal in scan.equal]
            self._lookups.setdefault(kind, []).extend([(scan, execution.clock_readings)] if self._is_new(scans) else ())
        elif self._is_new(scans):
            self._append(scans, collector.covered, execution.clock_readings)

    def _widen_to_lookups(self, closed: list[int], scans: list[Scan]) -> None:
        """Leaves only the keys of the `closed` ones among a statement's scans, and notes these lookups."""
        lookups = []
        for number in closed:
            scan = scans[number] = replace(_with_only(scans[number], key_filters(scans[number])), first_by=None)
            table = self.plan.tables[scan.table].table
            values = {table.columns[equal.column].name: equal.constants for equal in scan.equal}
            lookups.append(Lookup(table.name, values))
        self.closed_lookups[_hash_of(scans)] = lookups

    def add_table(self, table: int, clock_readings: int, locks: bool = False) -> None:
        """Adds a scan of the whole table at this position in the plan. With `locks`, it locks the rows for update."""
        if self._is_new(scans := [_whole(table, locks or table in self.operations, locks)]):
            self._append(scans, set(), clock_readings)

    def finish(self) -> None:
        """Adds the lookups that were held back, merged if there are many of one kind."""
        for lookups in self._lookups.values():
            times = {clock_readings for _, clock_readings in lookups}
            if len(lookups) > (MAX_SEPARATE if len(times) == 1 else MAX_SEPARATE_IN_TIME):
                self._append([_merged([scan for scan, _ in lookups])], set(), min(times))
                continue
            for scan, clock_readings in lookups:
                self._append([scan], set(), clock_readings)

    def _is_new(self, scans: list[Scan]) -> bool:
        """Returns whether the hash of these scans was not `known`, and adds it."""
        count = len(self.known)
        self.known.add(_hash_of(scans))
        return len(self.known) > count

    def _append(self, scans: list[Scan], covered: set[int], clock_readings: int) -> None:
        """Adds one statement's scans to the plan and its rounds, and renumbers their references to each other.

        The `covered` scans join no round, because others find their rows.
        """
        plan = self.plan
        offset = len(self.plan.scans)
        for number, members in enumerate(rounds_of(replace(plan, scans=scans), covered)):
            plan.rounds.extend([[]] if number == len(plan.rounds) else [])
            plan.rounds[number] += [offset + member for member in members]
        plan.scans.extend([renumbered(scan, lambda source: offset + source) for scan in scans])
        self.readings_before += [clock_readings] * len(scans)

    def _normalize(self, node: Node) -> bool:
        """Rewrites a node in place to the form that scans.py knows: an index scan becomes a sequential one with the
        same conditions. Returns False if that loses an order or a condition.
        """
        kind = str(node[""])
        conditions = [*(node.get("qual") or ()), *(node.get("indexqualorig") or ())]
        if kind == "PARAM" and node["paramkind"] == ParamKind.PARAM_EXTERN:
            # This is a variable of the code, and no parameter of the client.
            node[""] = "VARIABLE"
            node["paramkind"] = ""
        if kind not in ("SEQSCAN", "INDEXSCAN"):
            return kind != "INDEXONLYSCAN"
        if kind == "INDEXSCAN":
            # The plan leaves out the condition of a partial index. A node that nothing can translate stands for it.
            conditions.append({"": "OPAQUE"})
        filters = [self._without_settings(condition) for condition in conditions]
        node[""] = "SEQSCAN"
        node["qual"] = filters
        node["indexqual"] = node["indexqualorig"] = None
        return kind == "SEQSCAN"

    def _without_settings(self, condition: Node) -> Node:
        """Wraps a condition that computes with times in an OPAQUE node, which cannot be translated.

        Code may have changed the time zone or the DateStyle, so the shards must not evaluate it.
        """
        nodes = list(tree.walk(condition))
        has_times = any(
            node.get(name) in _TIMES for node in nodes for name in ("vartype", "consttype", "funcresulttype")
        )
        computes = has_times and any(
            self._names.operator(node["opno"]) not in operators.COMPARISONS
            if node[""] == "OPEXPR"
            else node[""] == "COERCEVIAIO" or (node[""] == "FUNCEXPR" and node["args"])
            for node in nodes
        )
        return {"": "OPAQUE", "arg": condition} if computes else condition

    def _with_written(self, scans: list[Scan], equal: EqualityFilter) -> EqualityFilter | None:
        """Widens an equality from a join by the values of the rows that the run has written to its source table.

        Returns None if these rows are not known, so that the equality restricts nothing.
        """
        if equal.source is None or (table := scans[equal.source[0]].table) not in self.operations:
            return equal
        self.joins_written_rows = True
        if self.versions is None:
            return None
        return replace(
            equal, constants=list(dict.fromkeys(row[equal.source[1]] for row in self.versions.get(table, ())))
        )

    def _limit(self, collector: ScanCollector, top: Node) -> None:
        """Restricts a plan's only scan to the first rows that its LIMIT needs.

        These are enough only if the shards apply the whole condition before they count.
        """
        (scan,) = collector.scans
        node = top["lefttree"] if top[""] == "LIMIT" else None
        while node and node[""] in ("SORT", "LOCKROWS"):
            node = node["lefttree"]
        if (
            not node
            or node[""] != "SEQSCAN"
            or scan.wait == WaitPolicy.SKIP_LOCKED
            or not (top_n := collector.top_n(top))
        ):
            return
        fixed = {equal.compared for equal in scan.equal}
        # The choice of an index depends on which expressions are fixed, so None stands in for their values.
        row_filter = RowFilter(
            [([compared], [(None,)]) for compared in fixed], scan.conjuncts, order=top_n.order, limit=1
        )
        index = best_index(self.plan.tables[scan.table], row_filter)
        # A search of an index counts its entries, so the fixed expressions must be exactly its leading keys.
        is_prefix = index is None or fixed == {key.compared for key in indexes.detail_of(index).keys[: len(fixed)]}
        are_single = all(len(equal.constants) == 1 and equal.computed is None for equal in scan.equal)
        if is_prefix and are_single and len(conjuncts(node["qual"])) == len(fixed):
            _take_first(collector, top_n)

    def _skip_locked(self, collector: ScanCollector, nodes: list[Node]) -> None:
        """Decides for each scan with SKIP LOCKED whether it may skip rows, and how many rows it needs.

        A statement that also reads other rows of the table has to wait for them anyway, and so skips none.
        """
        for number, scan in enumerate(collector.scans):
            if scan.wait != WaitPolicy.SKIP_LOCKED:
                continue
            stored = self.plan.tables[scan.table]
            covered = set(collector.covered)
            try:
                if stored.table.has_hidden_key:
                    raise NotSupported("equal rows cannot be told apart")
                collector.cover(number, unique_keys(stored))
            except NotSupported:  # the scan waits instead, and what `cover` has marked so far is undone
                collector.covered = covered
                collector.amend(number, wait=WaitPolicy.WAIT)
                # Upgrading a shared lock would deadlock with the next client that takes work from this table.
                for at, other in enumerate(collector.scans):
                    if other.table == scan.table and scan.writes:
                        collector.amend(at, writes=True)
        if not self.offers_all_rows and (top_n := collector.top_n_skip_locked(nodes)):
            _take_first(collector, top_n)


def writes_in(statement: Node) -> list[tuple[str, Node]]:
    """Returns the MODIFYTABLE nodes of a plan, each with the id of its relation."""
    tops = [statement["planTree"], *(statement["subplans"] or ())]
    nodes = [node for node in tops if node and node[""] == "MODIFYTABLE"]
    return [(statement["rtable"][int(node["nominalRelation"]) - 1]["relid"], node) for node in nodes]


def assigned_columns(table: TableDef, write: Node) -> set[int]:
    """Returns the positions of the columns that a MODIFYTABLE node may update.

    It goes through the entry's columns, because code that changes the schema may have columns which the entry lacks.
    """
    if write["operation"] == CmdType.CMD_MERGE:
        return set(table.visible)
    numbers = {number for listed in write["updateColnosLists"] or () for number in tree.numbers(listed)}
    return {column for number, column in enumerate(table.visible, 1) if number in numbers}


def is_read_whole(table: int, known: set[bytes]) -> bool:
    """Returns whether the `known` hashes have a scan that `add_table` has made for the table at this position."""
    ways = (False, False), (True, False), (True, True)
    return any(_hash_of([_whole(table, writes, locks)]) in known for writes, locks in ways)


def _whole(table: int, writes: bool, locks: bool) -> Scan:
    return Scan(table, writes=writes, has_row_mark=locks)


def _hash_of(scans: list[Scan]) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(scans), digest_size=16).digest()


def _take_first(collector: ScanCollector, top_n: TopN) -> None:
    """Restricts a scan to its first rows, if LIMIT and OFFSET are small constants and the order has all sort keys."""
    if top_n.is_full_order and not top_n.limit.values:
        wanted, offset = (bound or 0 for bound in ComputeValues(top_n.limit, []).run())
        if 0 < wanted <= wanted + offset <= MAX_FIRST_ROWS:
            collector.amend(top_n.scan, first_by=top_n.order, first_count=wanted + offset)


def _is_lookup(scan: Scan) -> bool:
    """Returns whether the scan has equalities with constants only, and no LIMIT, NOWAIT or SKIP LOCKED."""
    are_constant = all(equal.computed is None and equal.source is None for equal in scan.equal)
    return bool(scan.equal) and are_constant and scan.first_by is None and scan.wait == WaitPolicy.WAIT


def key_filters(scan: Scan) -> list[EqualityFilter]:
    """Returns the scan's equalities between a column and constant integers, texts or UUIDs, one for each column."""
    by_column = {
        equal.column: equal
        for equal in scan.equal
        if equal.column >= 0 and types.family(equal.type) in (BIGINT, TEXT, UUID) and not equal.folding
        if equal.computed is None and equal.source is None and equal.array < 0
        if equal.constants and all(type(value) in (int, str) for value in equal.constants)
    }
    return list(by_column.values())


def _merged(scans: list[Scan]) -> Scan:
    """Returns one scan that finds the rows of all these lookups, which compare the same expressions."""
    equal = [
        replace(equalities[0], constants=[value for equality in equalities for value in equality.constants])
        for equalities in zip(*[scan.equal for scan in scans], strict=True)
    ]
    return _with_only(scans[0], equal)


def _with_only(scan: Scan, equal: list[EqualityFilter]) -> Scan:
    """Returns the scan with these equalities in place of its filter."""
    return replace(scan, equal=equal, conjuncts=[], ranges=[], has_like=False, patterns=[], is_complete=False)
