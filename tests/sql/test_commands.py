"""A refusal has the whole name of its command."""

from __future__ import annotations

import pytest

from nodes.sql import text
from txstore.errors import NotSupported

REFUSED = {
    "CREATE OR REPLACE FUNCTION": "f() RETURNS int BEGIN ATOMIC SELECT 1; END",
    "CREATE GLOBAL TEMPORARY TABLE": "t ()",
    "CREATE CONSTRAINT TRIGGER": "t",
    "CREATE OPERATOR": "+ (FUNCTION = f)",
    "DROP TEXT SEARCH DICTIONARY": "d",
    "DROP MATERIALIZED VIEW": "v",
    "ALTER DEFAULT PRIVILEGES": "GRANT ALL ON TABLES TO u",
    "ALTER TYPE … RENAME VALUE": "'a' TO 'b'",
    "REFRESH MATERIALIZED VIEW": "v",
    "EXPLAIN CREATE TABLE": "t AS SELECT 1",
    "CHECKPOINT": "",
}


@pytest.mark.parametrize("command", REFUSED)
def test_a_refusal_names_its_command(command: str) -> None:
    with pytest.raises(NotSupported, match=f"^{command} as a statement"):
        text.read(f"{command.replace('…', 's.t')} {REFUSED[command]}", text.NUMBERED)
