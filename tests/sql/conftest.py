"""Fixtures of the SQL tests. They share one PostgreSQL and one node, so a fixture that creates tables clears both."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sql import one_table
from tests.sql.both import Both, Store, both

ACCOUNTS = (
    "CREATE TABLE accounts (id BIGINT PRIMARY KEY, owner TEXT NOT NULL DEFAULT 'nobody', "
    "balance BIGINT NOT NULL DEFAULT 100, open BOOLEAN DEFAULT true, CHECK (balance >= 0))"
)


@pytest.fixture(scope="package")
def shared() -> Iterator[Both]:
    with both() as started:
        yield started


@pytest.fixture
def sides(shared: Both) -> Both:
    """Has no tables."""
    shared.clear()
    return shared


@pytest.fixture
def with_table(sides: Both) -> Both:
    """Has the table of one_table.py."""
    one_table.create(sides)
    return sides


@pytest.fixture
def store(shared: Both) -> Store:
    """Has no tables."""
    shared.ours.clear()
    return shared.ours


@pytest.fixture
def bank(store: Store) -> Store:
    """Has the accounts 1 to 9, with a balance of 100 each."""
    store.execute(ACCOUNTS)
    store.execute("INSERT INTO accounts (id, owner) SELECT id, 'owner ' || id FROM generate_series(1, 9) AS id")
    return store
