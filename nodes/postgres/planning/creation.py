"""Adapts the DDL that takes its rows from a query, or that concerns temporary objects (decision 023).

PostgreSQL creates or empties the table WITH NO DATA, and ordinary statements fill it in the same transaction. A
temporary object is an ordinary one in its session's schema. Whatever is malformed is left for PostgreSQL to report.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from nodes.grammar import syntax_of
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import quote_literal
from nodes.postgres.session.context import enter_sql
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.ddl.planner import Fill
from nodes.sql.schema import DELETE_ROWS, DROP, TableDef, quote
from nodes.sql.text import StatementText, identifiers_in
from txstore.errors import BadRequest, NotSupported
from txstore.protocol import temporary
from txstore.protocol.classifier import DDL, WRITE, outer_tokens
from txstore.protocol.lexer import Token, name, tokenize
from txstore.protocol.requests import DEFAULT_TIMES, StatementContext

Edits = list[tuple[Token, str]]

_TEMP = r"(?:(?:global |local )?temp(?:orary)? )"
_KINDS = (
    r"table|(?:recursive |materialized )?view|sequence|type|domain|function|procedure|aggregate|collation"
    r"|text search \w+"
)
# These match the tokens with a space after each, and with `"` in place of a quoted one.
_NAME = r"(?P<name>(?:[^ (]+ \. ){0,2}[^ (]+ )"
_CREATE = re.compile(rf"create (?:or replace )?(?P<temp>{_TEMP})?(?P<kind>{_KINDS}) (?:if not exists )?{_NAME}")
_REFRESH = re.compile(rf"refresh materialized view (?P<concurrently>concurrently )?{_NAME}")
_INTO = re.compile(rf"into (?:(?P<temp>{_TEMP})(?!from |\. )|unlogged (?!from |\. ))?(?:table )?{_NAME}")
_ON_COMMIT = {"drop": DROP, "delete rows": DELETE_ROWS, "preserve rows": ""}
_TAKE_NAMES = ("to_regclass", "nextval", "currval", "setval", "pg_get_serial_sequence")
_HIDDEN = "table being filled"


class Creation(NamedTuple):
    """Describes a CREATE or a REFRESH of the object whose `name` is in `stmt`. The `edits` remove what PostgreSQL must
    not see. It `fills` the object if that gets the rows of `query`, or of a materialized view's own one."""

    stmt: StatementText
    kind: str = ""
    name: tuple[Token, ...] = ()
    edits: tuple[tuple[Token, str], ...] = ()
    is_temporary: bool = False
    on_commit: str | None = None
    query: str = ""
    fills: bool = False
    is_concurrent: bool = False

    @property
    def needs_transaction(self) -> bool:
        return self.fills or self.kind == "refresh" or bool(self.on_commit)

    @property
    def parameter_count(self) -> int:
        numbers = [each.text[1:] for each in tokenize(self.query) if each.text[0] == "$"]
        return max([int(each) for each in numbers if each.isdecimal() and len(each) < 6], default=0)


def read_creation(stmt: StatementText) -> Creation:
    tokens = tokenize(stmt.sql)
    while tokens[-1].text == ";":
        tokens.pop()
    words = [each.text for each in tokens]
    if stmt.kind == DDL and words[0] in ("select", "with", "("):  # the grammar has found that it is SELECT INTO
        return read_creation(_as_create_table(stmt, tokens[_into_at(words) :]))
    parts = _match(_CREATE, tokens) or _match(_REFRESH, tokens)
    if not parts or (parts.get("temp") and parts["kind"][0].text not in ("table", "view", "recursive", "sequence")):
        return Creation(stmt)
    kind = " ".join([each.text for each in parts.get("kind", tokens[:1])])
    edits = [_blank(each) for each in parts.get("temp", []) + parts.get("concurrently", [])]
    found = Creation(stmt, kind, tuple(parts["name"]), (), "temp" in parts, is_concurrent="concurrently" in parts)
    outer = [at for at in outer_tokens(words) if tokens[at].start > parts["name"][-1].start]
    query_at = next((at + 1 for at in outer if words[at] == "as" and kind in ("table", "materialized view")), 0)
    for at in [at for at in outer if kind == "table" and words[at] == "on" and at < (query_at or len(words))]:
        for phrase, action in _ON_COMMIT.items():
            if words[at + 1 : (end := at + 2 + len(phrase.split()))] == ["commit", *phrase.split()]:
                found = found._replace(on_commit=action)
                edits += map(_blank, tokens[at:end])
    end = len(words) - (3 if words[-3:] == ["with", "no", "data"] else 2 if words[-2:] == ["with", "data"] else 0)
    if 0 < query_at < end or kind == "refresh":
        if words[query_at] == "execute":
            raise NotSupported("CREATE TABLE AS EXECUTE: write the query itself")
        query = stmt.sql[tokens[query_at].start : tokens[end - 1].end] if query_at else ""
        found = found._replace(query=query, fills=len(words) - end != 3)
        edits.append((Token("", tokens[end - 1].end, tokens[-1].end), " WITH NO DATA"))
    return found._replace(edits=tuple(edits))


def _into_at(words: list[str]) -> int:
    for at in outer_tokens(words):
        if words[at] == "into" and words[at - 1] not in ("as", "."):
            return at
    raise NotSupported("SELECT INTO within parentheses: use CREATE TABLE AS")


def _match(pattern: re.Pattern[str], tokens: list[Token]) -> dict[str, list[Token]]:
    """Returns the tokens of each group that matches."""
    head = "".join(['" ' if " " in each.text or '"' in each.text else f"{each.text} " for each in tokens[:20]])
    found = pattern.match(head)
    if found is None:
        return {}
    spans = {group: (head.count(" ", 0, found.start(group)), text) for group, text in found.groupdict().items() if text}
    return {group: tokens[start : start + len(text.split())] for group, (start, text) in spans.items()}


def _blank(token: Token) -> tuple[Token, str]:
    return token, " " * (token.end - token.start)


def _as_create_table(stmt: StatementText, tokens: list[Token]) -> StatementText:
    """`tokens` begin with the INTO of a SELECT."""
    parts = _match(_INTO, tokens)
    if not parts:
        raise BadRequest("syntax error after INTO", sqlstate="42601")
    start = parts["name"][0].start
    end = parts["name"][-1].end
    head = f"CREATE {'TEMP ' * ('temp' in parts)}TABLE {stmt.sql[start:end]} AS "
    return stmt.edited([(Token("", 0, 0), head), _blank(Token("", tokens[0].start, end))])


# -- temporary objects


def with_temp_schema(stmt: StatementText, context: StatementContext) -> StatementText:
    """Replaces `pg_temp` with the session's schema. Raises NotSupported for that of another session."""
    tokens = tokenize(stmt.sql) if temporary.ALIAS in stmt.sql.lower() else []
    words = [each.text for each in tokens]
    own = context.temp_schema
    edits = Edits()
    for at, word in enumerate(words):
        if temporary.schema_of(word.strip('"')) not in ("", own):
            raise _of_other_session()
        if own and word.strip('"') == temporary.ALIAS and words[at + 1 : at + 2] == ["."]:
            edits.append((tokens[at], own))
        is_name = words[at + 1 : at + 3] == ["::", "regclass"] or words[max(0, at - 2)] in _TAKE_NAMES
        if own and is_name and word.startswith(f"'{temporary.ALIAS}."):
            edits.append((tokens[at], word.replace(temporary.ALIAS, own, 1)))
    return stmt.edited(edits) if edits else stmt


def refuse_other_sessions(tables: Sequence[TableDef | PgObject], context: StatementContext) -> None:
    if any(temporary.schema_of(each.name) not in ("", context.temp_schema) for each in tables):
        raise _of_other_session()


def _of_other_session() -> NotSupported:
    return NotSupported("cannot access temporary tables of other sessions")


def placed(database: EmbeddedDatabase, creation: Creation) -> tuple[StatementText, bool]:
    """Returns the statement for PostgreSQL, and whether it needs the temporary schema. That comes first on the search
    path, so a new object that is not temporary gets the name of the next schema."""
    own = database.context.temp_schema
    edits = list(creation.edits)
    schema = name(creation.name[-3].text) if len(creation.name) > 1 else ""
    if not own and (creation.is_temporary or schema == temporary.ALIAS):
        raise NotSupported("temporary objects outside a session of PostgreSQL's protocol, or in a DO block")
    if creation.is_temporary and schema not in ("", own):
        raise BadRequest("cannot create temporary relation in non-temporary schema", sqlstate="42P16")
    if own and creation.kind not in ("", "refresh") and not schema:
        schema = own if creation.is_temporary or _is_view_of_temporary(database, creation) else _first_schema(database)
        edits.append((Token("", creation.name[0].start, creation.name[0].start), f" {quote(schema)}."))
    words = [each.text for each in tokenize(creation.stmt.sql) if each.text != ";"] if own else []
    if words[:2] == ["create", "extension"] and "schema" not in words:
        end = tokenize(creation.stmt.sql)[len(words) - 1].end
        edits.append((Token("", end, end), f" SCHEMA {quote(_first_schema(database))}"))
    is_temporary = schema == own != ""
    current = database.entries.database
    if is_temporary and not database.roles.holds(database.context.role_id, "TEMPORARY", current, current):
        message = f'permission denied to create temporary tables in database "{current.short_name}"'
        raise BadRequest(message, sqlstate="42501")
    if creation.on_commit is not None and not is_temporary:
        raise BadRequest("ON COMMIT can only be used on temporary tables", sqlstate="42P16")
    return creation.stmt.edited(edits), is_temporary


def context_of_block(database: EmbeddedDatabase, sql: str) -> StatementContext:
    """Nothing places what a DO block creates in its trial run. So the temporary schema moves to the end of its path."""
    context = database.context
    entries = database.entries
    schema = entries.schema(context.temp_schema)
    if schema is None or context.search_path[:1] != (context.temp_schema,) or "create" not in identifiers_in(sql):
        return context
    for each in entries.mentioned({own.short_name for own in entries.dependents(schema)}):
        if not temporary.schema_of(each.name):
            raise NotSupported(f'CREATE in a DO block while a temporary object hides "{each.short_name}": drop that')
    return replace(context, search_path=(*context.search_path[1:], context.temp_schema))


def _is_view_of_temporary(database: EmbeddedDatabase, creation: Creation) -> bool:
    """Such a view is temporary too. A trial shows what it needs."""
    connection = database.connection
    own = quote_literal(database.context.temp_schema)
    if creation.kind not in ("view", "recursive view"):
        return False
    needs = f"""SELECT FROM pg_rewrite AS r JOIN pg_depend ON objid = r.oid JOIN pg_class AS c ON c.oid = refobjid
        WHERE r.oid = (SELECT max(oid) FROM pg_rewrite)
            AND c.oid <> ev_class AND relnamespace = to_regnamespace({own})"""
    trial = creation.stmt.edited([(creation.name[0], " txstore_trial ")] if creation.kind == "view" else [])
    connection.run(f"SAVEPOINT trial; {enter_sql(database, DEFAULT_TIMES)}")
    try:
        connection.execute(trial.sql)
        found = bool(connection.rows(needs))
    except BadRequest:
        found = False
    connection.run("ROLLBACK TO trial; RELEASE trial")
    return found


def _first_schema(database: EmbeddedDatabase) -> str:
    own = database.context.temp_schema
    path = database.context.search_path
    existing = {own, *[each for (each,) in database.connection.rows("SELECT nspname FROM pg_namespace")]}
    for each in path[path[:1] == (own,) :]:
        if each in existing:
            return each
    raise BadRequest("no schema has been selected to create in", sqlstate="3F000")


# -- rows from a query


def fill_of(database: EmbeddedDatabase, creation: Creation, table: PgObject) -> Fill:
    """Returns what gives the new or emptied table its rows."""
    context = database.context
    is_new = creation.kind != "refresh"
    if table.query:  # PostgreSQL has printed it for the default search path
        context = replace(context, search_path=("public",), temp_schema="", refilled=table.sql_name)
        context = replace(context, role_id=table.privileges.owner, is_definer=True)
        return Fill(f"INSERT INTO {table.sql_name} {table.query}", context, is_new)
    schema = table.sql_name[: tokenize(table.sql_name)[-1].start] or "public."
    own_name = quote(table.short_name)
    is_taken = database.entries.mentioned({table.short_name}) or table.short_name.startswith("pg_")
    if not is_taken:
        return Fill(_insert(schema + own_name, creation.query), context, is_new)
    hidden = quote(f"{_HIDDEN} {table.filenode}")  # its own name must not hide another table from the query
    renames = f"ALTER TABLE {schema}{own_name} RENAME TO {hidden}", f"ALTER TABLE {schema}{hidden} RENAME TO {own_name}"
    return Fill(_insert(schema + hidden, creation.query), context, is_new, *renames)


def _insert(table: str, query: str) -> str:
    """A WITH that writes must stay at the top."""
    tokens = tokenize(query)
    words = [each.text for each in tokens]
    starts = [tokens[at].start for at in outer_tokens(words) if words[at] in ("select", "table", "values")]
    at = starts[0] if starts and syntax_of(query, words).kind == WRITE else 0
    return f"{query[:at]} INSERT INTO {table} {query[at:]}"


def check_concurrent_refresh(database: EmbeddedDatabase, creation: Creation) -> None:
    """No refresh makes a snapshot wait, so CONCURRENTLY only has its conditions."""
    view = quote_literal("".join([each.text for each in creation.name]))
    database.connection.run(f"SELECT pg_catalog.txstore_check_concurrent_refresh({view}, {creation.fills})")
