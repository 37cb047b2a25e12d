"""Some tables are reserved for programs with the cluster secret. Users of the web server may only read them."""

from __future__ import annotations

import pytest

from nodes.errors import StoreError
from nodes.requests import Statement
from nodes.sql.bound import Prepared
from nodes.sql.plan import PlanCache
from nodes.sql.prepare import permitted, prepare
from tests.sql.store import Store

ALICE, PROGRAM = 7, 0


@pytest.fixture
def store() -> Store:
    store = Store()
    for name in ("txstore_kept", "mine"):
        store.execute(f"CREATE TABLE {name} (id BIGINT PRIMARY KEY, v BIGINT)")
    return store


def asked_by(user: int, store: Store, *texts: str) -> Prepared:
    found = prepare([Statement(sql) for sql in texts], PlanCache(), store, 2, 0)
    assert found.error is None, found.error
    return permitted(found, user)


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO txstore_kept VALUES (1, 1)",
        "UPDATE Txstore_Kept SET v = 1",
        "DELETE FROM txstore_kept",
        "SELECT v FROM txstore_kept FOR UPDATE",
        "ALTER TABLE txstore_kept ADD COLUMN w INT",
        "DROP TABLE txstore_kept",
        "CREATE TABLE txstore_new (id INT PRIMARY KEY)",
    ],
)
def test_only_a_program_may_change_reserved_tables(store: Store, sql: str) -> None:
    assert asked_by(PROGRAM, store, sql).error is None
    error = asked_by(ALICE, store, sql).error
    assert error is not None
    assert error.sqlstate == "42501"
    assert StoreError.of(error).args


def test_a_user_may_read_reserved_tables_and_change_other_tables(store: Store) -> None:
    assert asked_by(ALICE, store, "SELECT v FROM txstore_kept", "UPDATE mine SET v = 1").error is None


def test_one_forbidden_statement_refuses_the_request(store: Store) -> None:
    assert asked_by(ALICE, store, "UPDATE mine SET v = 1", "DELETE FROM txstore_kept").error is not None


def test_a_program_may_add_its_own_statement_to_the_request_of_a_user(store: Store) -> None:
    own = Statement("INSERT INTO txstore_kept VALUES (1, 1)", of_program=True)
    of_alice = Statement("DELETE FROM txstore_kept")
    assert permitted(prepare([own], PlanCache(), store, 2, 0), ALICE).error is None
    assert permitted(prepare([own, of_alice], PlanCache(), store, 2, 0), ALICE).error is not None
