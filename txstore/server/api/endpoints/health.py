"""Reports health: the state of every check, the history of state changes, `/healthz` and `/readyz`."""

from datetime import datetime
from typing import Annotated, Literal

import msgspec
from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe
from msgspec import Meta, Struct
from rest_framework.request import Request

from monitoring import collect
from monitoring.checks.rules import TITLES
from monitoring.checks.states import FAIL, STATES
from monitoring.health.overall import health, is_ready, list_events, verdict
from txstore.server.api import fields
from txstore.server.api.base import StoreView, endpoint
from txstore.server.api.fields import Page, PageQuery, doc
from txstore.server.state import follower, replica

State = Literal[tuple(STATES)]
CheckName = Literal[tuple(TITLES)]
Since = Annotated[datetime, Meta(tz=True), doc("The time at which the state began.")]
AwareDatetime = Annotated[datetime, Meta(tz=True)]


class Finding(Struct):
    subject: Annotated[str, doc("A node, a group, the cluster, or a program that monitors it.")]
    state: State
    since: Since
    message: Annotated[str, doc("Describes the latest sample.")] = msgspec.field(name="words")


class SubjectForm(Finding):
    value: Annotated[float | None, doc("The latest measurement.")]


class ReasonForm(Finding):
    check: CheckName
    advice: Annotated[str, doc("Says what to do.")]


class CheckForm(Struct):
    """The latest run of one check. `state` and `words` come from its worst subject."""

    check: CheckName
    title: str
    enabled: bool
    every_s: Annotated[float | None, doc("Null if the check is off, or if its schedule is not an interval.")]
    state: State
    at: AwareDatetime | None
    took_ms: int | None
    message: str = msgspec.field(name="words")
    stale: Annotated[bool, doc("The check has missed so many runs that its state is unknown.")]
    subjects: list[SubjectForm]


class HealthForm(Struct):
    """The overall verdict, which has the state of its worst reason."""

    state: State
    since: Since
    is_serving: Annotated[bool, doc("The store answers, and every group has a leader.")] = msgspec.field(name="serves")
    reasons: Annotated[list[ReasonForm], doc("The worst reason comes first. The list is empty while all is ok.")]
    checks: list[CheckForm]


@fields.schema_name("FlipForm")
class HealthEventReply(Struct):
    id: int
    check: str
    subject: str
    at: AwareDatetime
    before: State
    after: State
    cause: str
    told_at: Annotated[AwareDatetime | None, doc("The time at which the webhook accepted the change.")]


@fields.schema_name("FlipPageForm")
class HealthEventPage(Page[HealthEventReply]):
    """One page of state changes, newest first."""


class HealthEventQuery(PageQuery):
    limit: Annotated[int, Meta(ge=1, le=500)] = 50
    after: Annotated[int, Meta(ge=1, le=fields.MAX_BIGINT), doc("The id that ended the previous page.")] = 0
    check: CheckName = ""
    subject: fields.Text = ""


class HealthView(StoreView):
    @endpoint("health", "Show the state of every health check")
    def get(self, request: Request) -> HealthForm:
        return msgspec.convert(health(), HealthForm)


class HealthEventsView(StoreView):
    @endpoint("health_flips", "List the state changes of the health checks")
    def get(self, request: Request, query: HealthEventQuery) -> HealthEventPage:
        found = list_events(query.limit + 1, query.after or None, query.check, query.subject)
        events = [HealthEventReply(**event) for event in found]
        return HealthEventPage.of(request.path, query, events, lambda event: event.id)


@csrf_exempt
@require_safe
def healthz(request: HttpRequest) -> HttpResponse:
    return HttpResponse("ok\n", content_type="text/plain")


@csrf_exempt
@require_safe
def readyz(request: HttpRequest) -> HttpResponse:
    """Answers 503 if the store cannot serve. The first line has the overall state, and each further line one check.
    The page needs no token, so it leaves out names, addresses and errors."""
    try:
        found = verdict(poll := collect.status())
        is_serving = is_ready(found, poll) and follower.is_filled() and not replica.has_stale_users
        state = found.state
        checks = {name: each.state for name, each in found.checks.items() if each.is_enabled or any(each.reasons())}
    except (DatabaseError, InterfaceError):
        is_serving = False
        state = FAIL
        checks = {"database": FAIL}
    lines = [
        f"{state}\t{'ready' if is_serving else 'not ready'}",
        *(f"{each}\t{check}" for check, each in checks.items()),
    ]
    text = "\n".join(lines) + "\n"
    if is_serving:
        return HttpResponse(text, content_type="text/plain")
    return HttpResponse(text, status=503, headers={"Retry-After": "1"}, content_type="text/plain")
