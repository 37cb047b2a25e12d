"""Turns a client's text into the one that PostgreSQL gets, and finds out what kind of statement it is.

It only splits the text into tokens. It numbers `?` and `:name` parameters, and removes what PostgreSQL must not see:
EXPLAIN, SHARD BY, CONCURRENTLY and UNLOGGED.
"""

from __future__ import annotations

import re
from itertools import accumulate, groupby
from typing import NamedTuple

from nodes.errors import BadRequest, NotSupported, TooLarge
from nodes.requests import Params
from nodes.sql import commands
from nodes.sql.types import check_text
from nodes.tokens import LONG_STRING, Token, name, tokens_of

MAX_LENGTH, MAX_PARAMETERS = 1_000_000, 32_000
NUMBERED, MARKS, NAMED = range(3)
QUERY, DDL, CONSTRAINTS = "query", "ddl", "constraints"

_WORD = re.compile(r'"((?:[^"]|"")++)"|([\w$\x80-\U0010ffff]++)')
_ESCAPE = re.compile(r"\\(?:u?((?![dD][89a-fA-F])[0-9a-fA-F]{4})|(.))")  # of E'…' and of U&'…'
_NUMBERED = re.compile(r"\$[0-9]+")
_DDL = re.compile(
    r"(create (or replace )?(recursive )?view|create (unique )?index|(create|alter|drop) (table|view|index|sequence)"
    r"|(create|drop) (schema|type|domain)|alter type (\S+ \. )?\S+ add value|truncate|comment on) "
)
_UNLOGGED = (["create", "unlogged", "table"], ["create", "unlogged", "sequence"])


class Text(NamedTuple):
    """`sql` is for PostgreSQL. `names` lists the `:name` parameters by first use, and is None for positional ones.
    `listed` holds the columns of SHARD BY, or the names after SET CONSTRAINTS. `shifts` undo
    the changes of length, for each round of edits."""

    sql: str
    kind: str
    names: list[str] | None = None
    listed: tuple[str, ...] | None = None
    is_explained: bool = False
    shifts: tuple[list[tuple[int, int]], ...] = ()

    def position(self, position: int) -> int:
        """Converts a position in `sql` to the one in the client's text."""
        for shifts in reversed(self.shifts):
            position -= sum(grown for start, grown in shifts if start < position - 1)
        return position

    def edited(self, edits: list[tuple[Token, str]]) -> Text:
        """Replaces these tokens of `sql`."""
        pieces, shifts, end, grown = [], [], 0, 0
        for token, new in sorted(edits, key=lambda edit: edit[0].start):
            pieces += [self.sql[end : token.start], new]
            shifts.append((token.start + grown if new else -1, len(new) - (token.end - token.start)))
            end, grown = token.end, grown + shifts[-1][1]
        return self._replace(sql="".join(pieces) + self.sql[end:], shifts=(*self.shifts, shifts))


def style_of(params: Params) -> int:
    """`?` and `:` also have a meaning in PostgreSQL, so they mark parameters only if the request has such ones."""
    return NUMBERED if not params else NAMED if isinstance(params, dict) else MARKS


def read(sql: str, style: int) -> Text:
    """Raises BadRequest for a text that is too long, or that is a kind of statement which the store does not run."""
    if len(sql) > MAX_LENGTH:
        raise TooLarge(f"a statement has over {MAX_LENGTH} characters: send many rows in several statements")
    tokens = _one_statement(tokens_of(check_text(sql)))
    skipped = _explain_length(tokens)
    edits = [(Token("", 0, tokens[skipped].start), "")] if skipped else []
    tokens = tokens[skipped:]
    if [token.word for token in tokens[:3]] in _UNLOGGED:  # the store logs everything
        edits.append((tokens.pop(1), ""))
    kind, listed, names = _kind(tokens, bool(skipped)), None, None
    if kind == CONSTRAINTS:
        return Text(sql[: tokens[-1].end], kind, listed=_constraint_names(tokens[2:-1]))
    if kind == DDL:
        listed = _remove_own_clauses(tokens, edits)
    else:
        names = _number_parameters(sql, tokens, style, edits)
    return Text(sql, kind, names, listed, bool(skipped)).edited(edits)


def mentioned(sql: str) -> set[str]:
    """Returns every word that may name a schema object, even within a string such as in `nextval('name')`."""
    words = {name(bare) for _, bare in _WORD.findall(sql) if bare}
    for token in tokens_of(sql) if '"' in sql or "'" in sql else ():
        spellings = {token.word} if '"' in token.word else set()
        if token.word[-1] in "'\"" and len(token.word) < LONG_STRING:
            plain = token.word.replace("''", "'")
            spellings |= {plain, _ESCAPE.sub(_unescaped, plain)}
        for spelling in spellings:
            words.update(name(f'"{quoted}"') for quoted, _ in _WORD.findall(spelling) if quoted)
            if spelling[-1] == "'":  # within a string, even a name such as a-b needs no quotes
                words.update(name(part) for part in spelling.partition("'")[2][:-1].strip().split(".")[-2:] if part)
    return words | {word[1:] for word in words if word.startswith("_")}  # `_x` is the array of the type x


def _unescaped(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 16)) if escape[1] else escape[2]


def with_conflict_target(sql: str, target: str) -> str:
    """Replaces the parentheses after each ON CONFLICT that parameters follow."""
    tokens = tokens_of(sql)
    words = [token.word for token in tokens]
    for at in reversed(range(2, len(words))):
        if words[at - 2 : at + 1] == ["on", "conflict", "("] and any(map(_NUMBERED.fullmatch, words[at:])):
            depths = list(accumulate([(word == "(") - (word == ")") for word in words[at:]]))
            sql = sql[: tokens[at].start] + target + sql[tokens[at + depths.index(0)].end :]
    return sql


def asks_to_analyze(sql: str) -> bool:
    """Returns whether an EXPLAIN has the option ANALYZE."""
    tokens = tokens_of(sql)
    options = " ".join([token.word for token in tokens[: _explain_length(tokens)]])
    return re.search(r"analy[sz]e(?! '?(false|off|0))", options) is not None


def has_not_valid(sql: str) -> bool:
    """Returns whether a clause of a schema change is NOT VALID. Within parentheses, `valid` would be a column."""
    depth, before = 0, ""
    for token in tokens_of(sql):
        depth += (token.word == "(") - (token.word == ")")
        if (before, token.word) == ("not", "valid") and not depth:
            return True
        before = token.word
    return False


def _creates_from_query(words: list[str]) -> bool:
    depth = 0
    for word in words if words[:2] == ["create", "table"] else ():
        depth += (word == "(") - (word == ")")
        if word == "as" and not depth:
            return True
    return False


def _one_statement(tokens: list[Token]) -> list[Token]:
    while tokens and tokens[-1].word == ";":
        tokens.pop()
    if not tokens:
        raise BadRequest("the statement is empty", sqlstate="42601")
    if any(token.word == ";" for token in tokens):
        if tokens[0].word == "create":
            _kind(tokens, False)  # this names a function or a rule, whose body may have several statements
        raise NotSupported("several statements in one text: send them as a list")
    return tokens


def _explain_length(tokens: list[Token]) -> int:
    """Returns how many tokens belong to EXPLAIN and its options."""
    words = [token.word for token in tokens[:50]]
    if words[0] != "explain" or len(words) < 3:
        return 0
    at = words.index(")") + 1 if words[1] == "(" and ")" in words and words[2] not in ("select", "with") else 1
    if {"json", "xml", "yaml"} & {word.strip("'") for word in words[:at]}:
        raise NotSupported("a FORMAT of EXPLAIN other than TEXT")
    while at < len(words) and words[at] in ("analyze", "analyse", "verbose"):
        at += 1
    return min(at, len(tokens) - 1)


def _kind(tokens: list[Token], is_explained: bool) -> str:
    head = " ".join([token.word for token in tokens[:8]])
    if _DDL.match(head) and not is_explained:
        return DDL
    if head.startswith("set constraints ") and tokens[-1].word in ("deferred", "immediate") and not is_explained:
        return CONSTRAINTS
    if command := commands.name_of(head):
        raise NotSupported(f"{'EXPLAIN ' * is_explained}{command} as a statement; docs/sql.md lists the supported ones")
    return QUERY


def _number_parameters(sql: str, tokens: list[Token], style: int, edits: list[tuple[Token, str]]) -> list[str] | None:
    numbered = [token.word[1:] for token in tokens if _NUMBERED.fullmatch(token.word)]
    if wrong := [number for number in numbered if len(number) > 9 or int(number) > MAX_PARAMETERS]:
        sqlstate = "42601" if float(wrong[0]) >= 2**31 else "42P02"
        raise BadRequest(f"there is no parameter ${wrong[0]:.20}", sqlstate=sqlstate)
    if numbered or style == NUMBERED:
        return None
    numbers: dict[str, int] = {}
    for token in tokens:
        is_name = token.word[0] == ":" and token.word[1:].isidentifier()
        if is_name if style == NAMED else token.word == "?":
            key = sql[token.start + 1 : token.end] if is_name else str(token.start)
            edits.append((token, f" ${numbers.setdefault(key, len(numbers) + 1)} "))
    if not numbers and any(token.word == "%" and sql.startswith(("s", "("), token.end) for token in tokens):
        raise BadRequest("% does not mark a parameter here: write $1, ? or :name", sqlstate="42601")
    if len(numbers) > MAX_PARAMETERS:
        raise TooLarge(f"a statement has over {MAX_PARAMETERS} parameters")
    return list(numbers) if style == NAMED and numbers else None


def _remove_own_clauses(tokens: list[Token], edits: list[tuple[Token, str]]) -> tuple[str, ...] | None:
    """Returns the columns of SHARD BY. No index blocks writers, so CONCURRENTLY makes no difference."""
    words = [token.word for token in tokens]
    if _creates_from_query(words):
        raise NotSupported("CREATE TABLE AS: create the table, and then use INSERT … SELECT")
    if words[:2] == ["comment", "on"] and words[2] in ("database", "rule"):
        raise NotSupported(f"COMMENT ON {words[2].upper()}")
    if words[:2] == ["create", "schema"] and {"create", "grant"} & set(words[2:]):
        raise NotSupported("statements within CREATE SCHEMA: send them as a list")
    if words[:2] == ["create", "schema"] and words[-3:-1] in (["schema", "authorization"], ["exists", "authorization"]):
        raise NotSupported("CREATE SCHEMA AUTHORIZATION: name the schema")
    if words[:3] == ["drop", "index", "concurrently"]:
        cascades = words[-1] == "cascade" and words[-2] not in ("concurrently", "exists", ".")
        if cascades or "," in words:
            raise NotSupported("DROP INDEX CONCURRENTLY with CASCADE, or of several indexes")
    edits += [(tokens[at], "") for at in (2, 3) if words[at - 1 : at + 1] == ["index", "concurrently"]]
    for at in range(len(words) if words[:2] == ["create", "table"] else 0):
        if words[at : at + 3] == [")", "shard", "by"]:
            if words[at + 3 : at + 4] != ["("] or words[-1] != ")":
                raise BadRequest("SHARD BY takes a list of columns in parentheses", sqlstate="42601")
            edits.append((Token("", tokens[at + 1].start, tokens[-1].end), ""))
            return _name_list(tokens[at + 4 : -1])
    return None


def _constraint_names(tokens: list[Token]) -> tuple[str, ...]:
    """Returns each name with its schema in front, unless that is `public`. ALL has the empty name."""
    words = [token.word for token in tokens]
    if "&" in words:
        raise NotSupported("a name with Unicode escapes in SET CONSTRAINTS")
    paths = [[name(word) for word in path if word != "."] for is_name, path in groupby(words, ",".__ne__) if is_name]
    return ("",) if words == ["all"] else tuple([".".join(path[-2:]).removeprefix("public.") for path in paths])


def _name_list(tokens: list[Token]) -> tuple[str, ...]:
    words = [token.word for token in tokens]
    if len(words) % 2 == 0 or set(words[1::2]) - {","} or not all(map(_WORD.fullmatch, words[::2])):
        raise BadRequest("syntax error in a list of names", sqlstate="42601")
    return tuple([name(word) for word in words[::2]])
