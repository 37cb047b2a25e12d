"""Statements that differ only in values get one text, and no value survives."""

from __future__ import annotations

import pytest

from nodes.sql.normalize import MAX_CHARACTERS, MAX_GENERIC_BYTES, generic_text, normalized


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
    assert len(generic_text(part * 10_000).encode()) <= MAX_GENERIC_BYTES


@pytest.mark.parametrize(
    ("sql", "text"),
    [
        ("SELECT 1, 'a', j ? 'k', j ?| $2, $2, \"$1\" -- secret", 'SELECT $1, $2, j ? $3, j ?| $4, $4, "$1"'),
        (
            "SELECT a - 1 WHERE b = -2 AND c IN (3, -4) LIMIT 5",
            "SELECT a - $1 WHERE b = $2 AND c IN ($3 /*, ... */) LIMIT $4",
        ),
        ("INSERT INTO t VALUES ($1, 'a'), ($2, $$b$$)", "INSERT INTO t VALUES ($1, $2) /*, ... */"),
        ("SELECT 7::numeric(5, 2) GROUP BY 1, f(8), 9 + a, 2", "SELECT $1::numeric(5, 2) GROUP BY 1, f($2), $3 + a, 2"),
        ("(SELECT a ORDER BY 1 DESC) UNION SELECT a, 2", "(SELECT a ORDER BY 1 DESC) UNION SELECT a, $1"),
    ],
)
def test_a_generic_text_has_parameters_for_its_values(sql: str, text: str) -> None:
    assert generic_text(sql) == text
