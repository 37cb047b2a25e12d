"""Mutates valid statements in the way that a typo or a faulty program would."""

from __future__ import annotations

import random
import re

_PIECES = re.compile(r"\s+|'(?:[^']|'')*'|\"[^\"]*\"|[\w.]+|<>|!=|<=|>=|::|\|\||.", re.DOTALL)
_INSERTED = (
    "''", "','", "'('", "'from'", "'", '"', '"a"', "(", ")", ",", ".", ";", "%", "||", "::", "=", "-", "*", ":", "$",
    "$1", "?", "²", "1", "5", "1.5", "id", "t", "a", "null", "not", "is", "as", "from", "where", "and", "in", "limit",
    "order by", "distinct", "select", "cast", "text", "--", "/*", "\\", "é", "E'a'", "[", "]", "{", "@", "#", "!", "~",
)  # fmt: skip


def mutated(rng: random.Random, sql: str) -> str:
    """Returns the statement with one or two random changes."""
    pieces = _PIECES.findall(sql)
    for _ in range(rng.choice((1, 1, 2))):
        place = rng.randrange(len(pieces))
        change = rng.randrange(7)
        if change == 0:
            pieces.insert(place, rng.choice(_INSERTED))
        elif change == 1:
            pieces.insert(place, f" {rng.choice(_INSERTED)} ")
        elif change == 2 and len(pieces) > 1:
            del pieces[place]
        elif change == 3:
            pieces[place] = rng.choice(_INSERTED)
        elif change == 4:
            pieces[place] = rng.choice(pieces)
        elif change == 5:
            pieces[place] = "'" + pieces[place].replace("'", "''") + "'"
        else:
            pieces = [piece for piece in pieces if not piece.isspace() or rng.random() < 0.5]
    return "".join(pieces)
