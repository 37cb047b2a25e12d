"""The tests of sql/ and postgres/ share PostgreSQL and the nodes, so a fixture that creates tables clears both."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator

import pytest

from tests.nodes.sql import one_table
from tests.nodes.sql.differential import PATHS, DatabasePair, StoreClient, database_pair
from tests.support.samples import ACCOUNTS
from tests.support.tiers import long


@pytest.fixture(scope="package")
def nodes() -> Iterator[Callable[[str], DatabasePair]]:
    """Yields a function that returns the node for one of PATHS, and starts it at the first call."""
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda path: stack.enter_context(database_pair(PATHS[path])))


@pytest.fixture(params=["event loop", long("workers")])
def shared(nodes: Callable[[str], DatabasePair], request: pytest.FixtureRequest) -> DatabasePair:
    return nodes(request.param)


@pytest.fixture
def databases(shared: DatabasePair) -> DatabasePair:
    """Has no tables."""
    shared.clear()
    return shared


@pytest.fixture
def with_table(databases: DatabasePair) -> DatabasePair:
    """Has the table of sql/one_table.py."""
    one_table.create(databases)
    return databases


@pytest.fixture
def store(shared: DatabasePair) -> StoreClient:
    """Has no tables."""
    shared.ours.clear()
    return shared.ours


@pytest.fixture
def bank(store: StoreClient) -> StoreClient:
    """Has the accounts 1 to 9, with a balance of 100 each."""
    store.execute(ACCOUNTS)
    store.execute("INSERT INTO accounts (id, owner) SELECT id, 'owner ' || id FROM generate_series(1, 9) AS id")
    return store
