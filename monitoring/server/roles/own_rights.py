"""Lets the admin's forms for users and groups offer only what their editor may do.

It decides nothing: monitoring/server/state/access/rules.py checks each change at its commit, whatever a form has
offered.
"""

from typing import TYPE_CHECKING, Any

from django.contrib import messages
from django.contrib.admin.utils import unquote
from django.contrib.auth.models import Group, Permission
from django.db.models import Model
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect

from monitoring.server.accounts.callers import logged_in_user
from monitoring.server.state.access.accounts import Accounts, Right, RightKind
from monitoring.server.state.access.rules import lacking_right
from txstore.errors import StoreError
from txstore.protocol.roles import FIRST_GROUP, FIRST_USER

if TYPE_CHECKING:
    from monitoring.pages.guarded_admin import ModelAdmin
else:
    ModelAdmin = object

_EDITOR = "txstore.editor"  # in the request's WSGI environment


class Editor:
    """Compares the rights of a user who is no superuser with those of others, for one request."""

    def __init__(self, user: int) -> None:
        self._accounts = Accounts.present()
        self._rights = self._accounts.rights(FIRST_USER + user)
        self._is_store_down = False

    def obstacle(self, role: Model) -> str:
        """Says why the editor can neither change nor give this user or group. Returns "" if no reason is known."""
        id = (FIRST_GROUP if isinstance(role, Group) else FIRST_USER) + role.pk
        try:
            right = "" if self._is_store_down else lacking_right(self._accounts, id, self._rights)
        except StoreError:  # the page must not wait again for each group
            self._is_store_down = True
            return ""
        return right and f"The {self._accounts.title(id)} has the {right}, which you lack."

    def may_give(self, choice: Model) -> bool:
        """Returns whether the editor may give this group or permission to others."""
        if isinstance(choice, Permission):
            return Right(RightKind.PERMISSION, f"{choice.content_type.app_label}.{choice.codename}") in self._rights
        return not self.obstacle(choice)


class OwnRightsMixin(ModelAdmin):
    """Shows a user or group with more rights than the editor's as read-only, and offers only the editor's rights."""

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return super().has_change_permission(request, obj) and not _obstacle(request, obj)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return super().has_delete_permission(request, obj) and not _obstacle(request, obj)

    def delete_view(self, request: HttpRequest, object_id: str, extra_context: Any = None) -> HttpResponse:
        return self.redirect_if_refused(request, object_id) or super().delete_view(request, object_id, extra_context)

    def redirect_if_refused(self, request: HttpRequest, id: str) -> HttpResponse | None:
        """Leads from a page that would be refused to the object's own one, which says why."""
        return HttpResponseRedirect("../change/") if _obstacle(request, self.get_object(request, unquote(id))) else None

    def render_change_form(self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        if obstacle := _obstacle(request, context["original"]):
            messages.warning(request, f"{obstacle} So you cannot change it: ask a superuser.")
        elif editor := _editor(request):
            _limit_fields(context["adminform"].form.fields, editor)
        return super().render_change_form(request, context, *args, **kwargs)


def _editor(request: HttpRequest) -> Editor | None:
    """Returns None for a superuser."""
    user = logged_in_user(request)
    if _EDITOR not in request.META and not user.is_superuser:
        request.META[_EDITOR] = Editor(user.pk)
    return request.META.get(_EDITOR)


def _obstacle(request: HttpRequest, role: Model | None) -> str:
    """Returns "" for a sent form, because its commit decides, and gives the reason."""
    editor = None if role is None or request.method == "POST" else _editor(request)
    return editor.obstacle(role) if editor and role else ""


def _limit_fields(fields: dict[str, Any], editor: Editor) -> None:
    if field := fields.get("is_superuser"):
        field.widget.attrs["disabled"] = True
        field.help_text = "Only a superuser can give this status."
    for name in fields.keys() & {"groups", "user_permissions", "permissions"}:
        field = fields[name]
        field.queryset = field.queryset.filter(
            pk__in=[choice.pk for choice in field.queryset if editor.may_give(choice)]
        )
        field.help_text = "You can give only the rights that you have yourself, so the others are not listed."
