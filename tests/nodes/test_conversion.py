"""A converted definition means in PostgreSQL what the old one has meant, and reading it runs no CHECK of a domain."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest

from nodes.conversion import Converter, Unconvertible
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import FIRST_USER, Privileges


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
