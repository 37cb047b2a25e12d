"""Tests how statements are classified."""

from __future__ import annotations

import pytest

from nodes.sql import text
from nodes.sql.text import ParameterStyle
from txstore.errors import NotSupported
from txstore.protocol.classifier import is_dml, is_function_scan, is_transaction_boundary, is_truncate

REFUSED = {
    "CREATE OR REPLACE RULE": "r AS ON DELETE TO t DO (SELECT 1; SELECT 2)",
    "CREATE EVENT TRIGGER": "t ON sql_drop EXECUTE FUNCTION f()",
    "CREATE OPERATOR": "+ (FUNCTION = f)",
    "DROP TEXT SEARCH PARSER": "d",
    "ALTER TYPE … ADD ATTRIBUTE": "a int",
    "EXPLAIN CREATE TABLE": "t AS SELECT 1",
    "CHECKPOINT": "",
}


@pytest.mark.parametrize("command", REFUSED)
def test_a_refusal_names_its_command(command: str) -> None:
    with pytest.raises(NotSupported, match=f"^{command} as a statement"):
        text.read(f"{command.replace('…', 's.t')} {REFUSED[command]}", ParameterStyle.NUMBERED)


@pytest.mark.parametrize("comment", ["", "-- SELECT\n", "/* /* */ SELECT */"])
def test_a_comment_does_not_hide_a_command(comment: str) -> None:
    for sql in ("; COMMIT", "end", "START /**/ TRANSACTION", "PREPARE TRANSACTION 'a'", "ROLLBACK -- to a"):
        assert is_transaction_boundary(comment + sql)
        assert not is_dml(comment + sql)
    for sql in ("", "ROLLBACK WORK TO a", "PREPARE a AS SELECT", "SELECT 'commit'"):
        assert not is_transaction_boundary(comment + sql)
    assert is_dml(comment + "((SELECT 1))")
    assert is_truncate(comment + "TRUNCATE t")


def test_a_function_scan_calls_nothing_for_each_row() -> None:
    for sql in ("SELECT * FROM f()", "SELECT a, b FROM s.f(g(1), $1) AS x WHERE a > 0 ORDER BY a, b LIMIT 5;"):
        assert is_function_scan(sql), sql
    for sql in (
        "SELECT g(a) FROM f()",
        "SELECT * FROM f() WHERE g(a)",
        "SELECT * FROM f(), v",
        "SELECT * FROM f() NATURAL JOIN v",
        "SELECT * FROM f() WHERE true UNION ALL TABLE v",
        "SELECT * FROM (SELECT g(a) FROM t) AS x",
        "SELECT * FROM LATERAL (SELECT g(a) FROM t)",
        "SELECT * FROM v AS x (a)",
        "SELECT * FROM v WHERE a IS DISTINCT FROM f()",
    ):
        assert not is_function_scan(sql), sql
