"""Shows the members and the joining and leaving nodes in the admin.

All staff see these pages, but only operators can add or remove a node. Removal asks for confirmation first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_http_methods, require_POST

from monitoring.pages.dashboard import STATUS_TIMEOUT_S, load_of
from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.server import store
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit
from monitoring.server.operations.members import (
    ClusterStatus,
    Membership,
    NodeState,
    members,
)
from monitoring.server.operations.tasks import run_in_worker
from txstore.config.data_dir import MANAGE
from txstore.errors import StoreError
from txstore.protocol.ids import node_name
from txstore.protocol.requests import NodeRemovals


def _context(status: ClusterStatus) -> dict[str, Any]:
    """Returns the page's context, from a status that covers all nodes.

    `done` counts the groups that have no replica on a leaving node, including those that never had one.
    """
    all_nodes = members(status)
    group_count = len(status["groups"])
    current = [node for node in all_nodes if node.state in (Membership.MEMBER, Membership.LEAVING)]
    return {
        "members": current,
        "waiting": [node for node in all_nodes if node.state == Membership.WAITING],
        "gone": ", ".join(node.name for node in all_nodes if node.state == Membership.GONE),
        "leaving": [
            {"member": node, "groups": group_count, "done": group_count - len(node.groups)}
            for node in current
            if node.state == Membership.LEAVING
        ],
    }


@staff_page
def nodes(request: HttpRequest) -> HttpResponse:
    """Shows each member with its load, and the nodes that ask to join, are leaving or are gone."""
    try:
        context = _context(_status())
        load = load_of([member.name for member in context["members"] if member.up])
        cards = [(member, load.get(member.name, [])) for member in context["members"]]
        return render_page(request, "txstore/nodes", "Nodes", {**context, "cards": cards, "manage": MANAGE})
    except StoreError as error:
        return render_page(request, "txstore/nodes", "Nodes", {"error": str(error)}, 503)


@staff_fragment
def nodes_live(request: HttpRequest) -> HttpResponse:
    """Shows the progress of the leaving nodes."""
    try:
        return render(request, "txstore/_leaving.html", _context(_status()))
    except StoreError as error:
        return render(request, "txstore/_leaving.html", {"error": str(error)})


@require_POST
@admin.site.admin_view
def add(request: HttpRequest, node: int) -> HttpResponse:
    """Adds a node that has asked to join."""
    _require_operator(request)
    by = request.user.get_username()
    message = f"{node_name(node)} was added."
    return _run_command(request, lambda: run_in_worker(audit.add_node, [node], by, Via.ADMIN), lambda _: message)


@require_POST
@admin.site.admin_view
def keep(request: HttpRequest, node: int) -> HttpResponse:
    """Cancels the removal of a node."""
    _require_operator(request)
    by = request.user.get_username()
    message = f"{node_name(node)} stays a member."
    return _run_command(request, lambda: run_in_worker(audit.cancel_removal, [node], by, Via.ADMIN), lambda _: message)


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def leave(request: HttpRequest, node: int) -> HttpResponse:
    """GET asks for confirmation. POST removes the node, or replaces it with `successor`."""
    _require_operator(request)
    if request.method == "POST":
        return _leave(request, node, _number(request.POST.get("successor", "")))
    successor = _number(request.GET.get("successor", ""))
    try:
        by_id = {member.node: member for member in members(_status())}
    except StoreError as error:
        return render_page(request, "txstore/node_leave", node_name(node), {"error": str(error)}, 503)
    selected = {number: by_id.get(number) for number in (node, *([successor] if successor else []))}
    if not all(_is_member(member) for member in selected.values()):
        raise Http404("there is no such node")
    context = {"member": selected[node], "successor": selected.get(successor)}
    return render_page(request, "txstore/node_leave", f"{node_name(node)} leaves", context)


def _leave(request: HttpRequest, node: int, successor: int) -> HttpResponse:
    by = request.user.get_username()
    fewer_replicas = request.POST.get("fewer") == "on"

    def command() -> NodeRemovals:
        if successor:
            return run_in_worker(audit.replace_node, [node, successor], by, Via.ADMIN)
        return run_in_worker(audit.remove_node, [node, fewer_replicas], by, Via.ADMIN)

    return _run_command(request, command, lambda nodes: f"{node_name(node)} {audit.describe_removal(nodes, node)}.")


def _run_command(
    request: HttpRequest, command: Callable[[], NodeRemovals], message: Callable[[NodeRemovals], str]
) -> HttpResponse:
    """Runs the command, reports its outcome, and redirects to the list of nodes."""
    try:
        messages.success(request, message(command()))
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("nodes")


def _status() -> ClusterStatus:
    return store.cluster().status(wide=True, timeout=STATUS_TIMEOUT_S)


def _require_operator(request: HttpRequest) -> None:
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied


def _is_member(node: NodeState | None) -> bool:
    return node is not None and node.state in (Membership.MEMBER, Membership.LEAVING)


def _number(text: str) -> int:
    """Parses a node's number. An empty text gives 0."""
    if text and not (text.isascii() and text.isdecimal() and len(text) <= 3):
        raise Http404("there is no such node")
    return int(text or 0)
