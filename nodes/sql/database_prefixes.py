"""Removes the current database from the front of names, as in `shop.public.orders`.

PostgreSQL accepts only the name of its own database there, and the embedded one has another name than the store's. Any
other database stays in the text, and so gets PostgreSQL's error. The bodies of functions are left as they are.

A schema may be named like its database. So `shop.orders.id` can also be a column, which only the grammar can tell.
So may a column, and `SET shop.a.b.c = 1` then assigns one of its fields.
"""

from __future__ import annotations

from nodes.grammar import NameUse, uses_of_names
from nodes.sql.text import StatementText
from txstore.protocol.lexer import Token, name, tokenize
from txstore.protocol.quoting import escape_name

# These functions take the name of a relation as a string.
TAKE_NAMES = ("to_regclass", "nextval", "currval", "setval", "pg_get_serial_sequence")
# TypeORM puts the name of a table together from information_schema. This has that text, and one that means the same,
# but leaves out the current database.
_COMPUTED_NAME = (
    "(quote_ident(table_catalog) || '.' || quote_ident(table_schema) || '.' || quote_ident(table_name))::regclass"
)
_COMPUTED_LOCAL_NAME = _COMPUTED_NAME.replace(
    "quote_ident(table_catalog) || '.'",
    "CASE table_catalog WHEN pg_catalog.current_database() THEN '' ELSE quote_ident(table_catalog) || '.' END",
)
_OBJECT_PARTS = 3  # database.schema.object
_COLUMN_PARTS = 4  # database.schema.table.column


def without_database(stmt: StatementText, database: str) -> StatementText:
    """Returns the statement with spaces in place of the `database` and its dot, so that errors keep their positions."""
    if _COMPUTED_NAME in stmt.sql:
        stmt = _with_local_computed_names(stmt)
    if escape_name(database).casefold() not in stmt.sql.casefold():
        return stmt
    tokens = tokenize(stmt.sql)
    words = [token.text for token in tokens]
    doubtful = []
    edits = []
    for at, token in enumerate(tokens):
        if _is_name_in_string(words, at):
            edits.append((token, f"'{unprefixed_relation(token.text[1:-1], database)}'"))
        elif words[at + 1 : at + 2] == ["."] and words[at - 1] != "." and name(token.text) == database:
            prefix = Token("", token.start, tokens[at + 1].end)
            parts = _count_parts(words, at)
            if parts == _COLUMN_PARTS or (parts == _OBJECT_PARTS and not _is_column_in_ddl(words, at)):
                doubtful.append((token, prefix, parts))
    uses = uses_of_names(stmt.sql, [word for word, _, _ in doubtful], len(tokens)) if doubtful else []
    for (_, prefix, parts), use in zip(doubtful, uses, strict=False):
        if use == NameUse.OBJECT or (use == NameUse.COLUMN and parts == _COLUMN_PARTS):
            edits.append((prefix, " " * (prefix.end - prefix.start)))
    return stmt.edited(edits) if edits else stmt


def _with_local_computed_names(stmt: StatementText) -> StatementText:
    # Within a string or a comment, no token begins at that text.
    starts = [token.start for token in tokenize(stmt.sql) if stmt.sql.startswith(_COMPUTED_NAME, token.start)]
    return stmt.edited([(Token("", start, start + len(_COMPUTED_NAME)), _COMPUTED_LOCAL_NAME) for start in starts])


def unprefixed_relation(relation: str, database: str) -> str:
    """Returns the name of a relation, as it is written in SQL, without the `database` in front."""
    tokens = tokenize(relation) if relation.count(".") >= _OBJECT_PARTS - 1 else []
    words = [token.text for token in tokens]
    has_prefix = len(words) == 2 * _OBJECT_PARTS - 1 and words[1::2] == [".", "."] and name(words[0]) == database
    return relation[tokens[2].start :] if has_prefix else relation


def _is_name_in_string(words: list[str], at: int) -> bool:
    """Returns whether the token is a string that can only be the name of a relation."""
    if words[at][0] != "'" or words[at].count("'") != 2:
        return False
    is_argument = at >= 2 and words[at - 2] in TAKE_NAMES and words[at - 1] == "("
    return is_argument or words[at + 1 : at + 3] == ["::", "regclass"]


def _count_parts(words: list[str], at: int) -> int:
    """Returns how many parts the dotted name has that begins at this position."""
    parts = 1
    while words[at + 2 * parts - 1 : at + 2 * parts] == ["."]:
        parts += 1
    return parts


def _is_column_in_ddl(words: list[str], at: int) -> bool:
    """Returns whether a name of three parts is that of a column, in the places where the tree has it like an object."""
    end = at + 2 * _OBJECT_PARTS - 1
    return words[max(0, at - 2) : at] in (["on", "column"], ["owned", "by"]) or words[end : end + 2] == ["%", "type"]
