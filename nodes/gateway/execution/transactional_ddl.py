"""Runs the DDL statements of one transaction, whether a client holds that open or has sent it as one request.

each statement:  make the change (ddl/changer.py) ── log it for a move's source ── fill a new table with its query
the commit:      drop the tables with ON COMMIT DROP ── log the grants (audit.py) ── give `s0` the net change
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.audit import log_grants
from nodes.gateway.execution.ddl.changer import SchemaChanger, ddl_request
from nodes.gateway.execution.ddl.online import OnlineChange
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.executor import Replay, StatementRun
from nodes.gateway.execution.replay import Replayer
from nodes.gateway.execution.services import Services
from nodes.postgres.routines.checkpoints import Recording
from nodes.postgres.routines.replay import ReplayFailure
from nodes.sql.ddl.planner import DdlPlan, Fill
from nodes.sql.interruptions import FIRES_TRIGGERS
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.run_state import RunState
from nodes.sql.schema import OnCommit
from txstore.errors import NotSupported, StoreError
from txstore.protocol import schema_log
from txstore.protocol.audit import VIA_CLIENT
from txstore.protocol.effects import Effect
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import Origin, Result, Results, Statement

SAVEPOINT = "ddl".ljust(64)  # no client can use so long a name


class TransactionalDdl:
    """Runs the schema changes of one transaction.

    `on_planned` gets the plan of each query that fills a new table. The coroutines raise the StoreError that the client
    should get.
    """

    def __init__(self, gateway: Services, access: LockingAccess, user: int) -> None:
        self.gateway = gateway
        self.access = access
        self.user = user
        self.on_planned: Callable[[list[RunState]], None] = partial(refuse_locks_on_system_tables, user=user)
        self.online: OnlineChange | None = None  # if the transaction has only one change
        self._txn = SchemaTxn(gateway, access, user)
        self._changer: SchemaChanger | None = None  # the newest one
        self._origin = Origin(VIA_CLIENT, "")  # of the newest change that a client has sent
        self._authors = set[int]()  # the roles as which its changes have run

    @property
    def rows_read(self) -> int:
        """Returns how many rows the backfills of the newest change have read so far."""
        return 0 if self._changer is None else self._changer.backfiller.rows_read

    async def run(self, statements: list[Statement], now_us: int, deadline: int, is_whole_txn: bool = False) -> Results:
        """Runs DDL statements, and returns one result for each. If one fails, all are undone.

        `is_whole_txn` promises that the commit follows at once. A single statement may then work online.
        """
        first = statements[0]
        if first.is_restore or (is_whole_txn and first.begins_one_change and first.context.is_mover):
            # A backup's definitions may refer to each other in a cycle, so they are planned together. A mover only
            # saves time with that, and skips no check.
            await self._change(statements, now_us, deadline, is_alone=is_whole_txn)
            return [Result() for _ in statements]
        results: list[Result] = []
        is_alone = is_whole_txn and len(statements) == 1
        # The savepoint also undoes a CREATE TABLE AS whose query stops at an advisory lock, so that it can run again.
        with self.access.atomic(SAVEPOINT):
            for number, statement in enumerate(statements):
                try:
                    results.append(await self._run_one(statement, now_us, deadline, is_alone))
                except StoreError as error:
                    error.info.statement = number
                    raise
        return results

    async def _run_one(self, statement: Statement, now_us: int, deadline: int, is_alone: bool) -> Result:
        plan: DdlPlan | None = None
        try:
            plan = await self._change([statement], now_us, deadline, is_alone)
        except NotSupported as error:
            if FIRES_TRIGGERS not in error.info.detail:
                raise
        if plan is None:
            return await self._run_as_code(statement, now_us, deadline)
        if plan.fill is None:
            return Result(notices=plan.warnings)
        return await self._fill(statement, plan.fill, now_us, deadline)

    async def _run_as_code(self, statement: Statement, now_us: int, deadline: int) -> Result:
        """Runs a TRUNCATE in a DO block, so that its triggers can use tables."""
        block = f"DO {quote_literal(f'BEGIN EXECUTE {quote_literal(statement.sql)}; END')}"
        result = await self._run_query(replace(statement, sql=block), now_us, deadline, self.replay)
        return Result(notices=result.notices, effects=result.effects)

    async def _run_query(self, query: Statement, now_us: int, deadline: int, replaying: Replay | None = None) -> Result:
        """Runs a statement that is a part of a schema change."""
        run = StatementRun(self.gateway, [replace(query, is_internal=False, settings=None)], self.user, deadline)
        results = await run.run(self.access, now_us, self.on_planned, replaying)
        (result,) = msgspec.msgpack.decode(msgspec.msgpack.encode(results), type=list[Result])
        return result

    async def replay(
        self, statement: Statement, recording: Recording, now_us: int, deadline: int
    ) -> list[Effect] | ReplayFailure:
        """Works like `Replayer.run`. Its changes fill no table and fire no trigger, because the code has done that."""
        change = partial(self._change, now_us=now_us, deadline=deadline, is_replayed=True)
        return await Replayer(self._txn, change, statement, recording, now_us, deadline).run()

    async def before_commit(self, deadline: int) -> None:
        """Runs the transaction's last steps: it drops the tables with ON COMMIT DROP, logs and publishes changes."""
        entries = self._txn.catalog.own_entries
        names = ", ".join([entry.sql_name for entry in entries if entry.on_commit == OnCommit.DROP])
        if names and (context := self.access.temp_context) is not None:
            await self._change([Statement(f"DROP TABLE {names} CASCADE", context=context)], 0, deadline)
        await log_grants(self._txn, self._origin, self._authors, deadline)
        await self._txn.publish(deadline)

    async def _change(
        self, statements: list[Statement], now_us: int, deadline: int, is_alone: bool = False, is_replayed: bool = False
    ) -> DdlPlan:
        """Makes one change of these statements, and returns its last plan."""
        first = statements[0]
        self.access.note_context(first.context)
        self._origin = first.origin or self._origin
        self._authors.add(first.context.role_id)
        written = self.access.written
        request = ddl_request(self.gateway, statements, first.now_us or now_us, deadline, is_alone=is_alone)
        request.is_replayed = is_replayed
        self._changer = changer = SchemaChanger(self._txn, request, deadline)
        if is_alone:
            self.online = OnlineChange(changer)
            plan = await self.online.run()
        else:
            plan = await changer.run()
        # What the backfills have copied does not count as written, but what a TRUNCATE has deleted does.
        self.access.written = written | changer.deleted
        for database, logged in plan.logged.items():
            insert = schema_log.insert_statement(
                database, plan.planned.catalog_version, plan.planned.change.version, logged
            )
            await StatementRun(self.gateway, [insert], 0, deadline).run(self.access, now_us)
        return plan

    async def _fill(self, statement: Statement, fill: Fill, now_us: int, deadline: int) -> Result:
        """Gives a table or a materialized view the rows of its query (docs/architecture/sql.md#effects)."""
        if fill.before:
            await self._change([replace(statement, sql=fill.before)], now_us, deadline)
        result = await self._run_query(replace(statement, sql=fill.insert, context=fill.context), now_us, deadline)
        if fill.after:
            await self._change([replace(statement, sql=fill.after)], now_us, deadline)
        return replace(result, tag=f"SELECT {result.row_count}") if fill.is_new_table else replace(result, row_count=0)


async def replay(
    begin_ddl: Callable[[], TransactionalDdl], statement: Statement, recording: Recording, now_us: int, deadline: int
) -> list[Effect] | ReplayFailure:
    """Works like `TransactionalDdl.replay` for a transaction that may not have changed the schema yet."""
    return await begin_ddl().replay(statement, recording, now_us, deadline)
