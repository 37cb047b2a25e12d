"""Lets a database of `txstore.backend` take part in a distributed transaction.

That database is the store itself, reached through its SQL server, so it needs no PREPARE. The *decision* to commit the
other databases (decisions.py) is inserted into its transaction, and takes effect when that commits. An SQL session may
not write decisions. So this program's Python client attaches to the session's open transaction, and inserts it there.

A session that only holds advisory locks has no such transaction. Then their leases are the decision's lock fence, and
the session keeps the locks until the other databases have committed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from django.db import Error, connections, transaction

from txstore.atomic import decisions, group_commit
from txstore.atomic.databases import check_no_transaction
from txstore.atomic.decisions import Branch, DecisionRef
from txstore.conf import library_cluster
from txstore.protocol.requests import Statement
from txstore.protocol.workload import owner_of
from txstore.transactions import TxnScope


class BackendBranch:
    """The store's part of a distributed transaction, when the work is done through Django's database `alias`.

    It implements `coordinator.StoreBranch`. Its transaction has no key that recovery could fence, so recovery ends it
    with an abort record (see decisions.py).
    """

    key = ""

    def __init__(self, alias: str) -> None:
        check_no_transaction(alias, "distributed_atomic")
        self._alias = alias
        self._id = ""  # the id of the store's transaction, once it is known to have written or locked something
        self._leases: tuple[str, ...] = ()  # those of the session's advisory locks, if there is no such id
        self._atomic = ExitStack()  # holds Django's atomic block, so closing it commits

    @property
    def participates(self) -> bool:
        return bool(self._id or self._leases)

    @contextmanager
    def running(self, scope: TxnScope, other: str) -> Iterator[None]:
        """Encloses the user's code in a transaction of the store, which stays open afterwards.

        It passes its `on_commit` hooks and its rollback flag on to the database with the alias `other`, because the
        coordinator looks for them only in the PostgreSQL databases.
        """
        self._atomic.enter_context(transaction.atomic(self._alias))
        yield
        connection = connections[self._alias]
        self.check_single_transaction(scope)
        if connection.needs_rollback:
            transaction.set_rollback(True, other)
            return
        connections[other].run_on_commit += connection.run_on_commit
        connection.run_on_commit = []
        with connection.cursor() as cursor:
            cursor.execute("SHOW txstore.transaction")
            (self._id,) = cursor.fetchone()
            if not self._id:
                cursor.execute("SHOW txstore.leases")
                self._leases = tuple(cursor.fetchone()[0].split())

    def check_single_transaction(self, scope: TxnScope) -> None:
        """Raises RuntimeError if the block has also used `current_transaction()`."""
        if scope.has_begun:
            message = f"the database {self._alias} and current_transaction() are two transactions of the store"
            raise RuntimeError(f"{message}: use only one of them; nothing was done")

    def commit(self, branches: Sequence[Branch]) -> DecisionRef:
        """Commits the store's transaction together with the decision for `branches`.

        If the block has written and locked no row in the store, the decision is inserted on its own.
        """
        if not self._id:
            return group_commit.decide(branches, self._leases) if branches else DecisionRef("")
        if branches:
            txn = library_cluster().on_behalf_of(owner_of(self._id)).attach(self._id)
            txn.submit([Statement(*decisions.insert(branches), is_internal=True)])
        self._atomic.close()
        return DecisionRef(self._id)

    def close(self) -> None:
        self._atomic.close()

    def rollback(self) -> None:
        if connections[self._alias].in_atomic_block:
            transaction.set_rollback(True, self._alias)
        with suppress(Error):
            self._atomic.close()
