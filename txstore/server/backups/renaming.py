"""Gives a table's definition another name, together with its indexes and the sequences that it owns.

PostgreSQL has printed the scripts, so these names stand only in a few known places. Comments are left out.
"""

from collections.abc import Iterator
from itertools import pairwise

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.protocol import lexer
from txstore.protocol.lexer import Token
from txstore.protocol.requests import SchemaObject
from txstore.server.backups import schema
from txstore.server.backups.archive import BackupError

MAX_NAME_BYTES = 63
_BEFORE_NAME = ("table", "view", "index", "sequence", "constraint", "on")


def rename(definitions: list[SchemaObject], name: str, new_name: str) -> tuple[list[SchemaObject], list[SchemaObject]]:
    """Takes the result of `schema.of_table`. Returns the renamed objects, and those that they share with other tables,
    such as types. The table stays in its schema."""
    table = next(each for each in definitions if each.name == name)
    old = _short_name(table)
    new = new_name.removeprefix(name.removesuffix(old))
    if "." in new or not 0 < len(new.encode()) <= MAX_NAME_BYTES or new.startswith(schema.RESERVED_PREFIX):
        rule = f"has up to {MAX_NAME_BYTES} bytes, no other schema, and does not begin with {schema.RESERVED_PREFIX}"
        raise BackupError(f"the table cannot be called {new_name}: the new name {rule}")
    own = [each for each in definitions if each is table or _is_owned(each, table)]
    for part in [each for each in own if new != old and _needs_row_type(each, table, definitions)]:
        message = f"the {part.kind} {part.name} needs the row type of {name}, so the table cannot get another name"
        raise BackupError(f"{message}: restore it as {name} into another cluster")
    short = {_short_name(each): _part_name(each, old, new) for each in own}
    full = {each.name: each.name.removesuffix(_short_name(each)) + short[_short_name(each)] for each in own}
    renamed = [
        replace(
            each,
            name=full[each.name],
            sql_name=_rename_last(each.sql_name, short),
            script=_rename_script(each.script, short),
            needs=[full.get(needed, needed) for needed in each.needs],
        )
        for each in own
    ]
    return renamed, [each for each in definitions if each not in own]


def _needs_row_type(part: SchemaObject, table: SchemaObject, definitions: list[SchemaObject]) -> bool:
    """PostgreSQL prints a whole row as `name.*`."""
    has_row = (".", "*") in pairwise(each.text for each in lexer.tokenize(part.script))
    called = [each for each in definitions if each.kind == schema.FUNCTION and each.name in part.needs]
    return part is not table and (has_row or any(table.name in each.needs for each in called))


def _is_owned(part: SchemaObject, table: SchemaObject) -> bool:
    return schema.is_part(part, table.name) or f"; ALTER SEQUENCE {part.sql_name} OWNED BY " in table.script


def _short_name(each: SchemaObject) -> str:
    return lexer.name(lexer.tokenize(each.sql_name)[-1].text)


def _part_name(part: SchemaObject, old: str, new: str) -> str:
    name = _short_name(part)
    if new != old:
        name = new + name.removeprefix(old) if name.startswith(old) else f"{new}_{name}"
    return name if len(name.encode()) <= MAX_NAME_BYTES else f"{new.encode()[:40].decode(errors='ignore')}_{part.id}"


def _rename_script(script: str, names: dict[str, str]) -> str:
    statements = [each for each in schema.statements(script) if not each.startswith("COMMENT ")]
    return "; ".join(_replace(each, list(_name_tokens(lexer.tokenize(each))), names) for each in statements)


def _rename_last(sql_name: str, names: dict[str, str]) -> str:
    return _replace(sql_name, lexer.tokenize(sql_name)[-1:], names)


def _replace(sql: str, tokens: list[Token], names: dict[str, str]) -> str:
    for text, start, end in sorted(set(tokens), key=lambda each: -each.start):
        if text.startswith("'"):
            inner = _rename_last(text[1:-1].replace("''", "'"), names).replace("'", "''")
            sql = f"{sql[:start]}'{inner}'{sql[end:]}"
        elif text == sql[start:end] and lexer.name(text) in names:  # keywords are printed in upper case
            sql = sql[:start] + Identifier(names[lexer.name(text)]).as_string() + sql[end:]
    return sql


def _name_tokens(tokens: list[Token]) -> Iterator[Token]:
    """Yields the tokens of a statement that may name a table, an index or a sequence."""
    texts, depth = [each.text for each in tokens], 0
    for at, text in enumerate(texts[:-1]):
        depth += (text == "(") - (text == ")")
        if text.startswith("'") and texts[at + 1 : at + 3] == ["::", "regclass"]:
            yield tokens[at]
        elif text == "by" and not depth:  # OWNED BY table.column ends its statement
            yield tokens[-3]
        elif (text in _BEFORE_NAME and not depth) or texts[at - 3 : at + 1] == ["identity", "(", "sequence", "name"]:
            yield tokens[at + 3 if texts[at + 2 : at + 3] == ["."] else at + 1]
