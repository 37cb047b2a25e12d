"""Tests how statements are classified."""

from __future__ import annotations

import pytest

from nodes.sql import text
from nodes.sql.text import ParameterStyle
from txstore.errors import NotSupported
from txstore.protocol.classifier import is_dml, is_transaction_boundary, is_truncate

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
