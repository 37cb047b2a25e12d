"""Carries out the schema changes of a function or a DO block (docs/architecture/sql.md#functions-and-triggers).

PostgreSQL has run the code, and rolled it back. Its transaction now replays the statements that had an effect, as if
the client had sent them. So they get the same locks, backfills and checks of privileges.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

from msgspec.structs import replace

from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.execution.transactional_ddl import TransactionalDdl
from nodes.postgres.routines.replay import Replayed, ReplayFailure
from nodes.sql.interruptions import STOPPED
from nodes.sql.plan import PlanKind
from nodes.sql.prepare import refuse_locks_on_system_tables
from txstore.errors import BadRequest, ConstraintViolation, NotSupported
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import NO_SEED, Isolation, Statement

MAX_GRANTS = 100  # so many GRANT statements share one schema change
_DRAWS = [EffectKind.NEXTVAL, EffectKind.SETVAL]
_SAVEPOINT = "replay".ljust(64)  # no client can use so long a name
# These details of an error refer to the replayed statement, and would be wrong for the one that the client sent.
_OF_OWN_TEXT = ("position", STOPPED)


async def replay(
    begin_ddl: Callable[[], TransactionalDdl], statement: Statement, steps: list[Replayed], now_us: int, deadline: int
) -> list[Effect] | ReplayFailure:
    """Runs the `steps` that the code of `statement` has recorded, in the transaction of `begin_ddl()`.

    Returns the effects for the session that the code's own run has left out. After an error, the transaction must go
    back to a savepoint. If a handler of the code may catch that error, it undoes the steps and returns it instead.
    """
    ddl = begin_ddl()
    access = ddl.access
    earlier_effects = ddl.access.effects
    # True if an SQL session holds the transaction open. It then keeps the effects itself (effects.py).
    session_commits = access.returns_effects and bool(statement.session)
    kinds = [*_DRAWS, EffectKind.NOTIFY, EffectKind.DEFERS] if session_commits else _DRAWS
    access.returns_effects = False  # each step must see the effects of those before it
    try:
        return await _run_steps(ddl, statement, steps, now_us, deadline) or [
            Effect(EffectKind.CHANGED_SCHEMA, "", None),
            *[effect for effect in access.effects if effect.kind in kinds],
        ]
    finally:
        if session_commits:  # the steps' effects would override what the session sends with its later statements
            access.effects = earlier_effects


async def _run_steps(
    ddl: TransactionalDdl, statement: Statement, steps: list[Replayed], now_us: int, deadline: int
) -> ReplayFailure | None:
    """Plans and runs the recorded statements in order. Returns the error that a handler may catch, if there is one."""
    access = ddl.access
    # Each step inherits the settings of the client's statement, but nothing that concerns its text.
    plain = replace(statement, params=[], expect_rows=-1, page=None, may_spool=False, drawn=None, writes=True)
    plain.random_seed = NO_SEED
    plain.lock_timeout_ms = steps[0].lock_timeout_ms or statement.lock_timeout_ms
    plain.isolation = Isolation.SERIALIZABLE  # the code's own run has locked what it has searched
    plain.is_internal = plain.appends_timestamp = False
    earlier = effects = access.effects
    batch = steps
    try:
        with access.atomic(_SAVEPOINT) if steps[0].may_be_caught else nullcontext():
            for batch in _batches(steps):
                nested = [replace(plain, sql=step.sql, context=step.context, times=step.times) for step in batch]
                await _run_batch(ddl, nested, now_us, deadline)
                effects = access.effects
    except (BadRequest, ConstraintViolation) as error:
        info = error.info
        info.detail = {key: value for key, value in info.detail.items() if key not in _OF_OWN_TEXT}
        # These classes of SQLSTATEs are bad data and violated constraints, which the code's run could not see.
        if info.sqlstate[:2] not in ("22", "23") or not steps[0].may_be_caught:
            raise
        drawn = [effect.name for effect in effects if effect.kind in _DRAWS and effect not in earlier]
        if any(ddl.gateway.catalog.table_of(int(id)) for id in drawn):  # no savepoint undoes that
            message = f"an exception handler around a change that the stored rows refuse, after a nextval ({error})"
            raise NotSupported(f"{message}: correct the rows") from None
        detail = {key: value for key, value in info.detail.items() if isinstance(value, str)}
        return ReplayFailure(batch[0].record, info.sqlstate, info.message, detail)
    return None


async def _run_batch(ddl: TransactionalDdl, statements: list[Statement], now_us: int, deadline: int) -> None:
    bound_statements = await ddl.gateway.statements.plan(statements, now_us, ddl.user, deadline, 0, ddl.access.catalog)
    refuse_locks_on_system_tables(bound_statements, ddl.user)
    if len(statements) > 1:
        await ddl.run_grants(statements, now_us, deadline)
    elif bound_statements[0].kind == PlanKind.DDL:
        await ddl.run(statements, now_us, deadline)
    else:
        await StatementRun(ddl.gateway, statements, ddl.user, deadline, bound_statements).run(ddl.access, now_us)


def _batches(steps: list[Replayed]) -> list[list[Replayed]]:
    """Groups neighbouring GRANTs with the same context, and leaves every other step alone in its batch.

    Code that copies privileges has dozens of GRANTs for each table.
    """
    batches: list[list[Replayed]] = []
    for step in steps:
        last = batches[-1] if batches else []
        if 0 < len(last) < MAX_GRANTS and last[0].context == step.context and _is_grant(last[0]) and _is_grant(step):
            last.append(step)
        else:
            batches.append([step])
    return batches


def _is_grant(step: Replayed) -> bool:
    return step.sql[:5].lower() == "grant"
