"""Defines the Content-Security-Policy and the Permissions-Policy of all pages, and our keys in the WSGI environment.

Scripts come only from this server's files, so neither inline scripts nor eval run. The theme's Alpine.js needs
'unsafe-eval', so txstore replaces it with Alpine's CSP build (txstore/server/vendor/README.md).

*Left out*: inline styles stay allowed. The theme, timelines, Swagger UI and htmx need them, and they cannot run code.
"""

from typing import Any

from csp.constants import NONE, SELF, UNSAFE_INLINE

POLICY: dict[str, Any] = {
    "DIRECTIVES": {
        "default-src": [NONE],
        "script-src": [SELF],
        "style-src": [SELF, UNSAFE_INLINE],
        "img-src": [SELF, "data:"],  # the icons in the style sheets of Swagger UI and Django
        "font-src": [SELF],
        "connect-src": [SELF],
        "manifest-src": [SELF],
        "form-action": [SELF],
        "base-uri": [NONE],
        "frame-ancestors": [NONE],
    }
}
PERMISSIONS_POLICY = "camera=(), display-capture=(), geolocation=(), microphone=(), payment=(), usb=()"

# With this response header, the view of a change feed says that its user may read every table. The user's stream may
# then get the pages that were read for other users (txstore/server/web/sse.py).
SHARED_FEED = "txstore-shared-feed"
USER_KEY = "txstore.user"  # in the WSGI environment: the id of the authenticated user
ARRIVED_KEY = "txstore.arrived"  # in the WSGI environment: the monotonic time at which the request entered its queue
API_PREFIX = "/api/v1/"
