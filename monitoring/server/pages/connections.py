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

from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from monitoring.server.pgwire import admin_client
from monitoring.server.pgwire.admin_client import ACTIVE, IDLE, AdminCommand, Connection
from monitoring.viewers import visibility_of
from txstore.errors import StoreError

MAX_SHOWN = 100  # of each server


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/connections", "SQL connections", {"servers": admin_client.sql_servers()})


@staff_fragment
def live(request: HttpRequest) -> HttpResponse:
    """Lists the connections of one server that match the search `q`, with the idle ones last."""
    context = _listed(request)
    wanted = request.GET.get("q", "").strip().lower()
    matching = [connection for connection in context["connections"] if wanted in _searched_text(connection)]
    matching.sort(key=lambda connection: (connection.state == IDLE, -connection.state_ms))
    states = sorted(Counter(connection.state for connection in context["connections"]).items())
    context |= {"connections": matching[:MAX_SHOWN], "omitted": len(matching[MAX_SHOWN:]), "states": states}
    return render(request, "txstore/_connections.html", context)


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def stop(request: HttpRequest, id: str, action: AdminCommand) -> HttpResponse:
    """GET asks for confirmation, and POST cancels the statement or ends the connection."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    if not re.fullmatch("[0-9]{1,10}-[0-9]{1,10}", id):  # the id of the user, and the pid
        raise Http404("there is no such connection")
    if request.method != "POST":
        context = _listed(request)
        context |= {
            "action": action,
            "connections": [connection for connection in context["connections"] if connection.id == id],
        }
        return render_page(request, "txstore/connection_stop", "SQL connection", context)
    server = _server(request)
    what = f"{action} connection {id} at {server}"[:200]
    by = request.user.get_username()
    try:
        messages.info(request, audit.logged(what, by, Via.ADMIN, lambda: _stop(server, action, id), str))
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("connections")


def _stop(server: str, action: AdminCommand, id: str) -> str:
    """Sends CANCEL or END for a connection to its server, and returns a sentence that says what happened."""
    if not (connections := admin_client.send(server, action, id)):
        return "The connection had already ended."
    which = f"The connection of {connections[0].user} from {connections[0].address}"
    if action == AdminCommand.END:
        return f"{which} was ended."
    return (
        f"{which} was told to cancel its statement." if connections[0].state == ACTIVE else f"{which} ran no statement."
    )


def _server(request: HttpRequest) -> str:
    """Returns the SQL server that the request names. Raises Http404 unless it is one of the cluster's own.

    The web server logs in there, and its password must go to no other address.
    """
    if (server := request.GET.get("server", "")) not in admin_client.sql_servers():
        raise Http404("there is no such SQL server")
    return server


def _listed(request: HttpRequest) -> dict[str, Any]:
    """Returns the `server` with its `connections`, and a `failure` if it does not answer.

    What the user may not see is removed here, before any search, which would give it away.
    """
    server = _server(request)
    try:
        connections = admin_client.send(server, AdminCommand.LIST)
    except StoreError as error:
        return {"server": server, "connections": [], "failure": str(error)}
    visibility = visibility_of(request.user)
    connections = [
        connection
        if visibility.shows(connection.database)
        else replace(connection, statement="", last_statement="", transaction="")
        for connection in connections
    ]
    return {"server": server, "connections": connections}


def _searched_text(connection: Connection) -> str:
    facts = (
        connection.pid,
        connection.user,
        connection.database,
        connection.address,
        connection.application,
        connection.state,
        connection.statement,
    )
    return " ".join(map(str, facts)).lower()


urlpatterns = [
    path("", index, name="connections"),
    path("live/", live, name="connections-live"),
    path("<str:id>/cancel/", stop, {"action": AdminCommand.CANCEL}, name="connection-cancel"),
    path("<str:id>/end/", stop, {"action": AdminCommand.END}, name="connection-end"),
]
