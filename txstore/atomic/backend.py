"""Lets a database of `txstore.backend` take part in a distributed transaction.

Its transaction is one of the store, so it needs no PREPARE: it inserts the decision, and its commit decides. Users may
not write decisions, so the program's own client inserts it, into the transaction that the SQL server holds open.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from django.db import Error, connections, transaction

from txstore.atomic import decisions, group_commit
from txstore.atomic.databases import refuse_transaction
from txstore.atomic.decisions import Decided, Part
from txstore.client.django_settings import cluster
from txstore.protocol.requests import Statement
from txstore.protocol.workload import owner_of
from txstore.transactional import Scope


class BackendTables:
    """This share holds the work done through the database `alias`. It has no key, so recovery ends it with a veto."""

    key = ""

    def __init__(self, alias: str) -> None:
        refuse_transaction(alias, "distributed_atomic")
        self._alias, self._id = alias, ""
        self._atomic = ExitStack()

    @property
    def takes_part(self) -> bool:
        return bool(self._id)

    @contextmanager
    def running(self, scope: Scope, other: str) -> Iterator[None]:
        """Encloses the user's code. The transaction stays open afterwards, and passes its hooks and its wish to roll
        back on to the database `other`."""
        self._atomic.enter_context(transaction.atomic(self._alias))
        yield
        own = connections[self._alias]
        self.refuse_second(scope)
        if own.needs_rollback:
            transaction.set_rollback(True, other)
            return
        connections[other].run_on_commit += own.run_on_commit
        own.run_on_commit = []
        with own.cursor() as cursor:
            cursor.execute("SHOW txstore.transaction")
            (self._id,) = cursor.fetchone()
        if not self._id:  # it has neither written nor locked anything
            self._atomic.close()

    def refuse_second(self, scope: Scope) -> None:
        if scope.has_begun:
            words = f"the database {self._alias} and transactional.current() are two transactions of the store"
            raise RuntimeError(f"{words}: use only one of them; nothing was done")

    def commit(self, parts: Sequence[Part]) -> Decided:
        if not self._id:
            return group_commit.decide(parts)
        if parts:
            txn = cluster().on_behalf_of(owner_of(self._id)).opened(self._id)
            txn.submit([Statement(*decisions.insert(parts), of_program=True)])
        self._atomic.close()
        return Decided(self._id)

    def forget(self) -> None:
        if connections[self._alias].in_atomic_block:
            transaction.set_rollback(True, self._alias)
        with suppress(Error):
            self._atomic.close()
