"""A session reads a text by its tokens, and gives texts that differ only in their values the same command."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from nodes.pgwire import commands
from tests.nodes.pgwire.sessions import differences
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


def test_a_statement_that_its_casts_make_long_is_not_cached() -> None:
    (command,) = commands.split("SELECT " + ", ".join(["$1"] * 90))
    assert command.with_casts(["int"]) is command.with_casts(["int"])
    assert command.with_casts(["x" * 9_000]) is not command.with_casts(["x" * 9_000])


@pytest.mark.parametrize("column", ["jpg_url", "long_description", "'pg_class'"])
def test_a_part_of_a_name_or_a_value_is_not_taken_for_a_catalog(column: str) -> None:
    assert not commands.split(f"SELECT {column} FROM t")[0].may_read_catalogs


def test_settings_take_the_numbers_and_intervals_of_postgresql(server, database):
    script = """
        SET a.b = .5; SHOW a.b
        SET a.b = -1.5e-3; SHOW a.b
        SET a.b = 0.50; SHOW a.b
        SET TIME ZONE INTERVAL '+02:00' HOUR TO MINUTE; SELECT to_timestamp(0), current_setting('timezone')
        SET TIME ZONE INTERVAL '-03:20'; SHOW timezone
        SET TIME ZONE INTERVAL '5:30' HOUR; SHOW timezone
    """
    assert not differences(server, database, script)


def test_names_comments_and_strings_do_not_change_what_ddl_is(server, database):
    script = """
        CREATE TABLE pets (id int PRIMARY KEY, owner int)
        CREATE TABLE rename (id int PRIMARY KEY, owner int CONSTRAINT owner CHECK (owner > 0))
        INSERT INTO pets VALUES (1, 2)
        ALTER TABLE pets RENAME COLUMN owner TO keeper
        ALTER TABLE IF EXISTS ONLY public.rename RENAME owner TO keeper
        ALTER TABLE rename RENAME CONSTRAINT owner TO positive
        ALTER TABLE ONLY rename OWNER TO CURRENT_USER
        SELECT keeper FROM pets UNION ALL SELECT keeper FROM rename
        INSERT INTO rename VALUES (1, 0) -- fails
        ALTER TABLE pets ADD CONSTRAINT kept FOREIGN KEY (keeper) REFERENCES rename NOT VALID
        ALTER TABLE pets VALIDATE /* at last */ CONSTRAINT kept -- fails
        ALTER TABLE pets ADD number serial, ADD note text DEFAULT 'set default using'
        TABLE pets
    """
    assert not differences(server, database, script)


def test_comments_and_strings_do_not_change_how_code_runs(server, database):
    script = """
        CREATE FUNCTION today() RETURNS date LANGUAGE plpgsql AS $$ BEGIN RETURN 'now' /* ! */ ::date + 0; END $$
        SELECT today() = current_date, 'prosrc' /* prosrc */ AS word
        SELECT today() IS NULL, pg_input_is_valid /* ! */ ('never', 'date'), 'now'
        CREATE TABLE noted (id int)
        DO $$ BEGIN DROP FUNCTION today; INSERT INTO noted VALUES (1) /* ! */ ; END $$
        TABLE noted
    """
    assert not differences(server, database, script)
