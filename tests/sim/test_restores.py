"""A restore publishes its hidden tables in one transaction, at whichever step the nodes lose their power."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from nodes.gateway.temporary import TemporarySweeper
from nodes.sql.databases import database_def
from nodes.sql.ddl import publishing
from tests.sim.env.cluster import NODES
from tests.sim.lockstep import Call, Client, LockstepCluster, lockstep, roles_sql
from tests.support.tiers import long
from txstore.errors import StoreError
from txstore.protocol import restoring
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.namespaces import DATABASE_PREFIX
from txstore.protocol.requests import DEFAULT_CONTEXT, Isolation, Request, Statement, StatementContext
from txstore.protocol.roles import system_statement

pytestmark = pytest.mark.slow

TIMEOUT_MS = 30_000
CREATE = "CREATE TABLE {} (id int PRIMARY KEY, code int UNIQUE)"
ROWS = [[id] for id in range(1, 9)]  # these lie on both shards
UNDEFINED_TABLE = "42P01"


@contextmanager
def restoring_cluster() -> Iterator[LockstepCluster]:
    """The restores take no named lock, so the nodes must not sweep. PUBLISH_OBJECTS needs several batches."""
    with (
        patch.object(TemporarySweeper, "tick", lambda self: None),
        patch.object(publishing, "MAX_CHANGE_BYTES", 1_200),
        lockstep(roles_sql()) as cluster,
    ):
        yield cluster


class Restore:
    """Fills two tables in a hidden database. With `adopts`, it publishes them as single tables, or else as a store."""

    def __init__(self, cluster: LockstepCluster, number: int, adopts: bool) -> None:
        self.cluster = cluster
        self.tables = [f"a{number}", f"b{number}"]
        self._adopts = adopts
        self._database = restoring.hidden_name("0" * 32, number)
        self._run(f"CREATE DATABASE \"{self._database}\" TEMPLATE template0 LOCALE 'C'")
        entry = cluster.drivers()[0].catalog.table(DATABASE_PREFIX + self._database)
        self._namespace = database_def(entry).namespace
        hidden = StatementContext(database=self._database, namespace=self._namespace)
        for table in self.tables:
            self._run(CREATE.format(table), hidden)
            self._run(f"INSERT INTO {table} SELECT id, id FROM generate_series(1, {len(ROWS)}) id", hidden)

    def _run(self, sql: str, context: StatementContext = DEFAULT_CONTEXT) -> None:
        client = Client(self.cluster, 1)
        request = Request([Statement(sql, context=context, is_restore=not sql.startswith("INSERT"))], TIMEOUT_MS)
        client.rounds_of(partial(client.driver.gateway.submit, request, 0, False, b"", lambda id: None))

    def prepare(self) -> Call:
        """Runs the publishing transaction up to its COMMIT, and returns that."""
        statements = [system_statement(restoring.PUBLISH_OBJECTS, (self._namespace, False))]
        if self._adopts:
            statements = [CREATE.format(table) for table in self.tables]
            statements += [system_statement(restoring.ADOPT_ROWS, (self._namespace, table)) for table in self.tables]
        client = Client(self.cluster, 1)
        interactive = client.driver.gateway.interactive
        client.rounds_of(partial(interactive.begin, 0, b""))
        id = client.response.id
        for sql in statements:
            run = TxnRequest(0, id, TxnOp.RUN, 0, [Statement(sql, is_restore=True)])
            client.rounds_of(partial(interactive.handle, run))
        return partial(interactive.handle, TxnRequest(0, id, TxnOp.COMMIT, 0, []))

    def clean_up(self) -> None:
        self._run(f'DROP DATABASE "{self._database}"')

    def seen(self) -> list[Any]:
        """Returns what another node reads of each table, by its key and by its index: rows, or a sqlstate."""
        reader = Client(self.cluster, 2)
        found = []
        for table in self.tables:
            for column in ("id", "code"):
                sql = f"SELECT id FROM {table} WHERE {column} IN (1, 2, 3, 4, 5, 6, 7, 8) ORDER BY 1"
                rows = reader.rows(sql, timeout_ms=TIMEOUT_MS)
                found.append(reader.response.info.sqlstate if isinstance(reader.response, StoreError) else rows)
        return found


@pytest.mark.parametrize("adopts", [long(True), False], ids=["table", "store"])
@pytest.mark.parametrize(("victims", "step"), [(NODES, 6), long(NODES, 1), long((1,), 1)])
def test_a_crash_leaves_all_or_nothing_of_a_restore(adopts: bool, victims: tuple[int, ...], step: int) -> None:
    with restoring_cluster() as cluster:
        outcomes = set()
        for hops in count(0, step):
            restore = Restore(cluster, hops, adopts)
            commit = restore.prepare()
            assert restore.seen() == [UNDEFINED_TABLE] * 4
            response = cluster.crash_during(commit, hops, victims)
            restore.clean_up()
            seen = restore.seen()
            assert seen in ([UNDEFINED_TABLE] * 4, [ROWS] * 4), hops
            outcomes.add(is_published := seen[0] == ROWS)
            if response is not None:
                assert is_published
                assert not isinstance(response, StoreError)
                break
        assert outcomes == {False, True}


@pytest.mark.parametrize("adopts", [True, False], ids=["table", "store"])
def test_a_snapshot_from_before_the_publication_is_refused_the_rows(adopts: bool) -> None:
    with restoring_cluster() as cluster:
        restore = Restore(cluster, 0, adopts)
        reader = Client(cluster, 2)
        reader.rounds("CREATE TABLE other (id int PRIMARY KEY)")
        interactive = reader.driver.gateway.interactive
        reader.rounds_of(partial(interactive.begin, 0, b""))
        id = reader.response.id

        def query(table: str) -> Call:
            statement = Statement(f"SELECT id FROM {table}", isolation=Isolation.REPEATABLE_READ)
            return partial(interactive.handle, TxnRequest(0, id, TxnOp.RUN, 0, [statement]))

        reader.rounds_of(query("other"))
        Client(cluster, 1).rounds_of(restore.prepare())
        assert restore.seen() == [ROWS] * 4
        query(restore.tables[0])((responses := list[Any]()).append)
        reader.driver.wake()
        cluster.run_until(lambda: responses)
        assert isinstance(responses[0], StoreError), responses
        assert responses[0].info.sqlstate == "40001"
