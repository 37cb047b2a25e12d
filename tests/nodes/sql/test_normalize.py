"""Statements that differ only in values get one text, and no value survives."""

from __future__ import annotations

import pytest

from nodes.sql.normalize import MAX_CHARACTERS, normalized


@pytest.mark.parametrize(
    ("sql", "text"),
    [
        ("SELECT a1 FROM t2 WHERE id = 17", "SELECT a1 FROM t2 WHERE id = ?"),
        ("SELECT\n  $1 -- secret\n + /* secret */ 1.5e-3", "SELECT ? + ?"),
        ("SELECT 'it''s -- secret' || \"col 1\"", 'SELECT ? || "col 1"'),
        (r"SELECT E'a\'secret' || $x$secret$$ ' $x$ || $$secret$$", "SELECT ? || ? || ?"),
        ("SELECT a /* /* */ it's */ || 'secret'", "SELECT a || ?"),
        ("SELECT 1 WHERE id IN (1, -2,3)", "SELECT ? WHERE id IN (?, …)"),
        ("SELECT 1, 2, a", "SELECT ?, …, a"),
        ("INSERT INTO t VALUES (1, 'a'), (2, 'b'), ($1, $2)", "INSERT INTO t VALUES (?, …), …"),
    ],
)
def test_values_and_comments_are_removed(sql: str, text: str) -> None:
    assert normalized(sql) == text


@pytest.mark.parametrize("part", ["(", "'", "$a", "/*", "(a),", "1,", "a ", '"', "e'\\"])
def test_a_long_hostile_text_becomes_short(part: str) -> None:
    assert len(normalized(part * 50_000)) <= MAX_CHARACTERS
