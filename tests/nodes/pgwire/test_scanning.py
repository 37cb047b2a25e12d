"""A session reads a text by its tokens, and gives texts that differ only in their values the same command."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from nodes.pgwire import commands
from txstore.errors import BadRequest

PIECES = (
    " ", " ", ";", ",", "-", ".", "e", ":", "a", '"', "'", "$", "$a$", "--", "\n", "/*", "*/", "\\", "(", ")", " into ",
    " for update", " returning ", "{}", "{}", "{}", " {} ",
)  # fmt: skip
VALUES = (
    "1",
    "-22",
    "1.",
    ".5",
    "1e5",
    "1.into",
    "'x'",
    "';'",
    "'--'",
    "'*/'",
    "'$a$'",
    "e'\\''",
    "'\\'",
    "'\"'",
    "'\n'",
)


def test_a_cached_shape_gives_the_command_that_scanning_would() -> None:
    rng = random.Random(0)
    for _ in range(3_000):
        template = "SELECT " + "".join(rng.choices(PIECES, k=rng.randint(1, 7)))
        for _ in range(4):
            text = template.format(*rng.choices(VALUES, k=7))
            with suppress(BadRequest):  # the number of a parameter is too high
                assert commands.cached(1, text) in (None, commands.split(text)), text
                commands.remember(1, text, commands.split(text))


@pytest.mark.parametrize(
    ("template", "values"),
    [
        ("UPDATE t SET a = a[1:{}] WHERE id = {}", (r"e'\''", "'--xxxxxxxxxx'")),
        ("WITH y AS (SELECT {}) UPDATE t SET n = {}", ("1", r"E'\xff'")),
    ],
)
def test_no_value_changes_how_later_texts_of_its_shape_are_read(template: str, values: tuple[str, str]) -> None:
    hostile = template.format(*values)
    later = template.format(2, 5)
    commands.remember(1, hostile, commands.split(hostile))
    assert commands.split(hostile)[0].sql == hostile
    assert commands.cached(1, later) in (None, commands.split(later))
    assert commands.cached(2, later) is None


@pytest.mark.parametrize("values", [("0", "1"), ("'on'", "'off'")])
def test_the_value_of_analyze_decides_each_time_whether_explain_writes(values: tuple[str, str]) -> None:
    first, later = [f"EXPLAIN (ANALYZE {value}) DELETE FROM t WHERE id = {value}" for value in values]
    commands.remember(1, first, commands.split(first))
    assert commands.split(first)[0].kind != commands.split(later)[0].kind
    assert commands.cached(1, later) in (None, commands.split(later))


def test_a_statement_that_its_casts_make_long_is_not_cached() -> None:
    (command,) = commands.split("SELECT " + ", ".join(["$1"] * 90))
    assert command.with_casts(["int"]) is command.with_casts(["int"])
    assert command.with_casts(["x" * 9_000]) is not command.with_casts(["x" * 9_000])


@pytest.mark.parametrize("column", ["jpg_url", "long_description", "'pg_class'"])
def test_a_part_of_a_name_or_a_value_is_not_taken_for_a_catalog(column: str) -> None:
    assert not commands.split(f"SELECT {column} FROM t")[0].may_read_catalogs
