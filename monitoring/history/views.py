"""The pages of the history: the charts, and the cluster in a past minute."""

from __future__ import annotations

from datetime import UTC, datetime

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone

from monitoring.history import pages
from monitoring.views import page, part, whole

WRONG_TIME = "That is not a time like 2026-03-14T02:15, so this page shows the present."


@page
def history(request: HttpRequest) -> HttpResponse:
    span, (until_s, error) = _span(request), _time(request, "until")
    until = "" if error else request.GET.get("until", "")
    frame = {"span": span, "spans": pages.SPANS, "until": until, "error": error}
    return whole(request, "monitoring/history", "History", pages.charts(span, until_s) | frame, 400 if error else 200)


@part
def history_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_history.html", pages.charts(_span(request), _now_s()))


@page
def minute(request: HttpRequest) -> HttpResponse:
    at_s, error = _time(request, "at")
    shown = pages.minute(at_s) | {"error": error}
    return whole(request, "monitoring/minute", "Past minute", shown, 400 if error else 200)


def _span(request: HttpRequest) -> str:
    span = request.GET.get("span", "")
    return span if span in pages.SPANS else "1h"


def _time(request: HttpRequest, name: str) -> tuple[int, str]:
    """Returns the time in a parameter, by default the present, and an error text if the parameter is wrong."""
    if not request.GET.get(name):
        return _now_s(), ""
    try:
        at = datetime.fromisoformat(request.GET[name])
    except ValueError:
        return _now_s(), WRONG_TIME
    if not 1971 <= at.year <= 9000:
        return _now_s(), WRONG_TIME
    return int(at.replace(tzinfo=at.tzinfo or UTC).timestamp()), ""


def _now_s() -> int:
    return int(timezone.now().timestamp())
