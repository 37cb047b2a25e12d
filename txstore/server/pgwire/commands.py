"""Splits a client's text into commands, and finds out who runs each: the store, or the session itself."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from sys import getsizeof
from typing import NamedTuple

from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.classifier import DDL, READ, UTILITY, classify, creates_temporary, locks_rows
from txstore.protocol.database_commands import SETTING_ALIASES, setting_text
from txstore.protocol.lexer import Token, is_long_string, is_number, name, split_literals, split_statements, tokenize
from txstore.server.pgwire.errors import sql_error

MAX_CHARACTERS, MAX_PARAMETERS = 1_000_000, 32_000
MAX_TOKENS = 50_000  # the event loop looks at this many tokens of one statement
MAX_VALUE_CHARACTERS = 16 << 20  # of the values that one command takes from its parameters
SHORT_TOKENS = 100
TOKEN_BYTES = 300  # the memory of a token, and that of a command without any
CACHED_TEXTS, CACHED_CHARACTERS = 2_000, 4_000

_SESSION_FUNCTIONS = frozenset((
    "current_setting", "set_config", "txstore", "pg_backend_pid", "pg_advisory_unlock_all", "current_user",
    "session_user", "current_database", "pg_listening_channels", "pg_cancel_backend",
    "pg_terminate_backend",
))  # fmt: skip
CONSTANT = re.compile(r"[-+$'.0-9]|[eE]'|(true|false|null)$")
_PARAMETER = re.compile(r"\$[0-9]{1,9}")
_ESCAPE = re.compile(r"''|\\([0-7]{1,3}|x[0-9a-fA-F]{1,2}|.)", re.S)
_STRING = re.compile(
    r"'(?P<plain>(?:[^']++|'')*+)'|[eE]'(?P<escaped>(?:[^'\\]++|\\.|'')*+)'|(?P<tag>\$\w{0,63}\$)(?P<raw>.*)(?P=tag)",
    re.S,
)
_LETTERS = {"t": "\t", "n": "\n", "r": "\r", "b": "\b", "f": "\f", "v": "\v"}
_OFFSET = re.compile(r" *(?P<sign>[+-]?)(?P<hours>[0-9]{1,2})(?::(?P<minutes>[0-5][0-9])(?::00)?)? *")
_CATALOG_NAMES = frozenset((
    "information_schema", "regclass", "regtype", "to_regclass", "to_regtype", "to_regtypemod", "obj_description",
    "col_description", "shobj_description",
))  # fmt: skip
_SESSION_VIEWS = frozenset(("pg_cursors", '"pg_cursors"', "pg_prepared_statements", '"pg_prepared_statements"'))
_CONCURRENT = frozenset((kind, "concurrently") for kind in ("index", "table"))


class SqlCommand(NamedTuple):
    """Holds one statement, which begins at `start` in the client's text. `tag` names it in CommandComplete.
    `placeholders` are its parameters. Only a statement that the session may run itself keeps its `tokens`."""

    sql: str
    start: int
    kind: str
    tag: str
    placeholders: tuple[Token, ...] = ()
    tokens: tuple[Token, ...] = ()
    may_read_catalogs: bool = False
    returns_rows: bool = False
    shifts: tuple[tuple[int, int], ...] = ()  # the end of each cast in `sql`, and its length
    literals: tuple[str, ...] = ()  # the values of parameters that follow the client's own (`_long_command`)
    is_concurrent: bool = False  # it creates, rebuilds or drops an index CONCURRENTLY
    locks_rows: bool = False  # it is a SELECT with FOR UPDATE or the like
    creates_temporary: bool = False
    is_internal: bool = False  # the server has written it, and it needs no privileges
    may_read_tables: bool = False  # pools test their connections with `SELECT 1`, which belongs to no shard
    reads_session_views: bool = False  # see session_views.py

    @property
    def count(self) -> int:
        """Returns the number of its parameters."""
        return max([int(placeholder.text[1:]) for placeholder in self.placeholders]) if self.placeholders else 0

    @property
    def manages_roles(self) -> bool:
        return self.tag.endswith(" ROLE")

    @property
    def size(self) -> int:
        """Returns its memory in bytes, roughly."""
        token_count = 1 + len(self.placeholders) + len(self.tokens)
        return len(self.sql) + sum(map(getsizeof, self.literals)) + TOKEN_BYTES * (token_count)

    def with_casts(self, casts: Sequence[str]) -> SqlCommand:
        """Gives the parameters these types. "" leaves a type to PostgreSQL."""
        if not any(casts):
            return self
        is_short = len(self.sql) + sum(map(len, casts)) <= CACHED_CHARACTERS and len(casts) < SHORT_TOKENS
        if is_short and len(self.tokens) + len(self.placeholders) < SHORT_TOKENS and not self.literals:
            return _cached_casts(self, tuple(casts))
        return self._add_casts(casts)

    def _add_casts(self, casts: Sequence[str]) -> SqlCommand:
        pieces, shifts, end, length = [], [], 0, 0
        for placeholder in self.placeholders if self.kind != UTILITY else ():
            number = int(placeholder.text[1:])
            if 0 < number <= len(casts) and casts[number - 1]:
                pieces += [self.sql[end : placeholder.start], f"({placeholder.text}::{casts[number - 1]})"]
                end, length = placeholder.end, length + len(pieces[-2]) + len(pieces[-1])
                if length > MAX_CHARACTERS:
                    raise TooLarge(f"a statement has over {MAX_CHARACTERS} characters with the types of its parameters")
                shifts.append((length, len(pieces[-1]) - len(placeholder.text)))
        return self._replace(sql="".join(pieces) + self.sql[end:], shifts=tuple(shifts)) if pieces else self

    def locate_error(self, error: StoreError) -> StoreError:
        """Makes the position of an error refer to the client's text."""
        if self.literals:
            error.info.detail = {key: value for key, value in error.info.detail.items() if key != "position"}
        elif position := error.info.detail.get("position"):
            position -= sum(length for end, length in self.shifts if end < position)
            error.info.detail = {**error.info.detail, "position": self.start + position}
        return error

    def part(self, start: int, end: int) -> SqlCommand:
        """Returns the query that lies between these tokens."""
        if start >= end:
            raise sql_error("42601", "syntax error: the query is missing")
        return _command(self.sql, self.tokens[start:end], self.start)


_cached_casts = lru_cache(maxsize=CACHED_TEXTS // 4)(SqlCommand._add_casts)


def split(text: str) -> tuple[SqlCommand, ...]:
    """Leaves out empty statements. Raises BadRequest or TooLarge."""
    if len(text) > MAX_CHARACTERS:
        return tuple([_long_command(text, part) for part in split_statements(text, MAX_CHARACTERS)])
    if len(text) > CACHED_CHARACTERS:
        return _split(text)
    if (found := _by_text.get(text)) is not None:
        return found
    shape = tuple(split_literals(text)[0])
    if (known := _by_shape.get(shape)) is not None:
        command, trailing = known
        return (command._replace(sql=text[command.start : len(text) - trailing]),)
    found = _split(text)
    _remember(text, shape, found)
    return found


def _split(text: str) -> tuple[SqlCommand, ...]:
    return tuple([_command(text, part, 0) for part in split_statements(text)])


def _remember(text: str, shape: tuple[str, ...], found: tuple[SqlCommand, ...]) -> None:
    """Django writes values into its texts. No value changes the command of a statement that only the store reads."""
    if len(_by_text) + len(_by_shape) >= CACHED_TEXTS:
        _by_text.clear()
        _by_shape.clear()
    if len(shape) + sum([2 + len(each.tokens + each.placeholders) for each in found]) >= SHORT_TOKENS:
        return
    _by_text[text] = found
    if len(found) == 1 and found[0].kind != DDL and not (found[0].tokens or found[0].placeholders):
        _by_shape[shape] = found[0], len(text) - found[0].start - len(found[0].sql)


_by_text: dict[str, tuple[SqlCommand, ...]] = {}
_by_shape: dict[tuple[str, ...], tuple[SqlCommand, int]] = {}  # with the number of characters after the statement


def _command(text: str, tokens: Sequence[Token], offset: int) -> SqlCommand:
    start, keywords = tokens[0].start, [token.text for token in tokens]
    sql, (kind, tag) = text[start : tokens[-1].end], classify(keywords)
    kind = READ if kind == UTILITY and keywords[0] == "(" else kind  # the store reports the syntax error
    calls_session = (
        keywords[0] == "select" and len(keywords) < SHORT_TOKENS and not _SESSION_FUNCTIONS.isdisjoint(keywords[1:4])
    )
    is_local = kind == UTILITY or (calls_session and kind != DDL)
    selected = tokens if is_local else [each for each in tokens if each.text[0] == "$"]
    if len(selected) > MAX_TOKENS:
        raise TooLarge(f"a statement has at most {MAX_TOKENS} {'tokens' if is_local else 'parameter marks'}")
    rebased = tuple([Token(word, first - start, end - start) for word, first, end in selected])
    has_arguments = keywords[0] == "prepare" or tag in ("CREATE FUNCTION", "CREATE PROCEDURE")
    placeholders = tuple([each for each in rebased if _PARAMETER.fullmatch(each.text) and not has_arguments])
    words = set(keywords)
    found = SqlCommand(
        sql,
        offset + start,
        kind,
        tag,
        placeholders,
        tokens=rebased if is_local else (),
        may_read_catalogs=any(map(_names_catalog, words)),
        returns_rows=tag in ("SELECT", "CALL") or "returning" in words,
        may_read_tables="from" in words or "table" in words,
        reads_session_views=(kind, keywords[0]) == (READ, "select") and not _SESSION_VIEWS.isdisjoint(words),
    )
    if found.count > MAX_PARAMETERS:
        raise sql_error("42P02", f"there is no parameter ${found.count}")
    if kind == DDL:
        found = found._replace(creates_temporary=creates_temporary(keywords))
        found = found._replace(is_concurrent=not _CONCURRENT.isdisjoint(pairwise(keywords[:4])))
    elif (kind, tag) == (READ, "SELECT") and locks_rows(keywords):
        found = found._replace(locks_rows=True)
    return found


def _names_catalog(token: str) -> bool:
    word = token.strip('"')
    return word in _CATALOG_NAMES or (word.startswith("pg_") and word != "pg_c_utf8")


def _long_command(text: str, tokens: Sequence[Token]) -> SqlCommand:
    """Turns long strings into parameters, whose types PostgreSQL infers in the same way. Django puts values into the
    text, and a node could not read the typed tree of a constant that has megabytes."""
    count = max([int(each.text[1:]) for each in tokens if _PARAMETER.fullmatch(each.text)], default=0)
    pieces, literals, end = [], [], tokens[0].start
    for token in [each for each in tokens if is_long_string(each.text)]:
        literals.append(_string(text[token.start : token.end]))
        pieces += [text[end : token.start], f" ${count + len(literals)} "]
        end = token.end
    sql = "".join(pieces) + text[end : tokens[-1].end]
    found = _command(sql, tokenize(sql), tokens[0].start)
    if literals and (found.tokens or found.kind == DDL):
        raise TooLarge(f"a query with this command has at most {MAX_CHARACTERS} characters")
    placeholders = tuple([each for each in found.placeholders if int(each.text[1:]) <= count])
    return found._replace(placeholders=placeholders, literals=tuple(literals))


def _string(literal: str) -> str:
    """Returns the value of a string constant. No query has NUL, so that can stand for an escaped backslash."""
    if (found := _STRING.fullmatch(literal)) is None:
        raise sql_error("42601", "unterminated quoted string")
    if found["tag"]:
        return found["raw"]
    if found["plain"] is not None:
        return found["plain"].replace("''", "'")
    text = found["escaped"].replace("\\\\", "\0")
    return (_ESCAPE.sub(_unescaped, text) if "\\" in text else text.replace("''", "'")).replace("\0", "\\")


class TokenStream:
    """Reads the tokens of a command that the session runs itself. Raises BadRequest for a syntax error."""

    def __init__(self, command: SqlCommand, params: Sequence[str | None] = ()) -> None:
        self.command, self.at, self._params = command, 0, params
        self._characters = 0

    def peek(self) -> str:
        """Returns the next word, or "" at the end."""
        return self.command.tokens[self.at].text if self.at < len(self.command.tokens) else ""

    def next(self) -> str:
        if not (word := self.peek()):
            raise self.syntax_error()
        self.at += 1
        return word

    def take(self, *phrases: str) -> str:
        """Skips and returns the first of these phrases that comes next, or returns ""."""
        for phrase in phrases:
            keywords = phrase.split()
            if [each.text for each in self.command.tokens[self.at : self.at + len(keywords)]] == keywords:
                self.at += len(keywords)
                return phrase
        return ""

    def expect(self, *phrases: str) -> str:
        if not (phrase := self.take(*phrases)):
            raise self.syntax_error()
        return phrase

    def end(self) -> None:
        if self.peek():
            raise self.syntax_error()

    def name(self) -> str:
        word = self.peek()
        if not (word[:1].isidentifier() and "'" not in word) and not (len(word) > 2 and word[0] == '"' == word[-1]):
            raise self.syntax_error()
        return name(self.next())

    def table(self) -> str:
        """Returns the name of a table as it is written."""
        is_enclosed = self.take("only (", "only") == "only ("
        start = self.at
        while self.name() and self.take("."):
            pass
        table = self.text_since(start)
        self.take(")" if is_enclosed else "*")
        return table

    def final_name(self) -> str:
        name = self.name()
        self.end()
        return name

    def query(self) -> SqlCommand:
        """Returns the rest, which must be a statement for the store, and no schema change."""
        query = self.command.part(self.at, len(self.command.tokens))
        if query.kind in (UTILITY, DDL):
            raise self.syntax_error()
        return query

    def value(self) -> str | None:
        """Returns the text of a string, a number, a name or a parameter, or None for NULL."""
        word = self.peek()
        if _PARAMETER.fullmatch(word) and 0 < int(word[1:]) <= len(self._params):
            value = self._params[int(self.next()[1:]) - 1]
            self._characters += len(value or "")
            if self._characters > MAX_VALUE_CHARACTERS:
                raise TooLarge(f"the values of a command have at most {MAX_VALUE_CHARACTERS} characters")
            return value
        if _STRING.fullmatch(word):
            _, start, end = self.command.tokens[self.at]  # its text is in lower case if it has dollar quotes
            self.at += 1
            return _string(self.command.sql[start:end])
        if word in ("-", "+") or is_number(word):
            sign = self.take("-", "+").strip("+")
            number = self.next()
            return sign + (number.lstrip("0") or "0" if number.isdigit() else number)
        return None if self.take("null") else self.name()

    def setting_name(self) -> str:
        if phrase := self.take(*SETTING_ALIASES):
            return SETTING_ALIASES[phrase]
        name = self.name()
        while self.take("."):
            name += f".{self.name()}"
        return name.lower()

    def setting_value(self, name: str) -> str | None:
        """Returns None for the default."""
        values = list[str]()
        self.take("to", "=")
        if name == "timezone" and self.take("interval"):
            return self._zone_interval()
        if not (self.take("default") or (name == "timezone" and self.take("local"))):
            while not values or self.take(","):
                values.append(self.value() or "")
        return setting_text(name, values) if values else None

    def _zone_interval(self) -> str:
        """Reads the standard's form of an offset, and returns its hours."""
        found = _OFFSET.fullmatch(self.value() or "")
        fields = self.take("hour to minute", "hour")
        if found is None or (found["minutes"] is None and fields != "hour"):
            raise NotSupported("this form of an interval as a time zone: write INTERVAL '+02:00' HOUR TO MINUTE")
        minutes = 0 if fields == "hour" else int(found["minutes"])
        return f"{found['sign']}{int(found['hours']) + minutes / 60:.2f}"

    def skip_parentheses(self) -> None:
        """Skips to the end of the parentheses whose beginning was just read."""
        depth = 1
        while depth:
            word = self.next()
            depth += (word == "(") - (word == ")")

    def text_since(self, at: int) -> str:
        if at >= self.at:
            raise self.syntax_error()
        return self.command.sql[self.command.tokens[at].start : self.command.tokens[self.at - 1].end]

    def syntax_error(self) -> BadRequest:
        command, word = self.command, self.peek()
        position = command.start + (command.tokens[self.at].start if word else len(command.sql)) + 1
        where = f'at or near "{word:.80}"' if word else "at end of input"
        return BadRequest(f"syntax error {where}", sqlstate="42601", detail={"position": position})


def _unescaped(found: re.Match[str]) -> str:
    escape = found[1] or "'"
    if escape[0] not in "01234567uU" and len(escape) == 1:
        return _LETTERS.get(escape, escape)
    code = 0 if escape in "uU" else int(escape[1:], 16) if escape[0] == "x" else int(escape, 8)
    if not 0 < code < 128:
        raise NotSupported("an escape for another character than one of ASCII in this command: write the character")
    return chr(code)
