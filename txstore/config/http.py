"""Defines the Content-Security-Policy and the Permissions-Policy of all pages, and our keys in the WSGI environment.

Scripts come only from this server's files, so neither inline scripts nor eval run. The theme's Alpine.js needs
'unsafe-eval', so txstore replaces it with Alpine's CSP build (monitoring/server/vendor/README.md).

*Left out*: inline styles stay allowed. The theme, timelines and Swagger UI need them, and they cannot run code.
"""

from django.utils.csp import CSP

POLICY = {
    "default-src": [CSP.NONE],
    "script-src": [CSP.SELF],
    "style-src": [CSP.SELF, CSP.UNSAFE_INLINE],
    "img-src": [CSP.SELF, "data:"],  # the icons in the style sheets of Swagger UI and Django
    "font-src": [CSP.SELF],
    "connect-src": [CSP.SELF],
    "manifest-src": [CSP.SELF],
    "form-action": [CSP.SELF],
    "base-uri": [CSP.NONE],
    "frame-src": [CSP.SELF],  # the theme opens the form of a related object in a frame
    "frame-ancestors": [CSP.SELF],
}
PERMISSIONS_POLICY = "camera=(), display-capture=(), geolocation=(), microphone=(), payment=(), usb=()"

# With this response header, the view of a change feed says that its user may read every table. The user's stream may
# then get the pages that were read for other users (monitoring/server/web/sse.py).
SHARED_FEED = "txstore-shared-feed"
PRIVILEGES_TS = "txstore-privileges-ts"  # this header has the field of that name of the feed's page
USER_KEY = "txstore.user"  # in the WSGI environment: the id of the authenticated user
BROWSER_SESSION_KEY = "txstore.session"  # in the WSGI environment: the session that the request must not outlast
ARRIVED_KEY = "txstore.arrived"  # in the WSGI environment: the monotonic time at which the request entered its queue
API_PREFIX = "/api/v1/"
