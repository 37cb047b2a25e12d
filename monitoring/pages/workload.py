"""The page of running work, which shows texts and keys only to users who may read, and the choice of a period."""

from datetime import UTC, datetime, timedelta
from typing import Any

from django import forms
from django.core.validators import MaxValueValidator, MinValueValidator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone

from monitoring.pages.views import render_page, staff_fragment, staff_page
from monitoring.viewers import visibility_of
from monitoring.workload import running, usage
from txstore.errors import StoreError

MINUTES = {5: "5 minutes", 60: "1 hour", 360: "6 hours", 1_440: "1 day", 10_080: "7 days", 20_160: "14 days"}
DATE_LIMITS = [MinValueValidator(datetime(2000, 1, 1, tzinfo=UTC)), MaxValueValidator(datetime(3000, 1, 1, tzinfo=UTC))]


class PeriodForm(forms.Form):
    """Chooses the period of the statistics."""

    minutes = forms.IntegerField(
        label="Period",
        required=False,
        min_value=1,
        max_value=max(MINUTES),
        widget=forms.Select(choices=MINUTES.items()),
    )
    until = forms.DateTimeField(
        label="until (UTC)", required=False, validators=DATE_LIMITS, widget=forms.TextInput({"type": "datetime-local"})
    )


@staff_page
def running_page(request: HttpRequest) -> HttpResponse:
    """Shows the requests and transactions that run now, and who waits for whom."""
    return render_page(request, "monitoring/running", "Running now", _running(request))


@staff_fragment
def running_live(request: HttpRequest) -> HttpResponse:
    return render(request, "monitoring/_running.html", _running(request))


def _running(request: HttpRequest) -> dict[str, Any]:
    try:
        trees, response = running.wait_trees(visibility_of(request.user))
    except StoreError as error:
        return {"error": str(error)}
    # A tree of one is work that neither waits nor blocks.
    others = [tree[0] for tree in trees if len(tree) == 1]
    return {"trees": [tree for tree in trees if len(tree) > 1], "others": others, "answer": response}


def period_context(request: HttpRequest, form_class: type[PeriodForm] = PeriodForm) -> dict[str, Any]:
    """Returns the `form`, and the `interval` that the URL chooses.

    A wrong field takes its default, and the form shows the error.
    """
    form = form_class({"minutes": 60, **request.GET.dict()}, label_suffix="")
    form.is_valid()  # This fills `cleaned_data` with the valid fields.
    until = form.cleaned_data.get("until") or timezone.now()
    interval = usage.Interval.covering(until - timedelta(minutes=form.cleaned_data.get("minutes") or 60), until)
    return {"form": form, "interval": interval}
