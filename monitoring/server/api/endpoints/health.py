"""Reports health: the state of every check, the history of state changes, `/healthz` and `/readyz`."""

from datetime import datetime
from typing import Annotated

import msgspec
from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe
from msgspec import Meta, Struct

from monitoring.checks.states import HealthState
from monitoring.health.overall import health, is_ready, list_events, verdict
from monitoring.server.api import choices, fields, readiness
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Page, Paging, doc
from monitoring.server.state import follower, replica

Since = Annotated[datetime, Meta(tz=True), doc("The time at which the state began.")]
AwareDatetime = Annotated[datetime, Meta(tz=True)]


class Finding(Struct):
    """The result of a health check for one subject."""

    subject: Annotated[str, doc("A node, a group, the cluster, or a program that monitors it.")]
    state: choices.HealthState
    since: Since
    message: Annotated[str, doc("Describes the latest sample.")] = msgspec.field(name="words")


class SubjectForm(Finding):
    """The state of one subject of a check, with its latest measurement."""

    value: Annotated[float | None, doc("The latest measurement.")]


class ReasonForm(Finding):
    """A finding that keeps the overall state from being ok."""

    check: choices.CheckName
    advice: Annotated[str, doc("Says what to do.")]


class CheckForm(Struct):
    """The latest run of one check. `state` and `words` come from its worst subject."""

    check: choices.CheckName
    title: str
    enabled: bool
    every_s: Annotated[float | None, doc("Null if the check is off, or if its schedule is not an interval.")]
    state: choices.HealthState
    at: AwareDatetime | None
    took_ms: int | None
    message: str = msgspec.field(name="words")
    stale: Annotated[bool, doc("The check has missed so many runs that its state is unknown.")]
    subjects: list[SubjectForm]


class HealthForm(Struct):
    """The overall verdict, which has the state of its worst reason."""

    state: choices.HealthState
    since: Since
    is_serving: Annotated[bool, doc("The store answers, and every group has a leader.")] = msgspec.field(name="serves")
    reasons: Annotated[list[ReasonForm], doc("The worst reason comes first. The list is empty while all is ok.")]
    checks: list[CheckForm]


@fields.schema_name("FlipForm")
class HealthEventReply(Struct):
    """A check's state for one subject has changed from `before` to `after`."""

    id: int
    check: str
    subject: str
    at: AwareDatetime
    before: choices.HealthState
    after: choices.HealthState
    cause: str
    told_at: Annotated[AwareDatetime | None, doc("When this host posted the change to the webhook, if it did.")]


@fields.schema_name("FlipPageForm")
class HealthEventPage(Page[HealthEventReply]):
    """One page of state changes, newest first."""


class HealthEventQuery(Paging):
    """Asks for one page of state changes, optionally of one check or one subject."""

    limit: Annotated[int, Meta(ge=1, le=500)] = 50
    after: Annotated[int, Meta(ge=1, le=fields.MAX_BIGINT), doc("The id that ended the previous page.")] = 0
    check: choices.CheckName = ""
    subject: fields.Text = ""


class HealthView(StoreView):
    """Shows the overall health, and the state of each check."""

    @endpoint("health", "Show the state of every health check")
    def get(self, request: ApiRequest) -> HealthForm:
        return msgspec.convert(health(), HealthForm)


class HealthEventsView(StoreView):
    """Lists the state changes of the health checks, newest first."""

    @endpoint("health_flips", "List the state changes of the health checks")
    def get(self, request: ApiRequest, query: HealthEventQuery) -> HealthEventPage:
        rows = list_events(query.limit + 1, query.after or None, query.check, query.subject)
        events = [HealthEventReply(**event) for event in rows]
        return HealthEventPage.of(request.path, query, events, lambda event: event.id)


@csrf_exempt
@require_safe
def healthz(request: HttpRequest) -> HttpResponse:
    """Answers 200 as long as the web server runs, whatever the state of the store."""
    return HttpResponse("ok\n", content_type="text/plain")


@csrf_exempt
@require_safe
def readyz(request: HttpRequest) -> HttpResponse:
    """Tells a load balancer whether to use this host.

    It answers 503 if the store cannot serve, if this host's replica of the users is still empty or known to be stale,
    or if its SQL server does not serve (readiness.py). The first line has the overall state, and each further line one
    check. The page needs no token, so it leaves out the names of nodes, addresses and errors.
    """
    try:
        poll = readiness.status()
        overall = verdict(poll)
        is_serving = is_ready(overall, poll) and follower.is_filled() and not replica.has_stale_users
        state = overall.state
        checks = {
            name: check.state for name, check in overall.checks.items() if check.is_enabled or any(check.reasons())
        }
        if is_serving and not readiness.serves_sql():
            is_serving = False
            checks["sql"] = HealthState.FAIL
    except DatabaseError, InterfaceError:
        is_serving = False
        state = HealthState.FAIL
        checks = {"database": HealthState.FAIL}
    lines = [
        f"{state}\t{'ready' if is_serving else 'not ready'}",
        *(f"{check_state}\t{check}" for check, check_state in checks.items()),
    ]
    text = "\n".join(lines) + "\n"
    if is_serving:
        return HttpResponse(text, content_type="text/plain")
    return HttpResponse(text, status=503, headers={"Retry-After": "1"}, content_type="text/plain")
