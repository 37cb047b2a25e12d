"""Implements PostgreSQL's LIKE in time linear in the length of the text.

A pattern consists of *runs* separated by `%`. The first run must match the start of the text, and the last run its end.
Each run in between takes its earliest match after the previous run, which is never worse than a later match.

*Invariant*: only a run that contains `_` between other characters backtracks. That work and the pattern's length are
limited (54000), because the process does nothing else meanwhile.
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
    """`pieces` is the run split at `_`. A search starts with the longest piece, `anchor`, at the offset `before`."""

    pieces: list[str]
    length: int
    anchor: str
    before: int

    def matches_at(self, text: str, at: int) -> bool:
        for piece in self.pieces:
            if not text.startswith(piece, at):
                return False
            at += len(piece) + 1
        return True

    def find(self, text: str, at: int, end: int, steps: int) -> tuple[int, int]:
        """Returns the position of the first match in `text[at:end]` or -1, and the updated count of `steps`."""
        if end - at < self.length:
            return -1, steps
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
    """`last` is None if the pattern has no `%`. In `middle`, a run without `_` is a plain string."""

    first: PatternRun
    middle: list[str | PatternRun]
    last: PatternRun | None

    def matches(self, text: str) -> bool:
        at = self.first.length
        if self.last is None:
            return len(text) == at and self.first.matches_at(text, 0)
        end = len(text) - self.last.length
        if at > end or not self.first.matches_at(text, 0) or not self.last.matches_at(text, end):
            return False
        steps = 0
        for run in self.middle:
            if isinstance(run, str):
                at = text.find(run, at, end)
                length = len(run)
            else:
                (at, steps) = run.find(text, at, end, steps)
                length = run.length
            if at < 0:
                return False
            at += length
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
    first, *rest = _pieces(pattern, escape)
    middle = [pieces[0] if len(pieces) == 1 else _run(pieces) for pieces in rest[:-1] if pieces != [""]]
    return Pattern(_run(first), middle, _run(rest[-1]) if rest else None)


_split_cached = lru_cache(maxsize=512)(split)


def like(text: str | None, pattern: str | None, escape: str | None) -> int | None:
    """Matches case-sensitively. An empty `escape` disables escaping."""
    if text is None or pattern is None or escape is None:
        return None
    if len(escape) > 1:
        raise SqlError("22025", "invalid escape string")
    if len(pattern) > MAX_PATTERN:
        raise TooLarge(f"a LIKE pattern of more than {MAX_PATTERN} characters")
    found = _split_cached(pattern, escape) if len(pattern) <= _MAX_CACHED_LENGTH else split(pattern, escape)
    return int(found.matches(text))


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {"pg_like": (3, like)}
