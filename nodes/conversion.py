"""Rewrites the definitions that 0.4.0 has accepted, and that could run the code of another role. A node does that once,
after the upgrade (nodes/gateway/execution/ddl/conversion.py), and a restore does it for an old backup.

- A constant array or record of a domain, in an index or a generated column, becomes ARRAY[…] or ROW(…). Reading the
  constant would run the domain's CHECK before the node has taken the role of the table's owner.
- A call that an overload could take over gets a name that only its own function has. A call has the exact types of its
  arguments, so only that of a polymorphic function is at risk. A built-in function gets its schema. A user's function
  gets a copy under a new name, if the overload belongs to another role.
- A definition that cannot be made safe in these ways is `Unconvertible`, and nobody loads it.

What an object `needs` tells which functions it has called when it was created. The texts are those that PostgreSQL has
printed, and all positions in them count bytes.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import count
from typing import Any, NamedTuple

from msgspec.structs import replace
from psycopg.adapt import Transformer
from psycopg.postgres import types
from psycopg.pq import Format
from psycopg.sql import Identifier, Literal

from nodes.grammar import Node, tree_of
from txstore.protocol import lexer
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN

_ROUTINES = ("function", "procedure", "aggregate")
KINDS_WITH_EXPRESSIONS = ("table", "index", "view", "domain", "trigger", "statistics", *_ROUTINES)

_TYPES = ("type", "domain", "table", "view")  # a call of a type's name is a cast
# These are the polymorphic functions that a definition of 0.4.0 can call.
_POLYMORPHIC_BUILT_INS = re.findall(r"\w+", """
    any_value anytextcat array_agg array_append array_cat array_dims array_eq array_fill array_ge array_gt array_le
    array_length array_lower array_lt array_ndims array_ne array_position array_positions array_prepend array_remove
    array_replace array_reverse array_sample array_shuffle array_sort array_to_json array_to_string array_upper
    arraycontained arraycontains arrayoverlap cardinality concat concat_ws count cume_dist dense_rank
    elem_contained_by_multirange elem_contained_by_range enum_eq enum_first enum_ge enum_gt enum_last enum_le
    enum_lt enum_ne enum_range first_value format generate_subscripts int8dec_any int8inc_any isempty json_agg
    json_agg_strict json_build_array json_build_object json_object_agg json_object_agg_strict json_object_agg_unique
    json_object_agg_unique_strict json_populate_record json_populate_recordset jsonb_agg jsonb_agg_strict
    jsonb_build_array jsonb_build_object jsonb_object_agg jsonb_object_agg_strict jsonb_object_agg_unique
    jsonb_object_agg_unique_strict jsonb_populate_record jsonb_populate_record_valid jsonb_populate_recordset lag
    last_value lead lower lower_inc lower_inf max min mode multirange multirange_adjacent_multirange
    multirange_adjacent_range multirange_after_multirange multirange_after_range multirange_before_multirange
    multirange_before_range multirange_contained_by_multirange multirange_contained_by_range
    multirange_contains_elem multirange_contains_multirange multirange_contains_range multirange_eq multirange_ge
    multirange_gt multirange_intersect multirange_intersect_agg_transfn multirange_le multirange_lt multirange_minus
    multirange_ne multirange_overlaps_multirange multirange_overlaps_range multirange_overleft_multirange
    multirange_overleft_range multirange_overright_multirange multirange_overright_range multirange_union nth_value
    num_nonnulls num_nulls percent_rank percentile_disc pg_collation_for pg_column_compression pg_column_size
    pg_column_toast_chunk_id pg_typeof quote_literal quote_nullable range_adjacent range_adjacent_multirange
    range_after range_after_multirange range_agg range_before range_before_multirange range_contained_by
    range_contained_by_multirange range_contains range_contains_elem range_contains_multirange range_eq range_ge
    range_gt range_intersect range_intersect_agg range_intersect_agg_transfn range_le range_lt range_merge
    range_minus range_ne range_overlaps range_overlaps_multirange range_overleft range_overleft_multirange
    range_overright range_overright_multirange range_union rank record_eq record_ge record_gt record_image_eq
    record_image_ge record_image_gt record_image_le record_image_lt record_image_ne record_le record_lt record_ne
    row_to_json textanycat to_json to_jsonb trim_array unnest upper upper_inc upper_inf width_bucket
""")  # fmt: skip
# A call of these names may mean a function of the extension, and may be polymorphic.
_MEMBERS = {"citext (extension)": ("min", "max"), "hstore (extension)": ("hstore", "populate_record")}
_NAMES_AT_RISK = frozenset(_POLYMORPHIC_BUILT_INS).union(*_MEMBERS.values())
_POLYMORPHIC = re.compile(r"[(, ](record|any(element|array|nonarray|enum|range|multirange|compatible\w*))(\[\])?[,)]")
_NESTED_VALUE = re.compile(r"\s*[{(\[]")  # how the text of an array or a record begins
_NESTED_CONSTANT = re.compile(r"'[{(\[]")
_NAME = rb'(?:(?:"[^"]*")+|[^\s.,()"]+)'
_QUALIFIED_NAME = re.compile(rb"%s(?:\.%s)?" % (_NAME, _NAME))
_STRING = re.compile(rb"E?(?:'[^']*')+")
_MAX_STEM_BYTES = 48  # leaves room for the suffix of a copy within the 63 bytes of a name

_Name = tuple[str, str, str]  # the namespace of a database, a schema, and a name in that
_Edit = tuple[int, re.Pattern[bytes], str]  # the text that matches at this position is replaced


class Unconvertible(Exception):
    """A definition cannot be made safe. The message says why."""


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


class Converter:
    """Converts definitions among `objects`.

    `copies` has the functions that the converted objects need in addition. Each has the id of its original. The methods
    that convert raise Unconvertible.
    """

    def __init__(self, objects: Iterable[SchemaObject]) -> None:
        self.copies: dict[str, SchemaObject] = {}
        # Without these caches, the time could double with each level of functions or types that need others.
        self._copy = cache(self._make_copy)
        self._has_domain = cache(self._find_domain)
        self._parts = cache(self._read_parts)
        self._objects = {obj.name: obj for obj in objects}
        self._named: dict[_Name, list[SchemaObject]] = defaultdict(list)
        for obj in self._objects.values():
            if obj.kind in (*_ROUTINES, *_TYPES) and obj.sql_name:
                self._named[_name_of(obj)].append(obj)
        self._overloaded: dict[str, set[str]] = defaultdict(set)  # the names that calls may lose, by namespace
        for (namespace, _, name), namesakes in self._named.items():
            if name in _NAMES_AT_RISK or len(namesakes) > 1:
                self._overloaded[namespace].add(name.replace('"', '""'))

    def may_change(self, obj: SchemaObject) -> bool:
        """Returns False if the object certainly stays as it is. That is quick, and true of nearly all."""
        if any(name in obj.script for name in self._overloaded[namespace_of(obj.name)]):
            return True
        has_stored_result = obj.kind == "index" or " GENERATED ALWAYS AS (" in obj.script
        return has_stored_result and _NESTED_CONSTANT.search(obj.script) is not None

    def convert(self, obj: SchemaObject) -> SchemaObject:
        """Returns the object with its new script, and with what that needs."""
        if not self.may_change(obj):
            return obj
        script = self._rewritten(obj, obj.script, has_stored_result=False)
        renamed = {
            routine.name: self._copy(routine.name).name
            for routine in self._needs(obj, _ROUTINES)
            if self._pinned(obj, _name_of(routine)) is not None
        }
        return replace(obj, script=script, needs=[renamed.get(name, name) for name in obj.needs])

    def expression(self, obj: SchemaObject, sql: str, has_stored_result: bool) -> str:
        """Converts one expression of an object that is not converted yet."""
        return sql and self._rewritten(obj, f"SELECT {sql}", has_stored_result).removeprefix("SELECT ")

    def _rewritten(self, obj: SchemaObject, sql: str, has_stored_result: bool) -> str:
        tree = tree_of(sql)
        stored = [tree] if has_stored_result else [*nodes_in(tree, "IndexStmt"), *_stored_constraints(tree)]
        edits = [*self._call_edits(obj, tree), *self._constant_edits(namespace_of(obj.name), stored)]
        text = sql.encode()
        for position, pattern, replacement in sorted(edits, key=lambda edit: -edit[0]):
            if match := pattern.match(text, position):
                text = text[:position] + replacement.encode() + text[match.end() :]
        return text.decode()

    def _needs(self, obj: SchemaObject, kinds: tuple[str, ...]) -> list[SchemaObject]:
        return [needed for name in obj.needs if (needed := self._objects.get(name)) and needed.kind in kinds]

    # -- calls

    def _call_edits(self, obj: SchemaObject, tree: Node) -> Iterator[_Edit]:
        calls = [(call["funcname"], call["location"]) for call in nodes_in(tree, "FuncCall")]
        # An aggregate names its functions in options such as SFUNC, which the grammar takes for types.
        options = [option for option in nodes_in(tree, "DefElem") if option["defname"].endswith("func")]
        calls += [(type["names"], type["location"]) for type in nodes_in(options, "TypeName")]
        for parts, position in calls:
            name = _name_in(namespace_of(obj.name), _words(parts))
            if (pinned := self._pinned(obj, name)) is not None:
                yield position, _QUALIFIED_NAME, pinned.as_string()

    def _pinned(self, obj: SchemaObject, name: _Name) -> Identifier | None:
        """Returns the name by which a call keeps its function, or None if its present name will do."""
        if not (namesakes := self._named.get(name)):
            return None
        called = [namesake for namesake in namesakes if namesake.kind in _ROUTINES and namesake.name in obj.needs]
        owners = {function.privileges.owner for function in called}
        may_be_built_in = name[1] == "public" and name[2] in _POLYMORPHIC_BUILT_INS
        may_be_member = any(
            name[2] in _MEMBERS.get(needed.local_name, ()) for needed in self._needs(obj, ("extension",))
        )
        is_contested = self._is_contested(obj, name)
        if may_be_member or (may_be_built_in and called) or (is_contested and len(owners) > 1):
            # Only the types of its arguments tell what this call means, so no name can pin it.
            trusted = {ADMIN, self._owner(obj), *owners}
            for rival in namesakes:
                if rival.name not in obj.needs and rival.privileges.owner not in trusted:
                    raise Unconvertible(
                        f"the {rival.kind} {rival.sql_name} could take over its call: rename or drop that"
                    )
            return None
        if is_contested:
            return Identifier(*_name_of(self._copy(called[0].name))[1:])
        return Identifier("pg_catalog", name[2]) if may_be_built_in else None

    def _owner(self, obj: SchemaObject) -> int:
        owned = self._objects.get(obj.needs[0], obj) if obj.kind in ("index", "trigger") and obj.needs else obj
        return owned.privileges.owner

    def _is_contested(self, obj: SchemaObject, name: _Name) -> bool:
        """Returns whether the object calls a polymorphic function of this name, which another role has overloaded."""
        called = [namesake for namesake in self._named[name] if namesake.name in obj.needs]
        trusted = {ADMIN, *[function.privileges.owner for function in called]}
        return not self._owners(name) <= trusted and any(_POLYMORPHIC.search(function.sql_name) for function in called)

    def _owners(self, name: _Name) -> set[int]:
        return {namesake.privileges.owner for namesake in self._named.get(name, [])}

    def _make_copy(self, full_name: str) -> SchemaObject:
        """Returns a function under a name that no other role uses in its schema."""
        function = self._objects[full_name]
        namespace, schema, old_name = _name_of(function)
        stem = old_name.encode()[:_MAX_STEM_BYTES].decode(errors="ignore")
        owners = {function.privileges.owner}
        names = (f"{stem}_original_{number}" for number in count(1))
        name = next(name for name in names if self._owners((namespace, schema, name)) <= owners)
        copy = _renamed(self.convert(function), schema, old_name, name)
        if copy.name not in self._objects:  # an earlier batch may have made it
            self.copies[copy.name] = copy
        return copy

    # -- constants

    def _constant_edits(self, namespace: str, trees: list[Node]) -> Iterator[_Edit]:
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
        namesakes = self._named.get(_name_in(type.namespace, type.names), [])
        return next((obj for obj in namesakes if obj.kind in _TYPES), None)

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
            return self._needs_domain(definition.name)
        return definition.kind == "domain" or any(self._has_domain(part.element) for part in parts)

    def _needs_domain(self, name: str) -> bool:
        """Returns whether an object needs a domain, directly or not."""
        reached = {name}
        pending = [name]
        while pending:
            if (obj := self._objects.get(pending.pop())) is not None:
                if obj.kind == "domain":
                    return True
                pending += set(obj.needs) - reached
                reached.update(obj.needs)
        return False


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


def _stored_constraints(tree: Node) -> list[Node]:
    """Returns the generated columns and the exclusion constraints, which are indexes."""
    return [
        node for node in nodes_in(tree, "Constraint") if node["contype"] in ("CONSTR_GENERATED", "CONSTR_EXCLUSION")
    ]


def _words(names: list[Node]) -> tuple[str, ...]:
    return tuple(name["String"]["sval"] for name in names)


def _type_in(namespace: str, type_name: Node) -> _Type:
    return _Type(namespace, _words(type_name["names"]), "arrayBounds" in type_name)


def _name_in(namespace: str, words: tuple[str, ...]) -> _Name:
    return namespace, words[-2] if len(words) > 1 else "public", words[-1]


def _name_of(obj: SchemaObject) -> _Name:
    words = [token.text for token in lexer.tokenize(obj.sql_name)]
    schema, name = (words[0], words[2]) if words[1:2] == ["."] else ("public", words[0])
    return namespace_of(obj.name), lexer.name(schema), lexer.name(name)


def _renamed(function: SchemaObject, schema: str, old_name: str, name: str) -> SchemaObject:
    """Returns the function under another name, which is written as PostgreSQL would print it."""
    printed = name if re.fullmatch("[a-z_][a-z0-9_]*", name) else Identifier(name).as_string()

    def with_name(sql: str) -> str:
        tokens = lexer.tokenize(sql)
        for at, token in reversed(list(enumerate(tokens[:-1]))):
            first = at - 2 if at and tokens[at - 1].text == "." else at
            is_subject = first == 0 or tokens[first - 1].text in _ROUTINES
            if is_subject and tokens[at + 1].text == "(" and lexer.name(token.text) == old_name:
                sql = sql[: token.start] + printed + sql[token.end :]
        return sql

    prefix = namespace_of(function.name) + ("" if schema == "public" else f"{schema}.")
    full_name = prefix + name + function.name.removeprefix(prefix + old_name)
    return replace(function, name=full_name, sql_name=with_name(function.sql_name), script=with_name(function.script))


def _literal(text: str | None) -> str:
    return Literal(text).as_string().lstrip()


def _load(type: str, text: str) -> Any:
    """Splits the text of a record or an array into the texts of its parts."""
    oid = types["record"].oid if type == "record" else types["text"].array_oid
    return Transformer().get_loader(oid, Format.TEXT).load(text.encode())
