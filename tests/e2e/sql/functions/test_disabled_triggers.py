"""Loads rows while the triggers are disabled, as Rails' fixtures and `pg_restore --disable-triggers` do."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import errors

from nodes.postgres.server.installation import installation
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S

Connection = psycopg.Connection[Any]

TABLES = """
CREATE TABLE users (id int PRIMARY KEY);
CREATE TABLE posts (id int PRIMARY KEY, user_id int CONSTRAINT fk_rails_1 REFERENCES users)
"""
SWITCH = 'ALTER TABLE "posts" {0} TRIGGER ALL;ALTER TABLE "users" {0} TRIGGER ALL'
IS_VALID = "SELECT convalidated FROM pg_constraint WHERE conname = 'fk_rails_1'"
# These are the forms in which Rails 7, Rails 8 and its next version mark a key as not valid.
MARK = "SET convalidated=false WHERE conname = ''%1$I'' AND connamespace::regnamespace = ''%2$I''::regnamespace"
INVALIDATIONS = [
    f"UPDATE pg_constraint {MARK}",
    long(f"UPDATE pg_catalog.pg_constraint {MARK}"),
    long(f"UPDATE pg_catalog.pg_constraint {MARK} AND conrelid::regclass = ''%3$I''::regclass"),
]
CHECK_KEYS = """do $$ declare r record; BEGIN
FOR r IN (
    SELECT FORMAT('{}; ALTER TABLE %2$I.%3$I VALIDATE CONSTRAINT %1$I;', constraint_name, table_schema, table_name)
    FROM information_schema.table_constraints WHERE constraint_type = 'FOREIGN KEY'
) LOOP EXECUTE (r.format); END LOOP;
END; $$"""


@pytest.fixture
def tables(connection: Connection) -> Iterator[None]:
    connection.execute(TABLES)
    yield
    connection.execute("DROP TABLE posts, users")


@pytest.mark.parametrize("invalidation", INVALIDATIONS)
def test_rails_finds_the_orphans_among_its_fixtures(connection: Connection, tables: None, invalidation: str) -> None:
    with connection.transaction():
        connection.execute(SWITCH.format("DISABLE"))
        connection.execute("INSERT INTO posts VALUES (1, 1), (2, 2); INSERT INTO users VALUES (1)")
        connection.execute(SWITCH.format("ENABLE"))
    assert connection.execute(IS_VALID).fetchall() == [(False,)]
    with pytest.raises(errors.ForeignKeyViolation, match=r'(?s)"fk_rails_1".*\(user_id\)=\(2\)'):
        connection.execute(CHECK_KEYS.format(invalidation))
    connection.execute("INSERT INTO users VALUES (2)")
    with connection.transaction():
        connection.execute(CHECK_KEYS.format(invalidation))
    assert connection.execute(IS_VALID).fetchall() == [(True,)]


def test_an_owner_cannot_switch_off_a_foreign_key(connection: Connection, tables: None) -> None:
    connection.execute("CREATE ROLE post_owner")
    with connection.transaction(force_rollback=True):
        connection.execute("ALTER TABLE posts OWNER TO post_owner; SET LOCAL ROLE post_owner")
        for verb in ("DISABLE", "ENABLE"):
            with pytest.raises(errors.InsufficientPrivilege, match="is a system trigger"), connection.transaction():
                connection.execute(SWITCH.format(verb))
        connection.execute("ALTER TABLE posts DISABLE TRIGGER USER")
        with pytest.raises(errors.ForeignKeyViolation):
            connection.execute("INSERT INTO posts VALUES (1, 1)")
    connection.execute("DROP ROLE post_owner")


@pytest.mark.long
def test_code_does_not_write_the_catalog(connection: Connection, tables: None) -> None:
    with pytest.raises(errors.FeatureNotSupported, match="read-only"):
        connection.execute(CHECK_KEYS.format("UPDATE pg_constraint SET convalidated=false"))


@pytest.mark.long
def test_pg_restore_disables_the_triggers(
    server: SqlServer, connection: Connection, tables: None, tmp_path: Path
) -> None:
    def run(program: str, *arguments: str) -> None:
        command = [installation() / program, *arguments]
        subprocess.run(command, env=server.environment(), check=True, timeout=3 * TIMEOUT_S)

    dump = str(tmp_path / "dump")
    connection.execute("ALTER TABLE users ADD favorite int REFERENCES posts")  # no order of the tables would do
    connection.execute("INSERT INTO users VALUES (1); INSERT INTO posts VALUES (1, 1); UPDATE users SET favorite = 1")
    run("pg_dump", "--format=custom", "--file", dump)
    connection.execute("TRUNCATE users, posts")
    run("pg_restore", "--data-only", "--disable-triggers", "--exit-on-error", "--dbname=txstore", dump)
    assert connection.execute("SELECT * FROM users, posts").fetchall() == [(1, 1, 1, 1)]
    with pytest.raises(errors.ForeignKeyViolation):
        connection.execute("DELETE FROM users")
