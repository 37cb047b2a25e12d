"""Counts this web server's HTTP requests, and answers `/metrics`.

*Invariant*: each answer is built at most once in FRESH_S, however many callers ask. That matters because the path needs
no token, and building the answer makes the nodes work.
"""

from collections import Counter
from collections.abc import Callable, Iterator

from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe

from monitoring.collect import CachedCall
from monitoring.export import collectors
from nodes.metrics.exposition import CONTENT_TYPE, text_of
from txstore.protocol.samples import Histogram, Sample, sample

FRESH_S = 1.0

gauges: dict[str, Callable[[], int]] = {}
"""The running server puts a function here for each of its gauges, by the name of the metric."""

_responses: Counter[int] = Counter({200: 0})
_durations = Histogram()


def count_response(status: int, seconds: float) -> None:
    """Counts one request. Only the event loop calls this."""
    _responses[status] += 1
    _durations.observe(seconds)


def _of_http() -> Iterator[Sample]:
    """Yields the samples that describe this web server's own requests and connections."""
    for status, count in dict(_responses).items():
        yield sample("txstore_http_requests_total", count, code=str(status))
    yield from _durations.samples("txstore_http_request_duration_seconds")
    for name, read in gauges.items():
        yield sample(name, read())


# The cached answers of /metrics, by query string.
_TEXTS = {
    "": CachedCall(lambda: text_of([*collectors.cluster_samples(), *_of_http()])),
    "only=web": CachedCall(lambda: text_of([*collectors.web_samples(), *_of_http()])),
}


@csrf_exempt
@require_safe
def metrics(request: HttpRequest) -> HttpResponse:
    """Returns the metrics of the whole cluster. `?only=web` leaves out those that the nodes serve themselves."""
    text = _TEXTS.get(request.META.get("QUERY_STRING", ""))
    if text is None:
        return HttpResponseBadRequest("The only parameter of /metrics is only=web.\n", content_type="text/plain")
    return HttpResponse(text.get(FRESH_S), content_type=CONTENT_TYPE)
