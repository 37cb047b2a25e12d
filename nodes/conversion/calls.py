"""Gives a call that an overload could take over a name that only its own function has.

What an object `needs` tells which functions of users it has called when it was created. A printed call has the exact
types of its arguments. So it is at risk only if its function is polymorphic, or if default arguments let another fit
as well. A built-in function gets its schema. The functions of users get copies under a new name.

An overload of a superuser or of an owner counts only if it may have got its name after the call, because an older one
has not won then. Ids and versions come from one counter, so its version tells. That of any other role always counts.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from nodes.conversion.objects import ROUTINES, Edit, Name, Objects, Unconvertible, name_in, name_of, nodes_in, words_of
from nodes.grammar import Node, tree_of
from txstore.protocol import lexer
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.quoting import escape_name
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN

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
_NAME = rb'(?:(?:"[^"]*")+|[^\s.,()"]+)'
_QUALIFIED_NAME = re.compile(rb"%s(?:\.%s)?" % (_NAME, _NAME))
_MAX_STEM_BYTES = 48  # leaves room for the suffix of a copy within the 63 bytes of a name
_MAX_ARGUMENTS = 100  # PostgreSQL's limit
_TAKE_NO_SCALARS = ("min", "max")  # their polymorphic forms are only for arrays, enums and records
_RENUMBERED_KINDS = ("table", "index")  # TRUNCATE or a copy gives them new ids, which do not tell their age
_OUTPUT_MODES = ("FUNC_PARAM_OUT", "FUNC_PARAM_TABLE")


class _Call(NamedTuple):
    """A call in a script. Its `argument_count` is None if an aggregate only names the function."""

    name: Name
    position: int
    argument_count: int | None


class _Signature(NamedTuple):
    """The `types` of a routine's inputs, each as its names and whether it is an array, and the numbers of arguments
    that it takes.
    """

    types: list[tuple[tuple[str, ...], bool]]
    counts: range

    def takes(self, calls: list[_Call]) -> bool:
        return any(call.argument_count is None or call.argument_count in self.counts for call in calls)

    def ties_with(self, other: _Signature) -> bool:
        """Returns whether a call that leaves out default arguments may fit both exactly."""
        return any(self.types[:count] == other.types[:count] for count in self.counts if count in other.counts)


class _Pin(NamedTuple):
    """The new `name` of some calls. `copies` maps the names of their functions to those of the copies."""

    name: Identifier
    copies: dict[str, str]


class CallPinner:
    """Chooses the new names of calls. Its methods raise Unconvertible.

    `copies` has the functions that it has copied, whose scripts it has passed through `convert`.
    """

    def __init__(self, objects: Objects, convert: Callable[[SchemaObject], SchemaObject]) -> None:
        self.copies: dict[str, SchemaObject] = {}
        self._objects = objects
        self._convert = convert
        self._pins: dict[str, dict[Name, _Pin]] = {}  # by the name of the calling object
        self._copy_names = set[Name]()
        # Without this cache, the time could double with each level of functions that need others.
        self._copy = cache(self._make_copies)
        self._signature = cache(self._read_signature)
        self._overloaded: dict[str, set[str]] = defaultdict(set)  # the names that calls may lose, by namespace
        for (namespace, _, name), overloads in objects.named.items():
            if name in _NAMES_AT_RISK or len(overloads) > 1:
                self._overloaded[namespace].add(escape_name(name))

    def may_change(self, obj: SchemaObject) -> bool:
        return any(name in obj.script for name in self._overloaded[namespace_of(obj.name)])

    def edits(self, obj: SchemaObject, tree: Node) -> Iterator[Edit]:
        """Yields the edits for the `tree` of the object's script, or of an expression in that."""
        pins = self._pins_of(obj)
        for call in _calls_in(obj, tree):
            if call.name in pins:
                yield call.position, _QUALIFIED_NAME, pins[call.name].name.as_string()

    def needs_of(self, obj: SchemaObject) -> list[str]:
        """Returns what the object needs after its edits."""
        copies = {old: new for pin in self._pins_of(obj).values() for old, new in pin.copies.items()}
        return [copies.get(name, name) for name in obj.needs]

    def _pins_of(self, obj: SchemaObject) -> dict[Name, _Pin]:
        if obj.name not in self._pins:
            by_name = defaultdict(list)
            for call in _calls_in(obj, tree_of(obj.script)):
                if call.name in self._objects.named:
                    by_name[call.name].append(call)
            self._pins[obj.name] = {name: pin for name, calls in by_name.items() if (pin := self._pin(obj, calls))}
        return self._pins[obj.name]

    def _pin(self, obj: SchemaObject, calls: list[_Call]) -> _Pin | None:
        """Returns how the object's calls of one name keep their functions, or None if that name will do."""
        name = calls[0].name
        _, schema, short_name = name
        overloads = self._objects.named[name]
        called = [overload for overload in overloads if overload.kind in ROUTINES and overload.name in obj.needs]
        rivals = [overload for overload in overloads if overload.name not in (obj.name, *obj.needs)]
        trusted = {ADMIN, self._owner(obj), *[function.privileges.owner for function in called]}
        foreign = [rival for rival in rivals if rival.privileges.owner not in trusted]
        created = _overloads_unchanged_until(obj, called)
        newer = [
            rival
            for rival in rivals
            if max(rival.id, rival.version) > created and self._signature(rival.name).takes(calls)
        ]
        # Each called function accounts for at least one of the calls.
        if len(calls) > len(called):
            may_be_built_in = schema == "public" and short_name in _POLYMORPHIC_BUILT_INS
            members = [
                member for needed in self._objects.needed_by(obj) for member in _MEMBERS.get(needed.local_name, ())
            ]
            if short_name in members or (may_be_built_in and called):
                # Only the types of its arguments tell what such a call means, so no name can pin it.
                for rival in [*foreign, *filter(self._may_fit_built_in, newer)]:
                    raise Unconvertible(
                        f"the {rival.kind} {rival.sql_name} could take over its call: rename or drop that"
                    )
                return None
            if may_be_built_in:
                return _Pin(Identifier("pg_catalog", short_name), {})
        if any(self._is_at_risk(function, rival) for function in called for rival in [*foreign, *newer]):
            return self._copy(tuple(sorted([function.name for function in called])))
        return None

    def _owner(self, obj: SchemaObject) -> int:
        is_part = obj.kind in ("index", "trigger") and obj.needs
        return (self._objects.by_name.get(obj.needs[0], obj) if is_part else obj).privileges.owner

    def _is_at_risk(self, function: SchemaObject, rival: SchemaObject) -> bool:
        if _POLYMORPHIC.search(function.sql_name):
            return True
        return self._signature(function.name).ties_with(self._signature(rival.name))

    def _may_fit_built_in(self, rival: SchemaObject) -> bool:
        """Returns False for an overload such as max(uuid), which takes no value that the polymorphic `max` takes."""
        namespace, _, name = name_of(rival)
        if name not in _TAKE_NO_SCALARS or rival.kind not in ROUTINES or _POLYMORPHIC.search(rival.sql_name):
            return True
        types = self._signature(rival.name).types
        return any(is_array or self._objects.user_type(name_in(namespace, names)) for names, is_array in types)

    def _read_signature(self, full_name: str) -> _Signature:
        obj = self._objects.by_name[full_name]
        if obj.kind not in ROUTINES:
            return _Signature([], range(1, 2))  # of a cast
        tree = tree_of(obj.script)
        lists = [function.get("parameters", []) for function in nodes_in(tree, "CreateFunctionStmt")]
        lists += [aggregate.get("args", []) for aggregate in nodes_in(tree, "DefineStmt")]
        inputs = [node for node in nodes_in(lists, "FunctionParameter") if node["mode"] not in _OUTPUT_MODES]
        types = [(words_of(node["argType"]["names"]), "arrayBounds" in node["argType"]) for node in inputs]
        required = sum(["defexpr" not in node for node in inputs])
        is_variadic = any(node["mode"] == "FUNC_PARAM_VARIADIC" for node in inputs)
        return _Signature(types, range(required, 1 + (_MAX_ARGUMENTS if is_variadic else len(inputs))))

    def _make_copies(self, full_names: tuple[str, ...]) -> _Pin:
        """Copies overloads of one name to a new name, which nothing else has in their schema."""
        functions = [self._convert(self._objects.by_name[full_name]) for full_name in full_names]
        namespace, schema, old_name = name_of(functions[0])
        stem = old_name.encode()[:_MAX_STEM_BYTES].decode(errors="ignore")
        numbers = count(1)
        while True:
            new_name = f"{stem}_original_{next(numbers)}"
            name = (namespace, schema, new_name)
            copies = [_renamed(function, schema, old_name, new_name) for function in functions]
            existing = self._objects.named.get(name, [])
            if not existing and name not in self._copy_names:
                self._copy_names.add(name)
                self.copies.update({copy.name: copy for copy in copies})
                break
            if _definitions(existing) == _definitions(copies):  # an earlier batch has made them
                break
        return _Pin(Identifier(schema, new_name), dict(zip(full_names, [copy.name for copy in copies], strict=True)))


def _overloads_unchanged_until(obj: SchemaObject, called: list[SchemaObject]) -> int:
    """Returns a version at which the object's calls have won against all overloads of their present name, or 0.

    Renaming a `called` function changes the object too, and may have brought it beside older overloads.
    """
    may_be_renamed = obj.version > obj.id and any(function.version > obj.id for function in called)
    return 0 if may_be_renamed or obj.kind in _RENUMBERED_KINDS else obj.id


def _calls_in(obj: SchemaObject, tree: Node) -> Iterator[_Call]:
    namespace = namespace_of(obj.name)
    for call in nodes_in(tree, "FuncCall"):
        arguments = call.get("args", []) + (call["agg_order"] if call.get("agg_within_group") else [])
        yield _Call(name_in(namespace, words_of(call["funcname"])), call["location"], len(arguments))
    # An aggregate names its functions in options such as SFUNC, which the grammar takes for types.
    options = [option for option in nodes_in(tree, "DefElem") if option["defname"].endswith("func")]
    for type in nodes_in(options, "TypeName"):
        yield _Call(name_in(namespace, words_of(type["names"])), type["location"], None)


def _definitions(functions: list[SchemaObject]) -> set[tuple[str, int]]:
    return {(function.script, function.privileges.owner) for function in functions}


def _renamed(function: SchemaObject, schema: str, old_name: str, name: str) -> SchemaObject:
    """Returns the function under another name, which is written as PostgreSQL would print it."""
    printed = name if re.fullmatch("[a-z_][a-z0-9_]*", name) else Identifier(name).as_string()

    def with_name(sql: str) -> str:
        tokens = lexer.tokenize(sql)
        for at, token in reversed(list(enumerate(tokens[:-1]))):
            first = at - 2 if at and tokens[at - 1].text == "." else at
            is_subject = first == 0 or tokens[first - 1].text in ROUTINES
            if is_subject and tokens[at + 1].text == "(" and lexer.name(token.text) == old_name:
                sql = sql[: token.start] + printed + sql[token.end :]
        return sql

    prefix = namespace_of(function.name) + ("" if schema == "public" else f"{schema}.")
    full_name = prefix + name + function.name.removeprefix(prefix + old_name)
    return replace(function, name=full_name, sql_name=with_name(function.sql_name), script=with_name(function.script))
