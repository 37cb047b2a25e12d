"""Converts the entries that an earlier version has stored, once, as soon as the cluster runs (nodes/conversion/).

The scripts come first, because statements wait for them. Then each index with a new text is built again, since an
overload may have computed its keys. Last, each GIN index gets the entries that it lacks, while its table stays in use.

*Invariant*: an entry stays as it is until its conversion commits, so the next leader of `s0` goes on after a crash.
"""

from __future__ import annotations

import logging
from functools import partial

from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import SchemaChangeHeartbeat
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.changer import SchemaChanger, ddl_request
from nodes.gateway.execution.ddl.online import OnlineChange
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.multi_step import run_internal_txn
from nodes.gateway.execution.services import Services
from nodes.gateway.tasks import Task
from nodes.sql.conversion import CONVERT, has_work
from nodes.sql.ddl.introspection import lacks_entries
from nodes.sql.ddl.planner import PlannedChange
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest, StoreError
from txstore.protocol.indexes import drop_index
from txstore.protocol.lexer import split_statements
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import DEFAULT_CONTEXT, Statement, StatementContext

TIMEOUT_TICKS = 3_600_000 // TICK_MS  # for one step, which may have to build an index
FILL_TIMEOUT_TICKS = 24 * TIMEOUT_TICKS  # for one index that is built online
HEARTBEAT_TICKS = 1_000 // TICK_MS
RETRY_TICKS = 1_000 // TICK_MS  # after an outage
RETRY_FAILED_TICKS = 60_000 // TICK_MS  # after any other error
MAX_FILL_ATTEMPTS = 3  # after so many of these, an index waits for the node's next start

log = logging.getLogger("txstore.node")


class CatalogConverter:
    """Converts one batch of old entries after the other. It works only on the node that leads `s0`, and stops
    for good once none is left.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._checked_version = -1  # the catalog had nothing to convert at this version
        self._idle_version = -1  # nor had it an index to fill at this one
        self._is_running = False
        self._is_done = False
        self._due_at = 0
        self._online: OnlineChange | None = None  # fills an index
        self._failures: dict[int, int] = {}  # how often that has failed, by the id of the index

    def tick(self) -> None:
        host = self._gateway.host
        catalog = self._gateway.catalog
        if self._online is not None and host.now % HEARTBEAT_TICKS == 0 and (leader := host.leader_of("s0")):
            host.send(leader, GATEWAY, SchemaChangeHeartbeat([self._online.job_id]))
        if self._is_done or self._is_running or catalog.version == self._idle_version or host.now < self._due_at:
            return
        if host.leader_of("s0") != host.node:
            return
        entries = catalog.objects
        has_old = any(map(has_work, entries))
        unfilled = [entry for entry in entries if self._needs_filling(entry)]
        if has_old and catalog.version != self._checked_version:
            self._is_running = True
            Task(self._convert_batch(), self._on_ended)
        elif unfilled:
            self._is_running = True
            Task(self._fill(min(unfilled, key=lambda index: self._failures.get(index.id, 0))), self._on_ended)
        else:
            self._idle_version = catalog.version
            # The log may still hold changes of the earlier version, but none after one that this version has made.
            self._is_done = not has_old and any(not entry.is_old for entry in entries)

    def _needs_filling(self, entry: TableDef) -> bool:
        return lacks_entries(entry) and not has_work(entry) and self._failures.get(entry.id, 0) < MAX_FILL_ATTEMPTS

    def _on_ended(self, error: StoreError | None) -> None:
        self._is_running = False
        if error is not None and error.info.retryable:
            self._due_at = self._gateway.host.now + RETRY_TICKS
        elif error is not None:
            log.warning("some old definitions are not converted yet: %s", error)
            self._due_at = self._gateway.host.now + RETRY_FAILED_TICKS

    async def _convert_batch(self) -> None:
        gateway = self._gateway
        deadline = gateway.host.now + TIMEOUT_TICKS
        indexes: list[TableDef] = []

        async def change(txn: SchemaTxn, sql: str, context: StatementContext = DEFAULT_CONTEXT) -> PlannedChange:
            statement = Statement(sql, context=context)
            request = ddl_request(gateway, [statement], gateway.host.clock_ms() * 1000, deadline, is_alone=False)
            return (await SchemaChanger(txn, request, deadline).run()).planned

        async def work(rebuilds: bool, access: LockingAccess) -> None:
            txn = SchemaTxn(gateway, access, user=0)
            planned = await change(txn, CONVERT)
            if not planned.change.put:
                self._checked_version = planned.catalog_version
            indexes[:] = filter(self._had_old_keys, planned.change.put)
            for index in indexes if rebuilds else []:
                for sql in _rebuilding(txn, index):
                    await change(txn, sql, self._context_of(txn, index))
            await txn.publish(deadline)

        failure: StoreError | None = None
        try:
            await run_internal_txn(gateway, 0, deadline, partial(work, True))
        except StoreError as error:
            if not indexes or (error.info.retryable and gateway.host.now < deadline):
                raise
            failure = error
        if failure is not None:
            deadline = gateway.host.now + TIMEOUT_TICKS
            await run_internal_txn(gateway, 0, deadline, partial(work, False))
            for index in indexes:
                subject = f"the index {index.sql_name} in the database {self._database_of(index)}"
                log.warning("%s may have wrong keys: drop it, and create it again (%s)", subject, failure)
        await gateway.statements.refresh_catalog(deadline)

    async def _fill(self, index: TableDef) -> None:
        """Replaces an index that lacks its entries by a new one, which is built as for a CREATE INDEX."""
        gateway = self._gateway
        deadline = gateway.host.now + FILL_TIMEOUT_TICKS

        async def work(access: LockingAccess) -> None:
            self._end_online(is_committed=False)
            txn = SchemaTxn(gateway, access, user=0)
            self._require_unchanged(index)
            context = self._context_of(txn, index)
            statements = [Statement(sql, context=context) for sql in _rebuilding(txn, index)]
            request = ddl_request(gateway, statements, gateway.host.clock_ms() * 1000, deadline, is_alone=True)
            self._online = online = OnlineChange(SchemaChanger(txn, request, deadline))
            await online.run()
            self._require_unchanged(index)  # or else the statements have replaced what a user has made meanwhile
            await txn.publish(deadline)

        try:
            await run_internal_txn(gateway, 0, deadline, work)
        except StoreError as error:
            self._end_online(is_committed=False)
            if gateway.catalog.table_of(index.id) == index:
                self._failures[index.id] = self._failures.get(index.id, 0) + int(not error.info.retryable)
                error.info.message = f"the index {index.sql_name} has no entries: {error.info.message}"
                raise
        self._end_online(is_committed=True)
        await gateway.statements.refresh_catalog(deadline)

    def _require_unchanged(self, index: TableDef) -> None:
        if self._gateway.catalog.table_of(index.id) != index:
            raise BadRequest(f"the index {index.sql_name} has changed")

    def _end_online(self, is_committed: bool) -> None:
        if self._online is not None:
            self._online.on_ended(is_committed)
        self._online = None

    def _had_old_keys(self, entry: TableDef) -> bool:
        committed = self._gateway.catalog.table_of(entry.id)
        return committed is not None and committed.has_old_keys

    def _context_of(self, txn: SchemaTxn, index: TableDef) -> StatementContext:
        """Returns the context in which the owner of the index's table would create it."""
        roles = Roles(self._gateway.catalog.table(ROLES_ENTRY))
        owner = roles.effective(_table_of(txn, index).privileges).owner
        return StatementContext(self._database_of(index), role_id=owner, session_role_id=owner, is_definer=True)

    def _database_of(self, entry: TableDef) -> str:
        """Returns the name of the entry's database, or "" if that is being dropped."""
        return self._gateway.catalog.database_names().get(namespace_of(entry.name), "")


def _table_of(txn: SchemaTxn, index: TableDef) -> TableDef:
    table = txn.catalog.table(index.depends_on[0])
    assert table is not None, "a table lasts as long as its index, which the conversion has locked"
    return table


def _rebuilding(txn: SchemaTxn, index: TableDef) -> list[str]:
    """Returns the statements that drop an index and create it again."""
    script = index.script
    drop = drop_index(index.sql_name, script, _table_of(txn, index).sql_name)
    return [drop, *[script[tokens[0].start : tokens[-1].end] for tokens in split_statements(script)]]
