"""Lists every URL of the web server with sample parameters, for tests that visit all pages."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

SAMPLES = {"object_id": "1", "node": "2", "name": "s0", "id": "1", "group": "s0", "content_type_id": "3"}
CATCH_ALL = "(?P<"  # routes that are regular expressions only catch unmatched URLs


def all_paths(samples: Mapping[str, str] = SAMPLES) -> list[str]:
    """Returns the sorted paths, except for catch-all routes and the logout."""
    from django.urls import get_resolver

    found = {f"/{path}" for path in _routes(get_resolver(), "", samples)}
    return sorted(path for path in found if not path.endswith("/logout/"))


def _routes(resolver: Any, prefix: str, samples: Mapping[str, str]) -> Iterator[str]:
    for each in resolver.url_patterns:
        route = str(each.pattern)
        if CATCH_ALL in route or route.startswith("^"):
            continue
        path = prefix + re.sub(r"<(?:\w+:)?(\w+)>", lambda match: samples.get(match[1], "x"), route)
        if hasattr(each, "url_patterns"):
            yield from _routes(each, path, samples)
        else:
            yield path
