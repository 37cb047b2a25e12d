"""The list of statements, and the page of one.

*Invariant*: only a user who may read the store sees texts and names, or can search and filter by them. Such a
user sees only the statements of the databases that it may connect to.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django import forms
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse

from monitoring.advice.rules import advice_on_statements
from monitoring.pages.charts import format_duration
from monitoring.pages.views import may_read, render_page, staff_page
from monitoring.pages.workload import PeriodForm, period_context
from monitoring.viewers import visibility_of
from monitoring.workload import statements
from monitoring.workload.statements import Figures, Selection
from txstore.protocol.visibility import EVERYTHING
from txstore.protocol.workload import EvaluatedBy

PAGE_SIZE = 25
MANY_PLANS = 20  # each node plans a text once after its start, and after a schema change
ORDERS = {
    "total_s": "Total time", "calls": "Calls", "mean_s": "Mean", "p99_s": "p99", "longest_s": "Longest",
    "rows_read": "Rows read", "rows": "Returned", "lock_wait_s": "Lock waits", "aborts": "Aborts",
    "planning_s": "Total planning",
}  # fmt: skip
EVALUATORS = {EvaluatedBy.SHARDS: "shards", EvaluatedBy.GATEWAY: "gateway", EvaluatedBy.POSTGRES: "PostgreSQL"}
TRENDS = {"calls": "Calls", "p50_s": "Median", "p99_s": "p99"}
SENDER = ("application", "role", "is_own")


class RankingForm(PeriodForm):
    """Chooses what all staff may choose in the list."""

    own = forms.BooleanField(label="txstore's own too", required=False)
    order = forms.ChoiceField(required=False, choices=ORDERS, widget=forms.HiddenInput)


class FilterForm(RankingForm):
    """Adds the filters for users who may read."""

    database = forms.CharField(required=False, strip=False, widget=forms.Select)
    application = forms.CharField(required=False, strip=False, widget=forms.Select)
    field_order = ["database", "application"]


class StatementForm(PeriodForm):
    """Chooses the period on the page of a statement, and keeps the application that the list was filtered by."""

    application = forms.CharField(required=False, strip=False, widget=forms.HiddenInput)


@staff_page
def statements_page(request: HttpRequest) -> HttpResponse:
    """Lists one page of the statements that match the search and the filters."""
    is_reader = may_read(request)
    period = period_context(request, FilterForm if is_reader else RankingForm)
    form = period["form"]
    chosen = form.cleaned_data
    visibility = visibility_of(request.user) if is_reader else EVERYTHING  # the others get only figures
    everything = Selection(period["interval"], with_own=chosen.get("own", False), visibility=visibility)
    if is_reader:
        for name in ("database", "application"):
            names = sorted({*everything.names(name), chosen.get(name, "")} - {""})
            form.fields[name].widget.choices = [("", "all"), *zip(names, names, strict=True)]
    selection = replace(
        everything, database=chosen.get("database") or None, application=chosen.get("application") or None
    )
    search = request.GET.get("q", "").strip().lower()
    rows = [row for row in statements.totals(selection) if _matches(row, search, is_reader)]
    order = chosen.get("order") or "total_s"
    if order in statements.PERCENTILES:
        statements.add_percentiles(rows, selection)
    page = Paginator(statements.ranked(rows, order), PAGE_SIZE).get_page(request.GET.get("page"))
    if order not in statements.PERCENTILES:
        statements.add_percentiles(list(page), selection)
    _add_planning(list(page), selection)
    for row in page:
        row["id"] = statements.statement_id(row["database"], row["text"])
    hint = "Text or fingerprint" if is_reader else "Fingerprint"
    content = {"page": page, "order": order, "orders": ORDERS, "search": hint}
    return render_page(request, "monitoring/statements", "Statements", period | content)


def _add_planning(rows: list[Figures], selection: Selection) -> None:
    """Adds the texts `evaluator` and `hit_rate`, such as "gateway 90 %, PostgreSQL 10 %" and "99 %"."""
    statements.add_evaluators(rows, selection)
    for row in rows:
        shares = row["evaluators"]
        named = [f"{EVALUATORS[name]} {_percent(share)}" if share < 1 else EVALUATORS[name] for name, share in shares]
        row["evaluator"] = ", ".join(named)
        row["hit_rate"] = "" if row["plan_hits"] is None else _percent(row["plan_hits"])


def _percent(share: float) -> str:
    """Formats a share, which reads as 0 % or 100 % only if it is exactly that."""
    percent = min(max(round(100 * share), 1), 99) if 0 < share < 1 else round(100 * share)
    return f"{percent}\N{NO-BREAK SPACE}%"


def _matches(statement: Figures, search: str, is_reader: bool) -> bool:
    """Returns whether `search` is the statement's fingerprint, or whether its text has all these words."""
    if search in ("", statement["fingerprint"]):
        return True
    text = statement["text"].lower()
    return is_reader and all(word in text for word in search.split())


@staff_page
def statement_page(request: HttpRequest, id: str) -> HttpResponse:
    """Shows all that is known of one statement in a period, which needs the read permission."""
    if not may_read(request):
        return render_page(request, "monitoring/statement", "Statement", {"is_refused": True}, 403)
    period = period_context(request, StatementForm)
    application = period["form"].cleaned_data.get("application") or None
    visibility = visibility_of(request.user)
    selection = Selection(
        period["interval"], application=application, with_own=True, visibility=visibility
    ).of_statement(id)
    # The worker may drop a statement's rows from a full bucket at any time.
    totals = [] if selection is None else statements.totals(selection)
    if selection is None or not totals:
        return render_page(request, "monitoring/statement", "Statement", period, 404)
    statements.add_percentiles(totals, selection)
    _add_planning(totals, selection)
    senders = statements.totals(selection, by=SENDER)
    points = statements.trend(selection)
    content = {
        "statement": totals[0],
        "application": application,
        "advice": advice_on_statements(selection, visibility),
        "reads_per_row": round(totals[0]["rows_read"] / totals[0]["rows"]) if totals[0]["rows"] else None,
        "mostly_waits": totals[0]["lock_wait_s"] > totals[0]["total_s"] / 2,
        "mostly_plans": totals[0]["plans"] >= MANY_PLANS and totals[0]["planning_s"] > totals[0]["total_s"] / 2,
        "senders": sorted(senders, key=lambda sender: -sender["total_s"])[:PAGE_SIZE],
        "charts": [_chart(points, figure, title) for figure, title in TRENDS.items()],
        "plan": statements.last_plan(selection),
        "examples": statements.examples(selection),
    }
    return render_page(request, "monitoring/statement", "Statement", period | content)


def _chart(points: list[Figures], figure: str, title: str) -> dict[str, Any]:
    """Returns a bar chart of one figure. It is one unit wide for each point, and 100 units high."""

    def label(value: float) -> str:
        return format_duration(round(value * 1e6)) if figure.endswith("_s") else f"{value:,}"

    highest = max([point.get(figure) or 0 for point in points])
    bars = []
    for position, point in enumerate(points):
        if value := point.get(figure):
            height = max(1, round(100 * value / highest))
            bars.append({"x": position, "y": 100 - height, "height": height, "at": point["at"], "label": label(value)})
    return {"title": title, "highest": label(highest), "width": len(points), "bars": bars}
