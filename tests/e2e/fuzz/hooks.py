"""Gives the fuzzer meaningful SQL, and accepts correct refusals of bodies that match the document.

Most generated statements are replaced by one of STATEMENTS, so that requests pass the parser, write to the test's table
and hit its constraints.
"""

from __future__ import annotations

import functools
import zlib
from typing import Any

import schemathesis
from jsonschema import Draft202012Validator

from txstore.protocol.requests import TxnState

STATEMENTS: list[tuple[str, list[Any] | dict[str, Any]]] = [
    ("SELECT * FROM fuzzed ORDER BY id", []),
    ("SELECT count(*), sum(b), min(n), max(b) FROM fuzzed", []),
    ("SELECT id, b FROM fuzzed WHERE id = $1", [3]),
    ("SELECT n FROM fuzzed WHERE n = :n OR b < 5 LIMIT 3", {"n": "x"}),
    ("SELECT 1 + 1", []),
    ("INSERT INTO fuzzed (id, b, n) VALUES ($1, $2, $3)", ["9223372036854775807", 2**53 + 1, "\u00e9"]),
    ("INSERT INTO fuzzed (id, b) VALUES (1, 1), (2, 2), (3, 3), (4, 4), (5, 5), (6, 6) RETURNING *", []),
    ("INSERT INTO fuzzed (id, b) VALUES (9, -1)", []),
    ("UPDATE fuzzed SET b = b + 1 WHERE id = 3", []),
    ("UPDATE fuzzed SET b = b + $1, n = $2 WHERE b < 1000", [1, None]),
    ("UPDATE fuzzed SET d = $1, y = $2 WHERE id < 4 RETURNING *", ["-Infinity", "AP/+"]),
    ("UPDATE fuzzed SET u = $1, z = $2", ["0197a0b1-0000-7000-8000-0000000000ff", "2026-01-02T03:04:05+01:00"]),
    ("SELECT avg(b), avg(d), max(z), min(n) FROM fuzzed GROUP BY b > 2", []),
    ("UPDATE fuzzed SET id = id + 1 WHERE id > 100", []),
    ("UPDATE fuzzed SET b = b / 0 WHERE id = 2", []),
    ("DELETE FROM fuzzed WHERE id = ? RETURNING id", [5]),
    ("DELETE FROM fuzzed WHERE id = $1", [True]),
    ("DELETE FROM fuzzed", []),
    ("CREATE TABLE fuzzed (id BIGINT PRIMARY KEY)", []),
    ("CREATE TABLE made_by_chance (id INT PRIMARY KEY, t TEXT DEFAULT 'x', b BOOLEAN)", []),
    ("COMMIT", []),
]
# Maps each operation that takes statements to the schema of its body.
WITH_STATEMENTS = {
    "POST /api/v1/transactions": "Transaction",
    "POST /api/v1/transactions/{id}/statements": "Statements",
}
GET_STATUS = "GET /api/v1/transactions/{id}"
# A membership change may be refused with these messages.
MEMBERSHIP_ERRORS = ("for 3 replicas", "there is a node")


@schemathesis.hook  # type: ignore[untyped-decorator]
def map_body(context: Any, body: Any) -> Any:
    """Replaces the statements of a valid body. Invalid bodies are intentional and stay unchanged."""
    schema_name = WITH_STATEMENTS.get(context.operation.label)
    if schema_name is None or not _validator(context.operation, schema_name).is_valid(body) or "statements" not in body:
        return body
    return {**body, "statements": [_with_real_sql(each) for each in body["statements"]]}


@functools.cache
def _validator(operation: Any, schema_name: str) -> Draft202012Validator:
    components = operation.schema.raw_schema["components"]
    return Draft202012Validator({"$ref": f"#/components/schemas/{schema_name}", "components": components})


def _with_real_sql(statement: Any) -> Any:
    """Returns one of STATEMENTS, sometimes with the generated row count, or else the generated statement."""
    digest = zlib.crc32(repr(statement).encode(errors="backslashreplace"))
    if digest % 3 == 0:
        return statement
    sql, params = STATEMENTS[digest % len(STATEMENTS)]
    extra = {"expect_rows": statement["expect_rows"]} if digest % 5 == 0 and "expect_rows" in statement else {}
    return {"sql": sql, "params": params, **extra}


@schemathesis.hook  # type: ignore[untyped-decorator]
def filter_case(context: Any, case: Any) -> bool:
    """Skips cases that would remove a node, split shards without end, wait long for the fuzzer's own lock, or put a
    read's empty id in a path."""
    if isinstance(case.body, dict) and any(case.body.get(name) for name in ("replicas", "split_bytes", "split_load")):
        return False
    wait_ms = case.body.get("wait_ms") if isinstance(case.body, dict) else None
    if isinstance(wait_ms, int | float) and 500 < wait_ms <= 60_000:
        return False
    if case.operation.label == "DELETE /api/v1/nodes/{node}" and (case.query or {}).get("fewer_replicas"):
        return False
    return all(value != "" for value in (case.path_parameters or {}).values())


@schemathesis.hook  # type: ignore[untyped-decorator]
def filter_failure(context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Drops a failure if a valid body was refused for a reason that the document cannot express.

    These reasons are the meaning of the SQL, a reused key (both have an SQLSTATE), the placement, a key for an
    interactive transaction, an unknown encoding, and an integer with a decimal point. A 429 after many wrong tokens is
    fine too. So is the status of a transaction after DELETE, which ends the transaction and keeps its outcome.
    """
    if failure.code == "ST301" and case.operation.label == GET_STATUS:
        return response.json()["state"] in (TxnState.ACTIVE, TxnState.UNDECIDED)
    if failure.code == "ST401":
        return "got `429" not in failure.message
    if failure.code != "ST202" or response.status_code not in (400, 413, 422):
        return True
    problem = response.json()
    if "/api/v1/nodes/" in case.operation.label and any(message in problem["detail"] for message in MEMBERSHIP_ERRORS):
        return False
    if (
        case.operation.label.endswith(("/split", "/moves", "/balancer", "/removal"))
        and "nothing happened" in problem["detail"]
    ):
        return False
    if "takes no Idempotency-Key" in problem["detail"] or "unknown encoding" in problem["detail"]:
        return False
    return not (problem.get("sqlstate") or ("must be an integer" in problem["detail"] and _has_whole_float(case.body)))


def _has_whole_float(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_whole_float, value.values() if isinstance(value, dict) else value))
    return isinstance(value, float) and value.is_integer()
