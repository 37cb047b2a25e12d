"""The admin's page on which an operator chooses the leader of a group, which is a shard or a coordinator."""

from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.views.decorators.http import require_http_methods

from monitoring.pages.dashboard import STATUS_TIMEOUT_S
from monitoring.pages.views import render_page
from monitoring.server import store
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from monitoring.server.operations.tasks import run_in_worker
from txstore.errors import StoreError
from txstore.protocol.ids import node_name


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def group(request: HttpRequest, name: str) -> HttpResponse:
    """GET shows the leader and the candidates. POST makes `node` the leader."""
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    if request.method == "POST":
        return _transfer(request, name)
    try:
        status = store.cluster().status(wide=True, timeout=STATUS_TIMEOUT_S)
    except StoreError as error:
        return _page(request, name, {"error": str(error)}, 503)
    group_status = next((entry for entry in status["groups"] if entry["group"] == name), None)
    if group_status is None:
        raise Http404(f"there is no group {name[:80]}")
    up = {node["node"] for node in status["nodes"] if node["up"]}
    others = [
        {"node": node, "name": node_name(node), "is_up": node in up}
        for node in group_status["members"]
        if node != group_status["leader"]
    ]
    leader = node_name(group_status["leader"]) if group_status["leader"] else ""
    # A group's first member is its preferred leader.
    context = {"leader": leader, "preferred": node_name(group_status["members"][0]), "others": others}
    return _page(request, name, context | {"learners": [node_name(node) for node in group_status["learners"]]})


def _transfer(request: HttpRequest, name: str) -> HttpResponse:
    text = request.POST.get("node", "")
    if not (text.isascii() and text.isdecimal() and len(text) <= 3):  # a node's number is at most 255
        raise Http404("there is no such node")
    try:
        # A transfer needs the operators' credential, which the Celery worker has and the web server lacks.
        result = run_in_worker(audit.transfer_leader, [name, int(text)], request.user.get_username(), Via.ADMIN)
    except StoreError as error:
        messages.error(request, str(error))
        return redirect("group", name=name)
    messages.success(request, f"{node_name(result.leader)} leads {result.group}.")
    return redirect("monitoring:cluster")


def _page(request: HttpRequest, name: str, context: dict[str, Any], status: int = 200) -> HttpResponse:
    return render_page(request, "txstore/group", f"Group {name[:80]}", {"name": name, **context}, status)
