"""Runs transactions, and undoes them without the command."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from monitoring.server.backups.archive import Archive
from monitoring.server.undo.history import ChangeReader
from monitoring.server.undo.report import Report
from monitoring.server.undo.reversal import Undone, open_undo
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster


def commit(client: Cluster, *statements: str, timeout: float = TIMEOUT_S) -> str:
    """Runs the statements in one transaction, and returns its id."""
    with client.transaction(timeout) as txn:
        for sql in statements:
            txn.execute(sql)
    return txn.id


def preview(client: Cluster, transaction: str, archive: Archive | None = None) -> Report:
    with open_undo(client, archive, transaction, limit=1_000) as pending:
        return pending.preview()


def undo(client: Cluster, transaction: str, skips: bool = False, archive: Archive | None = None) -> Undone:
    with open_undo(client, archive, transaction) as pending:
        return pending.apply(skips, "tester")


@contextmanager
def without_history() -> Iterator[None]:
    """Makes an undo behave as if the store's history had expired."""
    with patch.object(ChangeReader, "_read_history", return_value=False):
        yield
