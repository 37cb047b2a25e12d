"""Writes the values of variables into a recorded statement, so that its text alone does the same (routines/replay.py).

Only PostgreSQL knows whether a name means a variable or a column. So before a statement runs, its code reports the
value of each name that may be a variable (bodies.py). The statement's parse tree then says which ones are.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from nodes.sql.text import StatementText, TextKind
from txstore.protocol.lexer import Token, name, tokenize
from txstore.protocol.quoting import quote

# The kind 0 is PARAM_EXTERN. The groups are its type, its modifier, its collation, and its offset in bytes.
_VARIABLE = re.compile(
    r"\{PARAM :paramkind 0 :paramid \d+ :paramtype (\d+) :paramtypmod (\S+) :paramcollid (\d+) :location (-?\d+)"
)
_START = re.compile(r" :stmt_location (\d+)")
_NAME = re.compile(r'[^\W\d]|"|\$\d')  # how a name or a numbered parameter begins
# No text stands for an anonymous record, and an object has another id in each embedded database.
_UNWRITABLE_TYPES = ("2249", "2287", "26", "1028")
_PLAIN_COLLATIONS = ("0", "100", "950")  # none, the default, and that of the type NAME


class DottedName(NamedTuple):
    """Holds a name such as `a.b`, or a parameter such as `$1`. `key` is its SQL with all parts in quotes."""

    key: str
    parts: list[Token]


def dotted_names(tokens: list[Token]) -> Iterator[list[DottedName]]:
    """Yields the prefixes of each dotted name among the tokens, shortest first. It leaves out those of functions."""
    words = [*[token.text for token in tokens], "", ""]
    for first, token in enumerate(tokens):
        if words[first - 1] == "." or not _NAME.match(token.text) or token.text.endswith("'"):
            continue
        last = first
        while words[last + 1] == "." and _NAME.match(words[last + 2]):
            last += 2
        if words[last + 1] != "(":
            prefixes = [tokens[first : end + 1 : 2] for end in range(first, last + 1, 2)]
            yield [DottedName(".".join([_quoted(part.text) for part in parts]), parts) for parts in prefixes]


def _quoted(word: str) -> str:
    return word if word[0] == "$" else quote(name(word))


def has_variables(tree: str) -> bool:
    return "{PARAM :paramkind 0 " in tree


def with_values(sql: str, tree: str, values: dict[str, str]) -> str | None:
    """Returns the statement with an expression in place of each variable in its parse `tree`, or None if a value cannot
    be written. `values` has these expressions by `DottedName.key`.
    """
    start = int(["0", *_START.findall(tree)][-1])  # a function in SQL is parsed as one text
    offsets = set[int]()
    for type, modifier, collation, location in _VARIABLE.findall(tree):
        keeps_modifier = modifier != "-1" and "{CREATETABLEASSTMT " in tree
        if type in _UNWRITABLE_TYPES or collation not in _PLAIN_COLLATIONS or keeps_modifier:
            return None
        offsets.add(int(location) - start)
    # The offsets need not fit a dynamic text, which was adapted before it ran. But that has only numbered parameters.
    has_names = any(key[0] != "$" for key in values)
    edits = []
    for prefixes in dotted_names(tokenize(sql)):
        first = prefixes[0].parts[0]
        if first.text[0] == "$" or (has_names and len(sql[: first.start].encode()) in offsets):
            if not (known := [prefix for prefix in prefixes if prefix.key in values]):
                return None
            edits.append(_replacement(known[-1], values[known[-1].key], tree))
    return StatementText(sql, TextKind.QUERY).edited(edits).sql if len(edits) >= len(offsets) else None


def _replacement(variable: DottedName, value: str, tree: str) -> tuple[Token, str]:
    """Returns the edit for one variable. If it may give its name to a column, a subquery keeps that."""
    label = name(variable.parts[-1].text)
    may_name_column = f" :resname {label} " in tree or not (label.isidentifier() or label[0] == "$")
    whole = Token("", variable.parts[0].start, variable.parts[-1].end)
    return whole, f"(SELECT {value} AS {quote(label)})" if may_name_column else f"({value})"
