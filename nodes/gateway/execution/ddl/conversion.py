"""Converts the entries that an earlier version has stored, once, as soon as the cluster runs (nodes/conversion/).

The scripts come first, because statements wait for them. Then each index with a new text is built again, since an
overload may have computed its keys.

*Invariant*: an entry stays old until its conversion commits, so the next leader of `s0` goes on after a crash.
"""

from __future__ import annotations

import logging
from functools import partial

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.changer import SchemaChanger, ddl_request
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.multi_step import run_internal_txn
from nodes.gateway.execution.services import Services
from nodes.gateway.tasks import Task
from nodes.sql.conversion import CONVERT, has_work
from nodes.sql.ddl.planner import PlannedChange
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.schema import TableDef
from txstore.errors import StoreError
from txstore.protocol.indexes import drop_index
from txstore.protocol.lexer import split_statements
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import DEFAULT_CONTEXT, Statement, StatementContext

TIMEOUT_TICKS = 3_600_000 // TICK_MS  # for one step, which may have to build an index
RETRY_TICKS = 1_000 // TICK_MS  # after an outage
RETRY_FAILED_TICKS = 60_000 // TICK_MS  # after any other error

log = logging.getLogger("txstore.node")


class CatalogConverter:
    """Converts one batch of old entries after the other. It works only on the node that leads `s0`, and stops
    for good once none is left.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._checked_version = -1  # the catalog had nothing to convert at this version
        self._is_running = False
        self._is_done = False
        self._due_at = 0

    def tick(self) -> None:
        host = self._gateway.host
        catalog = self._gateway.catalog
        if self._is_done or self._is_running or catalog.version == self._checked_version or host.now < self._due_at:
            return
        if host.leader_of("s0") != host.node:
            return
        entries = catalog.objects
        if any(map(has_work, entries)):
            self._is_running = True
            Task(self._convert_batch(), self._on_ended)
        else:
            self._checked_version = catalog.version
            # The log may still hold changes of the earlier version, but none after one that this version has made.
            self._is_done = any(not entry.is_old for entry in entries)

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
