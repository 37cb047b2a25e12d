"""Compares LIKE with an equivalent but slower regular expression."""

from __future__ import annotations

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nodes.sql.values.patterns import MAX_PATTERN, like
from txstore.errors import NotSupported, TooLarge


def as_expression(pattern: str, escape: str) -> str | None:
    """Returns the regular expression, or None if the pattern ends with its escape character."""
    found = []
    characters = iter(pattern)
    for character in characters:
        if character == escape:
            character = next(characters, "")
            if not character:
                return None
            found.append(re.escape(character))
        else:
            found.append({"%": ".*", "_": "."}.get(character, re.escape(character)))
    return "".join(found)


@given(st.text("aab%\n", max_size=9), st.text("aab%%__\\", max_size=8), st.sampled_from(["\\", "", "a", "%", "_"]))
@example("%a", "%__%_", "a")
def test_like_agrees_with_the_regular_expression(text, pattern, escape):
    expression = as_expression(pattern, escape)
    if expression is None:
        with pytest.raises(NotSupported):
            like(text, pattern, escape)
    else:
        assert like(text, pattern, escape) == (re.fullmatch(expression, text, re.DOTALL) is not None)


def test_a_pattern_with_nulls_is_null_and_one_that_is_too_long_is_refused():
    assert like(None, "a", "") is like("a", None, "") is like("a", "a", None) is None
    with pytest.raises(TooLarge):
        like("a", "a" * (MAX_PATTERN + 1), "")
