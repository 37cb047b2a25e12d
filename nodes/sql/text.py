"""Turns a client's text into the one that PostgreSQL gets, and refuses the commands that the store does not run.

Start reading at `read`. It builds no tree, but only splits the text into tokens. It numbers `?` and `:name` parameters,
and removes what PostgreSQL must not see: EXPLAIN, SHARD BY, CONCURRENTLY and UNLOGGED.

`identifiers_in` finds the words that may name schema objects, so that the embedded database can load these.
"""

from __future__ import annotations

import re
import sys
from enum import Enum, IntEnum, auto
from functools import lru_cache
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from nodes.grammar import Syntax, by_keywords, syntax_of
from nodes.sql.plans.kinds import ExplainFormat
from nodes.sql.values.types import check_text
from txstore.errors import BadRequest, NotSupported, TooLarge
from txstore.protocol import classifier
from txstore.protocol.classifier import command_name, explain_length
from txstore.protocol.lexer import LONG_STRING, MAX_REMEMBERED, Token, name, statement_ends, tokenize
from txstore.protocol.limits import MAX_PARAMETERS
from txstore.protocol.quoting import escape_name
from txstore.protocol.requests import Params

MAX_LENGTH = 1_000_000
_MAX_EXPLAIN_TOKENS = 50  # of the options
CODE_DEPTH = 2  # a body is a string, and dynamic SQL is a string in that
_WORD = re.compile(r"[\w$\x80-\U0010ffff]++")
_QUOTED_NAME = re.compile(r'"((?:[^"]|"")++)"?')
_ELEMENT_QUOTING = re.compile(r'\\(.)|"', re.S)  # within the text of an array or a record
_E_ESCAPE = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))", re.S)
_CONTROLS = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}
_UNICODE_ESCAPE = re.compile(r"\0(?:([0-9a-fA-F]{4})|\+([0-9a-fA-F]{6})|\0)")  # NUL stands for the escape character
_DOLLAR_TAG = re.compile(r"\$(?:[^\W\d]\w*+)?\$")
# `quoted_parts` turns each token into one character (`_kind_of_token`), and searches these for _QUOTED.
_PREFIXES = {"u": "u", "&": "&", "uescape": "e"}
_QUOTED = re.compile(r"""u&('+|")(e')?|'+|"|\$""")  # over the kinds of tokens
_NUMBERED = re.compile(r"\$[0-9]+")
_UNLOGGED = (["create", "unlogged", "table"], ["create", "unlogged", "sequence"])


class ParameterStyle(IntEnum):
    """Says how a text marks its parameters. No value is negative, because the keys of templates use those."""

    NUMBERED = 0  # $1
    QUESTION_MARKS = 1  # ?
    NAMED = 2  # :name
    SAVED_ROWS = 3  # the parameters of a restore, an undo or a move hold encoded rows


class TextKind(Enum):
    """The kind of a statement, as far as its text shows that without PostgreSQL."""

    QUERY = auto()  # any statement that PostgreSQL analyses, including writes, DO and CALL
    DDL = auto()
    CONSTRAINTS = auto()  # SET CONSTRAINTS
    LOCK_TABLE = auto()


class StatementText(NamedTuple):
    """Holds a statement's text as PostgreSQL gets it, and what was removed from the client's text.

    `names` lists the `:name` parameters by first use, and is None for positional ones. `name_list` holds the columns of
    SHARD BY, or the names after SET CONSTRAINTS.

    `shifts` lets `position` map the position of an error back to the client's text. It has a list for each call of
    `edited`, with a pair for each edit: its start in the new text (-1 for a removal), and by how many characters it has
    made the text longer.
    """

    sql: str
    kind: TextKind
    names: list[str] | None = None
    name_list: tuple[str, ...] | None = None
    is_explained: bool = False
    shifts: tuple[list[tuple[int, int]], ...] = ()

    def position(self, position: int) -> int:
        """Converts a position in `sql` to the one in the client's text."""
        for shifts in reversed(self.shifts):
            position -= sum(grown for start, grown in shifts if start < position - 1)
        return position

    def edited(self, edits: list[tuple[Token, str]]) -> StatementText:
        """Returns the text in which each of these tokens of `sql` is replaced by the string beside it."""
        pieces = []
        shifts = []
        end = 0
        grown = 0
        for token, new in sorted(edits, key=lambda edit: edit[0].start):
            pieces += [self.sql[end : token.start], new]
            shifts.append((token.start + grown if new else -1, len(new) - (token.end - token.start)))
            end = token.end
            grown = grown + shifts[-1][1]
        return self._replace(sql="".join(pieces) + self.sql[end:], shifts=(*self.shifts, shifts))


def style_of(params: Params) -> ParameterStyle:
    """Returns how a statement with these parameters marks them.

    `?` and `:` also have a meaning in PostgreSQL. So `?` marks a parameter only if the request has a list of values,
    and `:name` only if it has a dict. A text with `$1` keeps its numbers in any style.
    """
    if not params:
        return ParameterStyle.NUMBERED
    return ParameterStyle.NAMED if isinstance(params, dict) else ParameterStyle.QUESTION_MARKS


def read(sql: str, style: ParameterStyle) -> StatementText:
    """Converts the text of one statement, whose parameters have this `style`, for PostgreSQL.

    Raises TooLarge for too long a text or too many parameters, NotSupported for a kind of statement that the store does
    not run, and BadRequest for other mistakes.
    """
    if len(sql) > MAX_LENGTH:
        raise TooLarge(f"a statement has over {MAX_LENGTH} characters: send many rows in several statements")
    tokens = _one_statement(tokenize(check_text(sql)))
    explain_tokens = explain_length([token.text for token in tokens[:_MAX_EXPLAIN_TOKENS]])
    edits = [(Token("", 0, tokens[explain_tokens].start), "")] if explain_tokens else []
    tokens = tokens[explain_tokens:]
    if [token.text for token in tokens[:3]] in _UNLOGGED:  # the store logs everything
        edits.append((tokens.pop(1), ""))
    kind = _kind(_syntax(sql, tokens, style), tokens, bool(explain_tokens))
    name_list = None
    names = None
    if kind == TextKind.CONSTRAINTS:
        return StatementText(sql[: tokens[-1].end], kind, name_list=_constraint_names(tokens[2:-1]))
    if kind == TextKind.DDL:
        name_list = _strip_ddl_clauses(tokens, edits)
    else:
        names = _number_parameters(sql, tokens, style, edits)
    return StatementText(sql, kind, names, name_list, bool(explain_tokens)).edited(edits)


def identifiers_in(sql: str) -> set[str]:
    """Returns every word that may name a schema object, even within a string such as in `nextval('name')`."""
    return set(_cached_identifiers(sql)) if len(sql) <= MAX_REMEMBERED else _identifiers(sql)


@lru_cache(maxsize=512)  # each evaluation of a gathered statement asks again
def _cached_identifiers(sql: str) -> tuple[str, ...]:
    return tuple(_identifiers(sql))


def _identifiers(sql: str) -> set[str]:
    names = set(map(name, set(_WORD.findall(sql))))
    tokens = tokenize(sql) if '"' in sql or "'" in sql or _DOLLAR_TAG.search(sql) else []
    for lexeme in {token.text for token in tokens if '"' in token.text}:
        names.update(_quoted_names(lexeme))
    for parts in quoted_parts(tokens):
        plain_name = parts[0].text[0] == parts[0].text[-1] == '"'  # has no escapes, and was found above
        if plain_name or parts[-1].end - parts[0].start >= LONG_STRING:
            continue
        quote, value = value_of(sql, parts)
        if quote == '"':
            names.update(_quoted_names('"' + escape_name(value)))
            continue
        for spelling in {value, _ELEMENT_QUOTING.sub(r"\1", value)}:
            paths = spelling.strip().split(".")[-2:]  # within a string, even a name such as a-b needs no quotes
            names.update(_quoted_names(spelling), map(name, filter(None, [*_WORD.findall(spelling), *paths])))
    return names | {word[1:] for word in names if word.startswith("_")}  # PostgreSQL names the array type of x `_x`


def uses_name(sql: str, names: re.Pattern[str]) -> bool:
    """Returns whether a statement or a definition has one of these names.

    Comments do not count, and strings only within code, which may execute them.
    """
    if not names.search(sql):
        return False
    tokens = tokenize(sql)
    has_code = bool(tokens) and tokens[0].text in ("do", "create")
    words = _words_with_code(sql, tokens, CODE_DEPTH if has_code else 0)
    return any(names.fullmatch(word.strip('"')) for word in words)


def _words_with_code(sql: str, tokens: list[Token], depth: int) -> list[str]:
    """Returns the texts of the tokens, followed by those within strings, down to `depth` levels of quoting."""
    words = [token.text for token in tokens]
    for parts in quoted_parts(tokens) if depth else ():
        code = value_of(sql, parts)[1]
        words += _words_with_code(code, tokenize(code), depth - 1)
    return words


def _quoted_names(sql: str) -> list[str]:
    return [name(f'"{content}"') for content in _QUOTED_NAME.findall(sql)]


def quoted_parts(tokens: list[Token]) -> list[list[Token]]:
    """Returns the tokens of each string and quoted name, together with its U&, its further lines and its UESCAPE."""
    kinds = "".join([_kind_of_token(token.text) for token in tokens])
    return [tokens[match.start() : match.end()] for match in _QUOTED.finditer(kinds)]


def value_of(sql: str, tokens: list[Token]) -> tuple[str, str]:
    """Returns the quote character and the unescaped value of a string or a quoted name.

    `tokens` is one item of `quoted_parts`.
    """
    parts = [sql[token.start : token.end] for token in tokens]
    escape = ""
    if tokens[0].text == "u":
        # The form is U&'…', perhaps followed by UESCAPE '!'. Its first two tokens are U and &.
        if tokens[-2].text == "uescape":
            escape = parts[-1][-2]
            parts = parts[2:-2]
        else:
            escape = "\\"
            parts = parts[2:]
    if (quote := parts[0][-1]) == "$":  # $tag$…$tag$ has no escapes
        return quote, parts[0].split("$", 2)[-1].rsplit("$", 2)[0]
    value = "".join([part.partition(quote)[2][:-1].replace(2 * quote, quote) for part in parts])
    if parts[0][0] in "eE":
        return quote, _joined(_E_ESCAPE.sub(_unescaped, value.encode(errors="surrogatepass")))
    return quote, _without_unicode_escapes(value, escape) if escape else value


def _kind_of_token(lexeme: str) -> str:
    """Returns one character: the closing quote of a string or a name, the sign for one of _PREFIXES, or a space."""
    return lexeme[-1] if len(lexeme) > 1 and lexeme[-1] in "'\"$" else _PREFIXES.get(lexeme, " ")


def _unescaped(escape: re.Match[bytes]) -> bytes:
    """Returns the bytes for one backslash escape of an E'…' string."""
    octal, byte, short, long, other = escape.groups()
    if octal or byte:
        return bytes([(int(octal, 8) if octal else int(byte, 16)) & 0xFF])
    return _CONTROLS.get(other, other) if other else _character(short or long).encode(errors="surrogatepass")


def _without_unicode_escapes(value: str, escape: str) -> str:
    """Decodes the content of a U&'…' string whose escape character is `escape`."""
    marked = value.replace(escape, "\0")
    value = _UNICODE_ESCAPE.sub(lambda match: _character(match[1] or match[2]) if match.lastindex else escape, marked)
    return _joined(value.encode(errors="surrogatepass"))


def _character(digits: str | bytes) -> str:
    return chr(min(int(digits, 16), sys.maxunicode))


def _joined(data: bytes) -> str:
    """Decodes UTF-8 and joins pairs of surrogates. It returns "" for what PostgreSQL will refuse."""
    try:
        return data.decode(errors="surrogatepass").encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeError:
        return ""


def with_conflict_target(sql: str, target: str) -> str:
    """Returns the text with `target` in place of the parentheses after ON CONFLICT, wherever a parameter occurs in or
    after them.

    PostgreSQL cannot tell which index a target with parameters means until it has their values. With a made-up target,
    it can still plan the statement (nodes/postgres/planning/analysis.py).
    """
    tokens = tokenize(sql)
    lexemes = [token.text for token in tokens]
    for position in reversed(range(2, len(lexemes))):
        if lexemes[position - 2 : position + 1] == ["on", "conflict", "("] and any(
            map(_NUMBERED.fullmatch, lexemes[position:])
        ):
            depths = list(accumulate([(lexeme == "(") - (lexeme == ")") for lexeme in lexemes[position:]]))
            sql = sql[: tokens[position].start] + target + sql[tokens[position + depths.index(0)].end :]
    return sql


def explain_format(sql: str) -> ExplainFormat:
    """Returns the FORMAT of an EXPLAIN. Raises BadRequest."""
    words = [token.text for token in tokenize(sql)]
    options = [word.strip("'\"") for word in words[: explain_length(words)]]
    format_name = dict(pairwise(options)).get("format", ExplainFormat.TEXT)
    if format_name not in list(ExplainFormat):
        raise BadRequest(f'unrecognized value for EXPLAIN option "format": "{format_name:.80}"', sqlstate="22023")
    return ExplainFormat(format_name)


def asks_to_analyze(sql: str) -> bool:
    """Returns whether an EXPLAIN has the option ANALYZE. Raises BadRequest."""
    return classifier.asks_to_analyze([token.text for token in tokenize(sql)])


def _one_statement(tokens: list[Token]) -> list[Token]:
    """Returns the tokens without final semicolons. Raises BadRequest unless they are exactly one statement."""
    while tokens and tokens[-1].text == ";":
        tokens.pop()
    if not tokens:
        raise BadRequest("the statement is empty", sqlstate="42601")
    if statement_ends(tokens):
        if (command := command_name([token.text for token in tokens[:8]])).endswith(" RULE"):
            raise _not_supported(command)  # its body may have several statements
        raise NotSupported("several statements in one text: send them as a list")
    return tokens


def _syntax(sql: str, tokens: list[Token], style: ParameterStyle) -> Syntax:
    """Classifies the statement, by its keywords if they suffice, and otherwise by PostgreSQL's grammar."""
    words = [token.text for token in tokens]
    if (syntax := by_keywords(words)) is not None:
        return syntax
    # The parser gets blanks for what precedes the tokens, such as EXPLAIN.
    edits = [(Token("", 0, tokens[0].start), " " * tokens[0].start)]
    if not command_name(words):
        _number_parameters(sql, tokens, style, edits)
    numbered = StatementText(sql, TextKind.QUERY).edited(edits)
    try:
        return syntax_of(numbered.sql, words)
    except BadRequest as error:
        error.info.detail["position"] = numbered.position(error.info.detail["position"])
        raise


def _not_supported(command: str) -> NotSupported:
    return NotSupported(f"{command} as a statement; docs/reference/sql.md lists the supported ones")


def _kind(syntax: Syntax, tokens: list[Token], is_explained: bool) -> TextKind:
    """Returns the `kind` of a `StatementText`. Raises NotSupported for a command that the store does not run."""
    head = [token.text for token in tokens[:8]]
    if syntax.is_supported_ddl and not is_explained:
        return TextKind.DDL
    if head[:2] == ["set", "constraints"] and tokens[-1].text in ("deferred", "immediate") and not is_explained:
        return TextKind.CONSTRAINTS
    if head[0] == "lock" and not is_explained:
        return TextKind.LOCK_TABLE
    if syntax.is_malformed or (head[0] in ("do", "call") and not is_explained):
        return TextKind.QUERY
    # Other forms of these two commands work, so their names alone would mislead.
    if head[0] == "reindex" and not is_explained:
        raise NotSupported("REINDEX with options, or of more than one table: use REINDEX TABLE or REINDEX INDEX")
    if head[0] == "alter" and ("all", "in") in pairwise(head[:5]):
        raise NotSupported("ALL IN TABLESPACE: the store has no tablespaces")
    if command := command_name(head):
        raise _not_supported("EXPLAIN " * is_explained + command)
    return TextKind.QUERY


def _number_parameters(
    sql: str, tokens: list[Token], style: ParameterStyle, edits: list[tuple[Token, str]]
) -> list[str] | None:
    """Appends the `edits` that turn `?` or `:name` into `$1`, `$2` and so on.

    Returns the names in the order of their numbers, or None if the parameters have no names.
    """
    numbered = [token.text[1:] for token in tokens if _NUMBERED.fullmatch(token.text)]
    if wrong := [number for number in numbered if len(number) > 9 or int(number) > MAX_PARAMETERS]:
        sqlstate = "42601" if float(wrong[0]) >= 2**31 else "42P02"
        raise BadRequest(f"there is no parameter ${wrong[0]:.20}", sqlstate=sqlstate)
    if numbered or style == ParameterStyle.NUMBERED:
        return None
    numbers: dict[str, int] = {}
    for token in tokens:
        is_name = token.text[0] == ":" and token.text[1:].isidentifier()
        is_parameter = is_name if style == ParameterStyle.NAMED else token.text == "?"
        if is_parameter:
            # A name keeps its number when it occurs again, while each question mark gets a new one.
            key = sql[token.start + 1 : token.end] if is_name else str(token.start)
            edits.append((token, f" ${numbers.setdefault(key, len(numbers) + 1)} "))
    if not numbers and any(token.text == "%" and sql.startswith(("s", "("), token.end) for token in tokens):
        raise BadRequest("% does not mark a parameter here: write $1, ? or :name", sqlstate="42601")
    if len(numbers) > MAX_PARAMETERS:
        raise TooLarge(f"a statement has over {MAX_PARAMETERS} parameters")
    return list(numbers) if style == ParameterStyle.NAMED and numbers else None


def _strip_ddl_clauses(tokens: list[Token], edits: list[tuple[Token, str]]) -> tuple[str, ...] | None:
    """Appends the `edits` that remove SHARD BY and CONCURRENTLY, and returns the columns of SHARD BY or None.

    The store decides by itself whether writers can continue while an index is built (ddl/passes.py), so CONCURRENTLY
    makes no difference. Raises NotSupported for some forms of DDL.
    """
    lexemes = [token.text for token in tokens]
    if lexemes[:2] == ["comment", "on"] and lexemes[2] == "rule":
        raise NotSupported(f"COMMENT ON {lexemes[2].upper()}")
    if lexemes[:2] == ["create", "schema"] and {"create", "grant"} & set(lexemes[2:]):
        raise NotSupported("statements within CREATE SCHEMA: send them as a list")
    is_unnamed = lexemes[-3:-1] in (["schema", "authorization"], ["exists", "authorization"])
    if is_unnamed and lexemes[-1] in ("current_user", "current_role", "session_user"):
        raise NotSupported(f"CREATE SCHEMA AUTHORIZATION {lexemes[-1].upper()}: name the schema")
    if lexemes[:2] == ["alter", "schema"] and "rename" in lexemes and "public" in identifiers_in(" ".join(lexemes)):
        raise NotSupported("renaming a schema from or to public: move its objects with SET SCHEMA")
    if lexemes[:3] == ["reindex", "table", "concurrently"]:
        edits.append((tokens[2], ""))
    if lexemes[:3] == ["drop", "index", "concurrently"]:
        cascades = lexemes[-1] == "cascade" and lexemes[-2] not in ("concurrently", "exists", ".")
        if cascades or "," in lexemes:
            raise NotSupported("DROP INDEX CONCURRENTLY with CASCADE, or of several indexes")
    # CONCURRENTLY is the third token, or the fourth in CREATE UNIQUE INDEX.
    edits += [
        (tokens[position], "")
        for position in (2, 3)
        if lexemes[position - 1 : position + 1] == ["index", "concurrently"]
    ]
    for position in range(len(lexemes) if lexemes[:2] == ["create", "table"] else 0):
        if lexemes[position : position + 3] == [")", "shard", "by"]:
            if lexemes[position + 3 : position + 4] != ["("] or lexemes[-1] != ")":
                raise BadRequest("SHARD BY takes a list of columns in parentheses", sqlstate="42601")
            edits.append((Token("", tokens[position + 1].start, tokens[-1].end), ""))
            return _name_list(tokens[position + 4 : -1])
    return None


def _constraint_names(tokens: list[Token]) -> tuple[str, ...]:
    """Returns the names in SET CONSTRAINTS, each with its schema in front if it is written so.

    ALL has the empty name.
    """
    lexemes = [token.text for token in tokens]
    if "&" in lexemes:
        raise NotSupported("a name with Unicode escapes in SET CONSTRAINTS")
    paths = [
        [name(lexeme) for lexeme in path if lexeme != "."] for is_name, path in groupby(lexemes, ",".__ne__) if is_name
    ]
    return ("",) if lexemes == ["all"] else tuple([".".join(path[-2:]) for path in paths])


def _name_list(tokens: list[Token]) -> tuple[str, ...]:
    """Returns the names in a list that is separated by commas. Raises BadRequest."""
    lexemes = [token.text for token in tokens]
    are_names = all(_WORD.fullmatch(lexeme) or _QUOTED_NAME.fullmatch(lexeme) for lexeme in lexemes[::2])
    if len(lexemes) % 2 == 0 or set(lexemes[1::2]) - {","} or not are_names:
        raise BadRequest("syntax error in a list of names", sqlstate="42601")
    return tuple([name(lexeme) for lexeme in lexemes[::2]])
