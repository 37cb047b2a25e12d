"""Does what must precede the commit of a transaction in steps: deferred triggers, constraints and conditions."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from nodes.gateway.execution.access import (
    LockingAccess,
    PreparingAccess,
    across_splits,
)
from nodes.gateway.execution.effects import (
    emptying_statements,
    has_last_writes,
    notifying_statements,
)
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.gateway.failures.restarts import Restart
from txstore.errors import LockLost, StoreError
from txstore.protocol.requests import Statement


async def check_and_prepare(
    gateway: Services, access: LockingAccess, user: int, deadline: int, conditions: list[Statement], now_us: int
) -> None:
    """Works like `check`, but first tries to save a round: the reads of the deferred checks travel with the
    prepare.

    If that step meets a lock or a problem, it is taken back. The checks then run again in ordinary steps, which can
    wait and report errors (docs/architecture/transactions.md#interactive-transactions).
    """
    preparing = PreparingAccess(access)
    reads = ShardReads(gateway.statements, preparing, user, deadline)
    only_checks = not conditions and not has_last_writes(gateway, access)
    with suppress(Restart, StalePlan, StoreError):
        if only_checks and await reads.pass_in_one_round(access.without_own_parents(access.deferred)):
            # If the checks have needed no round, the buffered index entries still travel with the prepare.
            if access.buffered and not preparing.has_run:
                await preparing.run({}, deadline)
            return
    if preparing.has_run:
        await access.unprepare(deadline)
    await check(gateway, access, user, deadline, conditions, now_us)


async def check(
    gateway: Services,
    access: LockingAccess,
    user: int,
    deadline: int,
    conditions: list[Statement],
    now_us: int,
    last: Statement | None = None,
) -> None:
    """Does all that must precede the commit, and raises a StoreError unless the transaction may commit.

    In this order, it writes the buffered index entries, fires the deferred triggers, checks the deferred
    constraints, makes the last writes (effects.py), and runs the `conditions`. A condition is a statement which
    verifies that the client still holds a named lock, whose name is its first parameter. If one fails, the error is
    LockLost. The triggers get the session and the isolation level of the `last` statement, if the caller passes it.
    """
    reads = ShardReads(gateway.statements, access, user, deadline)
    await access.flush(deadline)
    if access.events:
        fired = await StatementRun(gateway, [], user, deadline).fire_triggers(access, last)
        access.notices = fired.notices
        access.fired_effects = fired.effects
    try:
        checking = partial(access.as_statement, partial(reads.check, access.deferred), deadline)
        await access.with_verified_errors(across_splits(gateway.host, checking), deadline)
    except StalePlan:  # the transaction's locks should have kept the tables from changing, so it cannot go on
        raise table_changed() from None
    notifying = await notifying_statements(gateway, access, deadline)
    for last_writes in filter(None, [emptying_statements(gateway, access), notifying]):
        await StatementRun(gateway, last_writes, user, deadline).run(access, now_us)
    try:
        if conditions:
            await StatementRun(gateway, conditions, user, deadline).run(access, now_us)
    except StoreError as error:
        failed = conditions[min(error.info.statement, len(conditions) - 1)]  # the error may be about none of them
        error.info.statement = -1
        lock_name = str(next(iter(failed.params), ""))
        raise LockLost.from_lease_check(error, lock_name) from None
