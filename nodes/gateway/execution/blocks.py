"""Runs a DO block that may change the schema (decision 021).

PostgreSQL runs the block, and rolls it back. If it has run DDL, its transaction then replays the statements that had
an effect, as if the client had sent them. So they get the same locks, passes and checks of privileges.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from nodes.gateway.execution.executor import Executor
from nodes.gateway.execution.transactional_ddl import TransactionalDdl
from nodes.sql.plan import BoundStatement
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.routines import names_in
from txstore.errors import BadRequest, ConstraintViolation, NotSupported
from txstore.protocol.classifier import DDL
from txstore.protocol.effects import NEEDS_LOCK
from txstore.protocol.requests import Results, Statement

_OF_OWN_TEXT = ("position", NEEDS_LOCK)  # these details of an error would be wrong for the block


async def run_block(
    ddl: TransactionalDdl,
    statement: Statement,
    now_us: int,
    deadline: int,
    on_planned: Callable[[list[BoundStatement]], None],
) -> Results:
    """After an error, the transaction must go back to a savepoint."""
    access, executor = ddl.access, Executor(ddl.gateway, ddl.access, ddl.user, deadline)
    executor.may_replay = True
    results = await executor.run_with_locks([statement], now_us, on_planned)
    access.returns_effects = False  # the results of the replay do not reach the session
    try:
        for sql in executor.replay:
            nested = [replace(statement, sql=sql, expect_rows=-1, writes=True, may_spool=False, drawn=None)]
            bounds = await ddl.gateway.statements.plan(nested, now_us, ddl.user, deadline, 0, access.catalog)
            refuse_locks_on_system_tables(bounds, ddl.user)
            if bounds[0].kind == DDL:
                await ddl.run(nested, now_us, deadline)
            else:
                await executor.run_with_locks(nested, now_us, lambda bounds: None, bounds)
    except (BadRequest, ConstraintViolation) as error:
        error.info.detail = {key: value for key, value in error.info.detail.items() if key not in _OF_OWN_TEXT}
        if error.info.sqlstate[:2] in ("22", "23") and {"exception", "when"} <= names_in(statement.sql):
            message = f"an exception handler around a schema change that the stored rows refuse ({error})"
            raise NotSupported(f"{message}: correct the rows") from None
        raise
    return results
