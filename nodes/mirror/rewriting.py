"""Rewrites the parts of a statement for which PostgreSQL would use its own clock or its own session.

setup.sql can replace functions, but neither keywords such as CURRENT_DATE nor literals such as 'now'.
"""

from __future__ import annotations

import re
from datetime import date, timedelta

from nodes.errors import BadRequest
from nodes.mirror.connection import Connection, string
from nodes.sql import text, tree
from nodes.sql.tree import Node
from nodes.sql.values import moments
from nodes.tokens import Token, tokens_of

_TIME_WORDS = re.compile(r"\b(now|today|tomorrow|yesterday)\b(\(\))?", re.I | re.ASCII)
_ESCAPED = re.compile(r"[\\\r\n]|^[uU]&")  # such a string constant may hide a word

_DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}
_TIME_TYPES = frozenset(  # the ids of dates and times, and of their arrays, ranges and multiranges
    map(str, (1082, 1083, 1114, 1184, 1266, 1182, 1183, 1115, 1185, 1270, *range(3908, 3914), 4533, 4534, 4535))
)
_KEYWORDS = re.compile(
    r"\b(current_(timestamp|date|time|user|role|catalog|schema)|localtime(stamp)?|(session_)?user)\b", re.I | re.ASCII
)
_FIRST = "SELECT;"  # PostgreSQL parses a text with two statements, and then refuses to analyse it


def with_calls(connection: Connection, given: text.Text) -> text.Text:
    """Turns the keywords into calls. A call allows more than a keyword does, so PostgreSQL parses the text before that.
    It also finds the keywords that are no expressions, as in `SELECT 1 user`."""
    edits = _calls(given.sql)
    if edits and _syntax_error_at(connection, given.sql):
        return given  # running it reports the error
    while edits:
        called = text.Text(given.sql, given.kind).edited(edits)
        if not (position := _syntax_error_at(connection, called.sql)):
            break
        del edits[max(0, sum(start < position for start, _ in called.shifts[0]) - 1)]
    return given.edited(edits)


def script_with_calls(script: str) -> str:
    """Version 0.3.0 has left some keywords in definitions. PostgreSQL has printed these, so all are expressions."""
    return text.Text(script, text.DDL).edited(_calls(script)).sql


def script_with_keywords(script: str) -> str:
    """Undoes the calls that only the mirror has, so that PostgreSQL can restore a dump."""
    tokens, edits = tokens_of(script) if '"(' in script else [], []
    for name, opening, following in zip(tokens, tokens[1:], tokens[2:], strict=False):
        word = name.word.strip('"')
        is_call = opening.word == "(" and (following.word == ")" or following.word.isdigit())
        if is_call and name.end == opening.start and _KEYWORDS.fullmatch(word):
            edits.append((Token("", name.start, following.end if following.word == ")" else name.end), word))
    return text.Text(script, text.DDL).edited(edits).sql


def mentions_keywords(sql: str) -> bool:
    return _KEYWORDS.search(sql) is not None


def _calls(sql: str) -> list[tuple[Token, str]]:
    tokens = tokens_of(sql) if mentions_keywords(sql) else []
    words = [*(token.word for token in tokens), ""]
    return [
        (token, f'"{token.word}"' + ("" if words[at + 1] == "(" else "()"))
        for at, token in enumerate(tokens)
        if _KEYWORDS.fullmatch(token.word) and words[at - 1] not in ("as", ".")
    ]


def _syntax_error_at(connection: Connection, sql: str) -> int:
    """Returns the position of the first error, or 0. Outside a transaction, the savepoint fails without harm."""
    connection.send("SAVEPOINT parsing")
    position = 0
    try:
        connection.describe(_FIRST + sql)
    except BadRequest as error:
        position = error.info.detail.get("position", len(_FIRST)) - len(_FIRST)
    connection.send("ROLLBACK TO parsing; RELEASE parsing")
    return position


def time_literals(connection: Connection, sql: str, query: Node, now_us: int, zone: str) -> list[tuple[Token, str]]:
    """Returns the edits that write out 'now', 'today' and the like, wherever the typed tree reads them as times."""
    nodes = [node for node in tree.walk(query) if node.get("consttype", node.get("resulttype")) in _TIME_TYPES]
    offsets = {int(each["location"]) for node in nodes if (each := node.get("arg", node))[""] == "CONST"}
    if not offsets:
        return []
    suspects = [each for each in _strings(sql) if _TIME_WORDS.search(each.word) or _ESCAPED.search(each.word)]
    literals = [each for each in suspects if len(sql[: each.start].encode()) in offsets]
    texts = {word: connection.rows(f"SELECT {word}")[0][0] for word in {each.word for each in literals}}
    return [
        (each, string(_TIME_WORDS.sub(lambda word: _time(word[1].lower(), now_us, zone), texts[each.word])))
        for each in literals
        if _TIME_WORDS.search(texts[each.word])
    ]


def _time(word: str, now_us: int, zone: str) -> str:
    """A date has no hyphens, because after a time of day they would mean a zone."""
    now = str(moments.local_text(now_us, zone) if zone else moments.moment_to_text(now_us))
    return now if word == "now" else f"{date.fromisoformat(now[:10]) + timedelta(_DAYS[word]):%Y%m%d}"


def _strings(sql: str) -> list[Token]:
    """Returns each string constant as one token, together with its U&, its further lines and its UESCAPE."""
    tokens, letters = tokens_of(sql), {"u": "u", "&": "&", "uescape": "e"}
    kinds = "".join(["'" if each.word[-1] in "'$" else letters.get(each.word, " ") for each in tokens])
    spans = [(tokens[each.start()].start, tokens[each.end() - 1].end) for each in re.finditer("(u&)?'+(e')?", kinds)]
    return [Token(sql[start:end], start, end) for start, end in spans]
