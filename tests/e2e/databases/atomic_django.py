"""Runs Django's own transaction tests with `distributed_atomic` in place of `atomic` (`make django-tests`).

It downloads the source of the installed Django to `build/`, and starts a PostgreSQL server and a cluster. The exit
status is 1 if a test fails.
"""

from __future__ import annotations

import sys
import tempfile
import unittest
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import django
from django.conf import settings

from tests.support.atomic_worker import database
from tests.support.cluster import running_cluster
from tests.support.django_source import fetch
from tests.support.postgres import server

SUITES = ("transactions", "transaction_hooks")
SKIPPED = {
    "AtomicWithoutAutocommitTests": "without autocommit the caller commits, so distributed_atomic refuses to begin",
}


def atomic(using: str | Callable[..., Any] | None = None, **options: bool) -> Any:
    """Gives `distributed_atomic` the signature of `transaction.atomic`."""
    from txstore.atomic import distributed_atomic

    if callable(using):
        return distributed_atomic(using=["default"])(using)
    return distributed_atomic(using=[using or "default"], **options)


def install_hooks() -> None:
    """Imports the tests so that they find our `atomic` in `django.db.transaction`. Django itself keeps its own."""
    import django.db
    import django.test

    original = django.db.transaction
    django.db.transaction = SimpleNamespace(**vars(original) | {"atomic": atomic})
    try:
        transactions, _ = [import_module(f"{suite}.tests") for suite in SUITES]
    finally:
        django.db.transaction = original
    for name, reason in SKIPPED.items():
        unittest.skip(reason)(getattr(transactions, name))


def run(address: str, nodes: str, secret: str) -> int:
    """Returns the number of failed tests."""
    settings.configure(
        DATABASES={"default": database(address)},
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        INSTALLED_APPS=["txstore.atomic", *SUITES],
        TXSTORE_NODES_AT=nodes,
        TXSTORE_SECRET=secret,
        USE_TZ=False,
    )
    django.setup()
    install_hooks()
    from django.test.runner import DiscoverRunner

    return DiscoverRunner(interactive=False).run_tests([f"{suite}.tests" for suite in SUITES])


def main() -> int:
    sys.path.insert(0, str(fetch()))
    with (
        tempfile.TemporaryDirectory(prefix="txstore-django-") as directory,
        server("max_prepared_transactions=16", "fsync=off") as address,
        running_cluster(Path(directory) / "cluster") as cluster,
    ):
        return min(1, run(address, cluster.endpoints(), cluster.secret.decode()))


if __name__ == "__main__":
    sys.exit(main())
