"""Lists in-doubt transactions in the admin, and lets operators resolve them (docs/architecture/6-two-phase-commit.md).

Resolving fences the transaction: its home group returns the decision, and decides abort if there is none. All staff see
the page, but only operators and readers of the store see transaction ids.

The page also lists PostgreSQL databases that have not yet committed a decided transaction. That part loads separately,
because it reads a table whose shards may be down.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils import timezone
from django.views.decorators.http import require_http_methods

from monitoring.dashboard import PAGE
from monitoring.doubts import listed, unfinished
from monitoring.redaction import without_contents
from monitoring.views import may_read, page, part, whole
from txstore.atomic.decisions import VETO
from txstore.errors import UNDEFINED_TABLE, OutcomeUnknown, StoreError
from txstore.protocol import ids
from txstore.protocol.requests import COMMITTED, IN_DOUBT, Fate
from txstore.server import store
from txstore.server.models import OPERATE
from txstore.server.operations import audit

RESOLVE_S = 10.0
LATE = timedelta(seconds=5)  # by then recovery has committed what it can
LATE_SQL = f"""SELECT id, part, alias, prepared, decided FROM txstore_decisions
    WHERE decided < $1 AND database <> '{VETO}' ORDER BY decided, id, part LIMIT $2"""
READ_S = 2.0


def _shown(request: HttpRequest) -> dict[str, Any]:
    try:
        page = store.cluster().transactions(IN_DOUBT, PAGE, "")
        return listed(page if may_read(request) else without_contents(page, keep_ids=True))
    except StoreError as error:
        return {"error": str(error)}


@page
def doubts(request: HttpRequest) -> HttpResponse:
    shown = _shown(request)
    return whole(request, "txstore/doubts", "In doubt", {"doubts": shown}, 503 if "error" in shown else 200)


@part
def doubts_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_doubts.html", {"doubts": _shown(request)})


@part
def databases_live(request: HttpRequest) -> HttpResponse:
    """Lists the late databases. The table does not exist before the first distributed transaction."""
    now = timezone.now()
    try:
        shown = unfinished(store.cluster().query(LATE_SQL, [now - LATE, PAGE + 1], READ_S), PAGE, now)
    except StoreError as error:
        shown = {"error": "" if error.info.sqlstate == UNDEFINED_TABLE else str(error)}
    return render(request, "txstore/_databases.html", {"databases": shown})


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def resolve(request: HttpRequest, id: str) -> HttpResponse:
    """GET asks for confirmation, and POST fences the transaction."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    try:
        home = ids.home_of(ids.from_text(id))
    except ValueError as error:
        raise Http404("there is no such transaction") from error
    if request.method != "POST":
        return whole(request, "txstore/doubt_resolve", "Resolve", {"id": id, "home": home})
    try:
        messages.success(request, _words(audit.resolve(id, request.user.get_username(), "admin", RESOLVE_S)))
    except OutcomeUnknown as error:
        words = f"{home} did not say what it decided, and may have decided abort: ask again. Why: {error}"
        messages.error(request, words)
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("doubts")


def _words(fate: Fate) -> str:
    """Describes the outcome. It leaves out the reason of an abort, which may quote a statement."""
    if fate.state == COMMITTED:
        return f"{fate.id} was committed at {fate.commit_ts}: its shards are being notified."
    return f"{fate.id} is {fate.state}: its shards are being notified."
