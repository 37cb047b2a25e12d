"""Implements PostgreSQL's LIKE, for most patterns in time linear in the length of the text.

A pattern consists of *runs* separated by `%`. The first run must match the start of the text, and the last run its end.
Each run in between takes its earliest match after the previous run, which leaves the most text for the runs that
follow. For example, `a%b_c%d` has the runs `a`, `b_c` and `d`, and the second one has the *pieces* `b` and `c`.

*Invariant*: only a run that contains `_` between other characters backtracks. Too much of that work, or too long a
pattern, raises TooLarge, because the process can do nothing else meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from nodes.sql.values.semantics import SqlError
from txstore.errors import NotSupported, TooLarge

MAX_PATTERN = 100_000  # characters
_MAX_STEPS = 50_000_000  # characters compared in failed matches, per text; measured: 0.1 s
_STEPS_OF_A_PIECE = 100  # the fixed cost of comparing one piece, in characters
_MAX_CACHED_LENGTH = 1_000  # longer patterns are not cached, because 512 of them would use too much memory


class PatternRun(NamedTuple):
    """Holds a part of a pattern without `%`, which matches exactly `length` characters.

    `pieces` is the run split at `_`. A search starts with the longest piece, `anchor`, which has the offset `before` in
    the run.
    """

    pieces: list[str]
    length: int
    anchor: str
    before: int

    def matches_at(self, text: str, at: int) -> bool:
        """Returns whether the run matches from the position `at` on. The caller makes sure that the text is long
        enough.
        """
        for piece in self.pieces:
            if not text.startswith(piece, at):
                return False
            at += len(piece) + 1
        return True

    def find(self, text: str, at: int, end: int, steps: int) -> tuple[int, int]:
        """Returns the position of the first match in `text[at:end]` or -1, and the updated count of `steps`."""
        if end - at < self.length:
            return -1, steps
        # The anchor must end by `last`, so that the rest of the run fits before `end`.
        last = end - self.length + self.before + len(self.anchor)
        while True:
            at = text.find(self.anchor, at + self.before, last) - self.before
            if at < 0 or self.matches_at(text, at):
                return at, steps
            steps += self.length + len(self.pieces) * _STEPS_OF_A_PIECE
            if steps > _MAX_STEPS:
                raise TooLarge("LIKE with _ between characters that a long text repeats")
            at += 1


class Pattern(NamedTuple):
    """Holds a parsed LIKE pattern as its runs.

    `last` is None if the pattern has no `%`. In `middle`, a run without `_` is a plain string.
    """

    first: PatternRun
    middle: list[str | PatternRun]
    last: PatternRun | None

    def matches(self, text: str) -> bool:
        start = self.first.length
        if self.last is None:
            return len(text) == start and self.first.matches_at(text, 0)
        end = len(text) - self.last.length
        if start > end or (start and not self.first.matches_at(text, 0)):
            return False
        if self.last.length and not self.last.matches_at(text, end):
            return False
        steps = 0
        for run in self.middle:
            if isinstance(run, str):
                start = text.find(run, start, end)
                length = len(run)
            else:
                (start, steps) = run.find(text, start, end, steps)
                length = run.length
            if start < 0:
                return False
            start += length
        return True


def _run(pieces: list[str]) -> PatternRun:
    anchor = max(pieces, key=len)
    position = pieces.index(anchor)
    return PatternRun(
        pieces, sum(map(len, pieces)) + len(pieces) - 1, anchor, sum(map(len, pieces[:position])) + position
    )


def _pieces(pattern: str, escape: str) -> list[list[str]]:
    """Splits the pattern at `%`, and each run at `_`. Raises 0A000 if it ends with the escape character."""
    if not escape or escape not in pattern:
        return [run.split("_") for run in pattern.split("%")]
    runs: list[list[list[str]]] = [[[]]]
    characters = iter(pattern)
    for character in characters:
        if character == escape:
            character = next(characters, "")
            if not character:
                raise NotSupported("a LIKE pattern that ends with its escape character")
            runs[-1][-1].append(character)
        elif character == "%":
            runs.append([[]])
        elif character == "_":
            runs[-1].append([])
        else:
            runs[-1][-1].append(character)
    return [["".join(piece) for piece in run] for run in runs]


def split(pattern: str, escape: str) -> Pattern:
    """Parses a pattern. Raises 0A000 if it ends with the escape character."""
    first, *rest = _pieces(pattern, escape)
    middle = [pieces[0] if len(pieces) == 1 else _run(pieces) for pieces in rest[:-1] if pieces != [""]]
    return Pattern(_run(first), middle, _run(rest[-1]) if rest else None)


_split_cached = lru_cache(maxsize=512)(split)


def like(text: str | None, pattern: str | None, escape: str | None) -> int | None:
    """Returns 1 if the text matches the pattern, and otherwise 0. Case counts. An empty `escape` disables escaping."""
    if text is None or pattern is None or escape is None:
        return None
    if len(escape) > 1:
        raise SqlError("22025", "invalid escape string")
    if len(pattern) > MAX_PATTERN:
        raise TooLarge(f"a LIKE pattern of more than {MAX_PATTERN} characters")
    parsed = _split_cached(pattern, escape) if len(pattern) <= _MAX_CACHED_LENGTH else split(pattern, escape)
    return int(parsed.matches(text))


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {"pg_like": (3, like)}
