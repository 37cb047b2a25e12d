"""Serves the monitoring pages. Each view passes one plain dict to one template.

A *fragment* is the part of a page that htmx reloads periodically; the names of such views end with `_live`.

Only staff can see the pages, and user data also needs the read permission. If the session has expired, a fragment tells
htmx to redirect to the login, so that no login form appears inside a page.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from typing import Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import redirect, render
from django.urls import reverse
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from monitoring import collect
from monitoring.advice.rules import current_advice
from monitoring.health.availability import availability
from monitoring.pages import dashboard
from monitoring.viewers import READ, visibility_of

View = Callable[..., HttpResponse]


def staff_page(view: Callable[..., HttpResponse]) -> View:
    """Restricts a page to staff, and redirects others to the login."""
    return require_safe(admin.site.admin_view(view))


def staff_fragment(view: Callable[..., HttpResponse]) -> View:
    """Restricts an htmx fragment to staff."""

    @wraps(view)
    def guarded(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        if not admin.site.has_permission(request):
            return HttpResponse(status=401, headers={"HX-Redirect": reverse("admin:login")})
        return view(request, *args, **kwargs)

    return require_safe(never_cache(guarded))


def may_read(request: HttpRequest) -> bool:
    """Returns whether the user may see table contents, which statements and causes can contain."""
    return bool(request.user.has_perm(READ))


def _reader(request: HttpRequest) -> int | None:
    """Returns the id of the user, or None unless it may read the store."""
    return request.user.pk if may_read(request) else None


def render_page(
    request: HttpRequest, template: str, title: str, content: dict[str, Any], status: int = 200
) -> HttpResponse:
    """Renders a page in the admin's frame. `template` is a template's name without ".html"."""
    request.current_app = admin.site.name
    context = {**admin.site.each_context(request), "title": title, **content}
    return render(request, f"{template}.html", context, status=status)


@staff_fragment
def banner(request: HttpRequest) -> HttpResponse:
    """Returns whether the store serves, as JSON for the banner on every page."""
    return JsonResponse(availability(collect.status().status)._asdict())


@staff_page
def cluster(request: HttpRequest) -> HttpResponse:
    return render_page(request, "monitoring/cluster", "Cluster", _cluster_context(request))


@staff_fragment
def cluster_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_cluster.html", _cluster_context(request))


def _cluster_context(request: HttpRequest) -> dict[str, Any]:
    """Returns the cluster page with the parts that the history keeps no copy of."""
    return {
        "cluster": dashboard.cluster(),
        "latency": dashboard.latency(int(time.time())),
        "advice": current_advice(visibility_of(request.user)),
    }


@staff_page
def transactions(request: HttpRequest) -> HttpResponse:
    """Lists the recent transactions, or redirects to the one whose `id` the user has entered."""
    txn_id = request.GET.get("id", "").replace("/", "").strip()
    if txn_id:
        return redirect("monitoring:transaction", id=txn_id)
    txns = dashboard.transactions(request.GET, _reader(request))
    return render_page(request, "monitoring/transactions", "Transactions", {"txns": txns})


@staff_fragment
def transactions_live(request: HttpRequest) -> HttpResponse:
    txns = dashboard.transactions(request.GET, _reader(request))
    return render(request, "monitoring/_transactions.html", {"txns": txns})


@staff_page
def transaction(request: HttpRequest, id: str) -> HttpResponse:
    """Shows the trace of one transaction, which needs the read permission and CONNECT on its database."""
    reader = _reader(request)
    txn = {"refused": True} if reader is None else dashboard.transaction(id, reader)
    if "refused" in txn:
        return render_page(request, "monitoring/transaction", "Transaction", {"txn": txn}, 403)
    return render_page(request, "monitoring/transaction", "Transaction", {"txn": txn}, 200 if txn["found"] else 404)
