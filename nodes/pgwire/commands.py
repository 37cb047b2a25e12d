"""Splits a client's text into commands, and finds out who runs each: the store, or the session itself.

The session runs utility statements such as SET and COPY, and a SELECT that only calls functions about the session. All
other statements go to the store. A session asks `cached` first, and then calls `split`, either on the event loop or in
a worker process (`SqlSession.split`). The limits below keep one query from holding up the event loop.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from sys import getsizeof
from typing import Any

import msgspec

from nodes.grammar import Syntax, by_keywords, syntax_of
from nodes.lru import LruCache
from nodes.pgwire.errors import sql_error
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.classifier import CommandKind
from txstore.protocol.comments import uncommented, without_comments
from txstore.protocol.lexer import PADDING, Token, is_long_string, split_literals, split_statements, tokenize
from txstore.protocol.limits import check_parameter_count

MAX_CHARACTERS = 1_000_000  # in a longer query, long strings become parameters (`_long_command`)
MAX_COMMENT_CHARACTERS = 1_000  # a command keeps this much of its leading comment
MAX_TOKENS = 50_000  # the event loop looks at this many tokens of one statement
SHORT_TOKENS = 100  # only a command with fewer is cached, or taken for a call of a session function
TOKEN_BYTES = 300  # the memory of a token, and that of a command without any
CACHED_CASTS = 500
CACHED_PLACEHOLDERS = 1_000  # the commands of a text with more are not cached
CACHED_BYTES = 32 << 20  # the memory of the cached commands
CACHED_QUERY_CHARACTERS = 50_000  # the commands of a longer text are not cached
CACHED_CHARACTERS = 10_000  # the same for a command with casts, and for the short path
# For one query, the event loop takes at most this many commands and tokens from a worker.
MAX_COMMANDS = 50_000
MAX_QUERY_TOKENS = 100_000
MAX_REREAD_CHARACTERS = 20_000  # of a statement that the event loop scans again

# If one of these words is among the three tokens after SELECT, the session may be able to run the statement itself
# (nodes/gateway/sessions/session_functions.py).
_SESSION_FUNCTIONS = frozenset((
    "current_setting", "set_config", "txstore", "pg_backend_pid", "pg_advisory_unlock_all", "current_user",
    "session_user", "current_database", "pg_listening_channels", "pg_cancel_backend",
    "pg_terminate_backend",
))  # fmt: skip
_SIGNALS = frozenset(("pg_cancel_backend", "pg_terminate_backend"))  # any query can call these
# No rollback undoes a call of these, so the session must not retry it. "fence" stands for txstore.fence.
_LASTING_FUNCTIONS = _SIGNALS | {"fence"}
PARAMETER = re.compile(r"\$[0-9]{1,9}")
_ESCAPE = re.compile(r"''|\\([0-7]{1,3}|x[0-9a-fA-F]{1,2}|.)", re.S)
# This matches a string constant in any of its three forms: 'plain', E'escaped' and $tag$raw$tag$.
STRING = re.compile(
    r"'(?P<plain>(?:[^']++|'')*+)'|[eE]'(?P<escaped>(?:[^'\\]++|\\.|'')*+)'|(?P<tag>\$\w{0,63}\$)(?P<raw>.*)(?P=tag)",
    re.S,
)
_LETTERS = {"t": "\t", "n": "\n", "r": "\r", "b": "\b", "f": "\f", "v": "\v"}
# Like the names that begin with pg_, these suggest that a statement reads the system catalogs.
_CATALOG_NAMES = frozenset((
    "information_schema", "regclass", "regtype", "to_regclass", "to_regtype", "to_regtypemod", "obj_description",
    "col_description", "shobj_description",
))  # fmt: skip
_SESSION_VIEWS = frozenset(("pg_cursors", '"pg_cursors"', "pg_prepared_statements", '"pg_prepared_statements"'))


class SqlCommand(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One statement of a client's query, with what the session must know in order to run it.

    `sql` is its text, which begins at `start` in the client's text. `tag` names the statement in CommandComplete.
    `placeholders` are the tokens of its parameters, such as `$1`. Only a statement that the session may run itself
    keeps its `tokens`. The positions of both refer to the statement's text before any casts were added.
    """

    sql: str
    start: int
    kind: CommandKind
    tag: str
    placeholders: tuple[Token, ...] = ()
    tokens: tuple[Token, ...] = ()
    may_read_catalogs: bool = False
    returns_rows: bool = False
    shifts: tuple[tuple[int, int], ...] = ()  # where each added cast ends in `sql`, and how many characters it added
    literals: tuple[str, ...] = ()  # long strings that have become parameters, after the client's own (`_long_command`)
    is_concurrent: bool = False  # it creates, rebuilds or drops an index CONCURRENTLY
    locks_rows: bool = False  # it is a SELECT with FOR UPDATE or the like
    creates_temporary: bool = False
    is_internal: bool = False  # the server has written it, and it needs no privileges
    may_read_tables: bool = False  # otherwise txstore.shard does not apply, so a pool's `SELECT 1` still works
    reads_session_views: bool = False  # see nodes/gateway/sessions/session_views.py
    has_lasting_call: bool = False  # it calls a function of the session that no rollback undoes
    is_malformed: bool = False  # it has a syntax error, which the embedded PostgreSQL will report
    count: int = 0  # the highest number of a parameter
    leading_comment: str = ""  # what precedes the first statement of a text; tools look for it in pg_stat_activity

    def replace(self, **changes: Any) -> SqlCommand:
        return msgspec.structs.replace(self, **changes)

    @property
    def manages_roles(self) -> bool:
        return self.tag.endswith(" ROLE")

    @property
    def size(self) -> int:
        """Returns its memory in bytes, roughly."""
        token_count = 1 + len(self.placeholders) + len(self.tokens)
        text_bytes = len(self.leading_comment) + len(self.sql) + sum(map(getsizeof, self.literals))
        return text_bytes + TOKEN_BYTES * token_count

    def with_casts(self, casts: Sequence[str]) -> SqlCommand:
        """Returns the command with a cast around each parameter, as in `($1::"int4")`. Raises TooLarge.

        `casts` has the SQL of each parameter's type, or "" to leave that type to PostgreSQL.
        """
        if not any(casts):
            return self
        max_added_characters = max(len(casts), len(self.placeholders)) * max(map(len, casts))
        is_short = len(self.sql) + max_added_characters <= CACHED_CHARACTERS and len(casts) < SHORT_TOKENS
        if is_short and len(self.tokens) + len(self.placeholders) < SHORT_TOKENS and not self.literals:
            return _cached_casts(self, tuple(casts))
        return self._add_casts(casts)

    def _add_casts(self, casts: Sequence[str]) -> SqlCommand:
        pieces = []
        shifts = []
        end = 0
        length = 0
        for placeholder in self.placeholders if self.kind != CommandKind.UTILITY else ():
            number = int(placeholder.text[1:])
            if 0 < number <= len(casts) and casts[number - 1]:
                pieces += [self.sql[end : placeholder.start], f"({placeholder.text}::{casts[number - 1]})"]
                end = placeholder.end
                length = length + len(pieces[-2]) + len(pieces[-1])
                if length > MAX_CHARACTERS:
                    raise TooLarge(f"a statement has over {MAX_CHARACTERS} characters with the types of its parameters")
                shifts.append((length, len(pieces[-1]) - len(placeholder.text)))
        return self.replace(sql="".join(pieces) + self.sql[end:], shifts=tuple(shifts)) if pieces else self

    def check_may_reread(self) -> None:
        """Raises TooLarge if the statement is too long to be tokenized again on the event loop."""
        if len(self.sql) > MAX_REREAD_CHARACTERS:
            raise TooLarge(f"such a statement has at most {MAX_REREAD_CHARACTERS} characters")

    def locate_error(self, error: StoreError) -> StoreError:
        """Makes the position of an error in `sql` refer to the client's text, and returns the error.

        If long strings have become parameters, the position is dropped.
        """
        if self.literals:
            error.info.detail = {key: value for key, value in error.info.detail.items() if key != "position"}
        elif position := error.info.detail.get("position"):
            position -= sum(length for end, length in self.shifts if end < position)
            error.info.detail = {**error.info.detail, "position": self.start + position}
        return error


_cached_casts = lru_cache(maxsize=CACHED_CASTS)(SqlCommand._add_casts)


class NeedsParser(Exception):
    """Says that the keywords of a statement do not show what it is, so that `split` needs PostgreSQL's parser."""


def split(text: str, may_parse: bool = True) -> tuple[SqlCommand, ...]:
    """Returns the commands of a query, without the empty statements. Raises BadRequest or TooLarge.

    Unless it `may_parse`, it raises NeedsParser where it would have to run PostgreSQL's parser. That does not apply to
    a text of over MAX_CHARACTERS, which only a worker should split.
    """
    is_long = len(text) > MAX_CHARACTERS
    parts = split_statements(text, MAX_CHARACTERS if is_long else 0, skips_lists=True)
    if len(parts) > MAX_COMMANDS:
        raise TooLarge(f"a query has at most {MAX_COMMANDS} statements: send them in several")
    commands = tuple([_long_command(text, part) if is_long else _command(text, part, 0, may_parse) for part in parts])
    if sum([len(command.tokens) + len(command.placeholders) for command in commands]) > MAX_QUERY_TOKENS:
        raise TooLarge(
            f"the utility statements of a query have at most {MAX_QUERY_TOKENS} tokens: send them in several"
        )
    return _with_leading_comment(commands, text)


def cached(user: int, text: str) -> tuple[SqlCommand, ...] | None:
    """Returns what `split` would return, or None if the cache has neither the text nor its shape.

    The *shape* of a text is the text without its literals, so `… WHERE id = 1` and `… WHERE id = 2` have the same. The
    cache ignores comments. Each `user` has entries of their own, so that no user's text decides how that of another is
    read.
    """
    if len(text) > CACHED_QUERY_CHARACTERS:
        return None
    bare = without_comments(text)
    if (commands := _cache.get((user, bare))) is None:
        sql = bare.strip(PADDING)
        if (same_shape := _cache.get((user, _shape_of(bare, sql)))) is None:
            return None
        commands = (msgspec.structs.replace(same_shape[0], sql=sql),)
    return commands if len(bare) == len(text) else _moved(commands, text, uncommented(text).original_offset)


def remember(user: int, text: str, commands: tuple[SqlCommand, ...]) -> None:
    """Caches the `commands` into which `split` has turned a text, unless they are too long.

    Django writes values into its texts, which therefore seldom repeat. So a single command is also cached under its
    shape, if other literals would change only its `sql`. That excludes DDL, malformed statements, and commands that
    keep tokens or placeholders, whose positions would move. It also excludes EXPLAIN, in which a literal may decide
    whether it writes, as in `EXPLAIN (ANALYZE 0)`.
    """
    token_count = sum([2 + len(command.tokens) for command in commands])
    placeholder_count = sum([len(command.placeholders) for command in commands])
    if len(text) > CACHED_QUERY_CHARACTERS or token_count >= SHORT_TOKENS or any(map(_names_savepoint, commands)):
        return
    if placeholder_count > CACHED_PLACEHOLDERS:
        return
    bare = without_comments(text)
    if len(bare) < len(text):
        commands = _moved(commands, bare, uncommented(text).new_offset)
    _cache.put((user, bare), commands, 2 * getsizeof(bare) + TOKEN_BYTES * (token_count + placeholder_count))
    if len(commands) != 1 or (command := commands[0]).sql != bare.strip(PADDING):
        return
    if command.kind == CommandKind.DDL or command.tag == "EXPLAIN":
        return
    if not (command.tokens or command.placeholders or command.is_malformed):
        shape = _shape_of(bare, command.sql)
        _cache.put((user, shape), (command.replace(sql=""),), sum(map(getsizeof, shape)) + TOKEN_BYTES * token_count)


def _shape_of(text: str, sql: str) -> tuple[str, ...]:
    """Returns the shape of a text that has only PADDING around `sql`.

    It splits `sql` alone, because the cache of plans gets that text, and so need not scan it again.
    """
    start = len(text) - len(text.lstrip(PADDING))
    return text[:start], text[start + len(sql) :], *split_literals(sql)[0]


def _names_savepoint(command: SqlCommand) -> bool:
    """Returns whether this is SAVEPOINT, RELEASE or ROLLBACK TO. Django never uses such a name twice."""
    words = [token.text for token in command.tokens[:3]]
    return words[:1] in (["savepoint"], ["release"]) or (words[:1] == ["rollback"] and "to" in words)


def _moved(commands: tuple[SqlCommand, ...], text: str, offset_of: Callable[[int], int]) -> tuple[SqlCommand, ...]:
    """Returns the same commands in a `text` with other comments. `offset_of` finds a character of a token there."""
    moved = []
    for command in commands:
        start = offset_of(command.start)
        end = offset_of(command.start + len(command.sql) - 1) + 1
        placeholders = _moved_tokens(command.placeholders, command.start, offset_of)
        tokens = _moved_tokens(command.tokens, command.start, offset_of)
        moved.append(command.replace(sql=text[start:end], start=start, placeholders=placeholders, tokens=tokens))
    return _with_leading_comment(tuple(moved), text)


def _moved_tokens(tokens: tuple[Token, ...], start: int, offset_of: Callable[[int], int]) -> tuple[Token, ...]:
    """Does what `_moved` does for tokens whose positions count from `start`."""
    firsts = [offset_of(start + token.start) - offset_of(start) for token in tokens]
    pairs = zip(tokens, firsts, strict=True)
    return tuple([Token(token.text, first, first + token.end - token.start) for token, first in pairs])


def _with_leading_comment(commands: tuple[SqlCommand, ...], text: str) -> tuple[SqlCommand, ...]:
    if not commands or not (commands[0].start or commands[0].leading_comment):
        return commands
    comment = text[: commands[0].start].lstrip()
    return (commands[0].replace(leading_comment=comment[:MAX_COMMENT_CHARACTERS]), *commands[1:])


# A key has the user, and a text or a shape. The only command of a shape has no `sql`.
_cache = LruCache[tuple[int, str | tuple[str, ...]], tuple[SqlCommand, ...]](CACHED_BYTES)


def _command(text: str, tokens: Sequence[Token], offset: int, may_parse: bool = True) -> SqlCommand:
    """Returns the command that consists of these `tokens` of `text`, which begins at `offset` in the client's text."""
    start = tokens[0].start
    keywords = [token.text for token in tokens]
    sql = text[start : tokens[-1].end]
    syntax = by_keywords(keywords) or _parsed(sql, tokens, offset + start, may_parse)
    kind = syntax.kind
    tag = syntax.tag
    calls_session = (
        keywords[0] == "select" and len(keywords) < SHORT_TOKENS and not _SESSION_FUNCTIONS.isdisjoint(keywords[1:4])
    )
    may_run_in_session = kind == CommandKind.UTILITY or (calls_session and kind != CommandKind.DDL)
    kept_tokens = tokens if may_run_in_session else [mark for mark in tokens if mark.text[0] == "$"]
    # The positions of the kept tokens must count from the start of the statement.
    rebased = tuple([Token(word, first - start, end - start) for word, first, end in kept_tokens])
    # In these statements, `$1` is an argument of what they define, and no parameter that the client binds.
    has_arguments = keywords[0] == "prepare" or tag in ("CREATE FUNCTION", "CREATE PROCEDURE")
    placeholders = tuple(
        [candidate for candidate in rebased if PARAMETER.fullmatch(candidate.text) and not has_arguments]
    )
    count = max([int(placeholder.text[1:]) for placeholder in placeholders], default=0)
    check_parameter_count(count)
    if len(kept_tokens) > MAX_TOKENS:
        raise TooLarge(f"a statement has at most {MAX_TOKENS} {'tokens' if may_run_in_session else 'parameter marks'}")
    words = set(keywords)
    return SqlCommand(
        sql,
        offset + start,
        kind,
        tag,
        placeholders,
        tokens=rebased if may_run_in_session else (),
        may_read_catalogs=any(map(_names_catalog, words)),
        returns_rows=tag in ("SELECT", "CALL", "EXPLAIN") or "returning" in words,
        has_lasting_call=(may_run_in_session and any(word.strip('"') in _LASTING_FUNCTIONS for word in words))
        or not _SIGNALS.isdisjoint(words),
        count=count,
        is_concurrent=syntax.is_concurrent,
        is_malformed=syntax.is_malformed,
        locks_rows=syntax.locks_rows,
        creates_temporary=syntax.creates_temporary,
        may_read_tables="from" in words or "table" in words,
        reads_session_views=(kind, keywords[0]) == (CommandKind.READ, "select")
        and not _SESSION_VIEWS.isdisjoint(words),
    )


def _parsed(sql: str, tokens: Sequence[Token], start: int, may_parse: bool) -> Syntax:
    """Asks the parser about a statement that begins at `start` in the client's text.

    It gets blanks for the values of long lists, which the `tokens` lack.
    """
    if not may_parse:
        raise NeedsParser
    first = tokens[0].start
    pieces = []
    end = 0
    for token, following in pairwise(tokens):
        if token.text == "(" and following.start > token.end:
            pieces += [sql[end : token.end - first], " " * (following.start - token.end)]
            end = following.start - first
    try:
        return syntax_of("".join(pieces) + sql[end:], [token.text for token in tokens])
    except BadRequest as error:
        error.info.detail["position"] += start
        raise


def _names_catalog(token: str) -> bool:
    word = token.strip('"')
    return word in _CATALOG_NAMES or (word.startswith("pg_") and word != "pg_c_utf8")  # that is a collation


def _long_command(text: str, tokens: Sequence[Token]) -> SqlCommand:
    """Returns a command of a very long query, in which long strings have become parameters.

    Django puts values into the text, and the nodes could not read PostgreSQL's parse tree of a constant that has
    megabytes. The meaning stays, because PostgreSQL infers the type of a parameter in the same way as that of a string.
    """
    count = max([int(mark.text[1:]) for mark in tokens if PARAMETER.fullmatch(mark.text)], default=0)
    pieces = []
    literals = []
    end = tokens[0].start
    for token in [candidate for candidate in tokens if is_long_string(candidate.text)]:
        literals.append(string_value(text[token.start : token.end]))
        pieces += [text[end : token.start], f" ${count + len(literals)} "]
        end = token.end
    sql = "".join(pieces) + text[end : tokens[-1].end]
    command = _command(sql, tokenize(sql, skips_lists=True), tokens[0].start)
    if (literals or len(sql) > MAX_CHARACTERS) and (command.tokens or command.kind == CommandKind.DDL):
        raise TooLarge(f"a query with this command has at most {MAX_CHARACTERS} characters")
    # The client must see only its own parameters.
    placeholders = tuple([placeholder for placeholder in command.placeholders if int(placeholder.text[1:]) <= count])
    return command.replace(placeholders=placeholders, literals=tuple(literals), count=count)


def string_value(literal: str) -> str:
    """Returns the value of a string constant. Raises BadRequest."""
    if (match := STRING.fullmatch(literal)) is None:
        raise sql_error("42601", "unterminated quoted string")
    if match["tag"]:
        return match["raw"]
    if match["plain"] is not None:
        return match["plain"].replace("''", "'")
    # No query contains NUL, so NUL can stand for an escaped backslash meanwhile.
    text = match["escaped"].replace("\\\\", "\0")
    return (_ESCAPE.sub(_unescaped, text) if "\\" in text else text.replace("''", "'")).replace("\0", "\\")


def _unescaped(match: re.Match[str]) -> str:
    """Returns the character for a match of _ESCAPE."""
    escape = match[1] or "'"
    if escape[0] not in "01234567uU" and len(escape) == 1:
        return _LETTERS.get(escape, escape)
    if escape in "uU":
        code = 0  # so Unicode escapes are refused below
    elif escape[0] == "x":
        code = int(escape[1:], 16)
    else:
        code = int(escape, 8)
    if not 0 < code < 128:
        raise NotSupported("an escape for another character than one of ASCII in this command: write the character")
    return chr(code)
