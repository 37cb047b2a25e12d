"""Configures the admin's theme, django-unfold."""

from typing import Any

from django.templatetags.static import static

from txstore.version import VERSION

UNFOLD: dict[str, Any] = {
    "SITE_TITLE": "txstore",
    "SITE_HEADER": "txstore",
    "SITE_SUBHEADER": f"Version {VERSION}",
    "SITE_SYMBOL": "database",
    "SITE_FAVICONS": [{"rel": "icon", "type": "image/svg+xml", "href": lambda request: static("monitoring/icon.svg")}],
    "STYLES": [
        lambda request: static("monitoring/narrow.css"),
        lambda request: static("monitoring/keyboard.css"),
        lambda request: static("monitoring/availability.css"),
    ],
    "SCRIPTS": [
        lambda request: static("txstore/alpine.js"),
        lambda request: static("monitoring/keyboard.js"),
        lambda request: static("monitoring/forms.js"),
    ],
    "SITE_URL": "/admin/cluster/",
    "SHOW_VIEW_ON_SITE": False,
    "BORDER_RADIUS": "6px",
    "COLORS": {
        "primary": {
            "50": "oklch(97.7% .014 236)",
            "100": "oklch(95.1% .026 236)",
            "200": "oklch(90.1% .058 235)",
            "300": "oklch(82.8% .111 235)",
            "400": "oklch(74.6% .150 236)",
            "500": "oklch(66.5% .155 239)",
            "600": "oklch(55.5% .150 242)",
            "700": "oklch(48.5% .130 243)",
            "800": "oklch(43% .110 244)",
            "900": "oklch(38% .090 245)",
            "950": "oklch(29% .066 246)",
        },
    },
    "LOGIN": {"form": "monitoring.server.pages.login.HostLoginForm"},
    "SIDEBAR": {"navigation": "monitoring.pages.navigation.sidebar"},
}
