"""Converts an old definition, by the edits of its calls and of its constants."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from nodes.conversion.calls import CallPinner
from nodes.conversion.constants import ConstantRewriter
from nodes.conversion.objects import ROUTINES, Objects
from nodes.grammar import tree_of
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import SchemaObject

KINDS_WITH_EXPRESSIONS = ("table", "index", "view", "domain", "trigger", "statistics", *ROUTINES)


class Converter:
    """Converts definitions among `objects`.

    `copies` has the functions that the converted objects need in addition. Each has the id of its original. The methods
    that convert raise Unconvertible.
    """

    def __init__(self, objects: Iterable[SchemaObject]) -> None:
        indexed = Objects(objects)
        self._calls = CallPinner(indexed, self.convert)
        self._constants = ConstantRewriter(indexed)
        self.copies = self._calls.copies

    def may_change(self, obj: SchemaObject) -> bool:
        """Returns False if the object certainly stays as it is. That is quick, and true of nearly all."""
        return self._calls.may_change(obj) or self._constants.may_change(obj)

    def convert(self, obj: SchemaObject) -> SchemaObject:
        """Returns the object with its new script, and with what that needs."""
        if not self.may_change(obj):
            return obj
        script = self._rewritten(obj, obj.script, has_stored_result=False)
        return replace(obj, script=script, needs=self._calls.needs_of(obj))

    def expression(self, obj: SchemaObject, sql: str, has_stored_result: bool) -> str:
        """Converts one expression of an object that is not converted yet."""
        return sql and self._rewritten(obj, f"SELECT {sql}", has_stored_result).removeprefix("SELECT ")

    def _rewritten(self, obj: SchemaObject, sql: str, has_stored_result: bool) -> str:
        tree = tree_of(sql)
        edits = [*self._calls.edits(obj, tree), *self._constants.edits(namespace_of(obj.name), tree, has_stored_result)]
        text = sql.encode()
        for position, pattern, replacement in sorted(edits, key=lambda edit: -edit[0]):
            if match := pattern.match(text, position):
                text = text[:position] + replacement.encode() + text[match.end() :]
        return text.decode()
