"""Reads the comments that sqlcommenter appends to statements (https://google.github.io/sqlcommenter/spec/).

    SELECT 1 /*controller='checkout',traceparent='00-…-01'*/

Such a comment differs from one statement to the next, so a session cuts it off before it looks into any cache.

*Invariant*: a text means the same without its comment. The text before it is not scanned, so the supposed comment may
lie within a string or another comment. It therefore must have nothing that could end those: its quotes come in pairs,
and it has no `"`, `$`, `\\`, `*`, `--` or line break. Any other comment stays in the text, where it only costs time.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

MAX_CHARACTERS = 1_000

_TAG = r"""([\w%.-]++)='([^'"$\\*\r\n]*+)'"""
_COMMENT = re.compile(rf"(?<!\*)/\*(?P<tags>{_TAG}(?:, ?{_TAG})*)\*/;?")


def split_comment(text: str) -> tuple[str, str]:
    """Returns the text without its final comment, and the content of that comment, which is "" if there is none."""
    if not text.endswith(("*/", "*/;")):
        return text, ""
    start = text.rfind("/*", -MAX_CHARACTERS)
    match = _COMMENT.fullmatch(text, start) if start >= 0 else None
    if match is None or "--" in match["tags"]:
        return text, ""
    return text[:start], match["tags"]


def tags_of(comment: str) -> dict[str, str]:
    """Returns the decoded keys and values in the content of a comment. The client has chosen them freely."""
    # Python's sqlcommenter doubles each %, and the driver undoes that only in a statement with parameters.
    return {unquote(key): unquote(value.replace("%%", "%")) for key, value in re.findall(_TAG, comment)}
