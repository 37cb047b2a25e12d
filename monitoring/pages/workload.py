"""The pages of running work, statements and tables. Their templates show texts and keys only to users who may read."""

from datetime import UTC, datetime, timedelta
from typing import Any

from django import forms
from django.core.validators import MaxValueValidator, MinValueValidator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone

from monitoring import collect
from monitoring.collect import CachedCall
from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.workload import running, usage
from txstore.errors import StoreError

MINUTES = {5: "5 minutes", 60: "1 hour", 360: "6 hours", 1_440: "1 day", 10_080: "7 days", 20_160: "14 days"}
DATE_LIMITS = [MinValueValidator(datetime(2000, 1, 1, tzinfo=UTC)), MaxValueValidator(datetime(3000, 1, 1, tzinfo=UTC))]

_sizes = CachedCall(lambda: collect.cluster().table_sizes())


class PeriodForm(forms.Form):
    minutes = forms.IntegerField(
        label="Period", required=False, min_value=1, max_value=max(MINUTES), widget=forms.Select(choices=MINUTES)
    )
    until = forms.DateTimeField(
        label="until (UTC)", required=False, validators=DATE_LIMITS, widget=forms.TextInput({"type": "datetime-local"})
    )
    order = forms.ChoiceField(required=False, choices=usage.ORDERS, widget=forms.HiddenInput)


@staff_page
def running_page(request: HttpRequest) -> HttpResponse:
    return render_page(request, "monitoring/running", "Running now", _running())


@staff_fragment
def running_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_running.html", _running())


@staff_page
def statements(request: HttpRequest) -> HttpResponse:
    chosen = _period_context(request)
    context = {"statements": usage.statements(chosen["interval"], chosen["order"]), "orders": usage.ORDERS}
    return render_page(request, "monitoring/statements", "Statements", chosen | context)


@staff_page
def tables(request: HttpRequest) -> HttpResponse:
    return render_page(request, "monitoring/tables", "Tables", _tables(request))


@staff_fragment
def tables_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_tables.html", _tables(request))


def _running() -> dict[str, Any]:
    try:
        trees, response = running.wait_trees()
    except StoreError as error:
        return {"error": str(error)}
    others = [tree[0] for tree in trees if len(tree) == 1]
    return {"trees": [tree for tree in trees if len(tree) > 1], "others": others, "answer": response}


def _tables(request: HttpRequest) -> dict[str, Any]:
    context, sizes = _period_context(request), []
    try:
        context["answer"] = _sizes.get(fresh_s=1)
        sizes = context["answer"].sizes
    except StoreError as error:
        context["error"] = str(error)
    return context | {"tables": usage.tables(context["interval"], sizes)}


def _period_context(request: HttpRequest) -> dict[str, Any]:
    """A wrong field takes its default, and the form shows the error."""
    form = PeriodForm({"minutes": 60, **request.GET.dict()}, label_suffix="")
    form.is_valid()
    until = form.cleaned_data.get("until") or timezone.now()
    interval = usage.Interval.covering(until - timedelta(minutes=form.cleaned_data.get("minutes") or 60), until)
    return {"form": form, "interval": interval, "order": form.cleaned_data.get("order") or "total_s"}
