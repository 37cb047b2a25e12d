"""Escapes the names and definitions of users, with which they could forge what an operator reads and pastes."""

import re

# This matches the control characters other than tabs and the ends of lines.
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n)")


def one_line(text: str) -> str:
    """Returns the text with escapes for all characters that are not printable, so that it stays on one line."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)


def visible_sql(sql: str) -> str:
    """Returns SQL with escapes for control characters. A backspace could hide a quote from those who copy it."""
    return _CONTROL.sub(lambda match: one_line(match[0]), sql)
