"""Starts OpenTelemetry's SDK, and gives each REST request a span.

*Invariants*: a request never waits for the collector. A request without a valid token exports nothing. Spans carry no
statement texts, values or error messages, because people who may not read the tables may see them.
"""

import re
import time
from collections.abc import Callable
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.urls import ResolverMatch
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from monitoring.server import store
from monitoring.server.tracing import callers_context, traceparent, tracer
from monitoring.server.tracing.databases import WITHOUT_MESSAGES
from monitoring.server.tracing.transactions import StepFetcher
from txstore.client.exchange import attempt_ids
from txstore.config.http import API_PREFIX, ARRIVED_KEY, USER_KEY
from txstore.version import VERSION

SLOW_S = 0.1


class RequestSpans:
    """The Django middleware that wraps each REST request in a span.

    The SDK reads sampling, batching, headers and certificates from the OTEL_* variables.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        service = {"service.name": "txstore", "service.version": VERSION}
        resource = Resource.create(service).merge(OTELResourceDetector().detect())
        provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        trace.set_tracer_provider(provider)
        self._get_response = get_response
        self._fetcher = StepFetcher(store.cluster, tracer)
        self._fetcher.start()

    def __call__(self, request: HttpRequest) -> HttpResponse:
        if not request.path_info.startswith(API_PREFIX):
            return self._get_response(request)
        # The span begins when the request arrived, so it includes the time in the web server's queue.
        arrived = request.META.get(ARRIVED_KEY) or time.monotonic()
        queued_s = time.monotonic() - arrived
        start_ns = time.time_ns() - int(queued_s * 1e9)
        caller = callers_context(request.META)
        span = tracer.start_span(request.method or "", caller, trace.SpanKind.SERVER, start_time=start_ns)
        response = None
        # The client adds the id of each transaction attempt to this list.
        attempts = list[str]()
        token = attempt_ids.set(attempts)
        try:
            with trace.use_span(span, **WITHOUT_MESSAGES):
                response = self._get_response(request)
                response["traceresponse"] = traceparent()
                return response
        finally:
            attempt_ids.reset(token)
            # Only a request with a valid token has a user. Any other span is never ended, so it is not exported.
            if span.is_recording() and USER_KEY in request.META:
                span.set_attribute("txstore.queued_ms", queued_s * 1000)
                self._finish(span, request, response, attempts, is_slow=time.monotonic() - arrived > SLOW_S)

    def _finish(
        self, span: trace.Span, request: HttpRequest, response: Any, attempts: list[str], is_slow: bool
    ) -> None:
        """Ends the span, and queues its transactions for the export of their steps (transactions.py).

        `attempts` has their ids. `response` is None if the caller hung up or the request ran out of time.
        """
        attributes = _attributes(request, response)
        status = getattr(response, "status_code", 0)
        reply = getattr(response, "data", None)
        # The URL has an id if the request is about an existing transaction, such as a step of an interactive one.
        id = _match_of(request).kwargs.get("id", "")
        may_have_ended = status in (409, 504) or getattr(reply, "state", "") in ("committed", "aborted")
        # The steps of an interactive transaction belong to the request that ends it.
        if id and request.method == "POST" and may_have_ended and not request.path.endswith("/fence"):
            attempts = [id]
        # Slow and failed requests have their own allowance, so that a flood of ordinary ones does not hide them.
        quota_key = (request.META[USER_KEY], is_slow or "error.type" in attributes)
        # This queues the last attempt first, because it matters most, and counts those that a limit has refused.
        attributes["txstore.steps_skipped"] = sum(
            not self._fetcher.add(attempt, span, quota_key, may_be_open=bool(id)) for attempt in reversed(attempts)
        )
        span.update_name(f"{request.method} {attributes['http.route']}")
        span.set_attributes({name: value for name, value in attributes.items() if value})
        if not 200 <= status < 500:
            span.set_status(trace.StatusCode.ERROR)
        span.end()


def _match_of(request: HttpRequest) -> ResolverMatch:
    """Returns the URL pattern of a request that has a user."""
    assert request.resolver_match is not None, "only a view sets the user"
    return request.resolver_match


def _attributes(request: HttpRequest, response: Any) -> dict[str, Any]:
    """Returns the attributes of a request's span, some of which may be None."""
    match = _match_of(request)
    reply = getattr(response, "data", None)
    attributes = {
        "http.request.method": request.method,
        "http.route": "/" + re.sub(r"<\w+:(\w+)>", r"{\1}", match.route),
        "url.scheme": request.scheme,
        "user.id": str(request.META[USER_KEY]),
    }
    if response is None:
        return attributes | {"error.type": "cancelled"}
    attributes["http.response.status_code"] = response.status_code
    if response.status_code >= 400 and isinstance(reply, dict):
        attributes |= {"error.type": reply["code"], "db.response.status_code": reply.get("sqlstate")}
        return attributes | {"txstore.outcome": reply["outcome"], "txstore.transaction.id": reply.get("transaction")}
    if match.route.startswith("api/v1/transactions"):
        attributes["txstore.transaction.id"] = getattr(reply, "id", None)
        attributes |= {
            f"txstore.{name}": getattr(reply, name, None) for name in ("shards", "attempts", "commit_ts", "ts")
        }
    return attributes
