"""An embedded database keeps its tables and its connection where that is safe.

See also tests/nodes/sql/scripts/small_changes.sql.
"""

from __future__ import annotations

from contextlib import closing

import pytest

from nodes.postgres.catalog.altering import alter_table_sql
from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.temp_files import space
from tests.support import embedded_postgres


@pytest.mark.parametrize(
    ("old", "new", "actions"),
    [
        ("()", "(a text DEFAULT (',)') NOT NULL)", ["ADD COLUMN a text NOT NULL", "ALTER COLUMN a SET DEFAULT (',)')"]),
        ('("A" numeric(5,2) DEFAULT (1))', '("A" numeric(5,2))', ['ALTER COLUMN "A" DROP DEFAULT']),
        ("(a bool)", "(a bool, CONSTRAINT c CHECK (a))", ["ADD CONSTRAINT c CHECK (a)"]),
        ("(a bool, CONSTRAINT c CHECK (a))", "(a bool, b int)", []),
        ("(a int, b int)", "(a int DEFAULT (1))", []),
        ("(a int)", "(b int, a int)", []),
        ("(a int)", "(a int, b int GENERATED ALWAYS AS (a) STORED)", []),
        ("(a int)", "(a int, b int); COMMENT ON TABLE t IS 'x'", []),
    ],
)
def test_a_table_is_altered_only_if_that_gives_the_same_as_its_new_script(old, new, actions):
    found = alter_table_sql("t", f"CREATE TABLE t {old}", f"CREATE TABLE t {new}")
    assert found == "; ".join(f"ALTER TABLE t {each}" for each in actions)


@pytest.mark.long
def test_a_released_connection_lasts_until_another_one_takes_its_database():
    embedded_postgres.start()
    with closing(PostgresConnection(space.root, "released")) as connection:
        connection.release()
        connection.reacquire()
        assert connection.rows("SELECT 1") == [["1"]]
        connection.release()
        PostgresConnection(space.root, "released").close()
        connection.reacquire()
        assert not connection.is_open
