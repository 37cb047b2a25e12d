"""Exports traces with OpenTelemetry (docs/how-to/observability.md).

The web server exports all spans, so the nodes need no SDK or settings. `traceparent` is the header by which W3C Trace
Context passes a trace from one program to the next.
"""

import logging
import threading
from collections.abc import Mapping
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

FLUSH_S = 1.0

logger = logging.getLogger("txstore.tracing")
tracer = trace.get_tracer("txstore")
_w3c = TraceContextTextMapPropagator()


def callers_context(meta: Mapping[str, Any]) -> Context:
    """Returns the trace context in a request's headers. A malformed `traceparent` counts as none."""
    return _w3c.extract({name: meta.get(f"HTTP_{name.upper()}", "")[:512] for name in ("traceparent", "tracestate")})


def traceparent() -> str:
    """Returns the `traceparent` of the current span, or "" outside of a trace."""
    headers: dict[str, str] = {}
    _w3c.inject(headers)
    return headers.get("traceparent", "")


def flush() -> None:
    """Sends the queued spans before the process exits. An unreachable collector delays the exit by FLUSH_S."""
    if shutdown := getattr(trace.get_tracer_provider(), "shutdown", None):
        sender = threading.Thread(target=shutdown, daemon=True)
        sender.start()
        sender.join(FLUSH_S)
