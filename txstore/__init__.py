"""Exports the client, the decorators and the errors, as in `from txstore import Cluster`.

Change feeds are in `txstore.feeds`, and the servers are in `monitoring.server`.

Each name is imported only at its first use, because two other programs import this package too. The nodes must not load
Django, and the installer (monitoring/server/launcher/install.py) runs before any other package is installed.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

# Maps each module of this package to the names that it exports. The imports below repeat them for type checkers.
_EXPORTS = {
    "atomic": ["distributed_atomic", "distributed_snapshot", "retrying_atomic"],
    "client": ["Cluster", "Lock", "Rows", "Transaction"],
    "client.aio": ["AsyncCluster"],
    "client.bulk.options": ["LoadOptions"],
    "client.cancellation": ["Cancelled", "CancelScope"],
    "protocol.json_numbers": ["JsonFloat"],
    "protocol.leases": ["AsyncLock"],
    "client.transaction": ["AsyncTransaction"],
    "conf": ["get_cluster"],
    "drf": ["exception_handler"],
    "errors": [
        "AuthenticationFailed", "BadRequest", "Conflict", "ConstraintViolation", "DiskFull", "ExpectationFailed",
        "Forbidden", "KeyReused", "LockLost", "LockNotAvailable", "NotFound", "NotSupported", "OutcomeUnknown",
        "ResultsLost", "SnapshotTooOld", "StoreError", "TooLarge", "TooManyRequests", "TransactionAborted",
        "Unavailable",
    ],
    "locks": ["locked"],
    "mapreduce.jobs": ["JobFailed", "map_reduce"],
    "problems": ["problem_response"],
    "transactions": ["current_transaction", "on_commit", "transactional"],
}  # fmt: skip

if TYPE_CHECKING:
    from txstore.atomic import distributed_atomic as distributed_atomic
    from txstore.atomic import distributed_snapshot as distributed_snapshot
    from txstore.atomic import retrying_atomic as retrying_atomic
    from txstore.client import Cluster as Cluster
    from txstore.client import Lock as Lock
    from txstore.client import Rows as Rows
    from txstore.client import Transaction as Transaction
    from txstore.client.aio import AsyncCluster as AsyncCluster
    from txstore.client.bulk.options import LoadOptions as LoadOptions
    from txstore.client.cancellation import Cancelled as Cancelled
    from txstore.client.cancellation import CancelScope as CancelScope
    from txstore.client.transaction import AsyncTransaction as AsyncTransaction
    from txstore.conf import get_cluster as get_cluster
    from txstore.drf import exception_handler as exception_handler
    from txstore.errors import AuthenticationFailed as AuthenticationFailed
    from txstore.errors import BadRequest as BadRequest
    from txstore.errors import Conflict as Conflict
    from txstore.errors import ConstraintViolation as ConstraintViolation
    from txstore.errors import DiskFull as DiskFull
    from txstore.errors import ExpectationFailed as ExpectationFailed
    from txstore.errors import Forbidden as Forbidden
    from txstore.errors import KeyReused as KeyReused
    from txstore.errors import LockLost as LockLost
    from txstore.errors import LockNotAvailable as LockNotAvailable
    from txstore.errors import NotFound as NotFound
    from txstore.errors import NotSupported as NotSupported
    from txstore.errors import OutcomeUnknown as OutcomeUnknown
    from txstore.errors import ResultsLost as ResultsLost
    from txstore.errors import SnapshotTooOld as SnapshotTooOld
    from txstore.errors import StoreError as StoreError
    from txstore.errors import TooLarge as TooLarge
    from txstore.errors import TooManyRequests as TooManyRequests
    from txstore.errors import TransactionAborted as TransactionAborted
    from txstore.errors import Unavailable as Unavailable
    from txstore.locks import locked as locked
    from txstore.mapreduce.jobs import JobFailed as JobFailed
    from txstore.mapreduce.jobs import map_reduce as map_reduce
    from txstore.problems import problem_response as problem_response
    from txstore.protocol.json_numbers import JsonFloat as JsonFloat
    from txstore.protocol.leases import AsyncLock as AsyncLock
    from txstore.transactions import current_transaction as current_transaction
    from txstore.transactions import on_commit as on_commit
    from txstore.transactions import transactional as transactional
else:

    def __getattr__(name: str) -> object:
        for module, names in _EXPORTS.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
