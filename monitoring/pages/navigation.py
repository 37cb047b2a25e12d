"""The menu of the admin. A list that MENU does not name appears in its last group."""

from typing import Any

from django.contrib import admin
from django.http import HttpRequest
from django.urls import reverse

# Each entry has a title, an icon, and the name of an address.
MENU = {
    "Cluster": (
        ("Cluster", "hub", "monitoring:cluster"),
        ("Operations", "build", "admin:txstore_operation_changelist"),
        ("Hosts", "lan", "hosts"),
        ("Nodes", "dns", "nodes"),
        ("Shards", "grid_view", "shards"),
        ("Backups", "backup", "backups"),
        ("Moves", "move_down", "moves"),
        ("History", "monitoring", "monitoring:history"),
    ),
    "Workload": (
        ("Running now", "play_circle", "monitoring:running"),
        ("Transactions", "receipt_long", "monitoring:transactions"),
        ("In doubt", "hourglass", "doubts"),
        ("Statements", "leaderboard", "monitoring:statements"),
        ("SQL connections", "cable", "connections"),
        ("Tables", "table", "tables"),
        ("SQL console", "terminal", "console"),
    ),
    "Health": (
        ("Alerts", "notifications", "alerts"),
        ("Health checks", "monitor_heart", "admin:monitoring_checkstate_changelist"),
        ("Health events", "history", "admin:monitoring_healthevent_changelist"),
        ("Check results", "checklist", "admin:monitoring_checkresult_changelist"),
        ("Invariants", "balance", "admin:monitoring_invariant_changelist"),
        ("Self-checks", "verified", "admin:monitoring_selfcheck_changelist"),
    ),
    "Help": (("Documentation", "menu_book", "docs"),),
    "Settings": (
        ("Users", "person", "admin:auth_user_changelist"),
        ("User groups", "group", "admin:auth_group_changelist"),
    ),
}
ICON = "table_rows"


def sidebar(request: HttpRequest) -> list[dict[str, Any]]:
    """Returns the groups of the menu, as the theme django-unfold takes them, without the lists that the user may not
    see.
    """
    models = [model for app in admin.site.get_app_list(request) for model in app["models"] if model["admin_url"]]
    # This has the lists that the user may see. The loop removes those that MENU names.
    lists = {model["admin_url"]: str(model["name"]) for model in models}
    groups: list[dict[str, Any]] = []
    for heading, entries in MENU.items():
        items = [
            {"title": title, "icon": icon, "link": reverse(name)}
            for title, icon, name in entries
            if not name.startswith("admin:") or lists.pop(reverse(name), "") != ""
        ]
        groups.append({"title": heading if groups else "", "separator": bool(groups), "items": items})
    groups[-1]["items"] += [{"title": title, "icon": ICON, "link": link} for link, title in lists.items()]
    _mark_current([item for group in groups for item in group["items"]], request.path)
    return groups


def _mark_current(items: list[dict[str, Any]], path: str) -> None:
    """Marks the item with the longest link that begins the path. The theme would also mark Cluster on the page of the
    nodes.
    """
    current = max((item["link"] for item in items if path.startswith(item["link"])), key=len, default="")
    for item in items:
        item["active"] = item["link"] == current
