"""Shows all hosts with their programs.

An exception in a log can quote a row of any database, even of a dropped one. So only operators who are also writers see
the logs: those may connect to all databases, and checking that needs no majority.
"""

from __future__ import annotations

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import path

from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.server.hosts import reports
from monitoring.server.models import OPERATE, READ, WRITE
from txstore.config.data_dir import MANAGE


def _context() -> dict[str, object]:
    return {"hosts": reports.of_all(settings.DATA_DIR), "this_host": settings.DATA_DIR.host(), "manage": MANAGE}


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/hosts", "Hosts", _context())


@staff_fragment
def index_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_hosts.html", _context())


@staff_page
def log(request: HttpRequest, node: int, program: str) -> HttpResponse:
    """Shows the end of a program's log on the host whose first node is `node`. The node 0 stands for this machine."""
    if not request.user.has_perms((READ, WRITE, OPERATE)):
        raise PermissionDenied
    hosts = {0: None} | {host.node: host for host in settings.DATA_DIR.hosts()}
    if node not in hosts:
        raise Http404("there is no such host")
    host = hosts[node]
    report = reports.of_host(settings.DATA_DIR, host, program)
    if not report.error and all(state.name != program for state in report.programs):
        raise Http404("there is no such program")
    title = f"Log of {program} on {host.address if host else 'this machine'}"
    context = {"report": report, "node": node, "program": program, "lines": reports.LOG_LINES}
    return render_page(request, "txstore/host_log", title, context, 503 if report.error else 200)


urlpatterns = [
    path("", index, name="hosts"),
    path("live/", index_live, name="hosts-live"),
    path("<int:node>/<str:program>/", log, name="host-log"),
]
