"""A converted definition means in PostgreSQL what the old one has meant, and reading it runs no CHECK of a domain."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest
from msgspec.structs import replace

from nodes.conversion.converter import Converter
from nodes.conversion.objects import Unconvertible
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN, FIRST_USER, Privileges


def described(name: str, kind: str, script: str, *needs: str, owner: int = FIRST_USER) -> SchemaObject:
    return SchemaObject(1, name, kind, 1, name, script, list(needs), [], privileges=Privileges(owner))


TYPES = [
    described("s.", "schema", "CREATE SCHEMA s"),
    described("code", "domain", "CREATE DOMAIN code AS character(2)"),
    described("s.inner", "domain", "CREATE DOMAIN s.inner AS code"),
    described("codes", "domain", "CREATE DOMAIN codes AS code[]"),
    described("mood", "type", "CREATE TYPE mood AS ENUM ('ok')"),
    described("single", "type", "CREATE TYPE single AS (c code)"),
    described("nest", "type", "CREATE TYPE nest AS (c code[], s single, m mood, t text)"),
    described("rows", "table", "CREATE TABLE rows (id integer, c s.inner)", "s.inner"),
    described("seen", "view", "CREATE VIEW seen AS SELECT id, c FROM rows", "rows"),
    described("listed", "view", "CREATE VIEW listed AS SELECT ARRAY[c] FROM seen", "seen"),
    described("plain", "view", "CREATE VIEW plain AS SELECT ARRAY[1]"),
]
INDEX = described("i", "index", "")


@pytest.fixture
def db(postgres: str) -> Iterator[psycopg.Connection]:
    with psycopg.connect(postgres) as connection, connection.transaction(force_rollback=True):
        yield connection


@pytest.mark.parametrize(
    "constant",
    [
        "'{}'::code[]",
        "'[0:1][2:2]={{ab},{NULL}}'::s.inner[]",
        """'{"{ab}","{cd,ef}"}'::codes[]""",
        "'(ab)'::single",
        "'{(ab),(),NULL}'::single[]",
        """'{{"({ab},\\"(cd)\\",ok,\\"ü''\\\\\\\\\\")"},{"(,,,\\"\\")"}}'::nest[]""",
        "'(1,ab)'::rows",
        "'(1,ab)'::seen",
    ],
)
def test_a_constant_keeps_its_value_and_is_read_without_its_domain(db, constant):
    db.execute("; ".join(obj.script for obj in TYPES))
    converted = Converter(TYPES).expression(INDEX, constant, has_stored_result=True)
    values = [db.execute(f"SELECT ({sql})::text, pg_typeof({sql})::text").fetchone() for sql in (constant, converted)]
    assert values[0] == values[1]
    db.execute("ALTER DOMAIN code ADD CHECK (false) NOT VALID")
    db.execute(f"CREATE TABLE t (id int); CREATE INDEX ON t ((CASE WHEN id > 0 THEN ({converted}) IS NULL END))")


def test_a_domain_within_a_field_of_a_view_is_not_let_through():
    with pytest.raises(Unconvertible, match="may have a domain"):
        Converter(TYPES).expression(INDEX, "'({ab})'::listed", has_stored_result=True)


@pytest.mark.parametrize(
    "sql", ["'({1})'::plain", "'{ok}'::mood[]", "'ab'::code", "'{1}'::integer[]", "lower('ü'::text)", "not sql ("]
)
def test_other_texts_stay(sql):
    assert Converter(TYPES).expression(INDEX, sql, has_stored_result=True) == sql


def test_calls_keep_their_functions_beside_the_overloads_of_another_role(db):
    body = "RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT {}'"
    original = described(
        's."Size"(anyelement)',
        "function",
        f"""CREATE FUNCTION s."Size"(x anyelement) {body.format(1)}; COMMENT ON FUNCTION s."Size"(anyelement) IS 'ü'""",
    )
    overloads = [
        described('s."Size"', "domain", 'CREATE DOMAIN s."Size" AS integer', owner=FIRST_USER + 1),
        described("to_json(integer)", "function", f"CREATE FUNCTION to_json(integer) {body.format(-1)}"),
        described(
            "array_append(integer[],integer)",
            "function",
            "CREATE FUNCTION array_append(integer[], integer) RETURNS integer[] LANGUAGE sql AS 'SELECT ARRAY[-1]'",
        ),
    ]
    callers = [
        described(
            "gather(integer)", "aggregate", "CREATE AGGREGATE gather(integer) (SFUNC = array_append, STYPE = integer[])"
        ),
        described("v", "view", """CREATE VIEW v AS SELECT 'ü', s."Size"(7), to_json(7), gather(7)""", original.name),
    ]
    converter = Converter([original, *overloads, *callers])
    converted = [converter.convert(caller) for caller in callers]
    assert converted[1].needs == list(converter.copies)
    db.execute(
        "; ".join(obj.script for obj in [TYPES[0], original, *overloads, *converter.copies.values(), *converted])
    )
    assert db.execute("TABLE v").fetchall() == [("ü", 1, 7, [7])]


def function(signature: str, result: int, owner: int = FIRST_USER) -> SchemaObject:
    script = f"CREATE FUNCTION {signature} RETURNS integer LANGUAGE sql AS 'SELECT {result}'"
    return described(signature.replace(" DEFAULT 0", ""), "function", script, owner=owner)


def view(name: str, columns: str, *needs: str) -> SchemaObject:
    return described(name, "view", f"CREATE VIEW {name} AS SELECT {columns}", *needs)


def in_order(*objects: SchemaObject) -> list[SchemaObject]:
    """Gives the objects the ids that they get if they are created in this order."""
    return [replace(obj, id=id) for id, obj in enumerate(objects, 1)]


@pytest.mark.parametrize("owner", [FIRST_USER, ADMIN])
def test_calls_keep_their_functions_beside_the_later_overloads_of_an_owner_or_a_superuser(db, owner):
    objects = in_order(
        function("f(anyelement)", 1),
        view("first", "f(7) AS a", "f(anyelement)"),
        function("f(integer)", 2, owner),
        view("second", "f(7) AS a, f(true) AS b", "f(anyelement)", "f(integer)"),
        function("f(boolean)", 3, owner),
        function("lower(anyenum)", 4),
        described("mood", "type", "CREATE TYPE mood AS ENUM ('ok')"),
        function("g(integer)", 5),
        view("third", "f(true) AS a, lower('ok'::mood), g(7)", "f(boolean)", "lower(anyenum)", "g(integer)"),
        function("lower(mood)", -1, owner),
        function("g(integer, integer DEFAULT 0)", -1, owner),
    )
    converter = Converter(objects)
    converted = {obj.name: converter.convert(obj) for obj in objects}
    views = [obj for obj in converted.values() if obj.kind == "view"]
    others = [obj for obj in objects if obj.kind != "view"]
    db.execute("; ".join(obj.script for obj in [*others, *converter.copies.values(), *views]))
    assert db.execute("SELECT * FROM first, second, third").fetchall() == [(1, 2, 1, 3, 4, 5)]
    later_batch = Converter([*objects, *converter.copies.values()])
    assert [later_batch.convert(obj) for obj in reversed(objects)] == list(reversed(converted.values()))
    assert not later_batch.copies


def test_an_owners_overload_counts_only_if_it_may_be_newer_and_may_fit():
    objects = in_order(
        function("f(anyelement)", 1),
        function("f(integer)", 2),
        described("citext (extension)", "extension", ""),
        view("v", "f(true), max('a'::citext)", "f(anyelement)", "citext (extension)"),
        function("f(boolean, boolean)", 3),
        described("max(uuid)", "aggregate", "CREATE AGGREGATE max(uuid) (SFUNC = larger, STYPE = uuid)"),
    )
    assert Converter(objects).convert(objects[3]) == objects[3]
    truncated = replace(described("t", "table", "CREATE TABLE t (n integer DEFAULT f(7))", "f(anyelement)"), id=9)
    assert "f_original_1" in Converter(objects).convert(truncated).script
    rival = described("max(text[])", "aggregate", "CREATE AGGREGATE max(text[]) (SFUNC = larger, STYPE = text[])")
    with pytest.raises(Unconvertible, match=r"max\(text\[\]\) could take over"):
        Converter(in_order(*objects, rival)).convert(objects[3])


@pytest.mark.parametrize("owner", [FIRST_USER, ADMIN, FIRST_USER + 1])
def test_calls_that_only_their_types_tell_apart_are_refused_beside_a_later_overload(owner):
    objects = in_order(
        function("to_json(boolean)", 1),
        view("v", "to_json(true) AS a, to_json(7) AS b", "to_json(boolean)"),
        function("to_json(integer)", -1, owner),
    )
    assert Converter(objects[:2]).convert(objects[1]) == objects[1]
    with pytest.raises(Unconvertible, match=r"to_json\(integer\) could take over"):
        Converter(objects).convert(objects[1])


def test_calls_keep_their_functions_after_a_rename_has_made_an_overload(db):
    """`f(integer)` and `g(anyelement)` have got their names last, in the version 9."""
    objects = in_order(
        function("f(integer)", -1),
        function("f(anyelement)", 1),
        function("g(integer)", -1),
        function("g(anyelement)", 2),
        view("first", "f(7)", "f(anyelement)"),
        view("second", "g(7)", "g(anyelement)"),
    )
    changed = ("f(integer)", "g(anyelement)", "second")
    objects = [replace(obj, version=9 if obj.name in changed else obj.id) for obj in objects]
    converter = Converter(objects)
    views = [converter.convert(obj) for obj in objects[4:]]
    db.execute("; ".join(obj.script for obj in [*objects[:4], *converter.copies.values(), *views]))
    assert db.execute("SELECT * FROM first, second").fetchall() == [(1, 2)]
