"""Removes the comments of a text, so that the caches of commands and plans ignore them.

Applications tag their statements with the id of a request or a task, so no two of these texts are equal:

    SELECT /* task=7f3a */ id FROM t      becomes      SELECT id FROM t

*Invariant*: PostgreSQL finds the same tokens in both texts. Where that is in doubt, the text keeps its comments. The
body of a function is a string, so it has none.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from functools import lru_cache
from typing import NamedTuple

MAX_EDGES = 200  # a text in which more comments begin and end keeps them, which bounds the time

_LETTER = r"A-Za-z_\x80-\U0010ffff"
_TAG = rf"\$(?:[{_LETTER}][{_LETTER}0-9]*+)?\$"
# This matches up to a comment. It also stops at a token without an end, and at a string that another one may continue.
_CODE = re.compile(
    rf"""(?:[^{_LETTER}'"$/-]++|"[^"]*+"|(?:[eE]'(?:[^'\\]++|\\.|'')*+'|'[^']*+')(?!\s++')
    |(?![eE]')[{_LETTER}][{_LETTER}0-9$]*+|({_TAG}).*?\1|(?!{_TAG})\$|/(?!\*)|-(?!-))*+""",
    re.S | re.X,
)
_LINE_COMMENT = re.compile(r"--[^\r\n]*+")
_EDGE = re.compile(r"/\*|\*/")
_SPACES = " \t\n\r\f\v"
_FOLLOWING_SPACES = re.compile(f"[{_SPACES}]*+")


class Uncommented(NamedTuple):
    """Holds a text without its comments.

    `cuts` has the offset in `sql` of what followed each comment, and `shifts` how much further that is in the original.
    """

    sql: str
    cuts: tuple[int, ...] = ()
    shifts: tuple[int, ...] = ()

    def original_offset(self, offset: int) -> int:
        """Returns where the character at this offset of `sql` is in the original text."""
        count = bisect_right(self.cuts, offset)
        return offset + self.shifts[count - 1] if count else offset

    def new_offset(self, original: int) -> int:
        """Reverses `original_offset` for a character outside of the comments."""
        passed = [shift for cut, shift in zip(self.cuts, self.shifts, strict=True) if cut + shift <= original]
        return original - passed[-1] if passed else original


@lru_cache(maxsize=8)
def without_comments(sql: str) -> str:
    """Returns the text without its comments. It costs next to nothing if there are none."""
    return uncommented(sql).sql if "/*" in sql or "--" in sql else sql


@lru_cache(maxsize=8)  # a session and then the gateway look at the same text
def uncommented(sql: str) -> Uncommented:
    """Removes each comment with the spaces after it. One space takes its place unless there is one before it."""
    if "\0" in sql:
        return Uncommented(sql)
    pieces: list[str] = []
    cuts: list[int] = []
    shifts: list[int] = []
    position = 0
    length = 0
    edges_left = MAX_EDGES
    follows_string = False
    while sql.find("/*", position) >= 0 or sql.find("--", position) >= 0:
        start = _end_of(_CODE, sql, position)
        if start == len(sql):
            break
        end, edges_left = _end_of_comment(sql, start, edges_left)
        if not end:
            return Uncommented(sql)
        code = sql[position:start]
        position = _end_of(_FOLLOWING_SPACES, sql, end)
        if code:
            follows_string = code.rstrip(_SPACES).endswith("'")
            pieces.append(code if code[-1] in _SPACES else f"{code} ")
            length += len(pieces[-1])
        # Whether two strings are joined depends on the line breaks and on the kind of comment between them.
        if follows_string and sql.startswith("'", position):
            return Uncommented(sql)
        cuts.append(length)
        shifts.append(position - length)
    return Uncommented("".join(pieces) + sql[position:], tuple(cuts), tuple(shifts))


def _end_of(pattern: re.Pattern[str], sql: str, position: int) -> int:
    match = pattern.match(sql, position)
    return match.end() if match else 0


def _end_of_comment(sql: str, start: int, edges_left: int) -> tuple[int, int]:
    """Returns where the comment at `start` ends, and how many of the `edges_left` remain.

    The end is 0 if no comment begins there, if it has no end, or if the edges are used up.
    """
    if not sql.startswith("/*", start):
        return _end_of(_LINE_COMMENT, sql, start) if edges_left > 0 else 0, edges_left - 2
    depth = 0
    for count, edge in zip(range(1, edges_left + 1), _EDGE.finditer(sql, start), strict=False):
        depth += 1 if edge[0] == "/*" else -1
        if not depth:
            return edge.end(), edges_left - count
    return 0, 0
