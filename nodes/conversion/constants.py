"""Turns a constant array or record of a domain, in an index or a generated column, into ARRAY[…] or ROW(…).

Reading the constant would run the domain's CHECK before the node has taken the role of the table's owner.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from psycopg.adapt import Transformer
from psycopg.postgres import types
from psycopg.pq import Format
from psycopg.sql import Identifier, Literal

from nodes.conversion.objects import Edit, Objects, Unconvertible, name_in, nodes_in, words_of
from nodes.grammar import Node, tree_of
from nodes.graphs import closure
from txstore.protocol.requests import SchemaObject

_NESTED_VALUE = re.compile(r"\s*[{(\[]")  # how the text of an array or a record begins
_NESTED_CONSTANT = re.compile(r"'[{(\[]")
_STRING = re.compile(rb"E?(?:'[^']*')+")


class _Type(NamedTuple):
    """A type without its length or precision, which a stored constant fits already."""

    namespace: str
    names: tuple[str, ...]  # its schema, if the text has one, and its name
    is_array: bool

    @property
    def element(self) -> _Type:
        return self._replace(is_array=False)

    @property
    def sql(self) -> str:
        return Identifier(*self.names).as_string() + ("[]" if self.is_array else "")


class ConstantRewriter:
    """Finds the constants that have a domain in them. Its methods raise Unconvertible."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        # Without these caches, the time could double with each level of types that need others.
        self._has_domain = cache(self._find_domain)
        self._parts = cache(self._read_parts)

    def may_change(self, obj: SchemaObject) -> bool:
        has_stored_result = obj.kind == "index" or " GENERATED ALWAYS AS (" in obj.script
        return has_stored_result and _NESTED_CONSTANT.search(obj.script) is not None

    def edits(self, namespace: str, tree: Node, has_stored_result: bool) -> Iterator[Edit]:
        """Yields the edits for a script, or for a single expression that `has_stored_result`."""
        trees = [tree] if has_stored_result else [*nodes_in(tree, "IndexStmt"), *_stored_constraints(tree)]
        for cast in nodes_in(trees, "TypeCast"):
            constant = cast["arg"].get("A_Const", {})
            if "sval" in constant:
                text = constant["sval"].get("sval", "")
                if (sql := self._constructor(text, _type_in(namespace, cast["typeName"]))) != _literal(text):
                    yield constant["location"], _STRING, f"({sql})"

    def _constructor(self, text: str | None, type: _Type) -> str:
        """Returns an expression for the value with this text, of which PostgreSQL reads no part as a domain.

        An array of records or of arrays gets the lower bound 1, whatever its text says.
        """
        type = self._base_type(type)
        if text is None or not self._has_domain(type.element):
            return _literal(text)
        if not type.is_array:
            fields = _load("record", text) or [None]  # the text of a single NULL is ()
            parts = self._parts(type)
            if len(parts) == len(fields):
                values = list(map(self._constructor, fields, parts, strict=True))
            elif any(_NESTED_VALUE.match(field or "") for field in fields):
                raise Unconvertible(f"its constant of the type {type.sql} may have a domain: write ROW(…)")
            else:
                values = list(map(_literal, fields))
            return f"ROW({', '.join(values)})::{type.sql}"
        base = self._base_type(type.element)
        if not base.is_array and not self._has_domain(base):
            return f"({_literal(text)}::{base.sql}[])::{type.sql}"

        def array(item: Any) -> str:
            if isinstance(item, list):
                return f"ARRAY[{', '.join(map(array, item))}]"
            return f"({self._constructor(item, type.element)})::{type.element.sql}"

        return f"{array(_load('text[]', text))}::{type.sql}"

    def _definition(self, type: _Type) -> SchemaObject | None:
        """Returns the user's type of this name."""
        return self._objects.user_type(name_in(type.namespace, type.names))

    def _read_parts(self, type: _Type) -> list[_Type]:
        """Returns the base type of a domain, or the types of a record's fields. The script of a view has none."""
        definition = self._definition(type)
        tree = tree_of(definition.script) if definition else {}
        parts = [*nodes_in(tree, "CreateDomainStmt"), *nodes_in(tree, "ColumnDef")]
        return [_type_in(type.namespace, part["typeName"]) for part in parts if "typeName" in part]

    def _base_type(self, type: _Type) -> _Type:
        while not type.is_array and (definition := self._definition(type)) and definition.kind == "domain":
            (type,) = self._parts(type)
        return type

    def _find_domain(self, type: _Type) -> bool:
        """Returns whether a type that is no array is a domain, or may have one in it."""
        if (definition := self._definition(type)) is None:
            return False
        parts = self._parts(type)
        if definition.kind != "type" and not parts:  # a view
            return any(needed.kind == "domain" for needed in closure([definition], self._objects.needed_by))
        return definition.kind == "domain" or any(self._has_domain(part.element) for part in parts)


def _stored_constraints(tree: Node) -> list[Node]:
    """Returns the generated columns and the exclusion constraints, which are indexes."""
    return [
        node for node in nodes_in(tree, "Constraint") if node["contype"] in ("CONSTR_GENERATED", "CONSTR_EXCLUSION")
    ]


def _type_in(namespace: str, type_name: Node) -> _Type:
    return _Type(namespace, words_of(type_name["names"]), "arrayBounds" in type_name)


def _literal(text: str | None) -> str:
    return Literal(text).as_string().lstrip()


def _load(type: str, text: str) -> Any:
    """Splits the text of a record or an array into the texts of its parts."""
    oid = types["record"].oid if type == "record" else types["text"].array_oid
    return Transformer().get_loader(oid, Format.TEXT).load(text.encode())
