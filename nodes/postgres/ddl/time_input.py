"""Lets the expressions of a schema change read 'now' and the like by its own clock (planning/time_input.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, dropwhile, pairwise

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.planning import time_input
from nodes.sql.gather.rows import Row
from nodes.sql.routines import names_in
from nodes.sql.schema import ROUTINES
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.lexer import tokenize

_BEFORE_EXPRESSIONS = ("default", "using", "check")
_TESTING_FUNCTIONS = {"json_value", "json_query", "json_table", "jsonb_populate_record_valid"}
# Before a parenthesis, these words call nothing that could make a text.
_HARMLESS_WORDS = {*_TESTING_FUNCTIONS, *_BEFORE_EXPRESSIONS, "cast", "coalesce", "nullif", "to_jsonb", "now"}


def with_time_input[T](
    database: EmbeddedDatabase,
    statements: list[str],
    identifiers: set[str],
    rows: Iterable[Row],
    run: Callable[[bool], T],
) -> T:
    """Calls `run`, which evaluates the change on these rows in a new transaction, and tells it whether to replace the
    input functions. Raises NotSupported if neither ours nor the built-in ones give PostgreSQL's result.
    """
    reached = database.with_named(database.named(identifiers))
    scripts = [entry.script for entry in reached if entry.kind in ROUTINES]
    words = [word for sql in statements for word in _expressions(sql)]
    if not scripts and "(" not in words and "::" not in "".join(words):
        return run(False)
    database.vacuum.count_dead_entries(1)
    if all(_TESTING_FUNCTIONS.isdisjoint(names_in(text)) for text in [*statements, *scripts]):
        return run(True)
    sandbox = database.connection.sandbox
    sandbox.has_invalid_time = False
    try:
        result = run(True)
        if not (scripts and sandbox.has_invalid_time):  # code may have caught the error
            return result
    except BadRequest as error:
        if error.info.sqlstate not in time_input.INVALID_TIME_STATES:
            raise
    database.roll_back()
    # The error may be one that SQL/JSON would have handled. Only the built-in input functions let it do that.
    literals = [word for word in words if word[-1] in "'$"]
    if scripts or _may_compose(words) or time_input.has_relative_time(database, chain(literals, *rows)):
        raise NotSupported(time_input.SOFT_ERROR_REFUSAL)
    return run(False)


def _expressions(sql: str) -> list[str]:
    """Returns the tokens of an ALTER statement from its first expression on."""
    words = [sql[token.start : token.end].lower() for token in tokenize(sql)]
    return list(dropwhile(lambda word: word not in _BEFORE_EXPRESSIONS, words)) if words[:1] == ["alter"] else []


def _may_compose(words: list[str]) -> bool:
    called = {word for word, following in pairwise(words) if following == "(" and word[-1] not in "(,:>="}
    return "|" in "".join(words) or not called <= _HARMLESS_WORDS
