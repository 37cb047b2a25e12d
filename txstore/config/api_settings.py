"""Configures the REST API: Django REST framework (DRF), its OpenAPI document (drf-spectacular), its tokens (knox), and
the cache that holds the throttles' counters.

By default the cache is in the web server's memory. To share it among web servers, name a Redis in TXSTORE_CACHE_URL.
"""

import os
from datetime import timedelta
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from txstore.config.environment import with_secret_files

# A caller may send this many requests in a burst. The allowance refills evenly over the period. The scope "questions"
# counts GET and HEAD (monitoring/server/api/throttles.py).
RATES = {"transactions": "120000/min", "questions": "60000/min", "tokens": "600/min"}


REDIS_TIMEOUT_S = 0.5


def rates(environment: dict[str, str]) -> dict[str, str | None]:
    """Returns each scope's rate, or None for no limit. `TXSTORE_THROTTLE_*` overrides the defaults."""
    by_scope = {scope: environment.get(f"TXSTORE_THROTTLE_{scope.upper()}") or rate for scope, rate in RATES.items()}
    for scope, rate in by_scope.items():
        count, _, period = rate.partition("/")
        if rate != "none" and not (count.isdecimal() and int(count) and period in ("s", "min", "h", "day")):
            message = f"TXSTORE_THROTTLE_{scope.upper()} must be none or a rate like 1000/min, not {rate!r}"
            raise ImproperlyConfigured(message)
    return {scope: None if rate == "none" else rate for scope, rate in by_scope.items()}


def cache(url: str) -> dict[str, Any]:
    """Returns the settings of a cache in Redis, or in memory if `url` is empty. Raises ImproperlyConfigured."""
    if url and not url.startswith(("redis://", "rediss://", "unix://")):
        raise ImproperlyConfigured("TXSTORE_CACHE_URL must have the form redis://HOST:PORT/NUMBER.")
    if url:
        timeouts = {"socket_connect_timeout": REDIS_TIMEOUT_S, "socket_timeout": REDIS_TIMEOUT_S}
        backend = "txstore.config.cache.RedisCache"
        return {"BACKEND": backend, "LOCATION": url, "KEY_PREFIX": "txstore", "OPTIONS": timeouts}
    return {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 100_000}}


CACHES = {
    "default": cache(with_secret_files(os.environ).get("TXSTORE_CACHE_URL", "")),
    "memory": cache("") | {"LOCATION": "memory"},  # counts wrong passwords while Redis is down
}

REST_FRAMEWORK = {
    "DEFAULT_RENDERER_CLASSES": ["monitoring.server.api.validation.JSONRenderer"],
    "DEFAULT_PARSER_CLASSES": ["monitoring.server.api.validation.StrictJSONParser"],
    "DEFAULT_CONTENT_NEGOTIATION_CLASS": "monitoring.server.api.validation.AlwaysJSON",
    "DEFAULT_AUTHENTICATION_CLASSES": ["monitoring.server.api.auth.BearerToken"],
    "DEFAULT_PERMISSION_CLASSES": ["monitoring.server.api.permissions.HasPermission"],
    "DEFAULT_THROTTLE_CLASSES": ["monitoring.server.api.throttles.CallerThrottle"],
    "DEFAULT_THROTTLE_RATES": rates(dict(os.environ)),
    "DEFAULT_METADATA_CLASS": None,
    "DEFAULT_SCHEMA_CLASS": "monitoring.server.api.openapi.EndpointSchema",
    "EXCEPTION_HANDLER": "txstore.exception_handler",
    "UNAUTHENTICATED_USER": None,
}

_TOKEN_TTL = timedelta(days=30)
REST_KNOX = {"TOKEN_TTL": _TOKEN_TTL, "AUTH_HEADER_PREFIX": "Bearer"}

SPECTACULAR_SETTINGS = {
    "TITLE": "txstore",
    "DESCRIPTION": "A distributed, strictly serializable SQL store.",
    "VERSION": "1",
    "OAS_VERSION": "3.1.0",
    "SCHEMA_PATH_PREFIX": "/api/v1",
    "SERVE_AUTHENTICATION": [],
    "SERVE_INCLUDE_SCHEMA": False,
    "SORT_OPERATIONS": False,
    "POSTPROCESSING_HOOKS": [],
    "SWAGGER_UI_DIST": "SIDECAR",
    "SWAGGER_UI_FAVICON_HREF": "SIDECAR",
    "SWAGGER_UI_SETTINGS": {
        "deepLinking": True,
        "persistAuthorization": True,
        "tryItOutEnabled": True,
        "validatorUrl": None,
    },
}

# These are the default and the longest lifetime of an API token.
DEFAULT_LIFETIME_S = int(_TOKEN_TTL.total_seconds())
MAX_LIFETIME_S = 366 * 86_400
