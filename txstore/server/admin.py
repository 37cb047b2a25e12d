"""Registers tokens, users, groups and the log of operations in the admin."""

from typing import Any

from django.contrib import admin
from django.contrib.auth.admin import GroupAdmin, UserAdmin
from django.contrib.auth.models import Group, User
from django.http import HttpRequest, HttpResponse
from unfold.decorators import display
from unfold.forms import AdminPasswordChangeForm, UserChangeForm, UserCreationForm

from monitoring import shared_log
from monitoring.admin import ReadOnlyAdmin, time_column
from monitoring.pages.guarded_admin import GuardedAdmin
from txstore.protocol.ids import node_name
from txstore.server.accounts import token_admin as token_admin
from txstore.server.models import Operation

# The colour of each outcome's label.
OUTCOMES = {"happened": "success", "asked": "info", "unknown": "warning", "did_not_happen": "danger"}

# Django's own admins are replaced by those below.
admin.site.unregister(User)
admin.site.unregister(Group)


@admin.register(User)
class Users(UserAdmin, GuardedAdmin):  # type: ignore[type-arg]  # generic only in the stubs
    """Edits the users, with the theme's forms."""

    form = UserChangeForm
    add_form = UserCreationForm
    change_password_form = AdminPasswordChangeForm


@admin.register(Group)
class Groups(GroupAdmin, GuardedAdmin):
    """Edits the groups of users, and their permissions."""


@admin.register(Operation)
class Operations(ReadOnlyAdmin):
    """Lists the actions of operators on all hosts, newest first."""

    list_display = (time_column("at"), "by", "via", "host_name", "what", "outcome_label", "message")
    list_filter = ("via", "outcome")
    search_fields = ("by", "what")

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        shared_log.catch_up()
        return super().changelist_view(request, extra_context)

    @display(description="host", ordering="host")
    def host_name(self, row: Operation) -> str:
        return node_name(row.host) if row.host else ""

    @display(description="outcome", ordering="outcome", label=OUTCOMES)
    def outcome_label(self, row: Operation) -> str:
        return row.outcome
