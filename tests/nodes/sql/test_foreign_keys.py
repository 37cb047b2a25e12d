"""A foreign key compares values as PostgreSQL does, even if equal ones have different texts or types."""

from __future__ import annotations

import pytest

from tests.nodes.sql.differential import difference
from tests.support.tiers import long

pytestmark = pytest.mark.slow

# Each case has the types of the parent and the child, a parent's value, an equal one, and a different one.
CASES = [
    ("char(3)", "char(5)", "DE", "DE ", " DE"),
    long(("numeric", "int", "10.0", "10", "1")),
    ("jsonb", "jsonb", '[10.0, "1.0"]', '[10, "1.0"]', '[10, "1"]'),
    ("interval", "interval", "1 year -1 mon -0.5s", "329 days 23:59:59.5", "330 days 0.5s"),
    long(("char(3)", "varchar", "DE", "DE  ", "D")),
    long(("text", "char(3)", "DE", "DE", "D")),
    long(("numeric", "numeric", "1.0", "1.00", "10")),
    long(("real", "int", "16777216", "16777217", "1")),
    long(("date", "timestamp", "2020-01-01", "2020-01-01 00:00", "2020-01-02 00:01")),
    long(("nummultirange", "nummultirange", "{[1.0,20)}", "{[1,20.00)}", "{[1,2)}")),
    long(("numeric[]", "numeric[]", "{1.0,NULL}", "{1,NULL}", "[0:1]={1,NULL}")),
    long(("float8[]", "float8[]", "{0,NaN}", "{-0,NaN}", "{0}")),
    long(("text[]", "text[]", "{a}", "{a}", "{{a}}")),
    long(("varbit", "bit(2)", "01", "01", "10")),
    long(("inet", "inet", "10.0.0.1", "10.0.0.1/32", "10.0.0.1/8")),
    ("priced", "priced", '(1.0,"a,""1.0",)', '(1,"a,""1.0",)', '(1,"a,""1",)'),
    long(("priced[]", "priced[]", '{"(1.0,,ok)"}', '{"(1,,ok)"}', '{"(1,,)"}')),
    long(("tsquery", "tsquery", "a:A & b:*", "a:BC & b", "a | b")),
    long(("prices[]", "prices[]", '{"{1.0,2}"}', '{"{1,2.0}"}', '{"{1}","{2}"}')),
    long(("mood", "mood", "sad", "sad", "ok")),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case[1]} to {case[0]}")
def test_a_foreign_key_finds_equal_values(databases, case):
    parent, child, value, equal, different = case
    script = f"""CREATE TYPE mood AS ENUM ('sad', 'ok')
        CREATE DOMAIN prices AS numeric[]
        CREATE TYPE priced AS (price numeric, name text, mood mood)
        CREATE TABLE p (id int PRIMARY KEY, k {parent} UNIQUE)
        CREATE TABLE c (k {child} UNIQUE REFERENCES p (k))
        INSERT INTO p VALUES (1, '{value}')
        INSERT INTO c VALUES ('{equal}'), (NULL)
        INSERT INTO c VALUES ('{different}') -- 23503
        DELETE FROM p -- 23503
        ALTER TABLE c DROP CONSTRAINT c_k_fkey, ADD FOREIGN KEY (k) REFERENCES p (k) ON UPDATE CASCADE ON DELETE CASCADE
        UPDATE p SET k = '{equal}'
        UPDATE p SET k = '{value}'
        SELECT k::text FROM c
        DELETE FROM p
        SELECT k::text FROM c"""
    for sql, _, error in (line.partition(" -- ") for line in script.splitlines()):
        theirs, ours = databases.query(sql)
        assert (ours.error, difference(theirs, ours, is_ordered=False)) == (error, ""), sql


def test_a_foreign_key_that_postgresql_could_not_load_again_is_refused(store):
    store.execute("CREATE TABLE p (k varchar(3)[] PRIMARY KEY)")
    assert store.query("CREATE TABLE c (k varchar(3)[] REFERENCES p)").error == "0A000"
    store.execute("CREATE TABLE c (k varchar(3)[])")
    assert store.query("ALTER TABLE c ADD FOREIGN KEY (k) REFERENCES p NOT VALID").error == "0A000"
    store.execute("DROP TABLE c, p")


def test_a_new_child_locks_only_its_own_parent_with_a_key_of_char(store):
    store.execute("CREATE TABLE p (k char(3) PRIMARY KEY)")
    store.execute("CREATE TABLE c (k char(3) REFERENCES p)")
    store.execute("INSERT INTO p VALUES ('DE')")
    store.execute("BEGIN")
    store.execute("INSERT INTO c VALUES ('DE')")
    store.client.execute("INSERT INTO p VALUES ('FR')")
    store.execute("COMMIT")
