"""Sends the schema changes of a restore to one database, and runs the transaction that publishes them."""

from collections.abc import Callable, Iterable
from typing import NamedTuple
from uuid import uuid4

import msgspec

from monitoring.server.backups import schema
from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.databases import objects_in
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.backups.snapshot import Snapshot
from txstore.client import Cluster, Transaction
from txstore.client.transaction import NOT_OPEN
from txstore.errors import BadRequest, ConstraintViolation, ErrorInfo, StoreError, TooLarge, TxnOutcome
from txstore.protocol.namespaces import DATABASE_PREFIX
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import (
    DEFAULT_DATABASE,
    MAX_TIMEOUT_MS,
    Request,
    SchemaObject,
    Statement,
    StatementContext,
)
from txstore.protocol.roles import SET_PRIVILEGES, Privileges, system_statement

SCHEMA_CHANGE_MS = MAX_TIMEOUT_MS  # a foreign key checks all rows, so only `txn_timeout_ms` limits it
BATCH_BYTES = 512 << 10  # of the catalog's entries that get their privileges in one request, which may change 1 MiB
GIVEN_UP = "the restore has stood still for so long that the nodes have given it up"


class Refused(BackupError):
    """The store does not accept a statement of a restore, for the reason in `info`."""

    def __init__(self, error: StoreError, sql: str) -> None:
        super().__init__(f"{error}, in: {sql[:200]}")
        self.info: ErrorInfo = error.info


class IncompleteRestore(BackupError):
    """A restore has failed, but may have published something. After any other error, it has published nothing."""


class Destination(NamedTuple):
    """The database with this `name` and `namespace`. Without a `txn`, each request is a transaction of its own."""

    cluster: Cluster
    name: str = DEFAULT_DATABASE
    namespace: str = ""
    txn: Transaction | None = None

    @property
    def context(self) -> StatementContext:
        return StatementContext(database=self.name, namespace=self.namespace)

    def objects(self) -> dict[str, SchemaObject]:
        """Returns the committed objects by their local names."""
        return {obj.name: obj for obj in objects_in(self.cluster.definitions(TIMEOUT_S), self.namespace)}

    def require_existence(self) -> None:
        """Raises BackupError if the nodes have dropped this hidden database."""
        if all(obj.name != DATABASE_PREFIX + self.name for obj in self.cluster.definitions(TIMEOUT_S)):
            raise BackupError(GIVEN_UP)

    def run(self, requests: Iterable[list[str]]) -> None:
        """Runs each list of statements as one request. Raises Refused, or a StoreError that is not their fault."""
        for request in requests:
            statements = [Statement(sql, context=self.context, is_restore=True) for sql in request]
            try:
                if self.txn is None:
                    self.cluster.submit(Request(statements, SCHEMA_CHANGE_MS, key=str(uuid4())))
                else:
                    self.txn.submit(statements)
            except (BadRequest, ConstraintViolation, TooLarge) as error:
                if error.info.sqlstate == NOT_OPEN:
                    raise
                raise Refused(error, request[max(0, error.info.statement)]) from error

    def set_privileges(self, objects: Iterable[SchemaObject]) -> None:
        """Gives the objects of these names their owners and grants, whose roles must be the cluster's (grants.py)."""
        batch: dict[str, Privileges] = {}
        size = 0
        for obj in [obj for obj in objects if obj.kind not in schema.TABLE_PARTS]:
            entry_size = _estimated_bytes(obj)
            if batch and size + entry_size > BATCH_BYTES:
                self.run([[system_statement(SET_PRIVILEGES, batch)]])
                batch = {}
                size = 0
            batch[obj.name if obj.kind == schema.DATABASE else self.namespace + obj.name] = obj.privileges
            size += entry_size
        if batch:
            self.run([[system_statement(SET_PRIVILEGES, batch)]])

    def set_sequences(self, snapshot: Snapshot, objects: Iterable[SchemaObject]) -> None:
        """Gives the sequences among the objects their saved values."""
        calls = []
        for obj in objects:
            if obj.kind == schema.SEQUENCE:
                name = quote_literal(obj.sql_name)
                last_value, is_called = snapshot.sequence(obj.id)
                calls.append(f"SELECT pg_catalog.setval({name}, {last_value}, {is_called})")
        self.run([call] for call in calls)

    def publish[T](self, work: Callable[[Destination], T]) -> T:
        """Calls `work` with this database in a transaction, which is repeated if it loses a conflict or its node."""
        try:
            return self.cluster.run(lambda txn: work(self._replace(txn=txn)), timeout=SCHEMA_CHANGE_MS / 1000)
        except StoreError as error:
            if error.info.outcome != TxnOutcome.UNKNOWN:
                raise
            raise IncompleteRestore(f"{error}. Either all of it was restored, or nothing: look which") from error

    def refusal(self, requests: Iterable[list[str]]) -> str:
        """Runs the requests, and returns "". If one is refused, it returns why, and a transaction undoes them all."""
        if self.txn is not None:
            self.txn.savepoint("attempt")
        try:
            self.run(requests)
        except Refused as error:
            if self.txn is not None:
                self.txn.rollback_to("attempt")
            return f"it is refused now ({error.info.message})"
        return ""


def _estimated_bytes(obj: SchemaObject) -> int:
    """Returns more than the size of the object's entry in the catalog, which also has its script in analysed form."""
    return 8 * len(msgspec.msgpack.encode(obj))
