"""A text without its comments means the same to PostgreSQL, and the cache of commands ignores them."""

from __future__ import annotations

import random
import re

import pytest

from nodes.grammar import tree_of
from nodes.pgwire import commands
from txstore.protocol.comments import MAX_EDGES, uncommented, without_comments

PIECES = (
    " ", " ", "\n", "a", "e", "E", "u&", "1", "-", "+", "*", "/", "\\", "$", "$1", "$a$", "$€$", "€", "'", "'x'", '"',
    "--", "--\n", "/*", "*/", "/**/", "/* ' */",
)  # fmt: skip


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("SELECT /* task=1 */ id FROM t", "SELECT id FROM t"),
        ("/* a */ -- b\n SELECT 1/* /* nested */ */+ 2", "SELECT 1 + 2"),
        ("SELECT '/* a */', \"--\", E'\\' -- ' /* b */ FROM t", "SELECT '/* a */', \"--\", E'\\' -- ' FROM t"),
        ("DO /* a */ $x$ BEGIN /* b */ END -- c\n $x$", "DO $x$ BEGIN /* b */ END -- c\n $x$"),
    ],
)
def test_only_comments_are_removed(text: str, expected: str) -> None:
    assert without_comments(text) == expected


@pytest.mark.parametrize("text", ["SELECT 'a' /**/\n'b'", "SELECT 1 /* /* */", "SELECT /* \0 */", "/**/" * MAX_EDGES])
def test_a_doubtful_text_keeps_its_comments(text: str) -> None:
    assert without_comments(text) == text


def meaning(sql: str) -> str:
    return re.sub(r"(location|stmt_len|_start|_end)': -?\d+", "", repr(tree_of(sql)))


def test_postgresql_parses_both_texts_alike(seed: int) -> None:
    rng = random.Random(seed)
    valid = 0
    for _ in range(20_000):
        text = "SELECT " + "".join(rng.choices(PIECES, k=rng.randint(2, 7)))
        if (bare := uncommented(text)).sql != text:
            valid += bool(tree_of(text))
            assert meaning(bare.sql) == meaning(text), text
            for offset, character in enumerate(bare.sql):
                assert character in (" ", text[bare.original_offset(offset)]), text
    assert valid > 1_000


@pytest.mark.parametrize(
    "template",
    ["{0}SELECT {0}a FROM t WHERE id = {1} {0}", "{0}SELECT $1, {0}$2; {0}SET a {0}= 1", "UPDATE {0}t SET a = '{1}'"],
)
def test_a_cached_command_gets_the_comments_of_the_new_text(template: str) -> None:
    first = template.format("/* first */ ", 1)
    commands.remember(7, first, commands.split(first))
    for number, comment in enumerate(["", "/* task=é */", "-- it's\n  ", "/* /* ; */ */ "]):
        text = template.format(comment, number)
        assert commands.cached(7, text) == commands.split(text)


def test_the_names_of_savepoints_are_not_cached() -> None:
    for text in ('SAVEPOINT "s1_x1"', 'RELEASE SAVEPOINT "s1_x1"', 'ROLLBACK TO SAVEPOINT "s1_x1"', "ROLLBACK"):
        commands.remember(7, text, commands.split(text))
        assert (commands.cached(7, text) is not None) == (text == "ROLLBACK")
