"""Restricts the lookups and actions of all admin lists.

Django accepts any lookup on a model's fields from the URL, including regular expressions, which SQLite evaluates in
Python. One such request can block the web server for minutes. Also, a third-party action may forget to require a
permission.
"""

from typing import Any

from django.http import HttpRequest
from unfold.admin import ModelAdmin

COMPARISONS = {"id", "exact", "in", "isnull", "lt", "lte", "gt", "gte", "year", "month", "day"}


class GuardedAdmin(ModelAdmin):
    """Allows only a list's own filters. Actions that declare no permission need the change permission."""

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        """`lookup` is a query parameter, such as `groups__id__exact`."""
        field, *comparison = lookup.split("__")
        filters = [getattr(each, "parameter_name", each) for each in self.get_list_filter(request)]
        names = {each[0] if isinstance(each, tuple | list) else each for each in (*filters, self.date_hierarchy)}
        return field in names and COMPARISONS.issuperset(comparison) and super().lookup_allowed(lookup, value, request)

    def get_actions(self, request: HttpRequest) -> dict[str, Any]:
        may_change = self.has_change_permission(request)
        found = super().get_actions(request).items()
        return {name: action for name, action in found if may_change or hasattr(action[0], "allowed_permissions")}
