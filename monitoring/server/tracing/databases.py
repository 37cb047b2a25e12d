"""Traces the work of registered databases: the external PostgreSQL databases that take part in REST transactions.

It passes the trace context (`traceparent`) on to them, even if nothing is exported.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from django.db import connections
from opentelemetry import trace

from monitoring.server.tracing import callers_context, traceparent, tracer

PHASE = re.compile("PREPARE TRANSACTION|COMMIT PREPARED|ROLLBACK PREPARED")
# Spans record no messages of errors, because those may quote values.
WITHOUT_MESSAGES: dict[str, Any] = {"record_exception": False, "set_status_on_exception": False}


def in_callers_trace(meta: Mapping[str, Any]) -> Any:
    """Returns a context manager that makes the caller's span current, unless the request has its own."""
    span = trace.get_current_span(None if traceparent() else callers_context(meta))
    return trace.use_span(span, **WITHOUT_MESSAGES)


@contextmanager
def statement(database: str, sql: str) -> Iterator[str]:
    """Traces a caller's statement. Yields its text with `traceparent` in a comment, in sqlcommenter's format."""
    with _span("statement", database):
        parent = traceparent()
        yield f"{sql}\n/*traceparent='{parent}'*/" if parent else sql


@contextmanager
def two_phase_commit(databases: Mapping[str, str]) -> Iterator[None]:
    """Traces the phases of the commit. `databases` maps Django's aliases to registered names."""
    request = trace.get_current_span()

    def traced(database: str, execute: Callable[..., Any], sql: str, *more: Any) -> Any:
        # A caller's own statement already has a span, and may contain the same words.
        if trace.get_current_span() is request and (phase := PHASE.search(sql)):
            with _span(phase[0], database):
                return execute(sql, *more)
        return execute(sql, *more)

    with ExitStack() as wrappers:
        for alias, name in databases.items() if request.is_recording() else ():
            wrappers.enter_context(connections[alias].execute_wrapper(partial(traced, name)))
        yield


@contextmanager
def _span(operation: str, database: str) -> Iterator[None]:
    """Wraps the block in a client span. An error is recorded only by its SQLSTATE or its type."""
    name = f"{operation} {database}"
    attributes = {"db.system.name": "postgresql", "txstore.database": database}
    with tracer.start_as_current_span(
        name, kind=trace.SpanKind.CLIENT, attributes=attributes, **WITHOUT_MESSAGES
    ) as span:
        try:
            yield
        except Exception as error:
            span.set_attribute("error.type", getattr(error.__cause__, "sqlstate", None) or type(error).__name__)
            span.set_status(trace.StatusCode.ERROR)
            raise
