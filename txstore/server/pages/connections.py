"""Lists the connections of all SQL servers. An operator cancels a statement or ends a connection here.

The browser asks for each server separately, so one that does not answer delays neither the page nor the others.
"""

import re
from collections import Counter
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.http import require_http_methods
from msgspec.structs import replace

from monitoring.pages.views import may_read, render_page, staff_fragment, staff_page
from txstore.errors import StoreError
from txstore.server.models import OPERATE
from txstore.server.operations import audit
from txstore.server.pgwire import admin_client
from txstore.server.pgwire.admin_client import ACTIVE, CANCEL, END, IDLE, LIST, Connection

MAX_SHOWN = 100  # of each server


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/connections", "SQL connections", {"servers": admin_client.sql_servers()})


@staff_fragment
def live(request: HttpRequest) -> HttpResponse:
    context = _listed(request)
    wanted = request.GET.get("q", "").strip().lower()
    found = [each for each in context["connections"] if wanted in _searched_text(each)]
    found.sort(key=lambda each: (each.state == IDLE, -each.state_ms))
    states = sorted(Counter(each.state for each in context["connections"]).items())
    context |= {"connections": found[:MAX_SHOWN], "omitted": len(found[MAX_SHOWN:]), "states": states}
    return render(request, "txstore/_connections.html", context)


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def stop(request: HttpRequest, id: str, action: str) -> HttpResponse:
    """GET asks for confirmation, and POST cancels the statement or ends the connection."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    if not re.fullmatch("[0-9]{1,10}-[0-9]{1,10}", id):
        raise Http404("there is no such connection")
    if request.method != "POST":
        context = _listed(request)
        context |= {"action": action, "connections": [each for each in context["connections"] if each.id == id]}
        return render_page(request, "txstore/connection_stop", "SQL connection", context)
    server = _server(request)
    what = f"{action} connection {id} at {server}"[:200]
    by = request.user.get_username()
    try:
        messages.info(request, audit.logged(what, by, "admin", lambda: _stop(server, action, id), str))
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("connections")


def _stop(server: str, action: str, id: str) -> str:
    """Returns what happened."""
    if not (found := admin_client.send(server, action, id)):
        return "The connection had already ended."
    which = f"The connection of {found[0].user} from {found[0].address}"
    if action == END:
        return f"{which} was ended."
    return f"{which} was told to cancel its statement." if found[0].state == ACTIVE else f"{which} ran no statement."


def _server(request: HttpRequest) -> str:
    """The password must go to no other address than those of the cluster's own servers."""
    if (server := request.GET.get("server", "")) not in admin_client.sql_servers():
        raise Http404("there is no such SQL server")
    return server


def _listed(request: HttpRequest) -> dict[str, Any]:
    """Removes what the user may not see before any search, which would give it away."""
    server = _server(request)
    try:
        found = admin_client.send(server, LIST)
    except StoreError as error:
        return {"server": server, "connections": [], "failure": str(error)}
    if not may_read(request):
        found = [replace(each, statement="", transaction="") for each in found]
    return {"server": server, "connections": found}


def _searched_text(each: Connection) -> str:
    facts = each.pid, each.user, each.database, each.address, each.application, each.state, each.statement
    return " ".join(map(str, facts)).lower()


urlpatterns = [
    path("", index, name="connections"),
    path("live/", live, name="connections-live"),
    path("<str:id>/cancel/", stop, {"action": CANCEL}, name="connection-cancel"),
    path("<str:id>/end/", stop, {"action": END}, name="connection-end"),
]
