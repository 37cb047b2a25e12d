"""Fires the triggers that a transaction has deferred, at its commit or for SET CONSTRAINTS."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

import msgspec
from msgspec.structs import replace

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.code import CodeRunner
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.state import Execution
from nodes.sql.databases import next_markers, require_database
from nodes.sql.plans.bound import BoundStatement, GatherStatement, MergePlan
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import CLOCKS
from nodes.sql.run_state import RunState
from txstore.protocol.requests import Result, Statement

MAX_FIRED_NOTICES = 1_000  # further notices are dropped
_SAVEPOINT = "triggers".ljust(64)  # no client can use so long a name


async def fire_triggers(
    gateway: Services,
    access: LockingAccess,
    new_reads: Callable[[], ShardReads],
    running: Statement | None,
    is_commit: bool,
) -> Result:
    """Fires the triggers that are due, and those that they add. Returns their notices and effects.

    They see the session of the `running` statement, if there is one.
    """
    fired = Result()
    with access.atomic(_SAVEPOINT) if access.events else nullcontext():
        while (due := access.take_events(is_commit)) is not None:
            # The events fire as an empty statement with code, in the context of the last one that deferred some.
            last = due.statement
            plan = GatherPlan("", [], times=last.plan.times, context=last.plan.context, runs_code=True)
            session = last.session
            if running is not None and running.session:
                session = running.session
                path = running.context.search_path
                context = replace(plan.context, search_path=path, temp_schema=running.context.temp_schema)
                plan = replace(plan, times=running.times, context=context)
            gathered = GatherStatement(plan, last.values[-CLOCKS:], [], session=session, statement_us=last.statement_us)
            reads = new_reads()
            # The triggers of a temporary table may write to a database that a move has closed meanwhile.
            reads.absent = next_markers(require_database(gateway.catalog.table, plan.context.database))
            state = RunState(BoundStatement(PlanKind.CALL, {}, MergePlan(), (), -1, gathered=gathered))
            execution = Execution(gateway, reads, 0, state, gathered, 0)
            result = msgspec.msgpack.decode(await CodeRunner(execution, due.events, []).run(), type=Result)
            fired.notices = (fired.notices + result.notices)[:MAX_FIRED_NOTICES]
            fired.effects += result.effects
    return fired
