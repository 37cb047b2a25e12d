"""Names the kinds of statements, and answers the questions that their first tokens settle (lexer.py).

The client library has no parser. In the nodes, PostgreSQL's grammar decides what a statement is (nodes/grammar.py).
The functions that take `sql` stay cheap for a long text.
"""

from __future__ import annotations

import re
from enum import StrEnum
from functools import lru_cache
from itertools import accumulate, dropwhile, islice, takewhile

from txstore.errors import BadRequest
from txstore.protocol.lexer import scan


class CommandKind(StrEnum):
    """The kind of a statement, as a SQL session sees it."""

    READ = "read"
    WRITE = "write"
    DDL = "ddl"
    UTILITY = "utility"  # the session runs it itself, without the store


TRANSACTION_ENDS = ("commit", "end", "rollback", "abort")

_WRITES = frozenset(("insert", "update", "delete", "merge"))
_DML = _WRITES | {"select", "with", "values", "table", "call"}
# These words begin the utility statements.
SESSION_KEYWORDS = frozenset((
    *TRANSACTION_ENDS, "analyze", "begin", "close", "copy", "deallocate", "declare", "discard", "execute", "fetch",
    "listen", "lock", "move", "notify", "prepare", "release", "reset", "savepoint", "set", "show", "start", "unlisten",
    "vacuum",
))  # fmt: skip
_OTHER_COMMANDS = frozenset((
    "analyse", "call", "checkpoint", "cluster", "comment", "do", "explain", "grant", "import", "load", "reassign",
    "refresh", "reindex", "revoke", "security", "truncate",
))  # fmt: skip
# These words may stand between CREATE, ALTER or DROP and the kind of the object.
_MODIFIERS = "or replace|global|local|temp|temporary|unlogged|recursive|unique|constraint|default|trusted|procedural"
_OBJECTS = (  # the kinds of objects whose names have more than one word
    "access method|event trigger|foreign data wrapper|foreign table|large object|materialized view"
    r"|operator class|operator family|text search \w+|user mapping"
)
# These two match the name of a command in its tokens, with one space between them.
_COMMAND = re.compile(
    rf"(alter default privileges|(create|alter|drop)( ({_MODIFIERS})\b)*( ({_OBJECTS}|\w+))?"
    "|(commit|rollback) prepared|(prepare|start) transaction|rollback to|release savepoint|import foreign schema"
    "|reassign owned|refresh materialized view|security label|set (constraints|role|session authorization|transaction)"
    f"|{'|'.join(sorted(SESSION_KEYWORDS | _OTHER_COMMANDS))})(?= |$)"
)
_TYPE_CHANGE = re.compile(r"alter type .+? ((add|alter|drop|rename) (attribute|value|to)|owner to|set( schema)?) ")
# A SELECT with one of these words may write or lock.
_MAY_WRITE = frozenset(("for", "nextval", "setval", "into", "pg_notify"))
SCANNED_CHARACTERS = 2_000  # `is_plain_select` looks no further
_FALSE = ("false", "off", "0")
_EXPLAIN_OPTIONS = frozenset(
    ("verbose", "costs", "settings", "buffers", "serialize", "wal", "timing", "summary", "memory", "format")
)
_OTHER_SOURCES = frozenset(("lateral", "only", "join", "union", "intersect", "except"))


def outer_tokens(tokens: list[str]) -> list[int]:
    """Returns the positions of the tokens that are not within parentheses. An outermost ")" is among them, but
    no "("."""
    depths = accumulate([(token == "(") - (token == ")") for token in tokens])
    return [index for index, depth in enumerate(depths) if depth == 0]


def command_name(tokens: list[str]) -> str:
    """Returns the whole name of a command, such as CREATE OR REPLACE FUNCTION, or "" if it may be a query."""
    head = " ".join(tokens[:8])
    if match := _TYPE_CHANGE.match(head):
        return f"ALTER TYPE … {match[1].upper()}"
    match = _COMMAND.match(head)
    return match[0][:60].upper() if match else ""


def explain_length(words: list[str]) -> int:
    """Returns how many of a statement's tokens belong to EXPLAIN and its options."""
    if words[0] != "explain" or len(words) < 3:
        return 0
    has_option_list = words[1] == "(" and ")" in words and words[2] not in ("select", "with", "values", "table", "(")
    length = words.index(")") + 1 if has_option_list else 1
    while length < len(words) and words[length] in ("analyze", "analyse", "verbose"):
        length += 1
    return min(length, len(words) - 1)


def asks_to_analyze(words: list[str]) -> bool:
    """Returns whether a statement is an EXPLAIN with the option ANALYZE. That option makes a write take effect, so this
    raises BadRequest unless its value is clear, and the other options are known, and valid beside it.
    """
    options = words[1 : explain_length(words)]
    if options[:1] != ["("]:
        return "analyze" in options or "analyse" in options
    analyzes = False
    invalid = ""
    for option in " ".join(options[1:-1]).split(" , "):
        name, _, value = option.partition(" ")
        if name in ("analyze", "analyse", '"analyze"'):
            value = value.strip("'\"").lower()
            if value not in ("", "true", "on", "1", *_FALSE):
                raise BadRequest("analyze requires a Boolean value", sqlstate="42601")
            analyzes = value not in _FALSE
        elif name.strip('"') == "generic_plan":
            invalid = "" if value in _FALSE else name
        elif name.strip('"') not in _EXPLAIN_OPTIONS:
            raise BadRequest(f'unrecognized EXPLAIN option "{name:.80}"', sqlstate="42601")
    if analyzes and invalid:
        raise BadRequest(f'EXPLAIN ANALYZE cannot have the option "{invalid:.80}"', sqlstate="42601")
    return analyzes


def is_dml(sql: str) -> bool:
    """Returns whether a text begins with a statement that reads or writes rows."""
    return not _DML.isdisjoint(_first_tokens(sql, 1, skipping="("))


def is_truncate(sql: str) -> bool:
    return _first_tokens(sql, 1, skipping=";") == ["truncate"]


def is_refresh(sql: str) -> bool:
    return _first_tokens(sql, 1, skipping=";") == ["refresh"]


def is_reindex(sql: str) -> bool:
    return _first_tokens(sql, 1, skipping=";") == ["reindex"]


def is_type_command(sql: str) -> bool:
    """Returns whether a text begins with a command about a type or a domain, such as ALTER TYPE."""
    return _first_tokens(sql, 2, skipping=";")[1:] in (["type"], ["domain"])


def is_transaction_boundary(sql: str) -> bool:
    """Returns whether the first statement of a text starts, prepares or ends a transaction."""
    match _first_tokens(sql, 3, skipping=";"):
        case ["rollback", *rest]:
            return "to" not in rest
        case ["start" | "prepare", "transaction", *_] | ["begin" | "commit" | "end" | "abort", *_]:
            return True
    return False


def is_plain_select(sql: str) -> bool:
    """Guesses whether a statement only reads, so that the client may send it as read-only, and again after a lost
    answer.

    A wrong True does no harm: the node refuses a write in a read-only request, which costs one round trip.
    """
    return _begins_like_plain_select(sql[:SCANNED_CHARACTERS])


@lru_cache(maxsize=1_000)
def _begins_like_plain_select(start: str) -> bool:
    words = (token.text for token in scan(start))
    return next(words, "") == "select" and _MAY_WRITE.isdisjoint(words)


def is_function_scan(sql: str) -> bool:
    """Returns whether a query only reads the rows of one function in FROM, and calls nothing for each of them."""
    words = [token.text for token in scan(sql)]
    outer = [words[index] for index in outer_tokens(words)]
    if outer[:1] != ["select"] or outer.count("from") != 1 or outer.count(")") != 1:
        return False
    source = list(takewhile(lambda word: word not in ("where", "order"), outer[outer.index("from") + 1 :]))
    is_call = source[1:2] == [")"] or source[1:4:2] == [".", ")"]
    return is_call and "," not in source and _OTHER_SOURCES.isdisjoint(outer)


def _first_tokens(sql: str, count: int, skipping: str) -> list[str]:
    """Returns the first `count` tokens that follow any leading repetitions of the token `skipping`."""
    return list(islice(dropwhile(skipping.__eq__, (text for text, _, _ in scan(sql))), count))
