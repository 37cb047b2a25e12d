"""Runs an application on one side. `python -m driver ROWS` generates its data, and `python -m driver` runs its flows.

For the flows, it first writes their names, and then answers each request of `tours.Driver`.
A message is a line of JSON.
"""

from __future__ import annotations

import importlib
import json
import os
import random
import re
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import django
from django.db import DatabaseError, connection, transaction
from django.db.backends.utils import CursorWrapper
from django.http import HttpResponseBase
from statement_forms import form_of, has_table
from touring import FLOWS, Tour

_execute = CursorWrapper._execute


def seed_randomness(seed: str) -> None:
    """Makes tokens and ids the same on both sides, also those of `secrets` and `uuid`."""
    random.seed(seed)
    os.urandom = random._urandom = random.Random(f"bytes of {seed}").randbytes


class Driver:
    """Times flows, and sees their statements."""

    def __init__(self) -> None:
        self._replies = os.fdopen(os.dup(1), "w")
        os.dup2(2, 1)  # what the application prints goes to the log
        self._request: dict[str, Any] = {}
        self._started: float | None = None
        self._seconds = 0.0
        self._statements: list[tuple[str, Any]] = []
        self._explained: list[dict[str, Any]] = []
        self._forms: set[str] = set()

    def serve(self) -> None:
        django.setup()
        normalize = getattr(importlib.import_module("flows"), "normalize", str)
        # This lies below the application's own wrappers, which may add comments.
        CursorWrapper._execute = lambda cursor, sql, params, *_: self._on_statement(cursor, sql, params)
        self._send(list(FLOWS))
        while line := sys.stdin.readline():
            self._request = json.loads(line)
            result = self._run(self._request["flow"], self._request["tour"])
            self._send(result | {"response": normalize(result["response"])})

    def _send(self, message: object) -> None:
        print(json.dumps(message), file=self._replies, flush=True)

    def _run(self, name: str, number: int) -> dict[str, Any]:
        if self._request["reconnects"]:
            connection.close()
        connection.ensure_connection()
        self._seconds = 0.0
        self._statements = []
        self._explained = []
        seed_randomness(f"{name} {number}")
        response = error = ""
        self._start()
        try:
            response = _text(FLOWS[name](Tour(number, random.Random(f"flow {name} {number}"), self._untimed)))
        except Exception:
            error = traceback.format_exc()
        self._stop()
        return {
            "seconds": self._seconds,
            "response": response.replace(os.environ["DATA_DIR"], "$DATA_DIR"),
            "error": error,
            "statements": [_composed(sql, params) for sql, params in self._statements],
            "explained": self._explained,
        }

    def _start(self) -> None:
        self._wait_for_count("starts")
        self._started = time.perf_counter()

    def _stop(self) -> None:
        self._seconds += time.perf_counter() - self._started
        self._started = None
        self._wait_for_count("stops")

    def _wait_for_count(self, event: str) -> None:
        """Lets the harness read txstore's counters while the clock stands still."""
        if self._request["is_counted"]:
            self._send(event)
            sys.stdin.readline()

    @contextmanager
    def _untimed(self) -> Iterator[None]:
        self._stop()
        try:
            yield
        finally:
            self._start()

    def _on_statement(self, cursor: CursorWrapper, sql: str, params: Any) -> Any:
        if self._started is not None:
            self._statements.append((sql, params))
            if self._request["explain"] and has_table(sql) and form_of(sql) not in self._forms:
                self._forms.add(form_of(sql))
                self._explained.append(self._explain(sql, params))
        return _execute(cursor, sql, params)

    def _explain(self, sql: str, params: Any) -> dict[str, Any]:
        """Explains the statement just before it runs, so it meets the same rows. This changes nothing."""
        explained = {"form": form_of(sql), "sql": _composed(sql, params), "plan": {}, "error": ""}
        try:
            with transaction.atomic(), connection.cursor() as cursor:
                _execute(cursor, self._request["explain"] + explained["sql"], None)
                explained["plan"] = cursor.fetchone()[0][0]["Plan"]
                transaction.set_rollback(True)
        except DatabaseError as error:
            explained["error"] = f"EXPLAIN failed: {error}"
        return explained


def _composed(sql: str, params: Any) -> str:
    return sql if params is None else connection.ops.compose_sql(sql, params)


def _text(value: object) -> str:
    if isinstance(value, list | tuple):
        return "\n".join(map(_text, value))
    if not isinstance(value, HttpResponseBase):
        return repr(value)
    body = value.getvalue().decode(errors="backslashreplace")
    if value.status_code >= 400:
        raise RuntimeError(f"a response has the status {value.status_code}: {re.sub(r'<[^>]*>|\s\s+', '', body)[:500]}")
    return f"{value.status_code} {value.get('Location', '')}\n{body}"


if __name__ == "__main__":
    seed_randomness("start")
    if len(sys.argv) > 1:
        django.setup()
        importlib.import_module("data").generate(int(sys.argv[1]), random.Random(0))
    else:
        Driver().serve()
