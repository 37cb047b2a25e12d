"""Plans how the event loop evaluates a gathered statement itself, without PostgreSQL.

The result is an *inline plan*: SQLite's SQL over the gathered rows or the parameters. searches.py and writes.py run it.
It uses the translation of pushdown, so it knows no further operator or function. Each `plan_…` raises Untranslatable
unless the statement has its shape.
See docs/architecture/sql.md#inline-plans.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from nodes.sql import tree
from nodes.sql.gather import indexes
from nodes.sql.gather.planner import certain_draws, sequence_in
from nodes.sql.inline.evaluation import scratch_table
from nodes.sql.plans.gathered import GatherPlan, IndexedTable, InsertedKeys
from nodes.sql.plans.inline import MAX_INSERTED_ROWS, InlineChange, InlineInsert, InlineSelect, InlineUpdate
from nodes.sql.plans.pushdown import CLOCKS
from nodes.sql.pushdown import planner as pushdown
from nodes.sql.pushdown.expressions import OidResolver, Scope, TypedExpr, Untranslatable, joined, shard_sql
from nodes.sql.schema import BIGINT, CATALOG_TABLE, ConstraintTiming, TableDef
from nodes.sql.tree import JoinType, Node, OnConflictAction, RTEKind
from nodes.sql.values import types

MAX_TABLES = 12
MAX_CHARACTERS = 10_000  # SQLite cannot be interrupted while it prepares a text
MAX_KEY_VALUES = 1_000  # of `InsertedKeys`; SQLite limits the columns of a result

_JOIN_TYPES = {JoinType.JOIN_INNER: "JOIN", JoinType.JOIN_LEFT: "LEFT JOIN"}
_ROW_CHANGING_CLAUSES = ("groupClause", "havingQual", "distinctClause", "sortClause", "limitCount", "limitOffset")
_ELEMENT_TYPES = types.NATIVE_ARRAYS | types.NORMALIZED_ARRAYS


class IndexedColumns(NamedTuple):
    """Holds the positions of the columns that a table's indexes depend on.

    For a `sized` column, an index refuses only a value that is too long, which the event loop can test. For an `opaque`
    one, only PostgreSQL can validate a value, or compute its index entry.
    """

    sized: set[int]
    opaque: set[int]


class InlinePlanner:
    """Makes the inline plan of one statement, from its typed tree `query` and its gathered `plan`.

    `entry_of` is as in `GatherPlanner`.
    """

    def __init__(
        self, query: Node, plan: GatherPlan, entry_of: Callable[[str], TableDef | None], names: OidResolver
    ) -> None:
        self.draws_per_row = plan.draws_per_row  # `plan_insert` may find them
        self._query = query
        self._plan = plan
        self._entry_of = entry_of
        self._names = names
        self._draws: list[int] = []  # see `InlineInsert`
        self._arrays: list[int] = []  # see `InlineInsert`

    def _position(self, id: str, entries: list[TableDef]) -> int:
        """Returns the position among `entries` of the object with this id in the embedded database. Raises
        Untranslatable.
        """
        entry = self._entry_of(id)
        ids = [candidate.id for candidate in entries]
        if entry is None or entry.id not in ids:
            raise Untranslatable
        return ids.index(entry.id)

    # -- SELECT

    def plan_select(self) -> InlineSelect:
        """Plans a SELECT over inner and left joins of tables."""
        query = self._query
        plan = self._plan
        if not pushdown.is_plain(query) or plan.skip_locked_scans or plan.sequences:
            raise Untranslatable
        if any(stored.table.id == CATALOG_TABLE for stored in plan.tables):  # its rows are on no user shard
            raise Untranslatable
        scope = Scope(self._names, None, len(plan.parameters), source="")
        scope.takes_any_list = True
        tables = self._add_tables(scope)
        sources = ", ".join([_from_item(scope, item, tables) for item in query["jointree"]["fromlist"]])
        condition = pushdown.where(scope, query["jointree"]["quals"])[0]
        select = pushdown.Select(scope, query)
        if not select.is_grouped:  # ties come in the order of the keys, in which PostgreSQL would get the rows
            select.order += [(f"r{number}.rowid", "") for number in tables]
        sql = f"{select.select_list()} FROM {sources}{condition}{select.groups()}{select.sorts()}"
        # A negative LIMIT or OFFSET becomes NULL, which SQLite refuses. PostgreSQL then runs the statement, and reports
        # its own error.
        limit, offset = (
            f"nullif(max({scope.translate(node).sql}, -1), -1)" if node else default
            for node, default in ((query["limitCount"], "-1"), (query["limitOffset"], "0"))
        )
        # SQLite does not evaluate the OFFSET after LIMIT 0. So the LIMIT includes it, to become NULL along with it.
        sql += f" LIMIT {limit} + 0 * {offset} OFFSET {offset}"
        return InlineSelect(shard_sql(_short(sql)), shard_sql(_short(self._folded(scope))))

    def _add_tables(self, scope: Scope) -> dict[str, str]:
        """Makes the columns of the query's tables known to the scope, as `r1.c0` and so on.

        Returns the scratch table (evaluation.py) of each range table entry, by its number.
        """
        scratch_tables = {}
        tables = [stored.table for stored in self._plan.tables]
        for number, source in enumerate(self._query["rtable"] or (), 1):
            if source["rtekind"] in (RTEKind.RTE_JOIN, RTEKind.RTE_GROUP):
                continue
            if source["rtekind"] != RTEKind.RTE_RELATION or source["tablesample"]:
                raise Untranslatable
            table_position = self._position(source["relid"], tables)
            scratch_tables[str(number)] = scratch_table(table_position, tables[table_position])
            scope.joined[str(number)] = [
                TypedExpr(tables[table_position].columns[column].type, f"r{number}.c{column}", uses_row=True)
                for column in tables[table_position].visible
            ]
            scope.joined_keys[str(number)] = [f"r{number}.c{column}" for column in tables[table_position].primary_key]
        if not 0 < len(scratch_tables) <= MAX_TABLES:
            raise Untranslatable
        return scratch_tables

    # -- writes

    def _write_scope(self, indexed: IndexedColumns) -> tuple[IndexedTable, Scope, set[int]]:
        """Returns the written table, the scope of its expressions, and the positions of all its opaque columns (see
        `IndexedColumns`). Raises Untranslatable.
        """
        query = self._query
        plan = self._plan
        stored = plan.tables[plan.written[0]]
        table = stored.table
        scope = Scope(self._names, stored.table, len(plan.parameters))
        if not pushdown.is_plain({**query, "onConflict": None}) or any(index.job_id for index in stored.indexes):
            raise Untranslatable
        scope.takes_any_parameter = True
        scope.takes_any_list = True
        opaque = indexed.opaque | {
            column for column in indexed.sized if table.columns[column].type not in types.NATIVE.values()
        }
        opaque |= {
            column for index in stored.indexes if not _is_plain(index) for column in indexes.detail_of(index).columns
        }
        return stored, scope, opaque

    def plan_insert(self, table: TableDef, indexed: IndexedColumns) -> InlineInsert:
        """Plans an INSERT of VALUES or of `SELECT * FROM unnest(…)` of parameters.

        It may have an ON CONFLICT DO NOTHING without a target. `table` includes its checks.
        """
        query = self._query
        (stored, scope, opaque) = self._write_scope(indexed)
        conflict = query["onConflict"]
        sources = query["rtable"][1:]
        if conflict and (
            conflict["action"] != OnConflictAction.ONCONFLICT_NOTHING
            or conflict["arbiterElems"]
            or conflict["constraint"] != tree.INVALID_OID
        ):
            raise Untranslatable
        if opaque or not all(map(_is_plain, stored.indexes)) or len(sources) > 1:
            raise Untranslatable
        is_values = not sources or sources[0]["rtekind"] == RTEKind.RTE_VALUES
        if not is_values:
            value_lists = [self._unnested(sources[0])]
        else:
            value_lists = sources[0]["values_lists"] if sources else [[]]  # a single row has its values in the targets
        if len(value_lists) > MAX_INSERTED_ROWS:
            raise Untranslatable
        outputs = ["*", *(scope.translate(target["expr"]).sql for target in query["returningList"] or ())]
        translate = scope.translate if is_values else partial(scope.element_of, source=self._element)
        rows = ", ".join([self._row(scope, table, values, translate) for values in value_lists])
        # The query must take exactly as many values from each sequence as the gateway will have drawn for it.
        counts = [count for _, count in self._plan.sequences]
        if not is_values:  # the plan does not know the number of rows, and the query has one
            ids = certain_draws([target["expr"] for target in query["targetList"]], self._names)
            drawn = [self._position(id, [sequence for sequence, _ in self._plan.sequences]) for id in ids]
            counts = [drawn.count(number) for number in range(len(counts))]
        if Counter(self._draws) != dict(enumerate(counts)):
            raise Untranslatable  # a call of nextval may depend on a condition
        # The query leaves out each row that violates NOT NULL or a CHECK. The run notices that, and turns to
        # PostgreSQL.
        required = [
            position for position in table.visible if table.columns[position].not_null or position in table.primary_key
        ]
        rules = [f"{table.columns[position].sql} IS NOT NULL" for position in required]
        rules += [f"({check.expression}) IS NOT 0" for check in table.checks]
        sql = f"WITH added ({', '.join([column.sql for column in table.columns])}) AS MATERIALIZED (VALUES {rows})"
        sql += f" SELECT {', '.join(outputs)} FROM added WHERE {joined('AND', rules or ['1'])}"
        insert = InlineInsert(
            shard_sql(_short(sql)), len(value_lists), self._draws, sorted(indexed.sized), self._arrays
        )
        if not is_values:
            self.draws_per_row = counts
        return insert

    def plan_inserted_keys(self) -> InsertedKeys:
        """Plans how to compute the unique keys of an INSERT of VALUES with ON CONFLICT, which PostgreSQL evaluates."""
        query = self._query
        conflict = query["onConflict"]
        if not conflict or not pushdown.is_plain({**query, "onConflict": None}) or query["jointree"]["quals"]:
            raise Untranslatable
        sources = [query["rtable"][int(item["rtindex"]) - 1] for item in query["jointree"]["fromlist"] or ()]
        if any(source["rtekind"] != RTEKind.RTE_VALUES for source in sources):
            raise Untranslatable
        target = query["rtable"][int(query["resultRelation"]) - 1]
        at = self._position(target["relid"], [stored.table for stored in self._plan.tables])
        stored = self._plan.tables[at]
        table = stored.table
        unique = {
            position: indexes.detail_of(index)
            for position, index in enumerate(stored.indexes)
            if indexes.detail_of(index).is_unique and _is_plain(index)
        }
        indexed = {key.column for index in unique.values() for key in index.keys}
        columns = sorted(indexed.union(() if table.has_hidden_key else table.primary_key))
        value_lists = sources[0]["values_lists"] if sources else [[]]
        if len(columns) * len(value_lists) > MAX_KEY_VALUES:
            raise Untranslatable
        known = [self._known_values(table, columns, values) for values in value_lists]
        # The other keys take a round after the run. That pays only if conflicts are likely.
        is_complete = all(len(row) == len(columns) for row in known)
        if not any(known) or (not is_complete and conflict["action"] == OnConflictAction.ONCONFLICT_NOTHING):
            raise Untranslatable
        sql = ", ".join([row.get(column, "NULL") for row in known for column in columns])
        return InsertedKeys(at, columns, list(unique), shard_sql(_short(sql)))

    def _known_values(self, table: TableDef, columns: list[int], values: list[Node]) -> dict[int, str]:
        """Returns the SQL for those `columns` of a new row that the engine can compute. `values` are as in `_row`."""
        scope = Scope(self._names, None, len(self._plan.parameters))
        scope.override = lambda node: scope.translate(values[int(node["varattno"]) - 1]) if node[""] == "VAR" else None
        known = {}
        for target in self._query["targetList"] or ():
            column = table.visible[int(target["resno"]) - 1]
            if column in columns and table.columns[column].type in types.NATIVE.values():
                with suppress(Untranslatable):
                    known[column] = scope.translate(target["expr"]).sql
        return known

    def _unnested(self, source: Node) -> list[Node]:
        """Returns the arrays of a subquery that does nothing but unnest them."""
        query = source["subquery"] if source["rtekind"] == RTEKind.RTE_SUBQUERY else None
        if query is None or not pushdown.is_plain(query) or any(query[name] for name in _ROW_CHANGING_CLAUSES):
            raise Untranslatable
        source_kinds = [entry["rtekind"] for entry in query["rtable"] or ()]
        if source_kinds != [RTEKind.RTE_FUNCTION] or query["jointree"]["quals"]:
            raise Untranslatable
        calls = [function["funcexpr"] for function in query["rtable"][0]["functions"]]
        columns = [(target["expr"][""], target["expr"].get("varattno")) for target in query["targetList"] or ()]
        if columns != [("VAR", str(position + 1)) for position in range(len(calls))]:
            raise Untranslatable
        if any(call[""] != "FUNCEXPR" or self._names.function(call["funcid"]) != "unnest" for call in calls):
            raise Untranslatable
        return [call["args"][0] for call in calls]

    def _element(self, array: Node) -> TypedExpr:
        """Translates one element of an unnested array, which must be a parameter.

        The element takes the place of its parameter, so the statement must not use that elsewhere.
        """
        type = _ELEMENT_TYPES.get(int(array["paramtype"])) if array[""] == "PARAM" else None
        if type is None or sum(node.get("paramid") == array["paramid"] for node in tree.walk(self._query)) > 1:
            raise Untranslatable
        self._arrays.append(int(array["paramid"]) - 1)
        return TypedExpr(type, f"?{array['paramid']}")

    def _row(self, scope: Scope, table: TableDef, values: list[Node], translate: Callable[[Node], TypedExpr]) -> str:
        """Returns the SQL of one complete new row. `translate` is for the `values` of its source."""
        before = len(self._draws)
        scope.override = lambda node: (
            translate(values[int(node["varattno"]) - 1]) if node[""] == "VAR" else self._draw(node)
        )
        targets = pushdown.targets_of(scope, self._query, table)
        if len(set(self._draws[before:])) < len(self._draws[before:]):
            raise Untranslatable  # only PostgreSQL knows which column draws first
        # The plus sign keeps the engine from converting a column to the type of a cast.
        columns = [
            f"+{targets[position].sql}" if position in targets else "NULL" for position in range(len(table.columns))
        ]
        return f"({', '.join(columns)})"

    def _draw(self, node: Node) -> TypedExpr | None:
        """Translates the next value of a sequence as one more parameter. Returns None for other nodes."""
        if not (id := sequence_in(node, self._names)):
            return None
        self._draws.append(self._position(id, [sequence for sequence, _ in self._plan.sequences]))
        type = types.NATIVE[int(node["typeId"])] if "typeId" in node else BIGINT
        number = len(self._plan.parameters) + CLOCKS + len(self._draws)
        return TypedExpr(type, f"pg_int{types.BITS[type] // 8}(?{number})", may_fail=True)

    def plan_update(self, indexed: IndexedColumns) -> InlineUpdate:
        """Plans an UPDATE of one row by its key, which returns nothing."""
        query = self._query
        plan = self._plan
        (stored, scope, opaque) = self._write_scope(indexed)
        if len(query["rtable"]) > 1 or query["returningList"]:
            raise Untranslatable
        table = stored.table
        pool = pushdown.ConstantPool(scope.parameters)
        condition, equalities = pushdown.where(scope, query["jointree"]["quals"])
        changes = pushdown.targets_of(scope, query, table)
        opaque |= self._referenced_columns()
        if any(len(equalities.get(position, ())) != 1 or position in changes for position in table.primary_key):
            raise Untranslatable
        if any(table.columns[position].type in types.FLOATS for position in opaque & changes.keys()):
            raise Untranslatable  # the engine does not notice that 0 becomes -0
        tracked = {
            position
            for reference in plan.references
            if reference.child == plan.written[0]
            for position in reference.detail.columns
        }
        tracked |= indexed.sized
        columns = ", ".join(
            [column.sql if position in tracked else "NULL" for position, column in enumerate(table.columns)]
        )
        assignments = ", ".join([f"{table.columns[position].sql} = {item.sql}" for position, item in changes.items()])
        # Django's `save()` sets every column, and most of them to the values that they have. So an UPDATE that sets all
        # columns probably changes no indexed one.
        sets_all_columns = len(changes) + len(table.primary_key) == len(table.visible)
        return InlineUpdate(
            route=pushdown.route(table, equalities, pool, writes=True, changed=list(changes)),
            constants=pool.constants,
            condition=shard_sql(_short(condition)),
            update=shard_sql(_short(f"UPDATE {table.physical} SET {assignments}")),
            folded=shard_sql(_short(self._folded(scope))),
            tracked=columns,
            opaque_changes=shard_sql(_any_change(table, changes, opaque)),
            indexed_changes=shard_sql(_any_change(table, changes, opaque | tracked)),
            indexes=[position for position, index in enumerate(stored.indexes) if _is_plain(index)],
            sized=sorted(indexed.sized),
            tries_one_round=sets_all_columns or changes.keys().isdisjoint(opaque | tracked),
        )

    def plan_change(self, indexed: IndexedColumns, is_delete: bool) -> InlineChange:
        """Plans an UPDATE or a DELETE of one table, if it changes no key, and no action of a foreign key follows."""
        query = self._query
        plan = self._plan
        stored, scope, opaque = self._write_scope(indexed)
        table = stored.table
        changes = pushdown.targets_of(scope, query, table)
        plain = [position for position, index in enumerate(stored.indexes) if _is_plain(index)]
        if len(query["rtable"]) > 1 or changes.keys() & (opaque | self._referenced_columns() | set(table.primary_key)):
            raise Untranslatable
        has_actions = any(key.detail.has_action and key.parent == plan.written[0] for key in plan.references)
        if is_delete and (has_actions or len(plain) < len(stored.indexes)):
            raise Untranslatable
        names = [column.sql for column in table.columns]
        renamed = ", ".join([f"c{position} AS {name}" for position, name in enumerate(names)])
        source = f"(SELECT {renamed} FROM {scratch_table(plan.written[0], table)})"
        new_row = (
            []
            if is_delete
            else [changes[position].sql if position in changes else name for position, name in enumerate(names)]
        )
        condition = pushdown.where(scope, query["jointree"]["quals"])[0]
        search = shard_sql(_short(f"SELECT {', '.join(names + new_row)} FROM {source}{condition}"))
        returning = None
        if outputs := [scope.translate(target["expr"]).sql for target in query["returningList"] or ()]:
            returning = InlineSelect(shard_sql(_short(f"SELECT {', '.join(outputs)} FROM {source}")), shard_sql(""))
        folded = shard_sql(_short(self._folded(scope)))
        return InlineChange(InlineSelect(search, folded), is_delete, returning, plain, sorted(indexed.sized))

    def _referenced_columns(self) -> set[int]:
        """Returns the positions of the written table's columns to which foreign keys refer."""
        plan = self._plan
        return {
            position
            for key in plan.references
            if key.parent == plan.written[0]
            for position in key.detail.parent_columns
        }

    def _folded(self, scope: Scope) -> str:
        """Returns the SQL of the calls that depend on no row and may fail, such as `1 / $1`. PostgreSQL evaluates them
        even if it finds no row (`evaluation.check_folded`).
        """
        parts = ("targetList", "jointree", "havingQual", "rtable", "returningList")
        nodes = tree.walk([self._query[part] for part in parts])
        calls = [node for node in nodes if node[""] in ("FUNCEXPR", "OPEXPR")]
        items = [scope.translate(call) for call in calls if _is_folded(call, self._names)]
        return ", ".join([item.sql for item in items if item.may_fail])


def _is_folded(call: Node, names: OidResolver) -> bool:
    """Returns whether a call depends on no row, so that PostgreSQL's planner evaluates it.

    An ESCAPE clause does not count, because it is translated only together with its LIKE.
    """
    is_escape = call[""] == "FUNCEXPR" and names.function(call["funcid"]) == "like_escape"
    return not is_escape and all(part[""] not in ("VAR", "AGGREF", "CASETESTEXPR") for part in tree.walk(call))


def _from_item(scope: Scope, node: Node, tables: dict[str, str]) -> str:
    """Translates one item of FROM: a table, or a join whose right side is a table."""
    if node[""] == "RANGETBLREF":
        return f"{tables[node['rtindex']]} AS r{node['rtindex']}"
    if node["jointype"] not in _JOIN_TYPES or node["rarg"][""] != "RANGETBLREF":
        raise Untranslatable
    left, right = (_from_item(scope, node[side], tables) for side in ("larg", "rarg"))
    condition = scope.translate(node["quals"]).sql if node["quals"] else "1"
    return f"{left} {_JOIN_TYPES[node['jointype']]} {right} ON {condition}"


def _is_plain(index: TableDef) -> bool:
    """Returns whether the event loop can maintain this index: it is not partial or deferrable, and its keys are plain
    columns that are stored without loss.
    """
    detail = indexes.detail_of(index)
    has_columns = all(key.column >= 0 for key in detail.keys)
    return has_columns and detail.is_lossless and not detail.condition and detail.timing == ConstraintTiming.IMMEDIATE


def _any_change(table: TableDef, changes: dict[int, TypedExpr], columns: set[int]) -> str:
    """Returns the condition that one of these columns gets another value, or "" if none is set."""
    tests = [
        f"{table.columns[position].sql} IS NOT {item.sql}" for position, item in changes.items() if position in columns
    ]
    return joined("OR", tests) if tests else ""


def _short(sql: str) -> str:
    """Returns the SQL, or raises Untranslatable if it is too long for the event loop."""
    if len(sql) > MAX_CHARACTERS:
        raise Untranslatable
    return sql
