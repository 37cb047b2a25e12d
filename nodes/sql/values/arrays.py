"""Converts between nested lists and PostgreSQL's text form of arrays."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

_TOKEN = re.compile(r'[{}]|"(?:[^"\\]|\\.)*+"|[^{},"]++', re.S)
_ESCAPED = re.compile(r"\\(.)", re.S)
_ELEMENT = r'(?:"(?:[^"\\]|\\.)*+"|NULL(?=[,}])|(?!(?i:null)[,}])[^\s{},"\\]++)'
_PLAIN_ARRAY = re.compile(rf"\{{(?:{_ELEMENT}(?>,{_ELEMENT})*+)?\}}", re.S)


def elements(text: str) -> list[str | None]:
    """Returns the texts of an array that `is_plain`. It is several times as fast as `parse`."""
    if '"' not in text:
        tokens = text[1:-1].split(",") if text != "{}" else []
        return [None if token == "NULL" else token for token in tokens]
    tokens = _TOKEN.findall(text, 1, len(text) - 1)
    items = [None if token == "NULL" else token[1:-1] if token[0] == '"' else token for token in tokens]
    return [item and _ESCAPED.sub(r"\1", item) for item in items] if "\\" in text else items


def is_plain(text: str) -> bool:
    """Returns whether this is an array with one dimension, in the form that `parse` reads."""
    return _PLAIN_ARRAY.fullmatch(text) is not None


def parse(text: str, element: Callable[[str], Any]) -> list[Any]:
    """Parses an array as PostgreSQL prints it. `element` converts each text but NULL. Lower bounds other than 1 are
    lost.
    """
    open_lists: list[list[Any]] = [[]]
    for token in _TOKEN.findall(text, text.index("{")):
        if token == "{":
            open_lists.append([])
        elif token == "}":
            open_lists[-2].append(open_lists[-1])
            open_lists.pop()
        elif token[0] == '"':
            open_lists[-1].append(element(_ESCAPED.sub(r"\1", token[1:-1])))
        else:
            open_lists[-1].append(None if token == "NULL" else element(token))
    outermost: list[Any] = open_lists[0][0]
    return outermost


def to_text(values: Any, element: Callable[[Any], str]) -> str:
    """Writes nested lists as PostgreSQL reads an array. `element` returns the text of each value but None."""
    if isinstance(values, list):
        return "{" + ",".join([to_text(value, element) for value in values]) + "}"
    return "NULL" if values is None else '"' + element(values).replace("\\", "\\\\").replace('"', '\\"') + '"'
