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

from monitoring.dashboard import STATUS_S, load_of
from monitoring.views import page, part, whole
from txstore.errors import StoreError
from txstore.protocol.ids import node_name
from txstore.protocol.requests import Nodes
from txstore.server import store
from txstore.server.config.home import MANAGE
from txstore.server.models import OPERATE
from txstore.server.operations import audit
from txstore.server.operations.members import GONE, LEAVING, MEMBER, WAITING, Member, Status, members
from txstore.server.operations.orders import give


def _shown(reported: Status) -> dict[str, Any]:
    """Returns the page's context for a wide status."""
    found, groups = members(reported), len(reported["groups"])
    here = [each for each in found if each.state in (MEMBER, LEAVING)]
    return {
        "here": here,
        "waiting": [each for each in found if each.state == WAITING],
        "gone": ", ".join(each.name for each in found if each.state == GONE),
        "leaving": [
            {"member": each, "groups": groups, "parted": groups - len(each.groups)}
            for each in here
            if each.state == LEAVING
        ],
    }


@page
def nodes(request: HttpRequest) -> HttpResponse:
    try:
        shown = _shown(_status())
        load = load_of([each.name for each in shown["here"] if each.up])
        cards = [(each, load.get(each.name, [])) for each in shown["here"]]
        return whole(request, "txstore/nodes", "Nodes", {**shown, "cards": cards, "manage": MANAGE})
    except StoreError as error:
        return whole(request, "txstore/nodes", "Nodes", {"error": str(error)}, 503)


@part
def nodes_live(request: HttpRequest) -> HttpResponse:
    """Shows the progress of the leaving nodes."""
    try:
        return render(request, "txstore/_leaving.html", _shown(_status()))
    except StoreError as error:
        return render(request, "txstore/_leaving.html", {"error": str(error)})


@require_POST
@admin.site.admin_view
def add(request: HttpRequest, node: int) -> HttpResponse:
    _only_operators(request)
    by, words = request.user.get_username(), f"{node_name(node)} was added."
    return _ordered(request, lambda: give(audit.add_node, [node], by, "admin"), lambda _: words)


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def leave(request: HttpRequest, node: int) -> HttpResponse:
    """GET asks for confirmation. POST removes the node, or replaces it with `successor`."""
    _only_operators(request)
    if request.method == "POST":
        return _leave(request, node, _number(request.POST.get("successor", "")))
    successor = _number(request.GET.get("successor", ""))
    try:
        known = {each.node: each for each in members(_status())}
    except StoreError as error:
        return whole(request, "txstore/node_leave", node_name(node), {"error": str(error)}, 503)
    asked = {each: known.get(each) for each in (node, *([successor] if successor else []))}
    if not all(_is_here(each) for each in asked.values()):
        raise Http404("there is no such node")
    shown = {"member": asked[node], "successor": asked.get(successor)}
    return whole(request, "txstore/node_leave", f"{node_name(node)} leaves", shown)


def _leave(request: HttpRequest, node: int, successor: int) -> HttpResponse:
    by, is_fewer = request.user.get_username(), request.POST.get("fewer") == "on"

    def order() -> Nodes:
        if successor:
            return give(audit.replace_node, [node, successor], by, "admin")
        return give(audit.remove_node, [node, is_fewer], by, "admin")

    return _ordered(request, order, lambda reported: f"{node_name(node)} {audit.parting(reported, node)}.")


def _ordered(request: HttpRequest, order: Callable[[], Nodes], words: Callable[[Nodes], str]) -> HttpResponse:
    """Runs the order, reports its outcome, and redirects to the list of nodes."""
    try:
        messages.success(request, words(order()))
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("nodes")


def _status() -> Status:
    return store.cluster().status(wide=True, timeout=STATUS_S)


def _only_operators(request: HttpRequest) -> None:
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied


def _is_here(found: Member | None) -> bool:
    return found is not None and found.state in (MEMBER, LEAVING)


def _number(text: str) -> int:
    """Parses a node's number. An empty text gives 0."""
    if text and not (text.isascii() and text.isdecimal() and len(text) <= 3):
        raise Http404("there is no such node")
    return int(text or 0)
