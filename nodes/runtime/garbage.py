"""Collects garbage when memory has grown, in addition to Python's trigger, which counts new objects.

Reference counting frees most of a request as soon as it ends. But syntax trees, and parts of interactive and abandoned
transactions, contain cycles. A few such objects can hold much memory: a text of 40 kB takes 0.5 MB.
"""

from __future__ import annotations

import ctypes
import gc
import os
from contextlib import suppress
from pathlib import Path

GROWN_BYTES = 8 << 20
YOUNG = 1  # collecting up to this generation frees the requests' garbage without scanning the large log
_PAGE = os.sysconf("SC_PAGE_SIZE")
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it


def collect_from_now_on() -> None:
    """Enables garbage collection, with high thresholds and without the objects created at startup. Those live long, as
    do the many small objects of the log, so scanning them often would only cost time."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    gc.enable()


class Garbage:
    """Call `look` about once a second. It takes 20 µs when there is nothing to do."""

    def __init__(self) -> None:
        self._least = resident_bytes()  # the minimum since the last collection

    def look(self) -> None:
        now = resident_bytes()
        self._least = min(self._least, now)
        if now - self._least >= GROWN_BYTES:
            gc.collect(YOUNG)
            if _malloc_trim is not None:  # freed pages that stayed resident would raise the threshold each time
                _malloc_trim(ctypes.c_size_t(0))
            self._least = resident_bytes()


def resident_bytes() -> int:
    """Returns the resident size of this process, or 0 if the system does not report it."""
    with suppress(OSError):
        return int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE
    return 0
