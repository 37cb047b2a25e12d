"""Keeps full garbage collections rare, because each stops all requests: for 0.1 s with a thousand connections."""

from __future__ import annotations

import gc

from django.urls import get_resolver

THRESHOLDS = 2_000, 5, 40
MOST_BYTES = 128 << 20


def freeze_loaded_objects() -> None:
    """Excludes everything loaded so far from collections, and raises Python's thresholds."""
    get_resolver().url_patterns  # noqa: B018  (loads all pages)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)


class Garbage:
    """Bounds the memory of finished requests. Their bodies stay in reference cycles, and Python counts only objects."""

    def __init__(self) -> None:
        self._bytes = 0

    def add(self, size: int) -> None:
        self._bytes += size
        if self._bytes > MOST_BYTES:
            self._bytes = 0
            gc.collect()
