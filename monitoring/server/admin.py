"""Registers tokens, users, groups and the log of operations in the admin."""

from functools import partial
from typing import Any

from django.contrib import admin
from django.contrib.auth.admin import GroupAdmin, UserAdmin
from django.contrib.auth.models import Group, User
from django.http import HttpRequest, HttpResponse
from unfold.decorators import display
from unfold.forms import UserChangeForm, UserCreationForm

from monitoring import shared_log
from monitoring.admin import ReadOnlyAdmin, time_column
from monitoring.pages.guarded_admin import GuardedAdmin
from monitoring.server.accounts import session_versions
from monitoring.server.accounts import token_admin as token_admin
from monitoring.server.accounts.password_forms import TEMPLATE, AnyPasswordForm
from monitoring.server.accounts.refusals import RefusalsMixin, with_refusal_as_message
from monitoring.server.models import Operation
from monitoring.server.roles.own_rights import OwnRightsMixin
from txstore.protocol.ids import node_name

# The colour of each outcome's label.
OUTCOMES = {"happened": "success", "asked": "info", "unknown": "warning", "did_not_happen": "danger"}

# Django's own admins are replaced by those below.
admin.site.unregister(User)
admin.site.unregister(Group)


@admin.register(User)
class Users(RefusalsMixin, OwnRightsMixin, UserAdmin, GuardedAdmin):  # type: ignore[type-arg]  # generic only in the stubs
    """Edits the users, with the theme's forms."""

    form = UserChangeForm
    add_form = UserCreationForm
    change_password_form = AnyPasswordForm
    change_user_password_template = TEMPLATE

    def get_fieldsets(self, request: HttpRequest, obj: User | None = None) -> Any:
        """Leaves the password out of a read-only page, on which the theme would show its whole hash."""
        fieldsets = super().get_fieldsets(request, obj)
        if obj is None or self.has_change_permission(request, obj):
            return fieldsets
        return [
            (title, {**options, "fields": [field for field in options["fields"] if field != "password"]})
            for title, options in fieldsets
        ]

    def user_change_password(self, request: HttpRequest, id: str, form_url: str = "") -> HttpResponse:
        view = partial(super().user_change_password, request, id, form_url)
        return self.redirect_if_refused(request, id) or with_refusal_as_message(request, view)

    def log_change(self, request: HttpRequest, obj: User, message: Any) -> Any:
        """Lets the session of a user stay that has just set its own password here."""
        if obj == request.user and "password1" in request.POST:
            session_versions.remember(request, obj)
        return super().log_change(request, obj, message)


@admin.register(Group)
class Groups(RefusalsMixin, OwnRightsMixin, GroupAdmin, GuardedAdmin):
    """Edits the groups of users, and their permissions."""


@admin.register(Operation)
class Operations(ReadOnlyAdmin):
    """Lists the audit log of all hosts, newest first."""

    list_display = (time_column("at"), "by", "origin", "what", "outcome_label", "message")
    list_filter = ("via", "outcome")
    search_fields = ("by", "address", "what", "message")

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        shared_log.catch_up()
        return super().changelist_view(request, extra_context)

    @display(description="from", ordering="via")
    def origin(self, row: Operation) -> str:
        return ", ".join(filter(None, (row.via, row.address, node_name(row.host) if row.host else "")))

    @display(description="outcome", ordering="outcome", label=OUTCOMES)
    def outcome_label(self, row: Operation) -> tuple[str, str]:
        return row.outcome, row.get_outcome_display()
