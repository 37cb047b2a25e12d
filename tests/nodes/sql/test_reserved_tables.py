"""Some tables are reserved for programs with the cluster secret. Users of the web server may only read them."""

from __future__ import annotations

import io

import pytest

from tests.nodes.sql.differential import StoreClient
from tests.support.tiers import sampled
from txstore.client import Cluster
from txstore.errors import BadRequest
from txstore.protocol.requests import Request, Statement

pytestmark = pytest.mark.slow

ALICE = 7


@pytest.fixture
def alice(store: StoreClient) -> Cluster:
    tables = [f"CREATE TABLE {name} (id SERIAL PRIMARY KEY, v BIGINT)" for name in ("txstore_kept", "mine")]
    store.client.execute_many([(sql, []) for sql in (*tables, "CREATE VIEW shown AS TABLE txstore_kept")])
    return store.client.on_behalf_of(ALICE)


def is_denied(client: Cluster, *statements: Statement) -> bool:
    try:
        client.submit(Request(list(statements)))
    except BadRequest as error:
        return error.info.sqlstate == "42501"
    return False


def test_a_library_statement_cannot_keep_a_reserved_name_locked(alice: Cluster) -> None:
    with pytest.raises(BadRequest, match="permission denied"), alice.transaction() as txn:
        txn.submit([Statement("CREATE TABLE txstore_new (id INT)", is_internal=True)])


CHANGES = [
    "INSERT INTO txstore_kept VALUES (1, 1)",
    "UPDATE Txstore_Kept SET v = 1",
    "DELETE FROM txstore_kept",
    "SELECT v FROM txstore_kept FOR UPDATE",
    "SELECT 1 FROM mine JOIN txstore_kept USING (id) FOR UPDATE",
    "WITH gone AS (DELETE FROM txstore_kept) SELECT 1",
    "MERGE INTO txstore_kept USING mine ON true WHEN MATCHED THEN DELETE",
    "DELETE FROM shown",
    "SELECT setval('txstore_kept_id_seq', 5)",
    "ALTER TABLE txstore_kept ADD COLUMN w INT",
    "ALTER TABLE txstore_kept RENAME TO taken",
    "ALTER TABLE mine RENAME TO txstore_mine",
    "ALTER TABLE mine ADD FOREIGN KEY (v) REFERENCES txstore_kept",
    "CREATE UNIQUE INDEX single ON txstore_kept (v)",
    "TRUNCATE txstore_kept",
    "DROP TABLE txstore_kept CASCADE",
    "CREATE TABLE txstore_new (id INT PRIMARY KEY)",
]


def test_a_user_may_not_change_reserved_tables(alice: Cluster) -> None:
    assert [sql for sql in CHANGES if not is_denied(alice, Statement(sql))] == []


@pytest.mark.parametrize("sql", sampled(CHANGES, 9))
def test_only_a_program_may_change_reserved_tables(store: StoreClient, alice: Cluster, sql: str) -> None:
    assert is_denied(alice, Statement(sql))
    store.execute(sql)


def test_a_user_may_read_reserved_tables_and_change_other_tables(alice: Cluster) -> None:
    alice.execute_many([("SELECT v FROM txstore_kept", []), ("INSERT INTO mine TABLE txstore_kept", [])])


def test_one_forbidden_statement_refuses_the_request(alice: Cluster) -> None:
    assert is_denied(alice, Statement("UPDATE mine SET v = 1"), Statement("DELETE FROM txstore_kept"))


def test_a_program_may_add_its_own_statement_to_the_request_of_a_user(alice: Cluster) -> None:
    internal = Statement("INSERT INTO txstore_kept VALUES (1, 1)", is_internal=True)
    assert is_denied(alice, internal, Statement("DELETE FROM txstore_kept"))
    assert alice.submit(Request([internal])).results[0].row_count == 1


def test_a_user_cannot_skip_constraints_as_a_restore_does(alice: Cluster) -> None:
    assert is_denied(alice, Statement("INSERT INTO mine SELECT 1, 1", is_restore=True))
    assert is_denied(alice, Statement("CREATE SEQUENCE wheel", is_restore=True))


def test_only_a_program_may_use_system_tables(store: StoreClient, alice: Cluster) -> None:
    store.execute("CREATE TABLE txstore_system_kept (id INT PRIMARY KEY, v INT UNIQUE)")
    ts = store.client.execute_many([("INSERT INTO txstore_system_kept VALUES (1, 1)", [])]).ts
    store.execute("CREATE VIEW window_on AS TABLE txstore_system_kept")
    for sql in (
        "TABLE txstore_system_kept",
        "TABLE window_on",
        "SELECT v FROM public.txstore_system_kept WHERE id = 1",
        "SELECT max(v) FROM txstore_system_kept",
        "SELECT (SELECT v FROM txstore_system_kept) FROM pg_class",
        "EXPLAIN ANALYZE TABLE txstore_system_kept",
        "INSERT INTO mine TABLE txstore_system_kept",
        "INSERT INTO txstore_system_kept VALUES (2, 2)",
        "ALTER TABLE mine ADD FOREIGN KEY (v) REFERENCES txstore_system_kept",
        "ALTER TABLE txstore_system_kept RENAME TO taken",
        "CREATE INDEX probe ON txstore_system_kept ((1 / (v - 1)))",
        "TRUNCATE txstore_system_kept",
        "CREATE VIEW peek AS TABLE txstore_system_kept",
        "CREATE TABLE txstore_system_new (id INT PRIMARY KEY)",
    ):
        assert is_denied(alice, Statement(sql)), sql
        assert is_denied(alice, Statement(sql, is_internal=True)), sql
    for read in (
        lambda client: client.submit(Request([Statement("TABLE txstore_system_kept")], as_of=str(ts))),
        lambda client: client.submit(Request([Statement("TABLE txstore_system_kept")], max_staleness_ms=1)),
        lambda client: client.run(lambda txn: txn.query("TABLE txstore_system_kept")),
        lambda client: client.changes("txstore_system_kept"),
        lambda client: client.unload("txstore_system_kept", io.BytesIO(), "csv"),
    ):
        read(store.client)
        with pytest.raises(BadRequest, match="permission denied"):
            read(alice)
    assert "txstore_system_kept" not in [each.name for each in alice.tables()]


def test_stored_users_are_refused_until_the_nodes_have_their_roles(store):
    store.execute("CREATE TABLE txstore_system_state ()")
    try:
        with pytest.raises(BadRequest, match="has not reached the nodes"):
            store.client.on_behalf_of(7).query("SELECT 1")
    finally:
        store.execute("DROP TABLE txstore_system_state")
