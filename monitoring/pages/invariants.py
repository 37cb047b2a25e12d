"""The admin's pages of invariants: queries whose results users declare (monitoring/invariants/).

Users who may read the store see them; operators among those users declare them.
"""

from typing import Any, ClassVar

from django import forms
from django.contrib import admin
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from unfold.decorators import display

from monitoring import collect
from monitoring.checks.states import HealthState
from monitoring.invariants import checking, expectation
from monitoring.invariants.snapshots import QUERY_ERRORS, SnapshotReader
from monitoring.models import Invariant, Violation
from monitoring.pages.guarded_admin import GuardedAdmin
from monitoring.viewers import visibility_of
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.namespaces import DEFAULT_DATABASE

MAX_INVARIANTS = 100
VIOLATIONS_SHOWN = 5
VALIDATION_TIMEOUT_MS = 500  # the admin holds a transaction of Django's database meanwhile
STATES = {
    HealthState.OK: "holds",
    HealthState.UNKNOWN: "new",
    HealthState.WARN: "not checked",
    HealthState.FAIL: "broken",
}


class InvariantForm(forms.ModelForm):  # type: ignore[type-arg]  # generic only in the stubs
    """Validates the declaration of an invariant."""

    def clean_expected(self) -> str:
        try:
            expectation.parse(self.cleaned_data["expected"])
        except ValueError as error:
            raise forms.ValidationError(str(error)) from error
        return str(self.cleaned_data["expected"])

    def clean_query(self) -> str:
        """Tries a new query once. If the cluster gives no answer in time, the first check reports any mistake."""
        query: str = self.cleaned_data["query"]
        try:
            if "query" in self.changed_data:
                # Only errors matter here, so any expected result will do.
                SnapshotReader(collect.cluster(), query, "[]").read(timeout_ms=VALIDATION_TIMEOUT_MS)
        except StoreError as error:
            if isinstance(error, QUERY_ERRORS):
                raise forms.ValidationError(f"The store refuses this query: {error}") from error
        return query

    def clean(self) -> Any:
        if self.instance.pk is None and Invariant.objects.count() >= MAX_INVARIANTS:
            raise forms.ValidationError(f"There can be at most {MAX_INVARIANTS} invariants. Delete one first.")
        return super().clean()


@admin.register(Invariant)
class InvariantAdmin(GuardedAdmin):
    """Lists and edits the invariants, and shows their violations above the list or the form."""

    form = InvariantForm
    list_display = ("name", "state", "expected", "result", "last_check")
    list_before_template = change_form_outer_before_template = "monitoring/_violations.html"

    class Media:
        css: ClassVar = {"all": ["monitoring/monitoring.css"]}

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return bool(request.user.has_perm("txstore.read"))

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return bool(request.user.has_perms(["txstore.read", "txstore.operate"]))

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Also requires CONNECT, because the form tries the query, and its error may quote a row."""
        return self.has_change_permission(request) and _may_connect(request)

    has_module_permission = has_view_permission
    has_delete_permission = has_change_permission

    def get_queryset(self, request: HttpRequest) -> Any:
        return checking.invariants() if _may_connect(request) else checking.invariants().none()

    def get_ordering(self, request: HttpRequest) -> tuple[str, ...]:
        return ("-enabled", "-is_broken", "name")

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> tuple[str, ...]:
        return ("last_check", "result", "error") if obj else ()

    @display(label={"holds": "success", "new": "info", "not checked": "warning", "broken": "danger"})
    def state(self, row: Invariant) -> str:
        return STATES[checking.sample(row).state] if row.enabled else "disabled"

    def last_check(self, row: Invariant) -> str:
        return f"{row.checked_at:%Y-%m-%d %H:%M:%S}" if row.checked_at else "-"

    def save_model(self, request: HttpRequest, obj: Invariant, form: Any, change: bool) -> None:
        """Saves the invariant. If its query or expected result has changed, the earlier checks and the open violation
        end, because they say nothing about the new declaration.
        """
        # Only the edited fields are written, because the worker records its checks in the same row.
        obj.save(update_fields=form.changed_data if change else None)
        if {"query", "expected"} & set(form.changed_data):
            Invariant.objects.filter(pk=obj.pk).update(checked_at=None, held_ts=0, result="", error="")
            obj.violations.filter(ended_at=None).update(ended_at=timezone.now())

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        current = Violation.objects.filter(ended_at=None, invariant__enabled=True).select_related("invariant")
        shown = [_violation_context(violation) for violation in current[:VIOLATIONS_SHOWN] if _may_connect(request)]
        return super().changelist_view(request, {**(extra_context or {}), "violations": shown})

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **options: Any
    ) -> HttpResponse:
        if invariant := options.get("obj"):
            context["violations"] = [_violation_context(violation) for violation in invariant.violations.all()]
        return super().render_change_form(request, context, *args, **options)


def _may_connect(request: HttpRequest) -> bool:
    """Returns whether the user may connect to the database in which the queries run."""
    return visibility_of(request.user).shows(DEFAULT_DATABASE)


def _violation_context(violation: Violation) -> dict[str, Any]:
    breaks = [
        commit | {"at": ids.time_at(commit["ts"])} | _origin(commit["transaction"]) for commit in violation.breaks
    ]
    return {"row": violation, "breaks": breaks}


def _origin(id: str) -> dict[str, str]:
    """Reads the user and the gateway from a transaction's id, so they are known even after a restart."""
    if not id:
        return {}
    txn = ids.from_text(id)
    owner = ids.owner_of(txn)
    user = User.objects.filter(pk=owner).first() or (f"user {owner}" if owner else "a program")
    return {"user": str(user), "gateway": ids.node_name(ids.node_of(txn))}
