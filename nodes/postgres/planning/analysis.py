"""Has PostgreSQL analyse a text, and makes its plan from the typed trees that PostgreSQL prints.

Start at `_analyse`. A query gets one of three kinds of plan (docs/architecture/sql.md):

- With *pushdown*, the shards run it themselves.
- If it is *gathered*, the shards send the rows that it needs, and PostgreSQL runs it on these. PostgreSQL's generic
  plan tells which rows. It may also get an *inline plan*, by which the gateway evaluates it without PostgreSQL.
- If it may run a function or a trigger of a user, its runs find its rows (routines/code.py).

The *typed tree* is the parse tree after PostgreSQL has resolved names and types. A tree consists of dictionaries
(nodes/sql/tree.py). `node[""]` is the type of a node, and the other keys are PostgreSQL's own field names.
nodes/sql/plans/ explains the fields that this module sets.

This module also refuses statements that depend on where and how PostgreSQL stores rows, because the rows are there only
briefly. It finds these in the typed tree, which includes views and defaults. setup/ takes care of the functions about
the server.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.graphs import closure
from nodes.postgres.catalog.bodies import adapted_block
from nodes.postgres.catalog.broken import naming_broken
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.oids import type_id
from nodes.postgres.catalog.rewriting import (
    date_parameters,
    mentions_keywords,
    time_literals,
    with_calls,
    with_type_names,
)
from nodes.postgres.client.connection import FIRST_USER_ID, Result
from nodes.postgres.client.prepared import commands_of
from nodes.postgres.loader import set_clock_sql, time_settings_sql
from nodes.postgres.planning import permission_checks, records
from nodes.postgres.planning.calls import calls_in, may_be_overloaded
from nodes.postgres.planning.creation import read_creation, refuse_other_sessions, with_temp_schema
from nodes.postgres.planning.expressions import EmbeddedExpressions
from nodes.postgres.planning.filtering import filters_by_calls
from nodes.postgres.planning.generic_plans import may_be_generic
from nodes.postgres.planning.money import refuse_foreign_money
from nodes.postgres.planning.session_use import ignores_session
from nodes.postgres.planning.time_input import time_input_of
from nodes.postgres.session import effects
from nodes.postgres.session.context import enter_sql, set_role_sql
from nodes.sql import routines, text, tree
from nodes.sql.access import write_refusal
from nodes.sql.catalog import Catalog
from nodes.sql.database_prefixes import without_database
from nodes.sql.gather.planner import GatherPlanner, certain_draws, finds_all_rows_by_filter, uses_index, without_ddl
from nodes.sql.gather.scans import scans_of_write
from nodes.sql.gather.token_conditions import needs_search
from nodes.sql.index_advice import wanted_indexes
from nodes.sql.inline.planner import IndexedColumns, InlinePlanner
from nodes.sql.normalize import generic_text, normalized
from nodes.sql.outline import outline
from nodes.sql.plans.gathered import ForeignKeyRef, GatherPlan, IndexedTable
from nodes.sql.plans.kinds import (
    ConstraintsPlan,
    DdlStatementPlan,
    EntryVersions,
    ExplainPlan,
    MaintenancePlan,
    Plan,
    PlanKind,
    QueryPlan,
    StatementPlan,
)
from nodes.sql.plans.pushdown import InsertPlan, SearchPlan
from nodes.sql.prepare import PlanKey
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.pushdown.expressions import Scope, Untranslatable
from nodes.sql.pushdown.planner import KINDS, is_checked_by_postgres, may_exceed_page, plan_pushdown
from nodes.sql.schema import (
    BYTEA,
    CATALOG_TABLE,
    INT,
    EntryKind,
    ForeignKeyDef,
    IndexDef,
    MaterializedViewDef,
    TableDef,
)
from nodes.sql.text import ParameterStyle, TextKind
from nodes.sql.tree import CmdType, Node, ParamKind, RTEKind
from nodes.sql.values.types import is_built_in
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.lexer import tokenize
from txstore.protocol.moved_rows import CLEAR_ROWS, MOVE_ROWS, SET_SEQUENCES
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import DEFAULT_TIMES, FIRST_TYPE_ID, Column
from txstore.protocol.undo import JUDGE_UNDO, UNDO_ROWS
from txstore.protocol.versions import RESTORE_ROWS

# A typed tree may have this size, and this much more for each character of the statement.
TREE_BYTES = 8 << 20
TREE_GROWTH = 500

# These kinds of plan nodes are switched off, so that the plan shows every condition at a plain scan. Its choice of
# indexes would be useless, because the embedded database's indexes are not those of the shards.
_SWITCHES = ("indexscan", "indexonlyscan", "bitmapscan", "tidscan", "mergejoin", "memoize", "incremental_sort")
_PLAIN_PLAN = "".join(f"SET LOCAL enable_{name} = off; " for name in _SWITCHES)
# This takes the statements that enter the context, further settings, and the kind of tree to print.
_PRINTING = "BEGIN; {}; SET LOCAL client_min_messages = log; {}SET LOCAL debug_print_{} = on"
# These fields may have the id of a collation, or of a part of an extension.
_AUXILIARY_FIELDS = ("funcid", "opno", "consttype", "paramtype", "resulttype", "collOid")
# These statements have the name of a table after their prefix. Each has its kind, and the types of its parameters.
_SAVED_ROWS_KINDS = {
    RESTORE_ROWS: (PlanKind.RESTORE, [BYTEA]),
    JUDGE_UNDO: (PlanKind.JUDGE_UNDO, [BYTEA]),
    UNDO_ROWS: (PlanKind.UNDO, [BYTEA]),
    MOVE_ROWS: (PlanKind.MOVE_ROWS, [BYTEA, BYTEA]),
    CLEAR_ROWS: (PlanKind.CLEAR_ROWS, [INT]),
}
_CODE_KINDS = {"DOSTMT": PlanKind.BLOCK, "CALLSTMT": PlanKind.CALL}
# DO and CALL keep their texts in a form that tree.py cannot parse. `describe` cuts that part out with this pattern.
_RAW_NODES = re.compile(
    r"\A(\(\{QUERY[^{]*\{(?:DO|CALL)STMT)\s.*?(?<!\\)[)}](\}\s:resultRelation\s|\s:funcexpr\s)", re.S
)
_PG_CLASS = 1259  # the id of this catalog
_ESTIMATES = re.compile("reltuples|relpages", re.I)
_TABLEOID = re.compile("tableoid", re.I)
_EXPLAIN = "EXPLAIN (GENERIC_PLAN, COSTS OFF) "
_WITH_DATES: tuple[str, ...] = ("DATE", "TIMESTAMP", "TSRANGE", "TSMULTIRANGE", "TSTZ")  # prefixes of the types' names
# Lists the columns of each index, and whether it may refuse a value for another reason than its length.
_INDEXED = """SELECT txstore_indexed(i), NOT indimmediate OR indexprs IS NOT NULL OR indpred IS NOT NULL
    OR amname NOT IN ('btree', 'hash') AND txstore_index_validates(i)
FROM pg_index AS i JOIN pg_class AS c ON c.oid = indexrelid JOIN pg_am AS a ON a.oid = relam WHERE indrelid = {}
    AND relname <> ALL(ARRAY[{}]::name[])"""


class TypedStatement(NamedTuple):
    """Holds a query or a write that PostgreSQL has analysed, but not yet planned.

    `sql` is the client's text, and `stmt` the one that PostgreSQL gets. The statement may refer to the `referenced`
    entries. `plan` has little more than its types, and `query` is its typed tree.
    """

    sql: str
    stmt: text.StatementText
    identifiers: set[str]
    referenced: list[TableDef]
    plan: QueryPlan
    query: Node
    runs_code: bool
    in_pages: bool


def analyse(
    database: EmbeddedDatabase,
    key: PlanKey,
    now_us: int = 0,
    planner: Callable[[TypedStatement], QueryPlan] | None = None,
) -> Plan:
    """Returns the plan of a statement for the embedded database's catalog. Raises PostgreSQL's error, or NotSupported.

    `key` has the text, the style of its parameters, whether it must run in pages, its time settings and its context.
    `now_us` is the time that the literal 'now' stands for. A `planner` takes the place of `plan_typed`.
    """
    sql, style, in_pages, database.names.times, database.context = key
    try:
        if style == ParameterStyle.SAVED_ROWS:
            return _denied_if_closed(database, _in_database(database, _plan_restore(database, sql)))
        stmt = text.read(sql, ParameterStyle(style))
        plan = _in_database(database, _analyse(database, sql, stmt, in_pages, now_us, planner))
        plan = replace(plan, generic_text=generic_text(sql if style == ParameterStyle.NUMBERED else stmt.sql))
        if not isinstance(plan, QueryPlan):
            return plan
        return _explained(database, plan, sql) if stmt.is_explained else _denied_if_closed(database, plan)
    except RecursionError:
        raise TooLarge("this statement is nested too deeply: write it with fewer levels", sqlstate="54001") from None
    finally:
        database.names.times = DEFAULT_TIMES


def _analyse(
    database: EmbeddedDatabase,
    sql: str,
    stmt: text.StatementText,
    in_pages: bool,
    now_us: int,
    planner: Callable[[TypedStatement], QueryPlan] | None = None,
) -> QueryPlan | DdlStatementPlan | ConstraintsPlan:
    """Plans the client's text `sql`, which was read as `stmt`. For an EXPLAIN, it plans the explained statement."""
    stmt = without_database(stmt, database.entries.database.short_name)
    stmt = with_temp_schema(with_type_names(database.entries, stmt), database.context)
    # DDL is planned when it runs. Only the query of a CREATE TABLE AS may have parameters, whose types the client
    # needs.
    if stmt.kind == TextKind.DDL and (creation := read_creation(stmt)).parameter_count:
        source = _analyse(database, creation.query, text.read(creation.query, ParameterStyle.NUMBERED), False, now_us)
        return DdlStatementPlan(
            text=normalized(sql),
            parameters=source.parameters,
            times=source.times,
            type_ids=source.type_ids,
            is_reusable=False,
        )
    if stmt.kind == TextKind.LOCK_TABLE:
        return _plan_lock(database, stmt.sql)
    if stmt.kind == TextKind.DDL:
        return DdlStatementPlan(text=normalized(sql))
    if stmt.kind == TextKind.CONSTRAINTS:
        names, defers = _constraints(database, stmt)
        is_reusable = stmt.name_list == ("",)  # this means ALL, which unlike a name does not depend on the catalog
        return ConstraintsPlan(text=normalized(sql), constraints=names, defers=defers, is_reusable=is_reusable)

    # Get the typed tree. If it shows times that depend on PostgreSQL's clock, edit the text and get it again.
    stmt = with_calls(database.connection, stmt)
    with client_error_positions(stmt):
        named = database.named(identifiers := text.identifiers_in(stmt.sql))
        referenced = database.referenced(identifiers) if database.reads_catalogs(identifiers, named) else named
        database.load(named)
        plan, query = _describe_intact(database, stmt.sql, identifiers)
    refuse_physical(database, query)
    refuse_foreign_money(database, query, identifiers)
    clock = f"{set_clock_sql(now_us, '')}; {time_settings_sql(database.names.times)}"
    literals = time_literals(database.connection, stmt.sql, query, f"{clock}; {set_role_sql(database)}")
    if edits := literals + (date_parameters(stmt.sql, query, database.names.function) if plan.parameters else []):
        stmt = stmt.edited(edits)
        plan, query = describe(database, stmt.sql)
    plan = replace(plan, text=normalized(sql), names=stmt.names, is_reusable=not literals)
    if stmt.is_explained:
        relation_ids = {node["relid"] for node in tree.walk(query) if node[""] == "RTEPERMISSIONINFO"}
        permission_checks.refuse_explaining_barriers(database, relation_ids)

    runs_code = plan.kind in (PlanKind.BLOCK, PlanKind.CALL) or _runs_code(database, query)
    _refuse_named_sizes(database, query, runs_code)
    identifiers = text.identifiers_in(stmt.sql) if edits else identifiers
    typed = TypedStatement(sql, stmt, identifiers, referenced, plan, query, runs_code, in_pages)
    return plan_typed(database, typed) if planner is None else planner(typed)


def plan_typed(database: EmbeddedDatabase, typed: TypedStatement, written: TypedStatement | None = None) -> QueryPlan:
    """Returns `typed.plan` completed. For a template, `written` is the statement with its literals."""
    sql, stmt, identifiers, referenced, plan, query, runs_code, in_pages = typed
    if runs_code:
        return _plan_code(database, plan, stmt.sql, query, stmt.is_explained)
    generic_plan = cache(partial(_generic_plan, database, stmt.sql, referenced))
    is_dry_run = stmt.is_explained and not text.asks_to_analyze(sql)
    plan = permission_checks.check(database, plan, query, referenced, generic_plan, is_dry_run)
    if plan.denial is not None:
        return plan

    # Try pushdown first. The statement is gathered if that fails, or if an index or pages may serve it better.
    plan, table = (plan, None) if _row_types(plan, referenced) else _plan_pushdown(database, plan, query)
    # A shard would check only the table's version, and miss a change of these entries.
    auxiliary = _auxiliary_entries(database, query)
    if auxiliary or (in_pages and _may_be_too_large(plan)) or _shows_stored_offsets(plan) or _is_styled(database, plan):
        plan = replace(plan, pushdown=None)
    searches: GatherPlan | None
    if (
        plan.pushdown is None
        or (in_pages and plan.kind == PlanKind.SELECT)
        or _may_use_index(database, plan, table, query)
    ):
        plan, searches = _plan_gathered(database, typed._replace(plan=plan), generic_plan())
        plan = replace(plan, entries=plan.entries + _versions_of(auxiliary))
    else:
        searches = _searches_of_pushdown(database, typed._replace(plan=plan), generic_plan)
    if searches is not None and not stmt.is_explained:
        plan = replace(plan, wanted_indexes=wanted_indexes(searches, query))
    if plan.gathered is not None and plan.catalog < 0 and _shows_stored_texts(database, plan, referenced):
        with suppress(Untranslatable):
            plan = replace(plan, gathered=_with_inline_plan(database, plan, plan.gathered, table, query))
    plan = replace(plan, outline=outline(plan))
    written = written or typed  # a new overload of a function could take a literal, but not a typed parameter
    return _with_name_dependencies(database, plan, identifiers, written.query, written.stmt.sql)


def _versions_of(entries: Iterable[TableDef]) -> EntryVersions:
    """Returns the entries as in `DataPlan.entries`, each once."""
    return list(dict.fromkeys([(entry.name, entry.id, entry.version) for entry in entries]))


def _in_database[P: StatementPlan](database: EmbeddedDatabase, plan: P) -> P:
    """Returns the plan with the database on which it relies."""
    entries = database.entries
    return replace(plan, database=_versions_of([entries.database]), namespace=entries.namespace)


def _denied_if_closed[P: QueryPlan | MaintenancePlan](database: EmbeddedDatabase, plan: P) -> P:
    """Returns the plan with a `denial` if it writes to a database that a move has closed.

    What its code writes shows only when that runs (nodes/gateway/execution/code.py).
    """
    if plan.denial is not None:
        return plan
    names = plan.changed + ([] if plan.gathered is None else plan.gathered.changed_names)
    refusal = write_refusal(database.entries.database, database.context, names)
    return plan if refusal is None else replace(plan, denial=refusal.info)


def _describe_intact(database: EmbeddedDatabase, sql: str, identifiers: set[str]) -> tuple[QueryPlan, Node]:
    """Works like `describe`, and refuses a statement that needs a broken entry (catalog/broken.py). A table with a
    broken index or trigger can still be read, but not written.
    """
    with naming_broken(database, identifiers):
        plan, query = describe(database, sql)
    for table in _targets(database, query) if database.broken else ():
        database.refuse_broken(database.entries.parts(table))
    return plan, query


def _plan_restore(database: EmbeddedDatabase, sql: str) -> MaintenancePlan:
    """Returns the plan that writes a backup's rows into a table (execution/restoring.py), or one of an undo
    (execution/undoing.py) or a move (execution/moving.py). PostgreSQL must not plan these, because it could call the
    function of a default.
    """
    if sql.startswith(SET_SEQUENCES):
        return _plan_set_sequences(database, sql)
    entries = database.entries
    prefix = next((prefix for prefix in _SAVED_ROWS_KINDS if sql.startswith(prefix)), RESTORE_ROWS)
    kind, parameters = _SAVED_ROWS_KINDS[prefix]
    name = sql.removeprefix(prefix)
    table = _relation_named(entries, name, EntryKind.TABLE)
    # A restore adds the foreign keys afterwards, and the source of a move has checked them.
    foreign_keys = entries.foreign_keys(table) if kind in (PlanKind.JUDGE_UNDO, PlanKind.UNDO) else []
    names = list(dict.fromkeys([table.name, *[related for key in foreign_keys for related in key.depends_on[:2]]]))
    tables = [entries.by_name[used_name] for used_name in names]
    stored = [IndexedTable(without_ddl(used), list(map(without_ddl, entries.indexes(used)))) for used in tables]
    gathered = GatherPlan(sql, list(parameters), stored, written=[0], context=database.context)
    for key in foreign_keys:
        child, parent = map(names.index, key.depends_on[:2])
        gathered.references.append(ForeignKeyRef(without_ddl(key), child, parent, key.may_have_orphans))
    changed = [] if kind == PlanKind.JUDGE_UNDO else [table.name]
    return _maintenance_plan(database, kind, gathered, tables, changed)


def _plan_set_sequences(database: EmbeddedDatabase, sql: str) -> MaintenancePlan:
    """Returns the plan of a SET_SEQUENCES, which has the sequences in place of tables."""
    entries = database.entries
    names = msgspec.json.decode(sql.removeprefix(SET_SEQUENCES), type=list[str])
    sequences = [_relation_named(entries, name, EntryKind.SEQUENCE) for name in names]
    tables = [IndexedTable(without_ddl(entry)) for entry in sequences]
    gathered = GatherPlan(SET_SEQUENCES.strip(), [BYTEA], tables, context=database.context)
    return _maintenance_plan(database, PlanKind.SET_SEQUENCES, gathered, sequences, [entry.name for entry in sequences])


def _maintenance_plan(
    database: EmbeddedDatabase, kind: PlanKind, gathered: GatherPlan, used: list[TableDef], changed: list[str]
) -> MaintenancePlan:
    return MaintenancePlan(
        kind=kind,
        text=gathered.sql,
        parameters=gathered.parameters,
        gathered=gathered,
        changed=changed,
        entries=_versions_of(used),
        absent=database.entries.absent_names(set()),
    )


def _relation_named(entries: Catalog, name: str, kind: EntryKind) -> TableDef:
    """Returns the entry of this kind that has the name within the current database. Raises BadRequest."""
    entry = entries.table(entries.namespace + name)
    if entry is None or entry.kind != kind:
        raise BadRequest(f'relation "{name:.200}" does not exist', sqlstate="42P01")
    return entry


def _explained(database: EmbeddedDatabase, plan: QueryPlan, sql: str) -> ExplainPlan:
    """Returns the plan of the EXPLAIN `sql`. With ANALYZE it carries out any statement but a plain query."""
    gathered = plan.gathered
    has_effects = gathered is not None and (gathered.runs_code or gathered.has_effects or bool(gathered.sequences))
    is_carried_out = text.asks_to_analyze(sql) and (bool(plan.changed) or has_effects)
    query = _denied_if_closed(database, plan) if is_carried_out else replace(plan, changed=[])
    return ExplainPlan(query, text.explain_format(sql), is_carried_out)


def _with_name_dependencies(
    database: EmbeddedDatabase, plan: QueryPlan, identifiers: set[str], query: Node, sql: str = ""
) -> QueryPlan:
    """Returns the plan with what could change the meaning of the statement's names: a new entry that would hide
    another, or a new overload of a function that it calls.
    """
    entries = database.entries
    absent = entries.absent_names(identifiers)
    catalog = entries.version if identifiers & {"current_schema", "current_schemas"} else plan.catalog
    # Without entries, the marker takes a round of its own (`ShardReads.validate_plan`), so only a real risk gets it.
    calls = calls_in(query)
    if calls and (plan.entries or (catalog < 0 and may_be_overloaded(database, calls, sql))):
        absent += (entries.next_overload_marker,)
    return replace(plan, absent=absent, catalog=catalog)


def _runs_code(database: EmbeddedDatabase, query: Node) -> bool:
    """Returns whether a routine of a user or a trigger may run."""
    if not database.entries.has_code:
        return False
    used = _leading_to_code(database, query)
    return any(entry.kind == EntryKind.TRIGGER for entry in used) or routines.needs_routine(database.entries, used)


def _leading_to_code(database: EmbeddedDatabase, query: Node) -> list[TableDef]:
    """Returns the routines and types that the query uses, and the tables that it may write with their parts."""
    entries = database.entries
    ids = {
        node[name]
        for node in tree.walk(query)
        for name in ("funcid", "aggfnoid", "winfnoid", *_TYPE_FIELDS)
        if name in node
    }
    ids |= {str(int(id) - 1) for id in ids if int(id) >= FIRST_TYPE_ID}  # the element of an array
    written = closure(_targets(database, query), entries.cascades)
    return [
        *filter(None, map(database.entry_of, ids)),
        *[entry for entry in written if entry.kind == EntryKind.TABLE],
        *[part for entry in written for part in entries.parts(entry)],
    ]


def _plan_code(database: EmbeddedDatabase, plan: QueryPlan, sql: str, query: Node, is_explained: bool) -> QueryPlan:
    """Returns the completed plan of a statement that may run the code of users.

    PostgreSQL is not asked for a generic plan, because planning could already call a function. So even the statement's
    own scans come from its runs (routines/code.py). Any new entry may change what a routine's body means, so the plan
    holds only for this version of the catalog.
    """
    if plan.kind == PlanKind.CALL and database.entry_of(query["utilityStmt"]["funcexpr"]["funcid"]) is None:
        raise NotSupported("CALL of one of the store's own procedures")
    if any(column.type == "REFCURSOR" for column in plan.columns):
        raise NotSupported("a function that returns a cursor: return SETOF its rows")
    sql = adapted_block(sql) if plan.kind == PlanKind.BLOCK else sql
    targets = _targets(database, query)
    may_sleep = routines.may_sleep(database.entries, sql, _leading_to_code(database, query))
    gathered = GatherPlan(
        sql, plan.parameters, times=plan.times, context=database.context, runs_code=True, may_sleep=may_sleep
    )
    planner = GatherPlanner(gathered, database.entries, database.entry_of, database.names)
    planner.write_to(targets)
    draws = _certain_draws(database, query)
    gathered = replace(planner.plan, sequences=draws, filters_by_calls=filters_by_calls(database, query))
    if len(targets) == 1 and targets[0].kind == EntryKind.TABLE and not is_explained:
        scope = Scope(database.names, targets[0], len(plan.parameters))
        search, own_scan = scans_of_write(query, targets[0], gathered.written[0], scope)
        gathered = replace(gathered, own_scan=own_scan)
        if search is not None:
            searches = GatherPlan(sql, [], gathered.tables, [search], [[0]])
            plan = replace(plan, wanted_indexes=wanted_indexes(searches, query))
    ids = {node[name] for node in tree.walk(query) for name in ("relid", "funcid") if name in node}
    used = [*filter(None, map(database.entry_of, sorted(ids))), *[stored.table for stored in gathered.tables]]
    used += [sequence for sequence, _ in gathered.sequences]
    changed = [entry.name for entry in targets]
    plan = replace(
        plan, entries=_versions_of(used), changed=changed, gathered=gathered, catalog=database.entries.version
    )
    return _with_name_dependencies(database, replace(plan, outline=outline(plan)), set(), query)


def _plan_lock(database: EmbeddedDatabase, sql: str) -> QueryPlan:
    """Plans LOCK TABLE as a query that calls our function for each table, just as it runs within code
    (routines/locking.py).
    """
    database.connection.describe(sql)  # this only checks the syntax
    without_comments = " ".join([token.text for token in tokenize(sql) if token.text not in "()"])
    ((calls,),) = database.connection.rows(f"SELECT txstore_without_lock({quote_literal(without_comments)})")
    if calls == without_comments:
        raise NotSupported("a name with Unicode escapes in LOCK TABLE")
    database.load(database.named(text.identifiers_in(sql)))
    try:
        plan, query = describe(database, calls)
    except BadRequest as error:
        error.info.detail.pop("position", None)  # it is not in the client's text
        raise
    return _plan_code(
        database, replace(plan, kind=PlanKind.LOCK_TABLE, text=normalized(sql)), calls, query, is_explained=False
    )


def _certain_draws(database: EmbeddedDatabase, query: Node) -> list[tuple[TableDef, int]]:
    """Returns the sequences from which an INSERT of one row will draw, each with the number of values, or [] if only a
    run can tell.

    This serves only the administrator, because other roles need a run that checks their privileges.
    """
    if query["commandType"] != CmdType.CMD_INSERT or not database.is_admin:
        return []
    if query["jointree"]["fromlist"] or query["jointree"]["quals"]:
        return []
    ids = certain_draws([target["expr"] for target in query["targetList"] or ()], database.names)
    counted = [(database.entry_of(id), ids.count(id)) for id in dict.fromkeys(ids)]
    return [(without_ddl(entry), count) for entry, count in counted if entry and entry.kind == EntryKind.SEQUENCE]


def _targets(database: EmbeddedDatabase, query: Node) -> list[TableDef]:
    """Returns the tables and views that the statement writes, also within a WITH."""
    writes = filter(_is_write, tree.operations(query))
    ids = [node["rtable"][int(node["resultRelation"]) - 1]["relid"] for node in writes]
    return list(filter(None, map(database.entry_of, ids)))


def _auxiliary_entries(database: EmbeddedDatabase, query: Node) -> list[TableDef]:
    """Returns the extensions and collations that the statement itself uses, beside those of its tables."""
    ids = {node[field] for node in tree.operations(query) for field in _AUXILIARY_FIELDS if field in node}
    extensions = database.names.extensions_of(ids).values() if database.entries.implicit else ()
    entries = map(database.entry_of, sorted({*ids, *extensions}))
    return [entry for entry in entries if entry and entry.kind in (EntryKind.EXTENSION, EntryKind.COLLATION)]


def _row_types(plan: QueryPlan, loaded: list[TableDef]) -> list[TableDef]:
    """Returns the tables and views whose row types the parameters or the columns have."""
    ids = {*plan.type_ids.values(), *(column.type_id for column in plan.columns)}
    return [
        entry
        for entry in loaded
        if entry.kind in (EntryKind.TABLE, EntryKind.VIEW) and ids & {type_id(entry), type_id(entry) + 1}
    ]


def _may_be_too_large(plan: QueryPlan) -> bool:
    """Returns whether pushdown may give up on a write, because it has too many rows or a long key."""
    if isinstance(plan.pushdown, InsertPlan):
        return bool(plan.pushdown.table.unbounded_key)
    return plan.kind in (PlanKind.UPDATE, PlanKind.DELETE)


def _shows_stored_offsets(plan: QueryPlan) -> bool:
    """Returns whether the result has arrays or ranges of times, and the session has its own zone. These are stored as
    texts in UTC, so only PostgreSQL can show them in another zone.
    """
    return bool(plan.times.zone) and any(column.type.startswith(("TIMESTAMPTZ[", "TSTZ")) for column in plan.columns)


def _is_styled(database: EmbeddedDatabase, plan: QueryPlan) -> bool:
    """Returns whether the result may have a value that the session's DateStyle or IntervalStyle changes. Only
    PostgreSQL can show it in that style.
    """
    styled = () if plan.times.shows_iso_dates else _WITH_DATES
    styled += ("INTERVAL",) if plan.times.interval_style else ()
    for column in plan.columns if styled else ():
        may_hold_any = not is_built_in(column.type) and not (
            column.type_id and database.names.is_enum(str(column.type_id))
        )
        if may_hold_any or column.type.startswith(styled):
            return True
    return False


def _shows_stored_texts(database: EmbeddedDatabase, plan: QueryPlan, loaded: list[TableDef]) -> bool:
    """Returns whether the stored texts of the result's values are what PostgreSQL would show, so that the gateway may
    evaluate the statement without it. In a session with its own zone, no user's type qualifies, because it may contain
    times.
    """
    if plan.times.zone and not all(is_built_in(column.type) for column in plan.columns):
        return False
    return not (_row_types(plan, loaded) or _shows_stored_offsets(plan) or _is_styled(database, plan))


@contextmanager
def client_error_positions(stmt: text.StatementText) -> Iterator[None]:
    """Makes the position of an error refer to the client's text."""
    try:
        yield
    except StoreError as error:
        if "position" in error.info.detail:
            error.info.detail["position"] = stmt.position(error.info.detail["position"])
        raise


def describe(database: EmbeddedDatabase, sql: str) -> tuple[QueryPlan, Node]:
    """Has PostgreSQL analyse a text whose entries are loaded. Returns a plan that has only its kind and its types, and
    the typed tree after views are written out.

    Raises PostgreSQL's error, TooLarge if the tree is too large, or NotSupported.
    """
    connection = database.connection
    enter = commands_of(_PRINTING.format(enter_sql(database, database.names.times), "", "rewritten"))
    try:
        described = connection.describe(sql, enter)
        printed = connection.trees[-1]
    finally:
        database.roll_back({})
    if len(printed) > TREE_BYTES + TREE_GROWTH * len(sql):
        raise TooLarge("this statement grows too much when its views, or its nested BETWEEN and IN, are written out")
    queries = tree.parse(_RAW_NODES.sub(r"\1\2", printed)) or []
    if queries and (kind := _CODE_KINDS.get((queries[0]["utilityStmt"] or {}).get("", ""))):
        return _typed(database, kind, described), queries[0]
    if len(queries) != 1 or queries[0]["commandType"] not in KINDS:
        raise NotSupported("SELECT INTO within parentheses or under EXPLAIN")
    plan = _typed(database, KINDS[queries[0]["commandType"]], described)
    return replace(plan, columns=records.with_fields(database, plan.columns, queries[0])), queries[0]


def _typed(database: EmbeddedDatabase, kind: PlanKind, described: Result) -> QueryPlan:
    """Returns a plan that has only the types of the parameters and the columns."""
    parameters = [database.names.result_type(str(described.param_type(at))) for at in range(described.nparams)]
    columns = [
        Column(
            (described.fname(at) or b"").decode(),
            *database.names.result_type(str(described.ftype(at))),
            described.fmod(at),
        )
        for at in range(described.nfields)
    ]
    type_ids = {at: id for at, (_, id) in enumerate(parameters) if id}
    names = [name for name, _ in parameters]
    return QueryPlan(
        kind=kind, text="", parameters=names, columns=tuple(columns), times=database.names.times, type_ids=type_ids
    )


def _plan_pushdown(database: EmbeddedDatabase, plan: QueryPlan, query: Node) -> tuple[QueryPlan, TableDef | None]:
    """Returns the plan, with a `pushdown` if the shards can run the statement. Also returns its first table, or None if
    it has none that they could use.
    """
    first = (query["rtable"] or [{}])[0]
    table = database.entry_of(first["relid"]) if first.get("rtekind") == RTEKind.RTE_RELATION else None
    changes = plan.kind != PlanKind.SELECT or bool(query["rowMarks"])
    refuse_other_sessions([table] if table else [], database.context)
    if table is not None and table.is_materialized_view and (changes or table.detail == MaterializedViewDef(False)):
        # This writes a materialized view, or reads one without data. PostgreSQL refuses that only when it runs it.
        return plan, None
    pushdown: SearchPlan | InsertPlan | None = None
    if table is None or not changes or table.id != CATALOG_TABLE:
        with suppress(Untranslatable):
            pushdown = plan_pushdown(query, table, database.entries, database.names, len(plan.parameters))
    if pushdown is None or table is None:
        return replace(plan, pushdown=pushdown), table
    if _index_may_refuse(database, plan, table, query):
        return plan, table
    pushdown = replace(pushdown, table=without_ddl(table))
    if isinstance(pushdown, InsertPlan):
        roles = Roles(database.entries.table(ROLES_ENTRY))
        shows_key = roles.may_see_key(database.context.role_id, table, None, database.entries.database)
        pushdown = replace(pushdown, shows_key=shows_key)
    return replace(
        plan, pushdown=pushdown, entries=_versions_of([table]), changed=[table.name] if changes else []
    ), table


def _index_may_refuse(database: EmbeddedDatabase, plan: QueryPlan, table: TableDef, query: Node) -> bool:
    """Returns whether an index of the table may refuse a value that the statement writes. The shards keep nothing for
    INCLUDE or for an index such as GiST, so only PostgreSQL would notice.
    """
    parts = database.entries.parts(table)
    has_only_key = all(part.short_name == table.key_name and "INCLUDE" not in part.script for part in parts)
    if plan.kind not in (PlanKind.INSERT, PlanKind.UPDATE) or (has_only_key and not database.entries.staged(table)):
        return False
    numbers = [int(target["resno"]) for target in query["targetList"] or ()]
    changed = f"ARRAY{numbers}::int2[]" if plan.kind == PlanKind.UPDATE else "NULL"
    query_sql = f"SELECT txstore_may_refuse({quote_literal(table.sql_name)}, {changed})"
    try:
        return database.connection.rows(f"BEGIN; {database.staged_indexes_sql([table])}; {query_sql}") == [["t"]]
    finally:
        database.roll_back({})


def _may_use_index(database: EmbeddedDatabase, plan: QueryPlan, table: TableDef | None, query: Node) -> bool:
    """Returns whether gathering through an index may beat a pushdown that does not search by the whole key."""
    if query["hasAggs"] == "true" and not query["jointree"]["quals"] and not query["groupClause"]:
        return True  # for min and max
    pushdown = plan.pushdown
    if (
        not isinstance(pushdown, SearchPlan)
        or table is None
        or pushdown.route is None
        or not database.entries.indexes(table)
    ):
        return False
    return pushdown.route.depth < len(table.primary_key) and not pushdown.skips_locked


def _searches_of_pushdown(
    database: EmbeddedDatabase, typed: TypedStatement, generic_plan: Callable[[], Node]
) -> GatherPlan | None:
    """Returns how a pushdown would be gathered, which tells what index its table lacks. Returns None if no index could
    serve it.
    """
    plan = typed.plan
    query = typed.query
    pushdown = plan.pushdown
    if not isinstance(pushdown, SearchPlan) or pushdown.table is None or pushdown.route is None:
        return None
    is_search = query["jointree"]["quals"] or (query["sortClause"] and query["limitCount"])
    if not is_search or pushdown.route.depth == len(pushdown.table.primary_key):
        return None
    searches = GatherPlan(typed.stmt.sql, plan.parameters, times=plan.times, context=database.context)
    planner = GatherPlanner(searches, database.entries, database.entry_of, database.names)
    try:
        planner.read(generic_plan(), typed.referenced, in_pages=False)
    except BadRequest, NotSupported, TooLarge:  # the shards can run it all the same
        return None
    return planner.plan


def _generic_plan(database: EmbeddedDatabase, sql: str, loaded: list[TableDef]) -> Node:
    """Returns the tree of PostgreSQL's generic plan, which holds for all values of the parameters.

    If the target of ON CONFLICT has parameters, only their values tell which index it means. That does not change which
    rows are gathered, so a made-up index serves for the plan.
    """
    try:
        return _explain(database, sql)
    except BadRequest as error:
        if any(map(database.needs_loading, loaded)):  # PostgreSQL may look up a computed name to estimate a condition
            database.load(loaded)
            return _generic_plan(database, sql, loaded)
        if error.info.sqlstate != "42P10" or (retargeted := text.with_conflict_target(sql, "((0))")) == sql:
            raise
    indexes = [f"CREATE UNIQUE INDEX ON {entry.sql_name} ((0)); " for entry in loaded if entry.kind == EntryKind.TABLE]
    return _explain(database, retargeted, "".join(indexes))


def _has_parameters_in_conflict_target(query: Node) -> bool:
    """Returns whether the values of parameters may choose further arbiters than the generic plan has."""
    conflicts = [node for node in tree.walk(query) if node[""] == "ONCONFLICTEXPR"]
    targets = [[conflict["arbiterElems"], conflict["arbiterWhere"]] for conflict in conflicts]
    return any(node[""] == "PARAM" for node in tree.walk(targets))


def _explain(database: EmbeddedDatabase, sql: str, ddl: str = "", is_own: bool = False) -> Node:
    """Has PostgreSQL plan the text after running `ddl`, rolls back, and returns the plan's tree. A text that `is_own`
    gets neither the client's role nor its settings. Any other must have passed `describe`, and so is one statement.
    """
    connection = database.connection
    context = "" if is_own else enter_sql(database, database.names.times)
    try:
        connection.run(f"{_PRINTING.format(ddl + context, _PLAIN_PLAN, 'plan')}; {_EXPLAIN}{sql}")
        statement: Node = tree.parse(connection.trees[-1])
    finally:
        database.roll_back(None if ddl else {})
    return statement


def _plan_gathered(database: EmbeddedDatabase, typed: TypedStatement, statement: Node) -> tuple[QueryPlan, GatherPlan]:
    """Returns `typed.plan` with its `gathered` plan and the entries that it relies on, and the gathered plan alone.

    A plan with pushdown stays as it is, unless gathering uses an index or the statement runs `in_pages`. `statement` is
    PostgreSQL's generic plan.
    """
    plan = typed.plan
    sql = typed.stmt.sql
    loaded = typed.referenced
    in_pages = typed.in_pages
    nodes = tree.operations(statement)
    gather_plan = GatherPlan(sql, plan.parameters, times=plan.times, context=database.context)
    planner = GatherPlanner(gather_plan, database.entries, database.entry_of, database.names)
    called = {database.names.function(node["funcid"]) for node in nodes if node[""] == "FUNCEXPR"}
    reads_estimates = _reads_estimates(database, sql, statement)
    planner.amend(
        notifies="pg_notify" in called,
        reads_estimates=reads_estimates,
        has_effects=reads_estimates or any(map(effects.FUNCTIONS.fullmatch, called)),
        time_input=time_input_of(database, statement, nodes),
    )
    source = EmbeddedExpressions(database, partial(_explain, database, is_own=True))
    planner.read(statement, loaded, in_pages and not plan.changed and not typed.stmt.is_explained, source)
    gathered = planner.plan
    gathered = replace(
        gathered,
        # The tree lacks the parameters in the target of ON CONFLICT.
        may_be_generic=not gathered.resolves_conflicts and may_be_generic(nodes, database.names.function),
        filters_by_calls=bool(gathered.has_effects or gathered.sequences) and filters_by_calls(database, typed.query),
        ignores_session=ignores_session(gathered, nodes, loaded, database.names),
    )
    if gathered.resolves_conflicts:
        if _has_parameters_in_conflict_target(typed.query):
            keyed = [entry for at in gathered.written for entry in gathered.tables[at].with_indexes]
            gathered = replace(gathered, arbiters=frozenset([entry.id for entry in keyed]))
        with suppress(Untranslatable):
            keys = InlinePlanner(typed.query, gathered, database.entry_of, database.names).plan_inserted_keys()
            gathered = replace(gathered, inserted_keys=keys)
    if plan.pushdown is not None and not in_pages and not uses_index(gathered):
        return plan, gathered
    if isinstance(plan.pushdown, SearchPlan) and finds_all_rows_by_filter(gathered):
        gathered = replace(gathered, aggregation=plan.pushdown.aggregation)
    relations = [database.entry_of(str(id)) for id in tree.numbers(statement["relationOids"])]
    used = [
        *filter(None, relations),
        *(stored.table for stored in gathered.tables),
        *(sequence for sequence, _ in gathered.sequences),
    ]
    used += (
        [entry for entry in loaded if entry.kind in (EntryKind.TYPE, EntryKind.DOMAIN, EntryKind.SEARCH_CONFIGURATION)]
        if not planner.reads_catalogs
        else []
    )
    used += _row_types(plan, loaded)
    changed = [*planner.locked, *(gathered.tables[at].table.name for at in gathered.written)]
    changed += [entry.name for entry, count in gathered.sequences if count]
    entries = _versions_of({entry.name: entry for entry in used}.values())
    if planner.reads_catalogs or database.reads_catalogs(typed.identifiers, loaded):
        plan = replace(plan, catalog=database.entries.version)
        # The embedded database for tools has keywords in its views, which would show its own session and clock.
        has_keywords = any(mentions_keywords(entry.script) for entry in used if entry.kind == EntryKind.VIEW)
        gathered = replace(gathered, reads_catalogs=not gathered.tables and not changed and not has_keywords)
    return replace(plan, gathered=gathered, entries=entries, changed=changed), gathered


def _reads_estimates(database: EmbeddedDatabase, sql: str, statement: Node) -> bool:
    """Returns whether a planned statement reads pg_class, and it or one of its views names reltuples or relpages.

    `SELECT *` does not count, because drivers and tools send that often, and must not wait for the shards. Nor does
    a statement that also names tableoid, as those of pg_dump do.
    """
    ids = list(tree.numbers(statement["relationOids"]))
    if _PG_CLASS not in ids or database.context.refilled or text.uses_name(sql, _TABLEOID):
        return False
    entries = filter(None, [database.entry_of(str(id)) for id in ids])
    texts = [sql, *[entry.script for entry in entries if entry.kind == EntryKind.VIEW]]
    return any(text.uses_name(source, _ESTIMATES) for source in texts)


def _with_inline_plan(
    database: EmbeddedDatabase, plan: QueryPlan, gathered: GatherPlan, table: TableDef | None, query: Node
) -> GatherPlan:
    """Returns `gathered` with an `inline_plan` if the gateway can evaluate the statement without PostgreSQL. Otherwise
    it returns it unchanged, or raises Untranslatable. `table` is the first one of the query.
    """
    if needs_search(gathered):
        return gathered
    planner = InlinePlanner(query, gathered, database.entry_of, database.names)
    entries = database.entries
    refuse_other_sessions([stored.table for stored in gathered.tables], database.context)
    # Only PostgreSQL gives the error for a materialized view without data.
    if any(stored.table.detail == MaterializedViewDef(False) for stored in gathered.tables):
        return gathered
    if plan.kind == PlanKind.SELECT:
        return replace(gathered, inline_plan=planner.plan_select())
    if (
        plan.kind not in (PlanKind.INSERT, PlanKind.UPDATE, PlanKind.DELETE)
        or table is None
        or table.kind != EntryKind.TABLE
        or entries.staged(table)
    ):
        return gathered
    if plan.kind != PlanKind.DELETE and (is_checked_by_postgres(table, plan.times.zone) or may_exceed_page(table)):
        return gathered
    indexed = IndexedColumns(set(table.primary_key), set())
    # An inline INSERT checks the values for inverted indexes itself (inline/writes.py).
    left_out = [index for index in entries.indexes(table) if index.is_inverted and plan.kind == PlanKind.INSERT]
    inverted = ", ".join([quote_literal(index.short_name) for index in left_out])
    for number, is_opaque in database.connection.rows(_INDEXED.format(query["rtable"][0]["relid"], inverted)):
        columns = indexed.opaque if is_opaque == "t" else indexed.sized
        columns.add(table.visible[int(number) - 1])
    if plan.kind == PlanKind.UPDATE and plan.pushdown is None:
        with suppress(Untranslatable):
            return replace(gathered, inline_plan=planner.plan_update(indexed))
    if plan.kind != PlanKind.INSERT:
        return replace(gathered, inline_plan=planner.plan_change(indexed, plan.kind == PlanKind.DELETE))
    # A domain also validates an omitted column.
    if any(entry.kind == EntryKind.DOMAIN for entry in entries.dependencies(table)):
        return gathered
    insert = planner.plan_insert(table, indexed)
    return replace(gathered, inline_plan=insert, draws_per_row=planner.draws_per_row)


def _constraints(database: EmbeddedDatabase, stmt: text.StatementText) -> tuple[tuple[str, ...], bool]:
    """Has PostgreSQL check SET CONSTRAINTS. Returns the names of its entries, or "" for ALL, and whether it defers."""
    entries = database.entries
    identifiers = text.identifiers_in(stmt.sql)
    defers = stmt.sql.lower().endswith("deferred")
    if stmt.name_list == ("",):
        return ("",), defers
    # A name may also be that of a CHECK, which has no entry. PostgreSQL needs its table to give the right error.
    checked = [entry for entry in entries.by_name.values() if any(check.name in identifiers for check in entry.checks)]
    checked_names = {entry.short_name or entry.name for entry in checked if not entry.job_id}
    database.load(database.referenced(identifiers | checked_names))
    database.connection.send(f"BEGIN; {enter_sql(database, database.names.times)}")
    try:
        database.connection.run(stmt.sql)
    finally:
        database.roll_back({})
    constraints = [
        (entries.by_name[entry.depends_on[0]], entry)
        for entry in entries.mentioned(identifiers)
        if isinstance(entry.detail, IndexDef | ForeignKeyDef) or entry.kind == EntryKind.TRIGGER
    ]
    by_name: dict[str, list[str]] = {}
    for table, constraint in constraints:
        schema = table.local_name.removesuffix(table.short_name) or "public."
        by_name.setdefault(schema + constraint.short_name, []).append(constraint.name)
    names = []
    for name in stmt.name_list or ():
        candidates = [name, *[f"{schema}.{name}" for schema in entries.search_path]]
        names += next((by_name[candidate] for candidate in candidates if candidate in by_name), [])
    return tuple(names), defers


# -- physical storage

_SYSTEM_COLUMNS = {"-1": "ctid", "-2": "xmin", "-3": "cmin", "-4": "xmax", "-5": "cmax", "-6": "tableoid"}
_SIZES = re.compile("pg_(relation|total_relation|table|indexes|database|tablespace)_size")
# These are ids of types. The first two are those of tid and tid[].
_TIDS = ("27", "1010")
_REGCLASS = "2205"
_RECORD = "2249"
_TYPE_FIELDS = ("vartype", "consttype", "paramtype", "resulttype", "funcresulttype", "aggtype", "wintype")
# These nodes only compare a tid or pass it on.
_COMPARING = ("OPEXPR", "SCALARARRAYOPEXPR", "TARGETENTRY", "WINDOWFUNC", "RANGETBLENTRY")


def refuse_physical(database: EmbeddedDatabase, query: Node) -> None:
    """Raises NotSupported if the answer would depend on how the embedded database stores the rows, as with system
    columns or a repeatable TABLESAMPLE.
    """
    nodes = list(tree.walk(query))
    for node in nodes:
        if node[""] == "TABLESAMPLECLAUSE" and node["repeatable"]:
            raise NotSupported("TABLESAMPLE with REPEATABLE: choose the rows by a hash of their key")
        if node[""] == "CURRENTOFEXPR":
            raise NotSupported("WHERE CURRENT OF: name the row by its primary key")
    columns = [node for node in nodes if _system_column(node)]
    # This concerns only users' tables ("r") and materialized views ("m"), and not PostgreSQL's catalogs.
    if columns and any(node.get("relkind") in ("r", "m") and int(node["relid"]) >= FIRST_USER_ID for node in nodes):
        allowed = {id(column) for column in _allowed_uses(database, query, nodes)}
        # The system's views, such as our pg_database, read only the catalogs.
        for view in [node for node in nodes if node.get("relkind") == "v" and int(node["relid"]) < FIRST_USER_ID]:
            allowed.update([id(node) for node in tree.walk(view)])
        for name in [_system_column(column) for column in columns if id(column) not in allowed]:
            raise NotSupported(f"the system column {name}: use the primary key, or a column of your own")


def _refuse_named_sizes(database: EmbeddedDatabase, query: Node, runs_code: bool) -> None:
    """Raises NotSupported for the size of a named object, in a statement that gets no sizes (setup/64-tables.sql).

    Code that lists tables passes a column as the argument. That is allowed, and gives NULL.
    """
    for node in tree.walk(query) if runs_code or database.context.refilled else ():
        is_size = node[""] == "FUNCEXPR" and _SIZES.fullmatch(database.names.function(node["funcid"]))
        if is_size and all(argument[""] != "VAR" for argument in tree.walk(node["args"])):
            raise NotSupported(
                f"{database.names.function(node['funcid'])} in a materialized view, or in a statement that runs a"
                " function or a trigger of a user: read it in a plain query"
            )


def refuse_physical_conversion(ddl: str) -> None:
    """Raises NotSupported for a system column in the USING of ALTER … TYPE. PostgreSQL prints no tree for that, so this
    looks at the words: no other column of a table can have such a name.
    """
    lexemes = [token.text.strip('"') for token in tokenize(ddl)]
    if lexemes[0] == "alter" and "using" in lexemes:
        for at in range(lexemes.index("using"), len(lexemes)):
            if lexemes[at] in _SYSTEM_COLUMNS.values() and lexemes[at - 2 : at] != [")", "."]:  # (x).ctid is a field
                raise NotSupported(f"the system column {lexemes[at]} in USING: use a column of your own")


def _system_column(node: Node) -> str:
    """Returns the name of the system column that a node reads, or ""."""
    return _SYSTEM_COLUMNS.get(node["varattno"], "") if node[""] == "VAR" else ""


def _allowed_uses(database: EmbeddedDatabase, query: Node, nodes: list[Node]) -> list[Node]:
    """Returns the uses whose answers are right: `tableoid::regclass`, the `xmax = 0` that tells which rows an upsert
    has inserted, and a `ctid` that an UPDATE or a DELETE only compares with another one."""
    allowed = [node["arg"] for node in nodes if node[""] == "RELABELTYPE" and node["resulttype"] == _REGCLASS]
    for node in tree.walk(query["returningList"]) if query["commandType"] == CmdType.CMD_INSERT else ():
        # The last operand must be a constant whose bytes are all zero.
        if node[""] == "OPEXPR" and not any(node["args"][-1].get("datum", b"\1")):
            allowed += [operand for operand in node["args"] if _system_column(operand) == "xmax"]
    if query["commandType"] in (CmdType.CMD_UPDATE, CmdType.CMD_DELETE) and not any(map(_converts_tid, nodes)):
        outputs = tree.walk([[node["targetList"], node["returningList"]] for node in nodes if _is_write(node)])
        if all(_type(output) not in (*_TIDS, _RECORD) for output in outputs) and not _has_stored_tids(database, nodes):
            allowed += [node for node in nodes if _system_column(node) == "ctid"]
    return allowed


def _has_stored_tids(database: EmbeddedDatabase, nodes: list[Node]) -> bool:
    """Returns whether one of the statement's tables has a column of the type tid, which could keep a `ctid`."""
    tables = filter(None, [database.entry_of(node["relid"]) for node in nodes if node.get("relkind") in ("r", "m")])
    return any(table.columns[at].type in ("TID", "TID[]") for table in tables for at in table.visible)


def _is_write(node: Node) -> bool:
    return int(node.get("resultRelation", 0)) > 0


def _converts_tid(node: Node) -> bool:
    """Returns whether the node makes a tid of something else, or something else of a tid."""
    if _type(node) in _TIDS:
        is_set_by_plan = node.get("paramkind", ParamKind.PARAM_EXTERN) != ParamKind.PARAM_EXTERN
        return node[""] not in ("VAR", "AGGREF", "WINDOWFUNC") and not is_set_by_plan
    children = [child for value in node.values() for child in (value if type(value) is list else [value])]
    return node[""] not in _COMPARING and any(type(child) is dict and _type(child) in _TIDS for child in children)


def _type(node: Node) -> str:
    """Returns the id of an expression's type, or "" if the node does not name one."""
    return next((node[field] for field in _TYPE_FIELDS if field in node), "")
