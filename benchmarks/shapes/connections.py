"""Sends statements through each interface, as a role that has only GRANTs."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import closing
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import psycopg
from psycopg.types.json import JsonbBinaryDumper, JsonbDumper

from benchmarks.footprint import LauncherProcess
from benchmarks.rest import JsonConnection, RequestFailed
from benchmarks.shapes.values import PLACEHOLDER, Statement
from benchmarks.shop import role
from tests.support.cluster import HOST
from txstore.protocol.json_values import time_to_json

ROLE = role.CREDENTIALS["user"]


class Interface(StrEnum):
    SIMPLE = "sql-simple"  # the values stand in the text, as Django writes them
    TEXT = "sql-text"  # the statements are prepared, and their parameters and results are texts
    BINARY = "sql-binary"  # they are prepared, and use the binary format
    REST = "rest"
    CLIENT = "client"

    @property
    def is_sql(self) -> bool:
        return self not in (Interface.REST, Interface.CLIENT)


class Answer(NamedTuple):
    """`results` has the row count and the rows of each statement that reads or writes, unless there was an `error`."""

    seconds: float
    results: list[Any] | None = None
    sqlstate: str = ""
    error: str = ""

    @property
    def content(self) -> Any:
        """The part that all interfaces must agree on. Floats are rounded, because a REAL has several spellings."""
        return self.sqlstate, json.loads(to_json(self.results), parse_float=lambda text: f"{float(text):.6g}")


def to_json(value: object) -> str:
    """Writes times, decimals and UUIDs as REST does."""
    return json.dumps(value, default=lambda other: time_to_json(other) if isinstance(other, datetime) else str(other))


class Connection(Protocol):
    def run(self, statements: list[Statement], in_one_request: bool = False) -> Answer: ...
    def close(self) -> None: ...


def connect(interface: Interface, dsn: str, up: LauncherProcess | None) -> Connection:
    """PostgreSQL has no `up`. It gets prepared statements in place of REST and the client."""
    if interface.is_sql:
        return SqlConnection(dsn, interface)
    if up is None:
        return SqlConnection(dsn, Interface.TEXT)
    return RestConnection(up) if interface is Interface.REST else ClientConnection(up)


class SqlConnection:
    def __init__(self, dsn: str, interface: Interface) -> None:
        is_simple = interface is Interface.SIMPLE
        self._is_binary = interface is Interface.BINARY
        self._placeholder = {Interface.SIMPLE: r"%(\1)s", Interface.TEXT: r"%(\1)t", Interface.BINARY: r"%(\1)b"}[
            interface
        ]
        self.connection = psycopg.connect(
            dsn,
            autocommit=True,
            options="-c TimeZone=UTC",
            cursor_factory=psycopg.ClientCursor if is_simple else psycopg.Cursor,
            prepare_threshold=None if is_simple else 0,
        )
        self.connection.prepared_max = None
        for dumper in (JsonbBinaryDumper, JsonbDumper):
            self.connection.adapters.register_dumper(dict, dumper)

    def text(self, statement: Statement) -> str:
        """Returns the statement with its values. Only for `Interface.SIMPLE`."""
        return self.connection.cursor().mogrify(self._with_placeholders(statement.sql), statement.params)

    def _with_placeholders(self, sql: str) -> str:
        return PLACEHOLDER.sub(self._placeholder, sql.replace("%", "%%"))

    def run(self, statements: list[Statement], in_one_request: bool = False) -> Answer:
        queries = [(self._with_placeholders(sql), params) for sql, params in statements]
        results = []
        started = time.perf_counter()
        try:
            for sql, params in queries:
                cursor = self.connection.execute(sql, params, binary=self._is_binary)
                if cursor.rowcount >= 0:
                    results.append([cursor.rowcount, cursor.fetchall() if cursor.description else []])
        except psycopg.Error as error:
            seconds = time.perf_counter() - started
            self.connection.rollback()
            return Answer(seconds, sqlstate=error.sqlstate or "", error=str(error))
        return Answer(time.perf_counter() - started, results)

    def close(self) -> None:
        self.connection.close()


def as_requests(statements: list[Statement], in_one_request: bool) -> tuple[list[Statement], bool]:
    """Returns the statements that REST and the client send, and whether they need an interactive transaction."""
    sent = [statement for statement in statements if statement.sql.split()[0] not in ("BEGIN", "COMMIT", "RELEASE")]
    return sent, statements[0].sql == "BEGIN" and not in_one_request


class RestConnection:
    def __init__(self, up: LauncherProcess) -> None:
        address = f"{HOST}:{up.web_port}"
        with closing(JsonConnection(address, up.data_dir.api_token())) as admin:
            token = json.loads(admin.post("/api/v1/tokens", to_json({"user": ROLE})))["token"]
        self._connection = JsonConnection(address, token)

    def _post(self, path: str, **body: object) -> Any:
        return json.loads(self._connection.post(f"/api/v1/transactions{path}", to_json(body)))

    def run(self, statements: list[Statement], in_one_request: bool = False) -> Answer:
        sent, is_interactive = as_requests(statements, in_one_request)
        started = time.perf_counter()
        try:
            results = self._run_interactively(sent) if is_interactive else self._submit("", sent)
        except RequestFailed as error:
            return Answer(time.perf_counter() - started, None, json.loads(error.body).get("sqlstate", ""), str(error))
        return Answer(time.perf_counter() - started, results)

    def _submit(self, path: str, statements: list[Statement]) -> list[Any]:
        reply = self._post(path, statements=[statement._asdict() for statement in statements])
        return [[result["row_count"], result["rows"]] for result in reply["results"]]

    def _run_interactively(self, statements: list[Statement]) -> list[Any]:
        path = "/" + self._post("", mode="interactive")["id"]
        results = []
        for statement in statements:
            match statement.sql.split():
                case ["SAVEPOINT", name]:
                    self._post(f"{path}/savepoints", name=name)
                case ["ROLLBACK", "TO", "SAVEPOINT", name]:
                    self._post(f"{path}/savepoints/{name}/rollback")
                case _:
                    results += self._submit(f"{path}/statements", [statement])
        self._post(f"{path}/commit")
        return results

    def close(self) -> None:
        self._connection.close()


class ClientConnection:
    """Has client_process.py run the statements."""

    def __init__(self, up: LauncherProcess) -> None:
        credential = f"{up.data_dir.path}.pem"
        issue = ["manage.py", "cluster", "issue-credential", ROLE, "--role", ROLE, "--output", credential]
        environment = up.environment | {"PYTHONPATH": str(up.checkout)}
        subprocess.run([up.python, *issue], cwd=up.checkout, env=environment, stdout=subprocess.DEVNULL, check=True)
        script = Path(__file__).with_name("client_process.py")
        command = [up.python, script, ",".join(up.data_dir.node_addresses()), credential]
        self._process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def run(self, statements: list[Statement], in_one_request: bool = False) -> Answer:
        sent, is_interactive = as_requests(statements, in_one_request)
        print(to_json({"statements": sent, "is_interactive": is_interactive}), file=self._process.stdin, flush=True)
        return Answer(**json.loads(self._process.stdout.readline()))

    def close(self) -> None:
        self._process.communicate()
