"""Gives a table's definition another name, together with its indexes and the sequences that it owns.

`manage.py restore --table NAME --as NEW_NAME` needs this. The *script* of an object is the SQL that creates it.
PostgreSQL has printed the scripts, so the names stand only in a few known places. A *short name* is the name of
an object without its schema.

If a type or a function of the table has changed since the backup, the table gets a copy of the old one under another
name (`changed_since`, `creation_with_copies`). `without_rivals` keeps newer overloads from taking over its calls.
"""

from collections.abc import Iterator
from itertools import pairwise, takewhile
from uuid import uuid4

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups import schema
from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.grants import SavedRoles
from txstore.protocol import lexer
from txstore.protocol.lexer import Token
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import SchemaObject

MAX_NAME_BYTES = 63
_MAX_STEM_BYTES = 40  # a generated name is cut to this length, to leave room for an object's id
_COPIED_KINDS = (*schema.TYPES, schema.FUNCTION)
_LISTING_LABELS = {"enum_range", "enum_first", "enum_last", "pg_enum"}
# In a script, a name that may have to change follows one of these keywords.
_BEFORE_NAME = ("table", "view", "index", "sequence", "on")


def rename(definitions: list[SchemaObject], name: str, new_name: str) -> tuple[list[SchemaObject], list[SchemaObject]]:
    """Renames the table `name` among the `definitions`, which come from `schema.of_table`. It stays in its schema.

    Returns two lists: the table and its parts under their new names, and the unchanged objects that it may share with
    other tables, such as types. Raises BackupError if the table cannot get that name.
    """
    table = next(obj for obj in definitions if obj.name == name)
    old = short_name(table)
    new = new_short_name(definitions, name, new_name) or old
    own = [obj for obj in definitions if obj is table or schema.is_owned(obj, table)]
    if new == old:
        return own, [obj for obj in definitions if obj not in own]
    # This loop raises for the first such part, if there is one.
    for part in [obj for obj in own if _needs_row_type(obj, table, definitions)]:
        message = f"the {part.kind} {part.name} needs the row type of {name}, so the table cannot get another name"
        raise BackupError(f"{message}: restore it as {name} into another cluster")
    # Both dictionaries map old names to new ones.
    short_names = {short_name(obj): _part_name(obj, old, new) for obj in own}
    full_names = {obj.name: obj.name.removesuffix(short_name(obj)) + short_names[short_name(obj)] for obj in own}
    renamed = [
        replace(
            obj,
            name=full_names[obj.name],
            sql_name=_rename_last(obj.sql_name, short_names),
            script=_rename_script(obj, short_names),
            needs=[full_names.get(needed, needed) for needed in obj.needs],
        )
        for obj in own
    ]
    return renamed, [obj for obj in definitions if obj not in own]


def new_short_name(definitions: list[SchemaObject], name: str, new_name: str) -> str:
    """Returns the short name that the table `name` gets, or "" if it keeps its own. Raises BackupError."""
    old = short_name(next(obj for obj in definitions if obj.name == name))
    # The new name may repeat the table's schema.
    new = new_name.removeprefix(name.removesuffix(old))
    if "." in new or not 0 < len(new.encode()) <= MAX_NAME_BYTES or new.startswith(schema.RESERVED_PREFIX):
        rule = f"has up to {MAX_NAME_BYTES} bytes, no other schema, and does not begin with {schema.RESERVED_PREFIX}"
        raise BackupError(f"the table cannot be called {new_name}: the new name {rule}")
    return "" if new == old else new


def changed_since(
    own: list[SchemaObject],
    shared: list[SchemaObject],
    saved: list[SchemaObject],
    existing: dict[str, SchemaObject],
    roles: SavedRoles,
) -> list[SchemaObject]:
    """Returns the shared types and functions of which the table needs a copy, in the order of their creation.

    These are the ones whose name belongs to one of the cluster's `existing` objects that does not fit the saved rows,
    the functions that another role has overloaded since the `saved` objects, and those that need such a one. `own` and
    `shared` are the results of `rename`.
    """
    ordered = schema.in_dependency_order(shared)
    needed = {name for obj in own for name in obj.needs}
    # Going from the users of an object to the object also collects what is needed indirectly.
    for obj in reversed(ordered):
        if obj.name in needed:
            needed.update(obj.needs)
    changed: dict[str, SchemaObject] = {}
    newer = [existing[name] for name in existing.keys() - {obj.name for obj in saved}]
    for obj in [obj for obj in ordered if obj.name in needed and obj.kind in _COPIED_KINDS]:
        is_replaced = obj.name in existing and not _still_fits(obj, existing[obj.name], roles)
        rivals = _rivals(newer, {short_name(obj)}) if obj.kind == schema.FUNCTION else []
        if is_replaced or changed.keys() & obj.needs or not all(roles.is_trusted(obj, rival) for rival in rivals):
            changed[obj.name] = obj
    return list(changed.values())


def other_keys_from(
    index: SchemaObject, saved: list[SchemaObject], existing: dict[str, SchemaObject], has_copies: bool
) -> SchemaObject | None:
    """Returns an `existing` object with which an index may compute other keys than the saved ones.

    If the index `has_copies` of what has changed, that can only be an object which a function's body looks up by name,
    or an enum whose labels it may list.
    """
    code = [obj for obj in saved if obj.kind.startswith(schema.COMPUTING)]
    used = schema.with_needs(code, [obj for obj in code if obj.name in index.needs and obj.kind == schema.FUNCTION])
    functions = [obj for obj in used if obj.kind == schema.FUNCTION]
    if has_copies:
        used = schema.with_needs(code, [obj for caller in functions for obj in schema.named_in_body(caller, code)])
    changed = [existing[obj.name] for obj in used if obj.name in existing and not _is_alike(obj, existing[obj.name])]
    if any(schema.words_of(obj) & _LISTING_LABELS for obj in functions):
        enums = [(obj, existing[obj.name]) for obj in code if _is_enum(obj) and obj.name in existing]
        changed += [new for old, new in enums if _is_alike(old, new) and not _is_alike(new, old)]
    saved_names = {obj.name for obj in saved}
    newer = [obj for obj in existing.values() if obj.name not in saved_names and obj.kind == schema.FUNCTION]
    names = {short_name(obj) for obj in used}
    overloads = [obj for caller in functions for obj in schema.named_in_body(caller, newer) if short_name(obj) in names]
    return next(iter(changed + overloads), None)


def _still_fits(saved: SchemaObject, present: SchemaObject, roles: SavedRoles) -> bool:
    """Returns whether the restored table can use the cluster's `present` object in place of the `saved` one.

    It must be alike, and its owner must be trusted.
    """
    is_same_enum = _is_enum(saved) and _is_enum(present) and roles.is_original(saved, present)
    return _is_alike(saved, present) and (roles.is_trusted(saved, present) or is_same_enum)


def _is_alike(saved: SchemaObject, present: SchemaObject) -> bool:
    """Returns whether an object is unchanged, or is an enum that has only got more labels."""
    old, new = (
        [sql for sql in schema.statements(obj.script) if sql.startswith(("CREATE ", "ALTER "))]
        for obj in (saved, present)
    )
    return _strings_in(old) <= _strings_in(new) if _is_enum(saved) and _is_enum(present) else old == new


def _is_enum(obj: SchemaObject) -> bool:
    return obj.kind == "type" and ("as", "enum") in pairwise(token.text for token in lexer.tokenize(obj.script))


def _strings_in(statements: list[str]) -> set[str]:
    """Returns the string constants of the statements, which are the labels of an enum."""
    return {token.text for sql in statements for token in lexer.tokenize(sql) if token.text.endswith("'")}


def copy_name(obj: SchemaObject, table: str) -> str:
    """Returns the short name for the table's own copy of a type or a function, such as `orders_status_17`.

    The number is the object's id.
    """
    name = f"{table}_{short_name(obj)}".encode()[:_MAX_STEM_BYTES].decode(errors="ignore")
    return f"{name}_{obj.id}"


def creation_with_copies(objects: list[SchemaObject], changed: list[SchemaObject], table: str) -> list[str]:
    """Returns the request that creates the objects in a hidden database, and gives the `changed` ones their
    `copy_name`. That leaves it to PostgreSQL to find all uses of a name.
    """
    request = [sql for creation in schema.pre_data(objects) for sql in creation.statements]
    return request + [_rename_sql(obj, short_name(obj), copy_name(obj, table)) for obj in reversed(changed)]


def without_rivals(creation: schema.Creation, existing: dict[str, SchemaObject]) -> schema.Requests:
    """Returns the requests of a creation, in which no `existing` object can take over a call.

    A script names its functions, so a newer overload wins if it fits better, and a type of that name turns the call
    into a cast (nodes/postgres/ddl/overloads.py). So each request renames these *rivals* out of the way, and gives them
    their names back at its end. They stay unchanged, and PostgreSQL stores a text that cannot mean them. If there is no
    such text, the node refuses the request.
    """
    rivals = rivals_of(creation.object, [obj for obj in existing.values() if obj.name not in creation.object.needs])
    rivals.sort(key=lambda obj: obj.kind in schema.TYPES)  # the name of a routine has those of its types
    away = {obj.id: uuid4().hex for obj in rivals}
    before = [_rename_sql(obj, short_name(obj), away[obj.id]) for obj in rivals]
    after = [_rename_sql(obj, away[obj.id], short_name(obj)) for obj in reversed(rivals)]
    return [before + request + after for request in creation.requests]


def rivals_of(caller: SchemaObject, objects: list[SchemaObject]) -> list[SchemaObject]:
    """Returns those of the objects that a call in the caller's script could mean."""
    words = pairwise(token.text for token in lexer.tokenize(caller.script))
    return _rivals(objects, {lexer.name(word) for word, following in words if following == "("})


def _rivals(objects: list[SchemaObject], called: set[str]) -> list[SchemaObject]:
    """Returns the objects that a call of one of these names could mean. An array type has "_" before its name."""
    names = called | {name.removeprefix("_") for name in called}
    return [obj for obj in objects if obj.kind in (*schema.ROUTINES, *schema.TYPES) and short_name(obj) in names]


def _rename_sql(obj: SchemaObject, old: str, new: str) -> str:
    """Returns the statement that renames the object, which has the short name `old` at that moment."""
    token = _name_token(obj)
    name = obj.sql_name[: token.start] + Identifier(old).as_string() + obj.sql_name[token.end :]
    return f"ALTER {obj.kind.upper()} {name} RENAME TO {Identifier(new).as_string()}"


def _needs_row_type(part: SchemaObject, table: SchemaObject, definitions: list[SchemaObject]) -> bool:
    """Returns whether a part of the table, such as an index, uses the table's whole row or a function that needs it."""
    # PostgreSQL prints a whole row as `name.*`.
    has_row = (".", "*") in pairwise(token.text for token in lexer.tokenize(part.script))
    called = [obj for obj in definitions if obj.kind == schema.FUNCTION and obj.name in part.needs]
    return part is not table and (has_row or any(table.name in function.needs for function in called))


def short_name(obj: SchemaObject) -> str:
    """Returns the object's name without its schema, quotes or arguments."""
    return lexer.name(_name_token(obj).text)


def _name_token(obj: SchemaObject) -> Token:
    """Returns the token with the short name in `sql_name`. It is the last one, apart from a function's arguments."""
    return list(takewhile(lambda token: token.text != "(", lexer.tokenize(obj.sql_name)))[-1]


def _part_name(part: SchemaObject, old: str, new: str) -> str:
    """Returns the short name that a table or one of its parts gets when the table is renamed from `old` to `new`.

    For example, `orders_pkey` becomes `before_pkey`, and `by_date` becomes `before_by_date`.
    """
    name = short_name(part)
    name = new + name.removeprefix(old) if name.startswith(old) else f"{new}_{name}"
    if len(name.encode()) <= MAX_NAME_BYTES:
        return name
    stem = new.encode()[:_MAX_STEM_BYTES].decode(errors="ignore")
    return f"{stem}_{part.id}"


def _rename_script(obj: SchemaObject, names: dict[str, str]) -> str:
    """Returns the object's script with the new short names that `names` has for old ones."""
    # The constraint of an index has the name of that index. Those in a table's script keep their names.
    keywords = _BEFORE_NAME if obj.kind == schema.TABLE else (*_BEFORE_NAME, "constraint")
    return "; ".join(
        _replace(sql, list(_name_tokens(lexer.tokenize(sql), keywords)), names) for sql in schema.statements(obj.script)
    )


def _rename_last(sql_name: str, names: dict[str, str]) -> str:
    """Renames the last part of a name that may have a schema."""
    return _replace(sql_name, lexer.tokenize(sql_name)[-1:], names)


def _replace(sql: str, tokens: list[Token], names: dict[str, str]) -> str:
    """Returns the SQL in which those of the `tokens` that are keys of `names` are renamed."""
    # The replacements go from right to left, so the positions of the remaining tokens stay valid.
    for text, start, end in sorted(set(tokens), key=lambda token: -token.start):
        if text.startswith("'"):  # a name within a string, as in 'public.orders_id_seq'::regclass
            inner = _rename_last(text[1:-1].replace("''", "'"), names)
            sql = f"{sql[:start]}{quote_literal(inner)}{sql[end:]}"
        # A token's text is folded to lower case, and PostgreSQL prints keywords in upper case. So the first test keeps
        # a keyword from being taken for a name.
        elif text == sql[start:end] and lexer.name(text) in names:
            sql = sql[:start] + Identifier(names[lexer.name(text)]).as_string() + sql[end:]
    return sql


def _name_tokens(tokens: list[Token], keywords: tuple[str, ...]) -> Iterator[Token]:
    """Yields the tokens of a statement that may name a table, an index or a sequence.

    These are the places, in which `x` may have a schema:

    - `'x'::regclass`, as in the default of a serial column;
    - `OWNED BY x.column`;
    - `COMMENT ON COLUMN x.column`;
    - after one of the `keywords` outside parentheses, as in `CREATE INDEX x ON x`;
    - `IDENTITY (SEQUENCE NAME x`.
    """
    texts = [token.text for token in tokens]
    if texts[:3] == ["comment", "on", "column"]:  # it ends with `table.column IS 'text'`
        yield tokens[-5]
        return
    depth = 0
    for index, text in enumerate(texts[:-1]):
        depth += (text == "(") - (text == ")")
        if text.startswith("'") and texts[index + 1 : index + 3] == ["::", "regclass"]:
            yield tokens[index]
        elif text == "by" and not depth:  # OWNED BY table.column ends its statement
            yield tokens[-3]
        elif (text in keywords and not depth) or texts[index - 3 : index + 1] == [
            "identity",
            "(",
            "sequence",
            "name",
        ]:
            has_schema = texts[index + 2 : index + 3] == ["."]
            yield tokens[index + 3 if has_schema else index + 1]
