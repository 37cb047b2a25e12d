"""Each module shares one cluster and its SQL server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from tests.pgwire.site import SqlServer, site


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with site(tmp_path_factory.mktemp("cluster"), shards=3) as started:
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
