"""The pages of running work, statements and tables. Their templates show texts and keys only to users who may read."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from django import forms
from django.core.validators import MaxValueValidator, MinValueValidator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone

from monitoring.checks import collect
from monitoring.metrics.shared import Shared
from monitoring.views import page, part, whole
from monitoring.workload import ranking, running
from txstore.errors import StoreError

MINUTES = {5: "5 minutes", 60: "1 hour", 360: "6 hours", 1_440: "1 day", 10_080: "7 days", 20_160: "14 days"}
SANE = [MinValueValidator(datetime(2000, 1, 1, tzinfo=UTC)), MaxValueValidator(datetime(3000, 1, 1, tzinfo=UTC))]

_sizes = Shared(lambda: collect.cluster().table_sizes())


class Choice(forms.Form):
    minutes = forms.IntegerField(
        label="Period", required=False, min_value=1, max_value=max(MINUTES), widget=forms.Select(choices=MINUTES)
    )
    until = forms.DateTimeField(
        label="until (UTC)", required=False, validators=SANE, widget=forms.TextInput({"type": "datetime-local"})
    )
    order = forms.ChoiceField(required=False, choices=ranking.ORDERS, widget=forms.HiddenInput)


@page
def running_page(request: HttpRequest) -> HttpResponse:
    return whole(request, "monitoring/running", "Running now", _running())


@part
def running_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_running.html", _running())


@page
def statements(request: HttpRequest) -> HttpResponse:
    chosen = _chosen(request)
    shown = {"statements": ranking.statements(chosen["interval"], chosen["order"]), "orders": ranking.ORDERS}
    return whole(request, "monitoring/statements", "Statements", chosen | shown)


@page
def tables(request: HttpRequest) -> HttpResponse:
    return whole(request, "monitoring/tables", "Tables", _tables(request))


@part
def tables_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_tables.html", _tables(request))


def _running() -> dict[str, Any]:
    try:
        trees, answer = running.now()
    except StoreError as error:
        return {"error": str(error)}
    others = [tree[0] for tree in trees if len(tree) == 1]
    return {"trees": [tree for tree in trees if len(tree) > 1], "others": others, "answer": answer}


def _tables(request: HttpRequest) -> dict[str, Any]:
    shown, sizes = _chosen(request), []
    try:
        shown["answer"] = _sizes.get(fresh_s=1)
        sizes = shown["answer"].sizes
    except StoreError as error:
        shown["error"] = str(error)
    return shown | {"tables": ranking.tables(shown["interval"], sizes)}


def _chosen(request: HttpRequest) -> dict[str, Any]:
    """A wrong field takes its default, and the form shows the error."""
    form = Choice({"minutes": 60, **request.GET.dict()}, label_suffix="")
    form.is_valid()
    until = form.cleaned_data.get("until") or timezone.now()
    interval = ranking.Interval.around(until - timedelta(minutes=form.cleaned_data.get("minutes") or 60), until)
    return {"form": form, "interval": interval, "order": form.cleaned_data.get("order") or "total_s"}
