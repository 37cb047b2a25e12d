"""Converts between nested lists and PostgreSQL's text form of arrays."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

_TOKEN = re.compile(r'[{}]|"(?:[^"\\]|\\.)*+"|[^{},"]++', re.S)
_ESCAPED = re.compile(r"\\(.)", re.S)
_ELEMENT = r'(?:"(?:[^"\\]|\\.)*+"|NULL(?=[,}])|(?!(?i:null)[,}])[^\s{},"\\]++)'
_PLAIN_ARRAY = re.compile(rf"\{{(?:{_ELEMENT}(?>,{_ELEMENT})*+)?\}}", re.S)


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
