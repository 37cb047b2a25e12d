"""Carries out DISABLE TRIGGER ALL and ENABLE TRIGGER ALL for the foreign keys of a table (docs/reference/sql.md).

PostgreSQL enforces a foreign key by triggers on both of its tables, and only a superuser may switch these. No client is
a superuser of the embedded server. So a member of `postgres`, who could also drop any key, runs the statement with USER
in place of ALL, and a procedure then switches the triggers of the keys. Any other role runs it as it is, and gets
PostgreSQL's own error. setup/44-dynamic.sql does the same for code.

*Invariant*: a key with a disabled side is NOT VALID. So a valid key never has orphans, and no other part of the store
needs to know that a key was once disabled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nodes.postgres.client.connection import PostgresConnection
from nodes.sql import text
from txstore.errors import NotSupported
from txstore.protocol.lexer import Token, tokenize, words_of
from txstore.protocol.quoting import quote, quote_literal


class TriggerSwitch(NamedTuple):
    """Describes an ALTER TABLE that enables or disables all triggers.

    `table` is its name in SQL. `edits` replace each ALL by USER.
    """

    table: str
    disables: bool
    edits: list[tuple[Token, str]]

    def table_id(self, connection: PostgresConnection) -> str | None:
        """Returns the embedded database's id of the table, or None if there is none. It needs the client's path."""
        query = f"SELECT pg_catalog.to_regclass({quote_literal(self.table)})::pg_catalog.oid"
        id: str | None = connection.rows(query)[0][0]
        return id


def read_switch(sql: str) -> TriggerSwitch | None:
    """Returns what a statement does to all triggers of a table, or None if it leaves them alone."""
    tokens = tokenize(sql) if "trigger" in sql.lower() else []
    tokens = _with_plain_names(sql, tokens)
    words = [token.text for token in tokens]
    # ALL is a reserved word, so it cannot be the name of a trigger.
    places = [at for at in range(4, len(words)) if words[at - 1 : at + 1] == ["trigger", "all"]]
    if words[:2] != ["alter", "table"] or not places:
        return None
    first = 4 if words[2:4] == ["if", "exists"] else 2
    while words[first] in ("only", "("):
        first += 1
    last = first
    while words[last + 1 : last + 2] == ["."] and last + 2 < len(words):
        last += 2
    table = "".join(words[first : last + 1])
    return TriggerSwitch(table, words[places[-1] - 2] == "disable", [(tokens[at], "USER") for at in places])


def _with_plain_names(sql: str, tokens: list[Token]) -> list[Token]:
    """Returns the tokens with a single one for each name that has Unicode escapes."""
    plain = {token.start: token for token in tokens}
    for parts in text.quoted_parts(tokens):
        if parts[0].text == "u" and parts[2].text[0] == '"':
            for part in parts[1:]:
                del plain[part.start]
            plain[parts[0].start] = Token(quote(text.value_of(sql, parts)[1]), parts[0].start, parts[-1].end)
    return list(plain.values())


def refuse_unsafe_switches(statements: Sequence[str]) -> None:
    """Raises NotSupported for a change that would skip a check of rows.

    The store checks rows only against the keys that are valid at the end of a change, which a disabled one is not.
    """
    if not any(switch and switch.disables for switch in map(read_switch, statements)):
        return
    for words in map(words_of, statements):
        if words.startswith("alter table ") and (" references " in words or " validate constraint " in words):
            raise NotSupported(
                "DISABLE TRIGGER ALL together with a new foreign key or VALIDATE CONSTRAINT: use separate statements"
            )
