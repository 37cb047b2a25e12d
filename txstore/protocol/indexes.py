"""Writes the statement that drops an index, for the nodes' conversion and for a restore, which both build it again."""

from txstore.protocol.lexer import tokenize


def drop_index(sql_name: str, script: str, table_sql_name: str) -> str:
    """Returns the statement that drops the index which `script` has created. It may be that of a constraint."""
    if not script.startswith("ALTER TABLE"):
        return f"DROP INDEX {sql_name}"
    short_name = sql_name[tokenize(sql_name)[-1].start :]
    return f"ALTER TABLE {table_sql_name} DROP CONSTRAINT {short_name}"
