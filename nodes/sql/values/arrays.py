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
    """Parses an array as PostgreSQL prints it. Lower bounds other than 1 are lost."""
    lists: list[list[Any]] = [[]]
    for token in _TOKEN.findall(text, text.index("{")):
        if token == "{":
            lists.append([])
        elif token == "}":
            lists[-2].append(lists[-1])
            lists.pop()
        elif token[0] == '"':
            lists[-1].append(element(_ESCAPED.sub(r"\1", token[1:-1])))
        else:
            lists[-1].append(None if token == "NULL" else element(token))
    found: list[Any] = lists[0][0]
    return found


def to_text(values: Any, element: Callable[[Any], str]) -> str:
    if isinstance(values, list):
        return "{" + ",".join([to_text(value, element) for value in values]) + "}"
    return "NULL" if values is None else '"' + element(values).replace("\\", "\\\\").replace('"', '\\"') + '"'
