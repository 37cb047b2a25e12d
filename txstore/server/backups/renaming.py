"""Gives a table's definition another name, together with its indexes and the sequences that it owns.

PostgreSQL has printed the scripts, so these names stand only in a few known places. Comments are left out.
"""

from collections.abc import Iterator
from itertools import pairwise, takewhile

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.protocol import lexer
from txstore.protocol.lexer import Token
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN
from txstore.server.backups import schema
from txstore.server.backups.archive import BackupError

MAX_NAME_BYTES = 63
_MAX_STEM_BYTES = 40  # an id follows
_COPIED_KINDS = ("type", "domain", schema.FUNCTION)
_BEFORE_NAME = ("table", "view", "index", "sequence", "constraint", "on")


def rename(definitions: list[SchemaObject], name: str, new_name: str) -> tuple[list[SchemaObject], list[SchemaObject]]:
    """Takes the result of `schema.of_table`. Returns the renamed objects, and those that they share with other tables,
    such as types. The table stays in its schema."""
    table = next(each for each in definitions if each.name == name)
    old = short_name(table)
    new = new_name.removeprefix(name.removesuffix(old))
    if "." in new or not 0 < len(new.encode()) <= MAX_NAME_BYTES or new.startswith(schema.RESERVED_PREFIX):
        rule = f"has up to {MAX_NAME_BYTES} bytes, no other schema, and does not begin with {schema.RESERVED_PREFIX}"
        raise BackupError(f"the table cannot be called {new_name}: the new name {rule}")
    own = [each for each in definitions if each is table or _is_owned(each, table)]
    for part in [each for each in own if new != old and _needs_row_type(each, table, definitions)]:
        message = f"the {part.kind} {part.name} needs the row type of {name}, so the table cannot get another name"
        raise BackupError(f"{message}: restore it as {name} into another cluster")
    short = {short_name(each): _part_name(each, old, new) for each in own}
    full = {each.name: each.name.removesuffix(short_name(each)) + short[short_name(each)] for each in own}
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


def changed_since(
    own: list[SchemaObject], shared: list[SchemaObject], existing: dict[str, SchemaObject]
) -> list[SchemaObject]:
    """Returns the types and functions of a table whose `existing` namesakes do not fit its rows, and those that need
    them. They come in the order of their creation."""
    ordered = schema.in_dependency_order(shared)
    needed = {name for each in own for name in each.needs}
    for each in reversed(ordered):
        if each.name in needed:
            needed.update(each.needs)
    changed: dict[str, SchemaObject] = {}
    for each in ordered:
        is_replaced = each.name in existing and not _still_fits(each, existing[each.name])
        if each.name in needed and each.kind in _COPIED_KINDS and (is_replaced or changed.keys() & each.needs):
            changed[each.name] = each
    return list(changed.values())


def _still_fits(saved: SchemaObject, present: SchemaObject) -> bool:
    """An enum may have got more labels. Another owner could later put any code into a function or a domain."""
    old, new = (
        [sql for sql in schema.statements(each.script) if sql.startswith(("CREATE ", "ALTER "))]
        for each in (saved, present)
    )
    if all(" AS ENUM (" in statements[0] for statements in (old, new)):
        return _strings_in(old) <= _strings_in(new)
    return old == new and present.privileges.owner in (saved.privileges.owner, ADMIN)


def _strings_in(statements: list[str]) -> set[str]:
    return {token.text for sql in statements for token in lexer.tokenize(sql) if token.text.endswith("'")}


def copy_name(each: SchemaObject, table: str) -> str:
    name = f"{table}_{short_name(each)}".encode()[:_MAX_STEM_BYTES].decode(errors="ignore")
    return f"{name}_{each.id}"


def creation_beside(
    objects: list[SchemaObject], changed: list[SchemaObject], existing: dict[str, SchemaObject], table: str
) -> list[str]:
    """Returns one request that creates the objects, and gives the `changed` ones their `copy_name`. Their namesakes
    make way and come back, so they count as unchanged. That leaves it to PostgreSQL to find all uses of a name."""
    namesakes = [existing[each.name] for each in changed if each.name in existing]
    request = [_rename_sql(each, short_name(each), f"in the way {each.id}") for each in reversed(namesakes)]
    request += [sql for creation in schema.pre_data(objects) for sql in creation.statements]
    request += [_rename_sql(each, short_name(each), copy_name(each, table)) for each in reversed(changed)]
    return request + [_rename_sql(each, f"in the way {each.id}", short_name(each)) for each in namesakes]


def _rename_sql(each: SchemaObject, old: str, new: str) -> str:
    token = _name_token(each)
    name = each.sql_name[: token.start] + Identifier(old).as_string() + each.sql_name[token.end :]
    return f"ALTER {each.kind.upper()} {name} RENAME TO {Identifier(new).as_string()}"


def _needs_row_type(part: SchemaObject, table: SchemaObject, definitions: list[SchemaObject]) -> bool:
    """PostgreSQL prints a whole row as `name.*`."""
    has_row = (".", "*") in pairwise(each.text for each in lexer.tokenize(part.script))
    called = [each for each in definitions if each.kind == schema.FUNCTION and each.name in part.needs]
    return part is not table and (has_row or any(table.name in each.needs for each in called))


def _is_owned(part: SchemaObject, table: SchemaObject) -> bool:
    return schema.is_part(part, table.name) or f"; ALTER SEQUENCE {part.sql_name} OWNED BY " in table.script


def short_name(each: SchemaObject) -> str:
    return lexer.name(_name_token(each).text)


def _name_token(each: SchemaObject) -> Token:
    """A function has its arguments after it."""
    return list(takewhile(lambda token: token.text != "(", lexer.tokenize(each.sql_name)))[-1]


def _part_name(part: SchemaObject, old: str, new: str) -> str:
    name = short_name(part)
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
    texts = [each.text for each in tokens]
    depth = 0
    for at, text in enumerate(texts[:-1]):
        depth += (text == "(") - (text == ")")
        if text.startswith("'") and texts[at + 1 : at + 3] == ["::", "regclass"]:
            yield tokens[at]
        elif text == "by" and not depth:  # OWNED BY table.column ends its statement
            yield tokens[-3]
        elif (text in _BEFORE_NAME and not depth) or texts[at - 3 : at + 1] == ["identity", "(", "sequence", "name"]:
            yield tokens[at + 3 if texts[at + 2 : at + 3] == ["."] else at + 1]
