"""Each file has its own SQL server, on the shared cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from tests.support.cluster import LocalCluster
from tests.support.sql_server import SqlServer


@pytest.fixture(scope="session")
def shard_count() -> int:
    """Each node still leads a shard, and scans and schema changes have half as many to visit."""
    return 3


@pytest.fixture(scope="module")
def server(local_cluster: LocalCluster) -> Iterator[SqlServer]:
    with SqlServer(local_cluster) as started:
        yield started


@pytest.fixture
def connection(server: SqlServer) -> Iterator[psycopg.Connection[Any]]:
    with server.connect() as connected:
        yield connected


@pytest.fixture(scope="module")
def database(postgres: str) -> Iterator[str]:
    """Yields the address of an empty PostgreSQL database, to compare the store with."""
    with psycopg.connect(postgres, autocommit=True) as admin:
        admin.execute("CREATE DATABASE protocol")
        yield f"{postgres} dbname=protocol options='-c timezone=UTC'"
        admin.execute("DROP DATABASE protocol WITH (FORCE)")


@pytest.fixture(scope="module")
def serializable(server: SqlServer) -> Iterator[None]:
    """Makes that level the default of new sessions, for a file whose conflicts come from the locks of reads."""
    with server.connect() as admin:
        admin.execute("ALTER DATABASE txstore SET default_transaction_isolation = serializable")
    yield
    with server.connect() as admin:
        admin.execute("ALTER DATABASE txstore RESET default_transaction_isolation")
