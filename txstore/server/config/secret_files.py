"""Reads secret settings from files: `NAME_FILE` names the file that holds the value of `NAME`.

This keeps passwords out of a container's environment, where others could read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from django.core.exceptions import ImproperlyConfigured

NAMES = (
    "DATABASE_URL",
    "TXSTORE_BROKER_URL",
    "TXSTORE_CACHE_URL",
    "TXSTORE_NOTIFY_URL",
    "TXSTORE_MAIL_URL",
    "TXSTORE_ALERTMANAGER_PASSWORD",
)


def with_files(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment plus the files' values. Raises ImproperlyConfigured for a bad or duplicate setting."""
    found = dict(environment)
    for name in NAMES:
        if file := environment.get(f"{name}_FILE"):
            if environment.get(name):
                raise ImproperlyConfigured(f"{name} and {name}_FILE are both set: unset one of them.")
            try:
                found[name] = Path(file).read_text().strip()
            except (OSError, UnicodeDecodeError) as error:
                raise ImproperlyConfigured(f"{name}_FILE cannot be read: {error}") from error
    return found
