"""Reads sources of other builds than the pinned one."""

from __future__ import annotations

import psycopg

from tests.support import postgres
from txstore.server.moving.source.address import Source
from txstore.server.moving.source.dump import dump_schema

TABLES = '''
CREATE TABLE "a ""b" (id int, "c d" text DEFAULT ' ALTER COLUMN id SET (');
ALTER TABLE "a ""b" ALTER "c d" SET (n_distinct = 5);
CREATE MATERIALIZED VIEW copy AS SELECT id FROM "a ""b";
'''


def test_the_options_that_a_build_keeps_on_columns_are_not_dumped() -> None:
    with postgres.server("fsync=off", binaries=postgres.BINARIES_15) as address:
        with psycopg.connect(address) as connection:
            connection.execute(TABLES)
        objects = dump_schema(Source(address))

    assert [len(obj.statements) for obj in objects] == [2, 2]  # each is created, and gets its owner
    assert "DEFAULT ' ALTER COLUMN id SET ('" in objects[0].statements[0]
