"""Defines the web server's limits. Each has a variable, such as `TXSTORE_WEB_CONNECTIONS` for `connections`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields

from django.core.exceptions import ImproperlyConfigured

MOST = 1_000_000


@dataclass(frozen=True)
class Limits:
    """All limits are positive. docs/operations.md explains them."""

    threads: int = 64
    threads_per_user: int = 16
    queue_per_user: int = 128
    queue_s: int = 5
    request_s: int = 75
    read_s: int = 5
    idle_s: int = 60
    connections: int = 4096
    buffer_mb: int = 256


def limits_from(environment: Mapping[str, str]) -> Limits:
    """Reads the limits from the environment. Raises ImproperlyConfigured unless each is a positive integer."""
    found = {}
    for field in fields(Limits):
        name = f"TXSTORE_WEB_{field.name.upper()}"
        text = environment.get(name, "")
        if text and not (text.isascii() and text.isdecimal() and 0 < int(text) <= MOST):
            raise ImproperlyConfigured(f"{name} is a whole number from 1 to {MOST}, not {text!r}.")
        if text:
            found[field.name] = int(text)
    return Limits(**found)
