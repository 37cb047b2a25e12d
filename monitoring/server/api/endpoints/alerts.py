"""Lists alerts, and accepts the webhook of Alertmanager."""

import hmac
from base64 import b64encode
from typing import Annotated, Literal, Self

import msgspec
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from msgspec import Meta, Struct

from monitoring import models, shared_log
from monitoring.alerts import alertmanager
from monitoring.alerts.muting import Muter
from monitoring.pages import alert_pages
from monitoring.server.api import fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.choices import AlertState
from monitoring.server.api.endpoints.health import AwareDatetime
from monitoring.server.api.fields import Page, Paging, doc


class Alert(Struct):
    """An alert that a health check has raised, or that Alertmanager has reported."""

    id: int
    check: str
    subject: str
    host: Annotated[int, doc("The first node of the host that reports it, or 0 in a cluster on one machine.")]
    source: Literal["txstore", "alertmanager"]
    state: AlertState
    severity: Literal["warn", "fail"]
    message: Annotated[str, doc("Says what is wrong.")] = msgspec.field(name="words")
    advice: Annotated[str, doc("Says what to do.")]
    since: AwareDatetime
    fired_at: AwareDatetime | None
    resolved_at: AwareDatetime | None
    muted: Annotated[str, doc("Names the silence or the alert that keeps notifications back; empty if none does.")]
    acknowledged: Annotated[str, doc("Says who has acknowledged the alert, until when and why; may be empty.")]
    runbook_url: str = ""
    evidence_url: str = ""

    @classmethod
    def of(cls, row: models.Alert, muter: Muter) -> Self:
        derived = {
            "check": row.check_name,
            "words": row.message,
            "advice": row.advice,
            # Only the alerts that Alertmanager has reported have its fingerprint.
            "source": "alertmanager" if row.fingerprint else "txstore",
        }
        return msgspec.convert(vars(row) | alert_pages.describe(row, muter) | derived, cls)


class Alerts(Page[Alert]):
    """One page of alerts, newest first."""


class AlertQuery(Paging):
    """Asks for one page of alerts."""

    after: Annotated[int, Meta(ge=1, le=fields.MAX_BIGINT), doc("The id that ended the previous page.")] = 0
    state: Annotated[AlertState, doc("Without it, the list has the pending and the firing alerts.")] = ""


class AlertsView(StoreView):
    """Lists the alerts, newest first."""

    @endpoint("alerts", "List the alerts")
    def get(self, request: ApiRequest, query: AlertQuery) -> Alerts:
        shared_log.catch_up()
        rows = models.Alert.objects.filter(state=query.state) if query.state else models.Alert.objects.open()
        rows = rows.filter(id__lt=query.after or fields.MAX_BIGINT)
        muter = Muter(timezone.now())
        alerts = [Alert.of(row, muter) for row in rows[: query.limit + 1]]
        return Alerts.of(request.path, query, alerts, lambda alert: alert.id)


@csrf_exempt
@require_POST
def alertmanager_hook(request: HttpRequest) -> HttpResponse:
    """Stores the reported alerts. The hook has its own password, so that Alertmanager needs no access to the store."""
    expected = b"Basic " + b64encode(f"alertmanager:{settings.ALERTMANAGER_PASSWORD}".encode())
    header = request.headers.get("Authorization", "").encode()
    if not settings.ALERTMANAGER_PASSWORD or not hmac.compare_digest(header, expected):
        message = "Log in as alertmanager, with the password in TXSTORE_ALERTMANAGER_PASSWORD.\n"
        return HttpResponse(message, "text/plain", 401, headers={"WWW-Authenticate": 'Basic realm="txstore"'})
    try:
        report = msgspec.json.decode(request.body, type=alertmanager.WebhookPayload)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        message = f"Nothing was stored, because the body is not a report of Alertmanager of at most 64 KiB: {error}\n"
        return HttpResponse(message, "text/plain", 400)
    alertmanager.receive(report, timezone.now())
    return HttpResponse(status=204)
