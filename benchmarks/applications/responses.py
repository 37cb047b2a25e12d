"""Compares the responses of the two sides, which differ only by their clocks."""

from __future__ import annotations

import difflib
import re

MAX_LINES = 40
_MASKS = {
    r"(?<![\w-])[\w.-]+:[0-9A-Za-z]{6}:[\w-]{43}(?![\w-])": "<signed>",  # by django.core.signing, with a timestamp
    r"(?<![\d:])\d{1,2}(:|%3A)\d\d((:|%3A)\d\d(\.\d+)?)?(\s[ap]\.m\.)?|\b\d{1,2}\s[ap]\.m\.": "<time>",
    r"\b1[7-9]\d{8}(\d{3}|\.\d+)?\b": "<timestamp>",
}


def normalize(response: str) -> str:
    for pattern, mask in _MASKS.items():
        response = re.sub(pattern, mask, response)
    return response


def difference(ours: str, theirs: str) -> str:
    """Returns the start of a diff, or "" if the responses are the same."""
    if ours == theirs:
        return ""
    lines = [normalize(response).splitlines() for response in (theirs, ours)]
    return "\n".join(list(difflib.unified_diff(*lines, "PostgreSQL", "txstore", n=1, lineterm=""))[:MAX_LINES])
