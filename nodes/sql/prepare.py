"""Plans the statements of a request and binds them to their parameters."""

from __future__ import annotations

from collections.abc import Sequence

from nodes.errors import BadRequest, NotSupported, StoreError, fault
from nodes.requests import Statement
from nodes.sql.bound import Bound, Prepared
from nodes.sql.ddl import DdlPlan
from nodes.sql.patience import TakesLong
from nodes.sql.plan import Catalog, Plan, PlanCache, is_well_formed

KEPT = "txstore_"
"""Only programs that hold the cluster secret may define or change tables with this prefix, because they rely on the
contents. Everybody may read them."""


def prepare(statements: Sequence[Statement], plans: PlanCache, catalog: Catalog, shards: int, now_us: int) -> Prepared:
    """`now_us` is the transaction's time. Errors are returned in the result; only TakesLong is raised."""
    bounds: list[Bound] = []
    for number, statement in enumerate(statements):
        try:
            bound = _bind(number, statement, plans, catalog, shards, now_us)
            if bound.kind == "ddl" and len(statements) > 1:
                words = "a DDL statement must be the only statement of its transaction"
                raise NotSupported(words, sqlstate="25001")
        except StoreError as error:
            error.info.statement = number
            return Prepared([], error.info, is_well_formed(statement.sql))
        except TakesLong:
            raise
        except Exception as error:  # a statement that triggers a planner bug must not crash the node
            return Prepared([], fault(error).info)
        bounds.append(bound)
    return Prepared(bounds)


def _bind(number: int, statement: Statement, plans: PlanCache, catalog: Catalog, shards: int, now_us: int) -> Bound:
    plan, text = plans.get(statement.sql, catalog)
    if plan.arguments.has_bytes and not statement.from_json:
        plan.arguments.refuse_base64(statement.params)
    bound = plan.bind(number, statement.params, shards, statement.expect_rows, now_us)
    bound.reads_only, bound.from_json, bound.text = plan.reads_only, statement.from_json, text
    if (name := _changed(plan)).startswith(KEPT) and not statement.of_program:
        bound.kept = name
    return bound


def _changed(plan: Plan) -> str:
    """Returns the table that the plan defines, writes or locks, or ""."""
    if isinstance(plan, DdlPlan):
        return plan.name
    return "" if plan.reads_only or plan.table is None else plan.table.name


def permitted(prepared: Prepared, user: int) -> Prepared:
    """Refuses changes to reserved tables by a web server's `user`. User 0 is a program with the cluster secret."""
    kept = next((bound.kept for bound in prepared.bounds if bound.kept), "") if user else ""
    if not kept:
        return prepared
    return Prepared([], BadRequest(f"permission denied for table {kept}", sqlstate="42501").info)
