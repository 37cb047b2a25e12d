"""The admin's page Shards, which shows which nodes hold which shards, and the balancer's moves.

All staff see it. Operators give orders there to the balancer (docs/architecture/cluster.md#balancer).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.http import require_POST

from monitoring.pages.charts import format_bytes
from monitoring.pages.dashboard import STATUS_TIMEOUT_S, format_time
from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.server import store
from monitoring.server.models import OPERATE, Via
from monitoring.server.operations import audit, placement
from monitoring.server.operations.tasks import run_in_worker
from txstore.errors import BadRequest, StoreError
from txstore.protocol.placement import GroupMoveInfo, GroupMoveState, GroupPlacement, PlacementView

ENDED_MOVES_SHOWN = 10
OBSTACLES_SHOWN = 5
SHARDS_SHOWN = 12


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    context = _context(request)
    return render_page(request, "txstore/shards", "Shards", context, 503 if "problem" in context else 200)


@staff_fragment
def index_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_shards.html", _context(request))


def _context(request: HttpRequest) -> dict[str, Any]:
    """Returns the page's context, or only a `problem` if the balancer does not answer.

    The URL may sort the shards `by` size instead of load, select a `group`, or ask for `all` shards.
    """
    try:
        view = store.cluster().placement(STATUS_TIMEOUT_S)
    except StoreError as error:
        return {"problem": str(error)}
    # The catalog and the coordinators have no hash slots.
    shards = [group for group in view.groups if group.slots and not group.is_retired]
    by_size = request.GET.get("by") == "size"
    shards.sort(key=lambda shard: (0 if by_size else -shard.load, -shard.used_bytes))
    selected = next((group for group in view.groups if group.group == request.GET.get("group")), None)
    return {
        "view": view,
        "summary": placement.summary(view),
        "obstacles": view.obstacles[:OBSTACLES_SHOWN],
        "more_obstacles": len(view.obstacles[OBSTACLES_SHOWN:]),
        "zones": _zones(view),
        "selected": selected,
        "shard_count": len(shards),
        "shards": shards if "all" in request.GET else shards[:SHARDS_SHOWN],
        "by_size": by_size,
        "hot": [shard.group for shard in shards if shard.is_hot],
        "retired": [group.group for group in view.groups if group.is_retired],
        "total_bytes": sum(shard.used_bytes for shard in shards),
        "total_load": sum(shard.load for shard in shards),
        "running": [_move(move) for move in placement.running(view)],
        "ended": [_move(move) for move in view.moves if move.state != GroupMoveState.RUNNING][:ENDED_MOVES_SHOWN],
        "settings": [(name, getattr(view.settings, name), text) for name, text in placement.SETTINGS.items()],
    }


def _zones(view: PlacementView) -> dict[str, list[dict[str, Any]]]:
    """Returns the nodes of each zone, in the order of their hosts, each with its `replicas` and the `load` of the
    groups that it leads.

    A replica's `share` is its size in percent of the largest group. `fullest` is the bytes of the fullest node, to
    which the template compares each node.
    """
    replicas = defaultdict[int, list[dict[str, Any]]](list)
    loads = defaultdict[int, int](int)
    live = [group for group in view.groups if not group.is_retired]
    largest = max((group.used_bytes for group in live), default=0) or 1
    for group in live:
        loads[group.leader] += group.load
        # The learners of the catalog are not shown, because every node has a replica of it.
        holders = group.voters if group.group == "s0" else group.voters + group.learners
        for node in holders:
            replicas[node].append(_replica(group, node) | {"share": 100 * group.used_bytes // largest})
    fullest = max(node.used_bytes for node in view.nodes) or 1
    zones: dict[str, list[dict[str, Any]]] = {}
    for placed in sorted(view.nodes, key=lambda placed: (placed.zone, placed.host, placed.node)):
        row = {"node": placed, "replicas": replicas[placed.node], "load": loads[placed.node], "fullest": fullest}
        zones.setdefault(placed.zone, []).append(row)
    return zones


def _replica(group: GroupPlacement, node: int) -> dict[str, Any]:
    """Returns the CSS classes and the tooltip of a group's replica on one node."""
    if node == group.leader:
        kinds = ["leader"]
    elif node in group.learners:
        kinds = ["learner"]
    else:
        kinds = ["follower"]
    if group.is_hot:
        kinds.append("hot")
    if node in group.unavailable:
        kinds.append("unavailable")
    title = f"{', '.join(kinds)}: {format_bytes(group.used_bytes)}, {group.load:,} requests a second"
    return {"group": group.group, "classes": " ".join(f"tx-{kind}" for kind in kinds), "title": title}


def _move(move: GroupMoveInfo) -> dict[str, Any]:
    texts = {"title": placement.title(move), "progress": placement.progress(move)}
    return {"move": move, "at": format_time(move.ended_ms or move.begun_ms), **texts}


@require_POST
@admin.site.admin_view
def split(request: HttpRequest, name: str) -> HttpResponse:
    return _order(request, audit.split_shard, lambda: [name], f"The split of {name} is ordered.")


@require_POST
@admin.site.admin_view
def move(request: HttpRequest, name: str) -> HttpResponse:
    def arguments() -> list[Any]:
        return [name, _number(request, "source"), _number(request, "target")]

    return _order(request, audit.move_replica, arguments, f"The move of {name} is ordered.")


@require_POST
@admin.site.admin_view
def cancel(request: HttpRequest, name: str) -> HttpResponse:
    return _order(request, audit.cancel_move, lambda: [name], f"The move or split of {name} is cancelled.")


@require_POST
@admin.site.admin_view
def configure(request: HttpRequest) -> HttpResponse:
    """Changes the balancer's settings that the form has, or pauses or resumes it.

    Each setting has its own form, so that an old page cannot undo another operator's change.
    """

    def arguments() -> list[Any]:
        if "is_paused" in request.POST:
            return [{"is_paused": bool(_number(request, "is_paused"))}]
        return [{name: _number(request, name) for name in placement.SETTINGS if name in request.POST}]

    return _order(request, audit.configure_balancer, arguments, "The balancer's settings are changed.")


def _order(
    request: HttpRequest, command: Callable[..., PlacementView], arguments: Callable[[], list[Any]], success: str
) -> HttpResponse:
    """Makes the worker run an operator's command, shows its outcome, and redirects to the page.

    `arguments` is a function, so that an invalid field is reported like any other error.
    """
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    try:
        run_in_worker(command, arguments(), request.user.get_username(), Via.ADMIN)
        messages.success(request, success)
    except StoreError as error:
        messages.error(request, str(error))
    return redirect("shards")


def _number(request: HttpRequest, name: str) -> int:
    text = request.POST.get(name, "")
    if not (text.isdecimal() and len(text) <= 18):
        raise BadRequest(f"{name} must be a whole number of up to 18 digits; nothing was changed")
    return int(text)


urlpatterns = [
    path("", index, name="shards"),
    path("live/", index_live, name="shards-live"),
    path("balancer/", configure, name="balancer"),
    path("<str:name>/split/", split, name="shard-split"),
    path("<str:name>/move/", move, name="replica-move"),
    path("<str:name>/cancel/", cancel, name="move-cancel"),
]
