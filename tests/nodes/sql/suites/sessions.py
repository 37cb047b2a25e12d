"""Sends statements through PostgreSQL's protocol, and keeps the answers as the texts that a client gets."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

import psycopg
from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus

from tests.support.cluster import drop_everything
from txstore.client import Cluster

EQUAL = "equal"
REFUSED = "refused"
DIFFERENT = "DIFFERENT"
FIRST_USER_OID = 16384
FAILING_SQL = "SELECT 1 / 0"
# These statements show or choose a plan. The store has other plans, so nobody gets them.
PLANNER_SQL = re.compile(
    r"explain\b|(re)?set\s+(local\s+|session\s+)?(enable_|jit|geqo|deadlock_timeout|plan_cache_mode|hash_mem"
    r"|constraint_exclusion|\w*(_cost|parallel|work_mem|collapse_limit))",
    re.I,
)


class SuiteReply(NamedTuple):
    """`error` is the sqlstate or "". `columns` are (name, id of the type), with 0 for a user's type."""

    error: str = ""
    message: str = ""
    tag: str = ""
    columns: Sequence[tuple[str, int]] = ()
    rows: Sequence[tuple[str | None, ...]] = ()

    def __str__(self) -> str:
        return f"{self.error} {self.message}" if self.error else f"{self.tag} {self.columns} {self.rows}"[:2000]

    @property
    def is_refusal(self) -> bool:
        return self.error == "0A000"

    def equals(self, other: SuiteReply, is_ordered: bool = False) -> bool:
        arrange = list if is_ordered else sorted
        one, two = ((each.error, each.tag, each.columns, arrange(map(repr, each.rows))) for each in (self, other))
        return one == two


class Outcome(NamedTuple):
    """`subject` is a statement or a permutation. `detail` has the message of a refusal, or the answers that differ."""

    verdict: str
    subject: str
    detail: str = ""


class SuiteSession:
    def __init__(self, address: str) -> None:
        self._connection = psycopg.connect(address, autocommit=True)

    def close(self) -> None:
        self._connection.close()

    @property
    def is_idle(self) -> bool:
        return self._connection.pgconn.transaction_status == TransactionStatus.IDLE

    def query(self, sql: str, data: str = "") -> SuiteReply:
        """`data` is for COPY FROM STDIN. Of several statements, the last one or the failing one gives the reply."""
        connection = self._connection.pgconn
        copied = []
        connection.nonblocking = 0
        result = connection.exec_(sql.encode())
        while result.status in (ExecStatus.COPY_IN, ExecStatus.COPY_OUT):
            if result.status == ExecStatus.COPY_IN:
                connection.put_copy_data(data.encode())
                connection.put_copy_end()
            while result.status == ExecStatus.COPY_OUT and (line := connection.get_copy_data(0))[0] > 0:
                copied.append((_text(bytes(line[1])),))
            while (following := connection.get_result()) is not None:
                result = following
                if result.status in (ExecStatus.COPY_IN, ExecStatus.COPY_OUT):
                    break
        if result.status == ExecStatus.FATAL_ERROR:
            fields = DiagnosticField.SQLSTATE, DiagnosticField.MESSAGE_PRIMARY
            return SuiteReply(*(_text(result.error_field(each)) or "no answer" for each in fields))
        places = range(result.nfields)
        columns = [(_text(result.fname(at)), result.ftype(at) * (result.ftype(at) < FIRST_USER_OID)) for at in places]
        rows = [tuple(_text(result.get_value(row, at)) for at in places) for row in range(result.ntuples)]
        return SuiteReply("", "", _text(result.command_status), columns, copied + rows)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="backslashreplace")


class Database(NamedTuple):
    """This is the store if it has a `client`, and otherwise PostgreSQL."""

    address: str
    client: Cluster | None = None

    def reset(self) -> SuiteSession:
        if self.client is not None:
            drop_everything(self.client)
            return SuiteSession(self.address)
        session = SuiteSession(self.address)
        schemas = "SELECT oid::regnamespace FROM pg_namespace WHERE nspname !~ '^pg_|^information_schema$'"
        for (name,) in session.query(schemas).rows:
            session.query(f"DROP SCHEMA {name} CASCADE")
        assert not session.query("CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO public").error
        return session
