"""Restricts the lookups and actions of all admin lists.

Django accepts any lookup on a model's fields from the URL, including regular expressions, which SQLite evaluates in
Python. One such request can block the web server for minutes. Also, a third-party action may forget to require a
permission.
"""

from typing import TYPE_CHECKING, Any

from django.http import HttpRequest

if TYPE_CHECKING:  # the theme's annotations contradict Django's, so subclasses are checked against Django's own class
    from django.contrib import admin

    ModelAdmin = admin.ModelAdmin[Any]
else:
    from unfold.admin import ModelAdmin

COMPARISONS = {"id", "exact", "in", "isnull", "lt", "lte", "gt", "gte", "year", "month", "day"}


class GuardedAdmin(ModelAdmin):
    """The base of all model admins. It allows only a list's own filters, and an action that declares no permission
    needs the change permission.
    """

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        """Returns whether a URL may filter by `lookup`, which is a query parameter such as `groups__id__exact`."""
        field, *comparison = lookup.split("__")
        # Django takes a filter as a class with a `parameter_name`, as a field's name, or as a pair (name, class).
        filters = [getattr(entry, "parameter_name", entry) for entry in self.get_list_filter(request)]
        names = {entry[0] if isinstance(entry, tuple | list) else entry for entry in (*filters, self.date_hierarchy)}
        return field in names and COMPARISONS.issuperset(comparison) and super().lookup_allowed(lookup, value, request)

    def get_actions(self, request: HttpRequest, *args: Any, **kwargs: Any) -> dict[str, Any]:
        may_change = self.has_change_permission(request)
        actions: dict[str, Any] = super().get_actions(request, *args, **kwargs)
        # Each action is (function, name, description).
        return {
            name: action for name, action in actions.items() if may_change or hasattr(action[0], "allowed_permissions")
        }
