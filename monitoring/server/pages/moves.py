"""The admin's page Moves, which shows how far each move from PostgreSQL has come, and the commands that lead on."""

from __future__ import annotations

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import path

from monitoring.checks.base import Check
from monitoring.checks.rules import Moves, MovesPoll
from monitoring.checks.schedule import configured_check
from monitoring.checks.states import HealthState
from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.server import store
from monitoring.server.moving import health, status
from monitoring.server.moving.record import Phase, Summary, summaries
from monitoring.viewers import visibility_of
from txstore.config.data_dir import MANAGE
from txstore.errors import StoreError

# The CSS class for each state of the health check.
LABELS = {HealthState.OK: "good", HealthState.WARN: "busy", HealthState.FAIL: "bad"}


@staff_page
def index(request: HttpRequest) -> HttpResponse:
    return render_page(request, "txstore/database_moves", "Moves", _context(request))


@staff_fragment
def index_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_database_moves.html", _context(request))


def _context(request: HttpRequest) -> dict[str, object]:
    try:
        moves = summaries(store.cluster(), health.TIMEOUT_S)
    except StoreError as error:
        return {"unanswered": str(error)}
    check = configured_check(Moves.name)
    visibility = visibility_of(request.user)
    return {"moves": [_card(summary, check, visibility.shows(summary.database)) for summary in moves], "manage": MANAGE}


def _card(summary: Summary, check: Check, shows_problem: bool) -> dict[str, object]:
    phase = summary.state.phase
    progress = summary.progress
    (sample,) = check.evaluate(MovesPoll([health.move_facts(summary)]), {})
    problem = ";\n".join(line.removesuffix(".") for line in status.problems(summary.state, progress))
    if problem and not shows_problem:  # it can quote the key of a row
        problem = "the mover reports a problem, which only users who may read its database can see"
    return {
        "database": summary.database,
        "phase": phase,
        "meaning": status.MEANINGS[phase],
        "label": LABELS[sample.state],
        "warning": "" if sample.state == HealthState.OK else sample.message,
        "problem": problem,
        "copy": progress if phase == Phase.COPYING else None,
        "facts": status.facts(summary),
        "commands": status.next_commands(summary),
    }


urlpatterns = [
    path("", index, name="moves"),
    path("live/", index_live, name="moves-live"),
]
