"""Finds the objects of an old catalog by the names in their scripts, and defines what both kinds of edits share."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

from nodes.grammar import Node
from txstore.protocol import lexer
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import SchemaObject

ROUTINES = ("function", "procedure", "aggregate")
TYPES = ("type", "domain", "table", "view")  # a call of a type's name is a cast

Name = tuple[str, str, str]  # the namespace of a database, a schema, and a name in that
Edit = tuple[int, re.Pattern[bytes], str]  # the text that matches at this position is replaced


class Unconvertible(Exception):
    """A definition cannot be made safe. The message says why."""


class Objects:
    """Holds the objects of all databases. `named` has the routines and the types by their names in SQL."""

    def __init__(self, objects: Iterable[SchemaObject]) -> None:
        self.by_name = {obj.name: obj for obj in objects}
        named = defaultdict[Name, list[SchemaObject]](list)
        for obj in self.by_name.values():
            if obj.kind in (*ROUTINES, *TYPES) and obj.sql_name:
                named[name_of(obj)].append(obj)
        self.named = dict(named)

    def needed_by(self, obj: SchemaObject) -> list[SchemaObject]:
        return [self.by_name[name] for name in obj.needs if name in self.by_name]

    def user_type(self, name: Name) -> SchemaObject | None:
        return next((obj for obj in self.named.get(name, []) if obj.kind in TYPES), None)


def nodes_in(tree: Node | list[Node], kind: str) -> Iterator[Node]:
    """Yields the nodes of this kind at any depth, in the order of the tree."""
    pending: list[Any] = [tree]
    while pending:
        item = pending.pop()
        if isinstance(item, dict):
            if kind in item:
                yield item[kind]
            pending += reversed(item.values())
        elif isinstance(item, list):
            pending += reversed(item)


def words_of(names: list[Node]) -> tuple[str, ...]:
    return tuple(name["String"]["sval"] for name in names)


def name_in(namespace: str, words: tuple[str, ...]) -> Name:
    return namespace, words[-2] if len(words) > 1 else "public", words[-1]


def name_of(obj: SchemaObject) -> Name:
    words = [token.text for token in lexer.tokenize(obj.sql_name)]
    schema, name = (words[0], words[2]) if words[1:2] == ["."] else ("public", words[0])
    return namespace_of(obj.name), lexer.name(schema), lexer.name(name)
