"""Tests what PostgreSQL's grammar says about statements."""

from __future__ import annotations

import pytest

from nodes import grammar
from nodes.grammar import Syntax, by_keywords, syntax_of
from tests.support.tiers import long
from txstore.errors import BadRequest
from txstore.protocol.classifier import CommandKind
from txstore.protocol.lexer import tokenize

pytestmark = pytest.mark.slow


def ddl(tag: str, **facts: bool) -> Syntax:
    return Syntax(CommandKind.DDL, tag, is_supported_ddl=True, **facts)


STATEMENTS = {
    "WITH update AS (SELECT 1) SELECT * FROM update": Syntax(CommandKind.READ, "SELECT"),
    "WITH gone AS (DELETE FROM t RETURNING *) TABLE gone": Syntax(CommandKind.WRITE, "SELECT"),
    "WITH delete AS (SELECT 1) INSERT INTO t TABLE delete": Syntax(CommandKind.WRITE, "INSERT 0"),
    """VALUES ('{"DeleteStmt":')""": Syntax(CommandKind.READ, "SELECT"),
    "SELECT t.into, substring(a FOR update) FROM t": Syntax(CommandKind.READ, "SELECT"),
    "(SELECT * FROM (TABLE t FOR KEY SHARE) x)": Syntax(CommandKind.READ, "SELECT", locks_rows=True),
    "(SELECT 1 INTO TEMP t) UNION SELECT 2": ddl("CREATE TABLE AS", creates_temporary=True),
    "CREATE TABLE temp (id int PRIMARY KEY) SHARD BY (id)": ddl("CREATE TABLE"),
    "CREATE TABLE pg_temp.t ()": ddl("CREATE TABLE", creates_temporary=True),
    "CREATE UNIQUE INDEX /* now */ CONCURRENTLY ON t (a)": ddl("CREATE INDEX", is_concurrent=True),
    "ALTER TABLE t RENAME owner TO keeper": ddl("ALTER TABLE"),
    "ALTER TABLE t OWNER TO keeper": ddl("ALTER TABLE", changes_privileges=True, changes_owner=True),
    "ALTER TABLE t OWNER TO keeper, ADD x int": ddl("ALTER TABLE", changes_owner=True),
    "ALTER TABLE t ADD x int, OWNER TO keeper": ddl("ALTER TABLE", changes_owner=True),
    "ALTER TABLE t ALTER a SET NOT NULL, ADD type int REFERENCES u ON DELETE SET DEFAULT": ddl("ALTER TABLE"),
    "ALTER TABLE t ALTER a TYPE int USING 2 * a": ddl("ALTER TABLE", converts_column=True),
    "ALTER TABLE t ALTER a SET EXPRESSION AS (1)": ddl("ALTER TABLE", converts_column=True),
    "ALTER TABLE t ADD a serial, ALTER a DROP DEFAULT": ddl("ALTER TABLE", replaces_default=True),
    "ALTER DOMAIN d SET DEFAULT 1": ddl("ALTER DOMAIN", replaces_default=True),
    "ALTER FUNCTION f SET search_path FROM CURRENT": ddl("ALTER FUNCTION", keeps_search_path=True),
    "GRANT SELECT ON t TO app": ddl("GRANT", changes_privileges=True),
    "GRANT clerks TO app": Syntax(CommandKind.UTILITY, "GRANT ROLE"),
    "CREATE USER mapping": Syntax(CommandKind.UTILITY, "CREATE ROLE"),
    "CREATE POLICY p ON t": Syntax(CommandKind.DDL, "CREATE POLICY"),
}


@pytest.mark.parametrize("sql", STATEMENTS)
def test_the_grammar_says_what_a_statement_is(sql: str) -> None:
    assert syntax_of(sql) == STATEMENTS[sql]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT update, delete FROM insert",
        "INSERT INTO t SELECT * FROM u FOR UPDATE",
        "UPDATE t SET a = 1",
        "DELETE FROM t",
        "MERGE INTO t USING u ON true WHEN MATCHED THEN DELETE",
    ],
)
def test_the_first_keyword_says_the_same_as_the_parser(sql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    known = by_keywords([token.text for token in tokenize(sql)])
    monkeypatch.setattr(grammar, "by_keywords", lambda words: None)
    assert syntax_of(sql) == known


def test_a_syntax_error_has_its_position_in_characters() -> None:
    with pytest.raises(BadRequest, match='at or near "FROM"') as caught:
        syntax_of("VALUES ('ü', FROM)")
    assert (caught.value.info.sqlstate, caught.value.info.detail) == ("42601", {"position": 14})


@pytest.mark.parametrize("link", ["+1", " ISNULL", " UNION SELECT"])
@pytest.mark.parametrize("length", [1_900, long(100_000)])
def test_a_long_chain_does_not_overflow_the_stack(link: str, length: int) -> None:
    assert syntax_of("CREATE VIEW v AS SELECT 1" + link * length) == ddl("CREATE VIEW")
