"""The tests of sql/ and postgres/ share PostgreSQL and the nodes, so a fixture that creates tables clears both."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pytest

from tests.nodes.sql import one_table
from tests.nodes.sql.differential import PATHS, DatabasePair, StoreClient, database_pair
from tests.support.samples import ACCOUNTS
from tests.support.tiers import long

RunningNodes = dict[str, tuple[contextlib.ExitStack, DatabasePair]]  # by their keys in PATHS


@pytest.fixture(scope="package")
def running_nodes() -> Iterator[RunningNodes]:
    running: RunningNodes = {}
    yield running
    for stack, _ in running.values():
        stack.close()


@pytest.fixture(scope="module")
def nodes(running_nodes: RunningNodes) -> Iterator[Callable[[str], DatabasePair]]:
    """Yields a function that returns the node for one of PATHS, and starts it if it is not running.

    The next file gets the same node, unless an SQL server has left its tables and roles there.
    """

    def node(path: str) -> DatabasePair:
        if path not in running_nodes:
            stack = contextlib.ExitStack()
            running_nodes[path] = (stack, stack.enter_context(database_pair(PATHS[path])))
        return running_nodes[path][1]

    yield node
    for path, (stack, pair) in list(running_nodes.items()):
        if pair.ours.sql_server.cache_info().currsize:
            del running_nodes[path]
            stack.close()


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
