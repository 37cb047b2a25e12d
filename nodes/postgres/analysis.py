"""Has PostgreSQL analyse a text, and makes its plan from the typed trees that PostgreSQL prints."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nodes.postgres.connection import Result, string
from nodes.postgres.filling import clock, setting_times
from nodes.postgres.mirror import Mirror, type_id
from nodes.postgres.physical import refuse_physical
from nodes.postgres.rewriting import date_parameters, mentions_keywords, time_literals, with_calls
from nodes.sql import text, tree
from nodes.sql.gather.planner import Planner, lean, uses_index
from nodes.sql.normalize import normalized
from nodes.sql.plan import Gathered, Insert, Plan, Search
from nodes.sql.prepare import Key
from nodes.sql.pushdown.expressions import Untranslatable
from nodes.sql.pushdown.statements import KINDS, RELATION, plan_fast
from nodes.sql.schema import CATALOG_TABLE, DOMAIN, TABLE, TYPE, VIEW, ForeignKey, Index, TableDef
from nodes.sql.tree import Node
from nodes.sql.types import is_built_in
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.requests import DEFAULT_TIMES, Column

TREE_BYTES, TREE_GROWTH = 8 << 20, 500  # a typed tree may have this size, and this much more for each character

# The plan shows every condition at a plain scan, because the mirror's indexes are not those of the shards.
_SWITCHES = ("indexscan", "indexonlyscan", "bitmapscan", "tidscan", "mergejoin", "memoize", "incremental_sort")
_PLAIN_PLAN = "".join(f"SET LOCAL enable_{name} = off; " for name in _SWITCHES)
_PRINTING = "BEGIN; {}; SET LOCAL client_min_messages = log; {}SET LOCAL debug_print_{} = on"
_EXPLAIN = "EXPLAIN (GENERIC_PLAN, COSTS OFF) "
_WITH_DATES: tuple[str, ...] = ("DATE", "TIMESTAMP", "TSRANGE", "TSMULTIRANGE", "TSTZ")  # so begin the types' names


def analyse(mirror: Mirror, key: Key, now_us: int = 0) -> Plan:
    """Returns the plan for the mirror's catalog. Raises PostgreSQL's error, or NotSupported. `now_us` is the time
    that the literal 'now' stands for."""
    sql, style, in_pages, mirror.times, is_qualified = key
    try:
        return _analyse(mirror, sql, style, in_pages, is_qualified, now_us)
    finally:
        mirror.times = DEFAULT_TIMES


def _analyse(mirror: Mirror, sql: str, style: int, in_pages: bool, is_qualified: bool, now_us: int) -> Plan:
    given = text.read(sql, style)
    if given.kind != text.QUERY:
        listed = _constraints(mirror, given, is_qualified) if given.kind == text.CONSTRAINTS else None
        return Plan(given.kind, normalized(sql), constraints=listed, is_reusable=listed is None)
    given = with_calls(mirror.connection, given)
    with positioned(given):
        loaded = mirror.wanted(text.mentioned(given.sql))
        mirror.load(loaded)
        plan, query = _describe(mirror, given.sql, is_qualified)
    refuse_physical(mirror, query)
    literals = time_literals(mirror.connection, given.sql, query, f"{clock(now_us, '')}; {setting_times(mirror.times)}")
    if edits := literals + (date_parameters(given.sql, query, mirror.function) if plan.parameters else []):
        given = given.edited(edits)
        plan, query = _describe(mirror, given.sql, is_qualified)
    plan.text, plan.names, plan.is_reusable = normalized(sql), given.names, not literals
    table = None if _row_types(plan, loaded) else _plan_fast(mirror, plan, query)
    if (in_pages and _may_be_too_large(plan)) or _shows_stored_offsets(plan) or _is_styled(mirror, plan):
        plan.fast = None
    if plan.fast is None or (in_pages and not plan.changed) or _may_use_index(mirror, plan, table):
        _plan_gathered(mirror, plan, given.sql, loaded, in_pages and not given.is_explained)
    if given.is_explained:
        if plan.changed and text.asks_to_analyze(sql):
            raise NotSupported("EXPLAIN ANALYZE of a write, because EXPLAIN changes nothing: leave out ANALYZE")
        plan.is_explained, plan.changed = True, []
    return plan


def _row_types(plan: Plan, loaded: list[TableDef]) -> list[TableDef]:
    """Returns the tables and views whose row types the parameters or the columns have."""
    ids = {*plan.type_ids.values(), *(each.type_id for each in plan.columns)}
    return [each for each in loaded if each.kind in (TABLE, VIEW) and ids & {type_id(each), type_id(each) + 1}]


def _may_be_too_large(plan: Plan) -> bool:
    """Returns whether the fast path may give up on a write, because it has too many rows or a long key."""
    return bool(plan.fast.table.unbounded_key) if isinstance(plan.fast, Insert) else plan.kind in ("update", "delete")


def _shows_stored_offsets(plan: Plan) -> bool:
    """Arrays and ranges are stored as texts in UTC, so only PostgreSQL can show their times in another zone."""
    return bool(plan.times.zone) and any(each.type.startswith(("TIMESTAMPTZ[", "TSTZ")) for each in plan.columns)


def _is_styled(mirror: Mirror, plan: Plan) -> bool:
    """Only PostgreSQL can show a result in another DateStyle or IntervalStyle."""
    styled = () if plan.times.shows_iso_dates else _WITH_DATES
    styled += ("INTERVAL",) if plan.times.interval_style else ()
    for column in plan.columns if styled else ():
        may_hold_any = not is_built_in(column.type) and not (column.type_id and mirror.is_enum(str(column.type_id)))
        if may_hold_any or column.type.startswith(styled):
            return True
    return False


@contextmanager
def positioned(given: text.Text) -> Iterator[None]:
    """Makes the position of an error refer to the client's text."""
    try:
        yield
    except StoreError as error:
        if "position" in error.info.detail:
            error.info.detail["position"] = given.position(error.info.detail["position"])
        raise


def _describe(mirror: Mirror, sql: str, is_qualified: bool) -> tuple[Plan, Node]:
    connection = mirror.connection
    path = "SET LOCAL search_path = ''; " if is_qualified else ""
    connection.send(_PRINTING.format(setting_times(mirror.times), path, "rewritten"))
    try:
        described = connection.describe(sql)
        printed = connection.trees[-1]
    finally:
        mirror.roll_back({})
    if len(printed) > TREE_BYTES + TREE_GROWTH * len(sql):
        raise TooLarge("this statement grows too much when its views, or its nested BETWEEN and IN, are written out")
    queries = tree.parse(printed) or []
    if len(queries) != 1 or queries[0]["commandType"] not in KINDS:
        raise NotSupported("SELECT INTO: create the table, and then use INSERT … SELECT")
    return _typed(mirror, KINDS[queries[0]["commandType"]], described), queries[0]


def _typed(mirror: Mirror, kind: str, described: Result) -> Plan:
    """Returns a plan that has only the types of the parameters and the columns."""
    parameters = [mirror.result_type(str(described.param_type(at))) for at in range(described.nparams)]
    columns = [
        Column((described.fname(at) or b"").decode(), *mirror.result_type(str(described.ftype(at))), described.fmod(at))
        for at in range(described.nfields)
    ]
    type_ids = {at: id for at, (_, id) in enumerate(parameters) if id}
    names = [name for name, _ in parameters]
    return Plan(kind, "", names, columns=tuple(columns), times=mirror.times, type_ids=type_ids)


def _plan_fast(mirror: Mirror, plan: Plan, query: Node) -> TableDef | None:
    """Sets `plan.fast` if the shards can run the statement, and returns its table."""
    first = (query["rtable"] or [{}])[0]
    table = mirror.entry_of(first["relid"]) if first.get("rtekind") == RELATION else None
    changes = plan.kind != "select" or bool(query["rowMarks"])
    if table is None or not changes or table.id != CATALOG_TABLE:
        with suppress(Untranslatable):
            plan.fast = plan_fast(query, table, mirror.entries, mirror, len(plan.parameters))
    if plan.fast is not None and table is not None and _index_may_refuse(mirror, plan, table, query):
        plan.fast = None
    if plan.fast is not None and table is not None:
        plan.fast.table = lean(table)
        plan.entries, plan.changed = [(table.name, table.id, table.version)], [table.name] if changes else []
    return table


def _index_may_refuse(mirror: Mirror, plan: Plan, table: TableDef, query: Node) -> bool:
    """The shards keep nothing for INCLUDE or for an index such as GIN, but PostgreSQL may refuse their values."""
    has_only_key = all(
        each.word == table.key_name and "INCLUDE" not in each.script for each in mirror.entries.parts(table)
    )
    if plan.kind not in ("insert", "update") or (has_only_key and not mirror.entries.staged(table)):
        return False
    numbers = [int(each["resno"]) for each in query["targetList"] or ()]
    changed = f"ARRAY{numbers}::int2[]" if plan.kind == "update" else "NULL"
    query_sql = f"SELECT txstore_may_refuse({string(table.sql_name)}, {changed})"
    try:
        return mirror.connection.rows(f"BEGIN; {mirror.staging([table])}; {query_sql}") == [["t"]]
    finally:
        mirror.roll_back({})


def _may_use_index(mirror: Mirror, plan: Plan, table: TableDef | None) -> bool:
    fast = plan.fast
    if not isinstance(fast, Search) or table is None or fast.route is None or not mirror.entries.indexes(table):
        return False
    return fast.route.depth < len(table.primary_key) and not fast.skips_locked


def _generic_plan(mirror: Mirror, sql: str, loaded: list[TableDef]) -> Node:
    """If the target of ON CONFLICT has parameters, only their values tell which index it means. That does not change
    which rows are gathered, so a made-up index serves for the plan."""
    try:
        return _explain(mirror, sql)
    except BadRequest as error:
        if error.info.sqlstate != "42P10" or (other := text.with_conflict_target(sql, "((0))")) == sql:
            raise
    indexes = [f"CREATE UNIQUE INDEX ON {each.sql_name} ((0)); " for each in loaded if each.kind == TABLE]
    return _explain(mirror, other, "".join(indexes))


def _explain(mirror: Mirror, sql: str, ddl: str = "") -> Node:
    connection = mirror.connection
    connection.send(_PRINTING.format(ddl + setting_times(mirror.times), _PLAIN_PLAN, "plan"))
    try:
        connection.run(_EXPLAIN + sql)
        statement: Node = tree.parse(connection.trees[-1])
    finally:
        mirror.roll_back(None if ddl else {})
    return statement


def _plan_gathered(mirror: Mirror, plan: Plan, sql: str, loaded: list[TableDef], in_pages: bool) -> None:
    statement = _generic_plan(mirror, sql, loaded)
    planner = Planner(Gathered(sql, plan.parameters, times=plan.times), mirror.entries, mirror.entry_of, mirror)
    planner.read(statement, loaded, in_pages)
    gathered = planner.plan
    if plan.fast is not None and gathered.stream is None and not uses_index(gathered):
        return
    relations = [mirror.entry_of(str(id)) for id in tree.numbers(statement["relationOids"])]
    used = [
        *filter(None, relations),
        *(each.table for each in gathered.tables),
        *(each for each, _ in gathered.sequences),
    ]
    used += [entry for entry in loaded if entry.kind in (TYPE, DOMAIN)] if not planner.reads_catalogs else []
    used += _row_types(plan, loaded)
    plan.gathered, plan.entries = (
        gathered,
        list({each.name: (each.name, each.id, each.version) for each in used}.values()),
    )
    plan.changed = [*planner.locked, *(gathered.tables[at].table.name for at in gathered.written)]
    plan.changed += [entry.name for entry, count in gathered.sequences if count]
    if planner.reads_catalogs or mirror.sees_catalogs(text.mentioned(sql), loaded):
        plan.catalog = mirror.entries.version
        # The mirror for tools has keywords in its views, which would show its own session and clock.
        has_keywords = any(mentions_keywords(each.script) for each in used if each.kind == VIEW)
        gathered.reads_catalogs = not gathered.tables and not plan.changed and not has_keywords


def _constraints(mirror: Mirror, given: text.Text, is_qualified: bool) -> tuple[tuple[str, ...], bool]:
    """Has PostgreSQL check SET CONSTRAINTS. Returns the names of its entries, or "" for ALL, and whether it defers."""
    entries, words, defers = mirror.entries, text.mentioned(given.sql), given.sql.lower().endswith("deferred")
    if given.listed == ("",):
        return ("",), defers
    checked = [each for each in entries.named.values() if any(check.name in words for check in each.checks)]
    mirror.load(mirror.wanted(words | {each.word or each.name for each in checked if not each.builder}))
    mirror.connection.send("BEGIN; SET LOCAL search_path = ''" if is_qualified else "BEGIN")
    try:
        mirror.connection.run(given.sql)
    finally:
        mirror.roll_back({})
    names = []
    for entry in entries.mentioned(words):
        if isinstance(entry.detail, Index | ForeignKey):
            table = entries.named[entry.needs[0]]
            if table.name.removesuffix(table.word or table.name) + entry.word in (given.listed or ()):
                names.append(entry.name)
    return tuple(names), defers
