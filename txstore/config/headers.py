"""What browsers may do with the web server's pages: the Content-Security-Policy, and devices that no page uses.

Scripts come from files of this server alone: no script inside a page runs, and no text becomes one. The
theme's Alpine.js would need 'unsafe-eval', so its build for such policies takes its place (txstore/vendor/README.md).

*Left out*: styles inside pages stay allowed. The theme writes its colours into each page, a timeline its places into
each mark, and Swagger UI and htmx add styles of their own; a style can't run a script.
"""

from __future__ import annotations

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
UNUSED = "camera=(), display-capture=(), geolocation=(), microphone=(), payment=(), usb=()"
