"""Calls every function that PostgreSQL 15 or sqlglot knows, with many argument types and in every call syntax.

An answer must have PostgreSQL's value, type and column name. A function that the store reports as unknown must be
unknown to PostgreSQL too.
"""

from __future__ import annotations

import random
from itertools import chain, product

import pytest
from sqlglot.dialects.postgres import Postgres as Dialect

from nodes.sql.calls import FUNCTIONS, SPECIAL
from nodes.sql.postgres_names import CALLABLE
from tests.sql.both import ask_store, difference
from tests.sql.test_against_postgres import ours, theirs

__all__ = ["ours", "theirs"]

KNOWN = sorted({*FUNCTIONS, *SPECIAL} - {"now", "current_timestamp"})  # these two depend on the time
OF_SQLGLOT = sorted(
    {name.lower() for name in (*Dialect.Parser.FUNCTIONS, *Dialect.Parser.FUNCTION_PARSERS) if name.isidentifier()}
)
VALUES = ["NULL", "'2'", "2", "2::bigint", "1.5", "2.5::float8", "'é'::text", "true", "'\\x62'::bytea",
          "'0197a3b4-0000-7fff-8000-00000000002a'::uuid", "'2024-02-29T12:00:00Z'::timestamptz"]  # fmt: skip
USUAL = ["2", "", "s, 'a%'", "7, 4, 2"]
SAMPLES = 200  # the number of calls with three arguments, and again with four

FORMS = [
    "{}(DISTINCT {})", "{}(ALL {})", "{}(DISTINCT)", "{}(*)", "{}(t.*)", "{}(DISTINCT *)", "{}(VARIADIC {})",
    "{}(VARIADIC ARRAY[{}])", "{}({} ORDER BY 1)", "{}(ORDER BY {})", "{}({}) FILTER (WHERE true)", "{}({}) OVER ()",
    "{}({}) OVER w", "{}() WITHIN GROUP (ORDER BY {})", "{}(x => {})", "{}(x := {})", "{}({} AS x)", "{}(({}))",
    "pg_catalog.{}({})", "public.{}({})", "nowhere.{}({})", 'pg_catalog."{}"({})', '"{}"({})', "{}/* x */({})",
    "{} -- x\n ({})", "{} /* sqlglot.anonymous */ ({})", "{}({}) /* sqlglot.anonymous */", "{}({}) IGNORE NULLS",
    "{}({} LIMIT 1)", "{}({} FROM 1)", "{}({} FROM 1 FOR 1)", "{}({} FOR 1)", "{}({} FOR 1 FROM 2)",
    "{}({} SIMILAR 'a' ESCAPE '#')", "{}({} IN 'a')", "{}({} USING utf8)", "{}({}).x", "({}({})).x", "{{fn {}({})}}",
    "{}({})::text", "-{}({})", "CASE WHEN true THEN {}({}) END", "{}(SELECT {})", "{}((SELECT {}))", "{}({},)",
    "{}({}", "{}({}))", "{} {}", "{}[{}]", "{}({}) x", "{}({}) AS {}",
]  # fmt: skip


WORDS = [
    "SELECT 7 {} 2",
    "SELECT s {} 'a%' FROM t WHERE id = 3",
    "SELECT {} 2",
    "SELECT {} '2'",
    "SELECT 2 {}",
    "SELECT 2 NOT {} 3",
    "SELECT 2 IS {}",
    "SELECT '2'::{}",
    "SELECT {}(2) '2'",
    "SELECT id {} FROM t WHERE id = 3",
]


def disagreements(theirs, ours, statements, only_answered=False):
    """Returns the differences as text. Statements that the store does not support are not sent to PostgreSQL."""
    found = []
    for sql in statements:
        got = ask_store(ours, sql)
        if got.error == "0A000" or (got.error and only_answered):
            continue
        if told := difference(sql, theirs.ask(sql), got):
            found.append(f"{sql}: {told}")
    return "\n".join(found)


def calls(name, lists):
    return [f"SELECT {name}({arguments}) FROM t WHERE id = 3" for arguments in lists]


def test_the_names_that_postgresql_can_call_are_known(theirs):
    functions, types = "SELECT proname FROM pg_proc", "SELECT typname FROM pg_type WHERE typrelid = 0 AND typelem = 0"
    found = theirs.ask(f"{functions} UNION {types} AND typnamespace = 'pg_catalog'::regnamespace")
    assert {name for (name,) in found.rows} == CALLABLE


def test_no_name_is_mistaken_for_another_function_or_an_operator(theirs, ours):
    names = sorted({*CALLABLE, *OF_SQLGLOT, "lenght"} - {*KNOWN, "now"})
    lists = [USUAL if name in OF_SQLGLOT else USUAL[:1] for name in names]
    told = disagreements(theirs, ours, chain.from_iterable(map(calls, names, lists)))
    assert not told, told


@pytest.mark.parametrize("name", KNOWN)
def test_a_function_is_chosen_by_the_types_of_its_arguments(theirs, ours, name):
    lists = [list(map(", ".join, product(VALUES, repeat=count))) for count in range(3)]
    rng = random.Random(name)
    lists += [[", ".join(rng.choices(VALUES, k=count)) for _ in range(SAMPLES)] for count in (3, 4)]
    told = disagreements(theirs, ours, calls(name, chain.from_iterable(lists)))
    assert not told, told


@pytest.mark.parametrize("name", [*KNOWN, "LOWER", "lenght", "left"])
def test_every_form_of_a_call_is_read_as_postgresql_reads_it(theirs, ours, name):
    made = [form.format(name, value, name) for form, value in product(FORMS, ["s", "'ab'", "2"])]
    told = disagreements(theirs, ours, [f"SELECT {call} FROM t WHERE id = 3" for call in made])
    assert not told, told


def test_no_word_is_accepted_as_an_operator_type_or_alias_unless_postgresql_accepts_it(theirs, ours):
    keywords = {word for (word,) in theirs.ask("SELECT word FROM pg_get_keywords()").rows}
    words = sorted({*keywords, *map(str.lower, Dialect.Tokenizer.KEYWORDS), *OF_SQLGLOT} - {"current_timestamp"})
    asked = [form.format(word) for form, word in product(WORDS, words)]
    told = disagreements(theirs, ours, asked, only_answered=True)
    assert not told, told
