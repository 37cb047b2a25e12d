"""Keeps the statements whose texts a session has sent before.

This is the gateway's part of the *short path* of SQL sessions (docs/architecture/sql.md#short-path). For a *known*
statement, all that does not depend on its values is ready: the role, the plan, and the description of the rows. The
shards still check the plan and the grants. A `StatementRun` gets the bound plan, and runs it (executor.py).

A plan may be a *template*, in which literals have become parameters. It then serves all texts of the same *shape*, such
as `… WHERE id = 7` and `… WHERE id = 8`.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from nodes.core.limits import may_run_inline
from nodes.gateway.execution.inline_plans import MAX_FALLBACKS, RETRY_EVERY
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.statements import TIME_BUDGET_MS, must_check_grants
from nodes.pgwire import messages
from nodes.pgwire.encodings import UTF8
from nodes.sql.binding import Binder
from nodes.sql.literals import SplitText, split_text
from nodes.sql.plans.bound import BoundStatement, Caller
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import InlineSelect
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.prepare import prepare
from nodes.sql.run_state import RunState
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded
from txstore.errors import StoreError
from txstore.protocol.comments import without_comments
from txstore.protocol.lexer import PADDING
from txstore.protocol.requests import Statement, StatementContext
from txstore.protocol.roles import NAME_BYTES

KNOWN_BYTES = 64 << 20
# These estimate the memory of a known statement. Its plan counts too, because that may leave the cache of plans.
STATEMENT_BYTES = 1_500
BYTES_PER_CHARACTER = 4
UNSUITED_BYTES = 100  # the memory of a shape that does not suit the short path
BEGINNING = len("SELECT")  # so many characters of a text show whether it may be known
MAX_RUNNING = 256  # beyond this, reads take the general way, which limits each user


class KnownStatement:
    """A statement that is ready to be bound and run.

    It serves all texts that differ from `sample` only in the literals of the plan's template, if it has one. If it
    `needs_grants`, its role may run it only because of GRANTs, which the shards then confirm. `description` is its
    RowDescription message.
    """

    def __init__(
        self, binder: Binder, sample: SplitText, bound: BoundStatement, context: StatementContext, needs_grants: bool
    ) -> None:
        template = binder.template
        self.is_read = bound.reads_only  # it takes no locks
        self._is_simple_read = bound.reads_only and (bound.gathered is None or _is_inline_read(bound.gathered.plan))
        self.columns = list(bound.columns)
        self.description = messages.row_description(self.columns, [0] * len(self.columns), UTF8)
        self.failures = 0  # how many of its latest reads at once in a row have failed
        self._binder = binder
        self._context = context
        self._needs_grants = needs_grants
        # These are the positions of the literals that the template takes as its last parameters. The others are fixed.
        variable = [] if template is None else template.literals
        tied = [] if template is None else list(template.ties)
        self._fixed = sorted(set(range(len(sample.literals))).difference(variable, tied))
        self._fixed_literals = [sample.literals[position] for position in self._fixed]

    def may_read_at_once(self) -> bool:
        """Returns whether to try `StatementRun.read_at_once`. One that keeps failing is tried only now and then."""
        if self.failures >= MAX_FALLBACKS and self.failures % RETRY_EVERY:
            self.failures += 1
            return False
        return self._is_simple_read

    def fits(self, text: SplitText) -> bool:
        """Returns whether a text with the shape of the sample also has its fixed literals."""
        return [text.literals[position] for position in self._fixed] == self._fixed_literals

    def bind(
        self,
        gateway: Services,
        text: SplitText | None,
        params: list[Any],
        now_us: int,
        statement_us: int,
        application: str,
    ) -> RunState | None:
        """Binds the plan to `params`, and to the literals of `text` if it is a template. Returns None if that fails.

        `now_us` and `statement_us` are the times at which the transaction and the statement began.
        """
        LOOP_BUDGET.begin(TIME_BUDGET_MS)
        try:
            if text is not None and self._binder.template is not None:
                if (literals := self._binder.literals_of(text)) is None:
                    return None
                params = params + literals
            bound = self._binder.bind(0, params, gateway.host.shards, -1, now_us, True, statement_us)
        except Exception:  # the general way reports the error, also that of a bug
            return None
        finally:
            LOOP_BUDGET.end()
        caller = Caller(self._context.database, self._context.role_id, application[:NAME_BYTES])
        bound = replace(bound, as_text=True, caller=caller)
        return RunState(bound.with_grant_checks() if self._needs_grants else bound)


class KnownStatements:
    """Keeps the known statements of a node until the catalog changes.

    A `scope` identifies a user together with the settings of its session. Statements are shared only within one.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._catalog_version = -1
        self._beginnings: set[str] = set()  # of their texts, so that most others are not even split
        self._known: dict[object, KnownStatement] = {}  # by scope, and by the text or its shape
        self._unsuited: dict[int, int] = {}  # counts the texts that were not learnt, by the hash of scope and shape
        self._used_bytes = 0

    def find(
        self,
        scope: bytes,
        sql: str,
        params: list[Any],
        now_us: int,
        statement_us: int,
        application: str,
    ) -> tuple[KnownStatement, RunState] | None:
        """Returns the known statement for a text, and its plan bound to the text's values.

        Returns None if the text must take the general way.
        """
        gateway = self._gateway
        if self._catalog_version != gateway.catalog.version or len(gateway.reads.running) > MAX_RUNNING:
            return None
        sql = without_comments(sql).strip(PADDING)
        if sql[:BEGINNING] not in self._beginnings:
            return None
        known, text = self._look_up(scope, sql)
        if known is None:
            return None
        state = known.bind(gateway, text, params, now_us, statement_us, application)
        return None if state is None else (known, state)

    def _look_up(self, scope: bytes, sql: str) -> tuple[KnownStatement | None, SplitText | None]:
        """Returns the known statement or None.

        If it is a template, also returns the text from which it takes its literals.
        """
        if (known := self._known.get((scope, sql))) is not None:
            return known, None
        text = split_text(sql)
        known = self._known.get((scope, text.shape))
        if known is not None and known.fits(text):
            return known, text
        return None, None

    def learn(self, scope: bytes, user: int, statement: Statement) -> None:
        """Makes a statement that has just run known, if it suits the short path.

        That may depend on its values, so a shape that did not suit is still tried now and then.
        """
        catalog = self._gateway.catalog
        if self._catalog_version != catalog.version or self._used_bytes > KNOWN_BYTES:
            self._catalog_version = catalog.version
            self._used_bytes = 0
            self._known.clear()
            self._unsuited.clear()
            self._beginnings.clear()
        sql = without_comments(statement.sql)
        if self._look_up(scope, sql)[0] is not None:
            return
        text = split_text(sql)
        shape_hash = hash((scope, text.shape))
        if (refusals := self._unsuited.get(shape_hash, 0)) % RETRY_EVERY:
            self._unsuited[shape_hash] = refusals + 1
            return
        try:
            with LOOP_BUDGET.limited_to(TIME_BUDGET_MS):
                level = self._gateway.statements.authorizer.assign_roles([statement], user)
                planned = self._planned(statement)
        except StoreError, BudgetExceeded:
            return
        if planned is None:
            return
        binder, bound = planned
        needs_grants = must_check_grants(level, bound)
        if not _is_short(bound) or (needs_grants and not bound.grants):
            self._used_bytes += 0 if refusals else UNSUITED_BYTES
            self._unsuited[shape_hash] = refusals + 1
            return
        self._beginnings.add(sql[:BEGINNING])
        key = sql if binder.template is None else text.shape
        if (scope, key) not in self._known:
            self._used_bytes += STATEMENT_BYTES + BYTES_PER_CHARACTER * len(sql) + binder.size
        self._known[scope, key] = KnownStatement(binder, text, bound, statement.context, needs_grants)

    def _planned(self, statement: Statement) -> tuple[Binder, BoundStatement] | None:
        """Returns the statement's plan, and that plan bound.

        Returns None unless the plan is cached, and the role may run it.
        """
        gateway = self._gateway
        cached = gateway.statements.plans.find(statement, gateway.catalog)
        if cached is None:
            return None
        bound_statements = prepare(1, [cached].__getitem__, gateway.host.shards, 0).bound_statements
        return (cached[1], bound_statements[0]) if bound_statements else None


def _is_short(bound: BoundStatement) -> bool:
    """Returns whether the short path takes the statement: it uses only users' tables, and has no effects."""
    if (
        bound.kind not in (PlanKind.SELECT, PlanKind.INSERT, PlanKind.UPDATE, PlanKind.DELETE)
        or bound.is_explained
        or bound.catalog >= 0
    ):
        return False
    # Shard 0 is the catalog's.
    if bound.reserved_table or bound.unlockable_table or 0 in bound.fragments:
        return False
    if bound.gathered is None:
        return bound.is_direct and all(
            may_run_inline([fragment]) and fragment.tables for fragment in bound.fragments.values()
        )
    plan = bound.gathered.plan
    return bool(plan.tables) and not (plan.runs_code or plan.has_effects)


def _is_inline_read(plan: GatherPlan) -> bool:
    return isinstance(plan.inline_plan, InlineSelect) and not plan.sequences
