"""Runs statements on PostgreSQL and on a real node with six shards, and compares the answers.

The expected values are made from PostgreSQL's text without the store's own conversions, as docs/reference/client.md
lists them.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
from psycopg.adapt import Loader
from psycopg.types.array import ArrayLoader

from tests.support.cluster import drop_everything, running_cluster
from tests.support.reference import reference
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_MS
from txstore.client import Cluster, Transaction
from txstore.errors import StoreError
from txstore.protocol.json_numbers import JsonFloat
from txstore.protocol.requests import Result

REFUSED = "0A000"
HISTORY_KEPT_MS = 60_000  # dropped tables go sooner than by default
# A node moves work from its event loop to a worker when a time budget ends. These constants force one or the other.
_BUDGETS = (
    "nodes.core.limits:INLINE_BUDGET_MS",
    "nodes.core.txn.participant.snapshot_reads:INLINE_BUDGET_MS",
    "nodes.gateway.execution.statements:TIME_BUDGET_MS",
)
_SIZES = ("MAX_PARAMETERS", "MAX_COMPUTED", "MAX_MERGED_BYTES")
# Copies are built in the background, so with them the path of a medium read would depend on the machine's speed.
_ONLY_LARGE_READS_CACHED = "nodes.gateway.execution.table_cache:SCANNED_PER_GATHERED=1"
PATHS = {
    # Only large work goes to a worker.
    "event loop": [_ONLY_LARGE_READS_CACHED, *(f"{budget}={TIMEOUT_MS}" for budget in _BUDGETS)],
    "workers": [
        _ONLY_LARGE_READS_CACHED,
        "nodes.core.limits:MAX_INLINE_FRAGMENTS=-1",
        *(f"nodes.gateway.execution.statements:{size}=-1" for size in _SIZES),
    ],
}
# With these, a few rows take the paths of large statements.
LARGE_PATHS = {
    "spilled": [
        "gather_rows=3",
        "nodes.postgres.execution.change_limits:MAX_CHANGED_ROWS=3",
        "nodes.postgres.execution.external:BATCH_ROWS=2",
        "nodes.gateway.execution.table_cache:MIN_LARGE_READS=1000000000",
    ],
    "cached": ["gather_rows=3", "table_cache_rows=1", "nodes.gateway.execution.table_cache:MIN_LARGE_READS=1"],
}

_CONTROL = re.compile(r"(BEGIN|COMMIT|ROLLBACK)|(SAVEPOINT|ROLLBACK TO|RELEASE)(?: SAVEPOINT)? (\S+)")
_TYPE_NAMES = {
    "integer": "INT", "character varying": "VARCHAR", "time without time zone": "TIME",
    "timestamp without time zone": "TIMESTAMP", "timestamp with time zone": "TIMESTAMPTZ",
}  # fmt: skip
_TYPE = """SELECT format_type(e.oid, NULL), e.oid, e.oid <> t.oid FROM pg_type AS t, pg_type AS e WHERE t.oid = $1
    AND e.oid = pg_basetype(CASE WHEN t.typname ~ '^_' AND t.typelem <> 0 THEN t.typelem ELSE t.oid END)"""


class QueryOutcome(NamedTuple):
    """`error` is the sqlstate or "", and `columns` are (name, type)."""

    error: str = ""
    columns: Sequence[tuple[str, str]] = ()
    rows: Sequence[list[Any]] = ()
    row_count: int = 0
    message: str = ""

    def __str__(self) -> str:
        return f"{self.error} {self.message}" if self.error else f"{self.row_count} {self.columns} {self.rows}"[:1500]


class PostgresClient:
    def __init__(self, address: str) -> None:
        self.address = address
        self.connection = psycopg.connect(
            address, autocommit=True, cursor_factory=psycopg.RawCursor, prepare_threshold=None
        )
        self._types: dict[int, str] = {}
        for info in psycopg.postgres.types:
            if info.name not in ("bool", "bytea", "int2", "int4", "int8", "oid", "float4", "float8"):
                self.connection.adapters.register_loader(info.oid, _loader(_PARSERS.get(info.name, str)))
        self.connection.adapters.register_loader(psycopg.postgres.types["box"].array_oid, _loader(str))

    def query(self, sql: str, params: Sequence[Any] = ()) -> QueryOutcome:
        """Sends parameters as untyped text, so that PostgreSQL infers their types as the store does."""
        try:
            cursor = self.connection.execute(sql.encode(), [as_text(value) for value in params] or None)
        except psycopg.Error as error:
            return QueryOutcome(error.sqlstate or "?", message=error.diag.message_primary or str(error))
        columns = [(column.name, self._type(column.type_code, cursor)) for column in cursor.description or ()]
        rows = list(map(list, cursor.fetchall())) if cursor.description is not None else []
        return QueryOutcome("", columns, rows, max(cursor.rowcount, 0))

    def _type(self, id: int, cursor: psycopg.Cursor[Any]) -> str:
        """Returns the name of a type. Also lets psycopg parse an array that it does not know."""
        if id not in self._types:
            ((name, element, is_array),) = self.connection.execute(_TYPE, [id])
            self._types[id] = _TYPE_NAMES.get(name, name.upper() if element < 16384 else name) + "[]" * is_array
            if is_array and not psycopg.postgres.types.get(id) and name != "box":
                array = ArrayLoader.__name__, (ArrayLoader,), {"base_oid": element}
                for adapters in (self.connection.adapters, cursor.adapters):
                    adapters.register_loader(id, type(*array))
        return self._types[id]

    def clear(self) -> None:
        self.connection.execute("ROLLBACK")
        schemas = "SELECT oid::regnamespace FROM pg_namespace WHERE nspname !~ '^pg_|^information_schema$'"
        for (name,) in self.connection.execute(schemas).fetchall():
            self.connection.execute(f"DROP SCHEMA {name} CASCADE")
        self.connection.execute("CREATE SCHEMA public")


def _loader(parse: Callable[[str], Any]) -> type[Loader]:
    return type("Parsing", (Loader,), {"load": lambda _, data: parse(bytes(data).decode())})


def _parse_timestamp(text: str, separator: str = " ") -> datetime | str:
    """Python has no value for an infinite time, or for one outside the years 1 to 9999. A client gets their texts."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        return text.replace(" ", separator, 1)
    return found.astimezone(UTC) if found.tzinfo else found.isoformat()


_PARSERS: dict[str, Callable[[str], Any]] = {
    "json": partial(json.loads, parse_float=JsonFloat),
    "jsonb": partial(json.loads, parse_float=JsonFloat),
    "timestamp": partial(_parse_timestamp, separator="T"),
    "timestamptz": _parse_timestamp,
    "time": lambda text: text.ljust(15, "0") if "." in text else text,
}


def as_text(value: Any) -> str | None:
    """Returns the text from which PostgreSQL reads a client's value. A dict is JSON, and a list is an array."""
    if isinstance(value, list):
        items = [None if each is None else as_text(each).replace("\\", "\\\\").replace('"', '\\"') for each in value]
        return "{" + ",".join("NULL" if each is None else f'"{each}"' for each in items) + "}"
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    return None if value is None else json.dumps(value) if isinstance(value, dict) else str(value)


class StoreClient:
    """Also takes the statements that control a transaction, and turns them into calls of the client.
    `sql_server` starts one for its node at the first call."""

    def __init__(self, client: Cluster, sql_server: Callable[[], SqlServer] | None = None) -> None:
        self.sql_server = sql_server
        self.client = client
        self.transaction: Transaction | None = None

    def execute(self, sql: str, params: Any = ()) -> Result:
        if control := _CONTROL.fullmatch(sql):
            self._control(control[1] or control[2], control[3])
            return Result()
        return (self.transaction or self.client).execute(sql, params)

    def query(self, sql: str, params: Any = ()) -> QueryOutcome:
        try:
            result = self.execute(sql, params)
        except StoreError as error:
            return QueryOutcome(error.info.sqlstate, message=error.info.message)
        return QueryOutcome(
            "", [(column.name, column.type) for column in result.columns], result.rows, result.row_count
        )

    def _control(self, command: str, name: str) -> None:
        """The client has no call that releases a savepoint, because that changes no data."""
        transaction = self.transaction
        if command == "BEGIN":
            self.transaction = self.client.transaction()
            self.transaction.begin()
        elif command in ("COMMIT", "ROLLBACK") and transaction is not None:
            self.transaction = None
            transaction.commit() if command == "COMMIT" else transaction.rollback()
        elif command in ("SAVEPOINT", "ROLLBACK TO"):
            transaction.savepoint(name) if command == "SAVEPOINT" else transaction.rollback_to(name)

    def explain(self, sql: str, params: Any = ()) -> str:
        return "\n".join(line for (line,) in self.execute(f"EXPLAIN {sql}", params).rows)

    def is_pushed_down(self, sql: str, params: Any = ()) -> bool:
        return self.explain(sql, params).startswith("The shards run")

    def clear(self) -> None:
        self.execute("ROLLBACK")
        drop_everything(self.client)


class DatabasePair(NamedTuple):
    theirs: PostgresClient
    ours: StoreClient

    def query(self, sql: str, params: Sequence[Any] = ()) -> tuple[QueryOutcome, QueryOutcome]:
        return self.theirs.query(sql, params), self.ours.query(sql, params)

    def run(self, sql: str, params: Sequence[Any] = ()) -> None:
        """Runs a statement that must succeed on both."""
        theirs, ours = self.query(sql, params)
        assert not theirs.error, f"{sql}: {theirs}"
        assert not ours.error, f"{sql}: {ours}"

    def clear(self) -> None:
        self.theirs.clear()
        self.ours.clear()


def difference(theirs: QueryOutcome, ours: QueryOutcome, is_ordered: bool) -> str:
    """Describes how the answers differ, or returns "". Values are compared by their `repr`, so that NaN equals itself,
    and -0 differs from 0, as true does from 1."""
    arrange = list if is_ordered else sorted
    one, other = (
        (each.error, list(each.columns), each.row_count, arrange(map(repr, each.rows))) for each in (theirs, ours)
    )
    return "" if one == other else f"\n  PostgreSQL: {theirs}\n  store:      {ours}"


def gathered(sql: str) -> str:
    """Returns an equivalent of a simple statement that the shards cannot run themselves."""
    return f"WITH unused AS (SELECT) {sql}"


@contextmanager
def store(constants: Sequence[str] = (), history_kept_ms: int = HISTORY_KEPT_MS) -> Iterator[StoreClient]:
    """Starts a node with `constants` as in node.py, or as `name=value` for its configuration. Its directory stays if
    the block fails."""
    wrapper = [sys.executable, "-m", "tests.nodes.sql.node", *(each for each in constants if ":" in each)]
    configured = {name: int(value) for name, value in (each.split("=") for each in constants if ":" not in each)}
    options = {"wrapper": wrapper, "constants": {"history_kept_ms": history_kept_ms, **configured}}
    with (
        running_cluster(Path(tempfile.mkdtemp(prefix="txstore-sql-")), nodes=1, replicas=1, **options) as cluster,
        cluster.client() as client,
        ExitStack() as servers,
    ):
        yield StoreClient(client, cache(lambda: servers.enter_context(SqlServer(cluster))))


@contextmanager
def database_pair(constants: Sequence[str] = (), history_kept_ms: int = HISTORY_KEPT_MS) -> Iterator[DatabasePair]:
    with reference() as address, store(constants, history_kept_ms) as ours:
        theirs = PostgresClient(address)
        with theirs.connection:
            yield DatabasePair(theirs, ours)
