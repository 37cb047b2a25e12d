"""Reads the tokens of the commands that a session runs itself, such as SET, FETCH and COPY."""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodes.pgwire.commands import PARAMETER, STRING, SqlCommand, string_value
from txstore.errors import BadRequest, NotSupported, TooLarge
from txstore.protocol.database_commands import SETTING_ALIASES, setting_text
from txstore.protocol.lexer import is_number, name

MAX_VALUE_CHARACTERS = 16 << 20  # of the values that one command takes from its parameters
MAX_ESCAPES = 32_000  # in the strings of one command
# This matches the start of a token that begins a constant or a parameter.
CONSTANT = re.compile(r"[-+$'.0-9]|[eE]'|(true|false|null)$")
_OFFSET = re.compile(r" *(?P<sign>[+-]?)(?P<hours>[0-9]{1,2})(?::(?P<minutes>[0-5][0-9])(?::00)?)? *")


class TokenStream:
    """Reads the tokens of a command from left to right, for a hand-written parser. `at` is the index of the next one.

    Words without quotes are in lower case. `params` are the values of the command's parameters. The methods raise
    BadRequest for a syntax error.
    """

    def __init__(self, command: SqlCommand, params: Sequence[str | None] = ()) -> None:
        self.command = command
        self.at = 0
        self._params = params
        # These two count towards MAX_VALUE_CHARACTERS and MAX_ESCAPES.
        self._characters = 0
        self._escapes = 0

    def peek(self) -> str:
        """Returns the next word, or "" at the end."""
        return self.command.tokens[self.at].text if self.at < len(self.command.tokens) else ""

    def next(self) -> str:
        """Skips and returns the next word, which must exist."""
        if not (word := self.peek()):
            raise self.syntax_error()
        self.at += 1
        return word

    def take(self, *phrases: str) -> str:
        """Skips and returns the first of these phrases that comes next. Returns "" if none does.

        A phrase has spaces between its tokens, as in "read only".
        """
        word = self.peek()
        for phrase in phrases:
            if not phrase.startswith(word):
                continue
            keywords = phrase.split()
            if [token.text for token in self.command.tokens[self.at : self.at + len(keywords)]] == keywords:
                self.at += len(keywords)
                return phrase
        return ""

    def expect(self, *phrases: str) -> str:
        """Works like `take`, but one of the phrases must come next."""
        if not (phrase := self.take(*phrases)):
            raise self.syntax_error()
        return phrase

    def end(self) -> None:
        """Checks that no token is left."""
        if self.peek():
            raise self.syntax_error()

    def name(self) -> str:
        """Reads an identifier, and returns it without its quotes."""
        word = self.peek()
        if not (word[:1].isidentifier() and "'" not in word) and not (len(word) > 2 and word[0] == '"' == word[-1]):
            raise self.syntax_error()
        return name(self.next())

    def table(self) -> str:
        """Reads `[ONLY] name [*]` or `ONLY (name)`, and returns the table's name as it is written, with any schema."""
        is_enclosed = self.take("only (", "only") == "only ("
        start = self.at
        while self.name() and self.take("."):
            pass
        table = self.text_since(start)
        self.take(")" if is_enclosed else "*")
        return table

    def final_name(self) -> str:
        """Reads an identifier that must be the last token."""
        name = self.name()
        self.end()
        return name

    def value(self) -> str | None:
        """Returns the text of a string, a number, a name or a parameter, or None for NULL."""
        word = self.peek()
        if PARAMETER.fullmatch(word) and 0 < int(word[1:]) <= len(self._params):
            value = self._params[int(self.next()[1:]) - 1]
            self._characters += len(value or "")
            if self._characters > MAX_VALUE_CHARACTERS:
                raise TooLarge(f"the values of a command have at most {MAX_VALUE_CHARACTERS} characters")
            return value
        if STRING.fullmatch(word):
            _, start, end = self.command.tokens[self.at]  # its text is in lower case if it has dollar quotes
            self.at += 1
            self._escapes += word.count("\\") + word.count("''")
            if self._escapes > MAX_ESCAPES:
                raise TooLarge(f"the strings of a command have at most {MAX_ESCAPES} escapes")
            return string_value(self.command.sql[start:end])
        if word in ("-", "+") or is_number(word):
            sign = self.take("-", "+").strip("+")
            number = self.next()
            if number.isdigit():
                number = number.lstrip("0") or "0"
            return sign + number
        return None if self.take("null") else self.name()

    def setting_name(self) -> str:
        """Reads the name of a setting, or a phrase such as TIME ZONE that stands for one. Returns it in lower case."""
        if phrase := self.take(*SETTING_ALIASES):
            return SETTING_ALIASES[phrase]
        name = self.name()
        while self.take("."):
            name += f".{self.name()}"
        return name.lower()

    def setting_value(self, name: str) -> str | None:
        """Reads what follows the setting's `name` in SET, and returns it as one text, or None for the default."""
        values = list[str]()
        self.take("to", "=")
        if name == "timezone" and self.take("interval"):
            return self._zone_interval()
        if not (self.take("default") or (name == "timezone" and self.take("local"))):
            while not values or self.take(","):
                values.append(self.value() or "")
        return setting_text(name, values) if values else None

    def _zone_interval(self) -> str:
        """Reads the rest of the standard's INTERVAL '+02:00' HOUR TO MINUTE, and returns that offset in hours."""
        offset = _OFFSET.fullmatch(self.value() or "")
        fields = self.take("hour to minute", "hour")
        if offset is None or (offset["minutes"] is None and fields != "hour"):
            raise NotSupported("this form of an interval as a time zone: write INTERVAL '+02:00' HOUR TO MINUTE")
        minutes = 0 if fields == "hour" else int(offset["minutes"])
        return f"{offset['sign']}{int(offset['hours']) + minutes / 60:.2f}"

    def skip_parentheses(self) -> None:
        """Skips to the end of the parentheses whose beginning was just read."""
        depth = 1
        while depth:
            word = self.next()
            depth += (word == "(") - (word == ")")

    def text_since(self, at: int) -> str:
        """Returns the command's text from the token with the index `at` to the last one that was read."""
        if at >= self.at:
            raise self.syntax_error()
        return self.command.sql[self.command.tokens[at].start : self.command.tokens[self.at - 1].end]

    def syntax_error(self) -> BadRequest:
        """Returns PostgreSQL's error for the next token, with its position in the client's text."""
        command = self.command
        word = self.peek()
        position = command.start + (command.tokens[self.at].start if word else len(command.sql)) + 1
        where = f'at or near "{word:.80}"' if word else "at end of input"
        return BadRequest(f"syntax error {where}", sqlstate="42601", detail={"position": position})
