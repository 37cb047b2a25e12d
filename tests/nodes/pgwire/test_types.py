"""A result names each built-in type by PostgreSQL's id."""

import psycopg

from nodes.pgwire.types import oid_of
from txstore.protocol.requests import Column

# Only the catalogs have columns of the types in the category Z.
TYPES = """SELECT upper(typname), oid::int, typarray::int FROM pg_type WHERE typtype IN ('b', 'r', 'm')
    AND typarray <> 0 AND typcategory <> 'Z' AND typnamespace = 'pg_catalog'::regnamespace"""


def test_each_type_of_a_column_and_its_array_have_their_ids(postgres):
    with psycopg.connect(postgres) as connection:
        expected = connection.execute(TYPES).fetchall()
    ids = [(name, oid_of(Column("a", name)), oid_of(Column("a", f"{name}[]"))) for name, _, _ in expected]
    assert ids == expected
