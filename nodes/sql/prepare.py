"""Keeps plans, and binds the statements of a request to their parameters.

`PlanCache` finds a plan by the statement's text. It also keeps *templates*, in which literals have become parameters
(literals.py). Texts that differ only in the values of their literals have the same *shape*. `prepare` binds a whole
request, on the event loop or in a worker process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from nodes.lru import LruCache
from nodes.sql.binding import Binder
from nodes.sql.gather.pages import check_divisible, invalid_cursor
from nodes.sql.gather.planner import uses_index
from nodes.sql.literals import SplitText, split_text
from nodes.sql.plan_memory import PlanMemory, SharedParts, size_of
from nodes.sql.plans.bound import BoundStatement, Caller, PreparedRequest
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.kinds import DataPlan, ExplainPlan, Plan, PlanKind, QueryPlan, Template
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.text import MAX_LENGTH, ParameterStyle, style_of
from nodes.sql.time_budget import BudgetExceeded, length_of
from txstore.errors import BadRequest, NotSupported, StoreError, internal_error
from txstore.protocol.comments import without_comments
from txstore.protocol.requests import Statement, StatementContext, TimeSettings
from txstore.protocol.roles import NAME_BYTES
from txstore.protocol.workload import COORDINATION_TABLES, PRIVATE_TABLES, SYSTEM_PREFIX

RESERVED_PREFIX = "txstore_"
"""Only programs that hold the cluster secret may define or change tables with this prefix, because they rely on the
contents. Everybody may read them, except PRIVATE_TABLES and those with SYSTEM_PREFIX."""

LONG_BYTES = 2 << 20  # see `has_long_values`
NODE_CACHE_BYTES = 192 << 20
WORKER_CACHE_BYTES = 8 << 20  # a worker needs its plans only for what the node cannot bind
SHAPE_BYTES = 600  # the memory of a `_Shape`, and that for each of its literals
LITERAL_BYTES = 40
# A template costs a second typed tree. After TEMPLATE_ATTEMPTS texts of one shape in a row have found no template, only
# one text in TEMPLATE_RETRY gets another.
TEMPLATE_ATTEMPTS = 4
TEMPLATE_RETRY = 32

_UNDEFINED = ("42P01", "42703", "42704")  # a table, a column or a type does not exist

# The text without its comments, its ParameterStyle, whether it runs in pages, and the settings of its session.
PlanKey = tuple[str, int, bool, TimeSettings, StatementContext]


class CatalogLookup(Protocol):
    """Looks up entries at one catalog version. Every schema change increments the version."""

    @property
    def version(self) -> int: ...

    def table(self, name: str) -> TableDef | None: ...


def key_of(statement: Statement) -> PlanKey:
    """Returns everything of a statement that its plan depends on."""
    in_pages = statement.in_pages or statement.page is not None
    if statement.is_restore and statement.params:  # such a text is no SQL
        return statement.sql, ParameterStyle.SAVED_ROWS, in_pages, statement.times, statement.context
    # Comments count towards the limit, so a text beyond it must find no plan.
    sql = without_comments(statement.sql) if len(statement.sql) <= MAX_LENGTH else statement.sql
    # A session describes a text without values, and then runs it with them. Both use one plan.
    is_numbered = statement.as_text and isinstance(statement.params, list) and "?" not in sql
    return (
        sql,
        ParameterStyle.NUMBERED if is_numbered else style_of(statement.params),
        in_pages,
        statement.times,
        statement.context,
    )


def has_long_values(statement: Statement) -> bool:
    """Returns whether its parameters are too long to be converted on the event loop, or to be sent to every shard."""
    params = statement.params
    return length_of(params.values() if isinstance(params, dict) else params) > LONG_BYTES


def _split(statement: Statement, sql: str) -> SplitText | None:
    """Splits `sql`, the statement's text without comments, at its literals. Returns None if it gets no template.

    It gets one only if it has literals, and comes from an SQL session, whose clients put values into the text.
    """
    if not (statement.as_text or statement.is_described) or statement.page is not None:
        return None
    if "\0" in sql or isinstance(statement.params, dict):
        return None
    split = split_text(sql)
    return split if any(split.kinds) else None


def _template_key(statement: Statement, split: SplitText, template: Template) -> PlanKey:
    """Returns the key under which a statement finds a template that replaces the same literals as this one.

    It has a negative number for the style, which no statement's own key has.
    """
    return split.masked(template), -1 - len(statement.params), statement.in_pages, statement.times, statement.context


def _with_literals(statement: Statement, split: SplitText, binder: Binder) -> Statement | None:
    """Returns the statement with its literals as further parameters, or None if the template does not take them."""
    values = binder.literals_of(split)
    if values is None or len(statement.params) + len(values) != len(binder.base.parameters):
        return None
    return replace(statement, params=[*statement.params, *values])


def fitted(statement: Statement, binder: Binder) -> Statement | None:
    """Returns the statement with the parameters for a plan that was made for it, which may be a template. Returns None
    if that does not take its values.
    """
    if binder.template is None:
        return statement
    return _with_literals(statement, split_text(without_comments(statement.sql)), binder)


class _Shape:
    """Remembers the last `template` for texts of one shape, so that the next such text can compute its key. A wrong
    guess only misses the cache.

    `misses` counts the texts in a row that have found no template.
    """

    def __init__(self) -> None:
        self.template: Template | None = None
        self.misses = 0


class PlanCache:
    """Keeps plans while the entries that they rely on are unchanged, and evicts the least recently used."""

    def __init__(self, max_bytes: int = NODE_CACHE_BYTES, is_short_lived: bool = False) -> None:
        """Limits the memory of the plans. That of a transaction with schema changes `is_short_lived`."""
        self._is_short_lived = is_short_lived
        self._max_bytes = max_bytes
        self._plans: LruCache[PlanKey, tuple[Binder, PlanMemory]] = LruCache(max_bytes)
        self._parts = SharedParts()
        self._shapes: LruCache[int, _Shape] = LruCache(max_bytes // 32)
        self.misses = 0  # counts the plans that had to be made, for the metrics

    def count(self) -> int:
        return len(self._plans)

    def used_bytes(self) -> int:
        return self._plans.used_bytes + self._parts.size + self._shapes.used_bytes

    def get(self, key: PlanKey, catalog: CatalogLookup) -> Binder | None:
        """Returns the plan under this key, or None if there is none or the catalog has made it stale."""
        cached = self._plans.get(key)
        if cached is None or (cached[0].valid_version != catalog.version and not _is_valid(cached[0], catalog)):
            return None
        return cached[0]

    def find(self, statement: Statement, catalog: CatalogLookup) -> tuple[Statement, Binder] | None:
        """Returns the statement and its own plan. Or else it returns the statement with its literals as further
        parameters, and the template that can run it. It returns None if it has neither, and may raise BudgetExceeded.
        """
        key = key_of(statement)
        if (binder := self.get(key, catalog)) is not None:
            return statement, binder
        split = _split(statement, key[0])
        shape = None if split is None else self._shapes.get(hash(split.shape))
        if split is None or shape is None or shape.template is None:
            return None
        binder = self.get(_template_key(statement, split, shape.template), catalog)
        if binder is None or (templated := _with_literals(statement, split, binder)) is None:
            return None
        shape.misses = 0
        return templated, binder

    def wants_template(self, statement: Statement, catalog: CatalogLookup) -> bool:
        """Returns whether the statement should be planned as a template. Call it before a worker plans it, because it
        counts a miss.

        A text with parameters gets a template only at the second miss of its shape, because its literals seldom change.
        So does every text in a short-lived cache.
        """
        key = key_of(statement)
        split = _split(statement, key[0])
        if split is None or self.get(key, catalog) is not None:
            return False
        shape = self._shape_of(split)
        last = shape.template
        if last and split.values(last) is not None and self.get(_template_key(statement, split, last), catalog):
            return False  # the template has refused an unusual value, and should stay
        shape.misses += 1
        ignored_misses = 1 if statement.params or self._is_short_lived else 0
        return ignored_misses < shape.misses <= TEMPLATE_ATTEMPTS or shape.misses % TEMPLATE_RETRY == 0

    def put(self, statement: Statement, plan: Plan) -> Binder:
        """Keeps the plan or the template that was made for this statement, and returns it."""
        key = key_of(statement)
        if isinstance(plan, QueryPlan) and plan.template is not None:
            split = split_text(key[0])
            self._shape_of(split).template = plan.template
            key = _template_key(statement, split, plan.template)
        if (cached := self._plans.get(key)) is not None and cached[0].plan == plan:
            return cached[0]  # a worker has only bound it
        self.misses += 1
        if (replaced := self._plans.pop(key)) is not None:
            self._parts.release(replaced[1])
        if not (plan.query if isinstance(plan, ExplainPlan) else plan).is_reusable:
            return Binder(plan)
        memory = self._parts.share(plan)
        size = memory.size + size_of(key)
        while len(self._plans) and self.used_bytes() + size > self._max_bytes:
            self._parts.release(self._plans.pop_oldest()[1])
        binder = Binder(plan)
        binder.size = size
        if self.used_bytes() + size > self._max_bytes:
            self._parts.release(memory)
        else:
            self._plans.put(key, (binder, memory), size)
        return binder

    def _shape_of(self, split: SplitText) -> _Shape:
        key = hash(split.shape)
        shape = self._shapes.get(key)
        if shape is None:
            shape = _Shape()
            self._shapes.put(key, shape, SHAPE_BYTES + LITERAL_BYTES * len(split.literals))
        return shape


def _is_valid(binder: Binder, catalog: CatalogLookup) -> bool:
    """Returns whether the plan still holds for this catalog. If so, the binder remembers the catalog's version."""
    plan = binder.base
    for name, id, version in plan.entries + plan.database if isinstance(plan, DataPlan) else plan.database:
        entry = catalog.table(name)
        if entry is None:
            if id:  # a built-in database may lack its entry, and then has the id 0
                return False
        elif (entry.id, entry.version) != (id, version):
            return False
    if isinstance(plan, DataPlan) and not _has_same_names_and_grants(plan, catalog):
        return False
    binder.valid_version = catalog.version
    return True


def _has_same_names_and_grants(plan: DataPlan, catalog: CatalogLookup) -> bool:
    for name, _, version in plan.grants:
        entry = catalog.table(name)
        if (0 if entry is None else entry.version) != version:
            return False
    return plan.catalog in (-1, catalog.version) and all(catalog.table(name) is None for name in plan.absent)


def prepare(
    count: int, planned: Callable[[int], tuple[Statement, Binder]], shards: ShardMap, now_us: int
) -> PreparedRequest:
    """Binds the `count` statements of a request.

    `planned` returns the statement with that number, and its plan. `now_us` is the transaction's time. Errors are
    returned in the result; only BudgetExceeded is raised.
    """
    bound_statements: list[BoundStatement] = []
    for number in range(count):
        try:
            statement, binder = planned(number)
            bound_statements.append(_bind(number, statement, binder, shards, now_us))
            if (bound_statements[number].kind == PlanKind.DDL) != (bound_statements[0].kind == PlanKind.DDL):
                raise _mixed_ddl_error()
        except StoreError as error:
            # A query that follows a schema change cannot find what that would create.
            follows_ddl = bool(bound_statements) and bound_statements[0].kind == PlanKind.DDL
            reported = _mixed_ddl_error() if follows_ddl and error.info.sqlstate in _UNDEFINED else error
            reported.info.statement = number
            return PreparedRequest([], reported.info, may_be_stale(reported))
        except BudgetExceeded:
            raise
        except Exception as error:  # a statement that triggers a planner bug must not crash the node
            return PreparedRequest([], internal_error(error).info)
    return PreparedRequest(bound_statements)


def _mixed_ddl_error() -> NotSupported:
    message = "schema changes and other statements in one request: use separate requests of an interactive transaction"
    return NotSupported(message, sqlstate="25001")


def _bind(number: int, statement: Statement, binder: Binder, shards: ShardMap, now_us: int) -> BoundStatement:
    """Binds one statement, and adds what its request and its session say about it. Raises StoreError."""
    if statement.is_described:
        return binder.describe()
    plan = binder.base
    if isinstance(plan, DataPlan) and plan.denial is not None:
        raise StoreError.of(plan.denial)
    if binder.arguments.has_bytes and not statement.from_json and not statement.as_text:
        binder.arguments.refuse_base64(statement.params)
    now_us = statement.now_us or now_us
    bound = binder.bind(
        number, statement.params, shards, statement.expect_rows, now_us, statement.as_text, statement.statement_us
    )
    bound = with_options(bound, statement)
    if statement.page is not None or statement.in_pages:
        bound = _with_paging(statement, bound)
    if not isinstance(plan, DataPlan):
        return bound
    # The caller knows the user, and refuses these uses (`check_reserved_table`, `refuse_locks_on_system_tables`).
    for name in plan.changed:
        if statement.is_restore or (name.startswith(RESERVED_PREFIX) and not statement.is_internal):
            bound = replace(bound, reserved_table=name)
    for name, _, _ in plan.entries:
        if name in COORDINATION_TABLES and not statement.is_internal:
            bound = replace(bound, unlockable_table=name)
        is_private = name.startswith(SYSTEM_PREFIX) or (name in PRIVATE_TABLES and not statement.is_internal)
        if is_private or statement.is_restore:  # JUDGE_UNDO changes no table, but reads without asking for privileges
            bound = replace(bound, reserved_table=name)
    return bound


def with_options(bound: BoundStatement, statement: Statement) -> BoundStatement:
    """Returns the `bound` plan with what the request and the session of its `statement` say about it."""
    reads_only = bound.reads_only
    if (gathered := bound.gathered) is not None:
        plan = gathered.plan
        # Without a session, the gateway writes the notifications.
        if (statement.writes and plan.runs_code) or (plan.notifies and not statement.session):
            reads_only = reads_only and bound.is_dry_run
        if statement.copy_part is not None:
            plan = replace(plan, sequences=plan.sequences_for(statement.copy_part.rows))
        gathered = replace(
            gathered,
            plan=plan,
            random_seed=statement.random_seed,
            statement_us=statement.statement_us,
            session=statement.session,
            lock_timeout_ms=statement.lock_timeout_ms,
            may_spool=statement.may_spool or statement.page is not None,
            unused=statement.drawn,
            copy_part=statement.copy_part,
            cluster_rows=statement.cluster_rows,
        )
    return replace(
        bound,
        reads_only=reads_only,
        from_json=statement.from_json and not statement.as_text,
        gathered=gathered,
        as_text=statement.as_text,
        caller=caller_of(statement),
    )


def caller_of(statement: Statement) -> Caller:
    """Returns under whom the statistics count the statement."""
    context = statement.context
    is_internal = statement.is_internal or statement.is_restore
    is_later_page = statement.page is not None and bool(statement.page.after)
    is_further_part = is_later_page or (statement.copy_part is not None and not statement.copy_part.is_last)
    return Caller(context.database, context.role_id, statement.application[:NAME_BYTES], is_internal, is_further_part)


def _with_paging(statement: Statement, bound: BoundStatement) -> BoundStatement:
    """Chooses between the fragments and the gathered plan, for a statement that asks for a `page` of its result, or
    that runs `in_pages` because it was too large for the shards. Returns it without the other one.

    Such a SELECT has a gathered plan even if the shards could run it.
    """
    page = statement.page
    gathered = bound.gathered
    if page is not None and page.shard:
        check_divisible(None if gathered is None else gathered.plan)
    if page is not None and gathered is not None and _is_streamed(gathered.plan, statement.may_spool):
        return replace(bound, fragments={}, gathered=replace(gathered, page=page))
    if page is not None and page.after:
        raise invalid_cursor()
    if gathered is not None and statement.in_pages:
        return replace(bound, fragments={})
    if gathered is not None and bound.fragments and not uses_index(gathered.plan):
        return replace(bound, gathered=None)
    return bound


def _is_streamed(plan: GatherPlan, may_spool: bool) -> bool:
    """Returns whether each page of the result is computed by itself (gather/pages.py). The alternative is to compute
    the whole result once, and to keep it in files, which is called *spooling*.

    In another order than that of the key, the shards would sort the table again for each page. So such a result is
    spooled if that is allowed.
    """
    if plan.stream is None:
        return False
    key = plan.tables[plan.scans[plan.stream.scan].table].table.primary_key
    order = plan.stream.order
    return not may_spool or tuple([sort_key.column for sort_key in order]) == key


def may_be_stale(error: StoreError) -> bool:
    """Returns whether a newer catalog might accept the statement."""
    return not error.info.retryable and not error.info.message.startswith("syntax error")


def check_reserved_table(reserved_table: str, user: int) -> None:
    """Raises BadRequest if a statement of `user` has a `BoundStatement.reserved_table`. User 0 is a program with the
    cluster secret, which may use such tables.
    """
    if reserved_table and user:
        message = f"permission denied for table {reserved_table}"
        if reserved_table.startswith(RESERVED_PREFIX):
            message += f": names that begin with {RESERVED_PREFIX} are reserved for the store's own tables"
        raise BadRequest(message, sqlstate="42501")


def refuse_locks_on_system_tables(states: list[RunState], user: int) -> None:
    """Raises NotSupported if a user reads one of COORDINATION_TABLES. Call it for statements that take locks."""
    for number, state in enumerate(states):
        if user and (table := state.bound.unlockable_table):
            message = f"a read of {table} that takes locks, because it would stop everybody else"
            raise NotSupported(f"{message}: ask in a read-only transaction", statement=number)
