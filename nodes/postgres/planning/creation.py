"""Adapts the DDL that takes its rows from a query, or that concerns temporary objects.

PostgreSQL creates or empties the table WITH NO DATA, and ordinary statements fill it in the same transaction. A
temporary object is an ordinary one in its session's schema. Whatever is malformed is left for PostgreSQL to report.

For example, `CREATE TEMP TABLE t AS SELECT 1` becomes `CREATE TABLE S.t AS SELECT 1 WITH NO DATA`, where S is the
session's schema (`read_creation`, `placed`). It is followed by `INSERT INTO S.t SELECT 1` (`fill_of`).
See docs/architecture/sql.md#effects.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from nodes.grammar import syntax_of
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.session.context import enter_sql
from nodes.sql.database_prefixes import TAKE_NAMES
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.ddl.planner import Fill
from nodes.sql.schema import OnCommit, TableDef
from nodes.sql.text import StatementText, TextKind
from txstore.errors import BadRequest, NotSupported
from txstore.protocol import temporary
from txstore.protocol.classifier import CommandKind, outer_tokens
from txstore.protocol.lexer import Token, name, tokenize
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import DEFAULT_TIMES, StatementContext

Edits = list[tuple[Token, str]]  # tokens, each with its replacement

_TEMP = r"(?:(?:global |local )?temp(?:orary)? )"
_KINDS = (
    r"table|(?:recursive |materialized )?view|sequence|type|domain|function|procedure|aggregate|collation"
    r"|text search \w+|statistics(?! on )"
)
# These match the tokens with a space after each, and with `"` in place of a quoted one.
_NAME = r"(?P<name>(?:[^ (]+ \. ){0,2}[^ (]+ )"
_CREATE = re.compile(rf"create (?:or replace )?(?P<temp>{_TEMP})?(?P<kind>{_KINDS}) (?:if not exists )?{_NAME}")
_REFRESH = re.compile(rf"refresh materialized view (?P<concurrently>concurrently )?{_NAME}")
_INTO = re.compile(rf"into (?:(?P<temp>{_TEMP})(?!from |\. )|unlogged (?!from |\. ))?(?:table )?{_NAME}")
_ON_COMMIT = {"drop": OnCommit.DROP, "delete rows": OnCommit.DELETE_ROWS, "preserve rows": OnCommit.PRESERVE_ROWS}
_HIDDEN = "table being filled"  # begins the name that a new table has while its query runs; see `fill_of`


class Creation(NamedTuple):
    """Describes a CREATE or a REFRESH statement. Any other statement has the `kind` "".

    `kind` is that of the object, such as "table", or "refresh". `name` has the tokens of the object's name in `stmt`.
    The `edits` remove what PostgreSQL must not see. `on_commit` is None without that clause.
    The statement `fills` the object if that gets the rows of `query`, or of a materialized view's own query.
    """

    stmt: StatementText
    kind: str = ""
    name: tuple[Token, ...] = ()
    edits: tuple[tuple[Token, str], ...] = ()
    is_temporary: bool = False
    on_commit: OnCommit | None = None
    query: str = ""
    fills: bool = False
    is_concurrent: bool = False

    @property
    def is_more_than_ddl(self) -> bool:
        """Returns whether the gateway has more to do than to change the catalog: fill or empty the table, or act at the
        commit.
        """
        return self.fills or self.kind == "refresh" or self.on_commit in (OnCommit.DROP, OnCommit.DELETE_ROWS)

    @property
    def parameter_count(self) -> int:
        """Returns the highest number of a parameter in `query`, or 0."""
        numbers = [token.text[1:] for token in tokenize(self.query) if token.text[0] == "$"]
        return max([int(number) for number in numbers if number.isdecimal() and len(number) < 6], default=0)


def read_creation(stmt: StatementText) -> Creation:
    """Finds out what a statement creates or refreshes, from its tokens. SELECT INTO becomes CREATE TABLE AS.

    Raises NotSupported or BadRequest for the few forms that cannot be adapted.
    """
    tokens = tokenize(stmt.sql)
    while tokens[-1].text == ";":
        tokens.pop()
    words = [token.text for token in tokens]
    # The grammar has found that it is SELECT INTO.
    if stmt.kind == TextKind.DDL and words[0] in ("select", "with", "("):
        return read_creation(_as_create_table(stmt, tokens[_into_at(words) :]))
    parts = _match(_CREATE, tokens) or _match(_REFRESH, tokens)
    if not parts or (parts.get("temp") and parts["kind"][0].text not in ("table", "view", "recursive", "sequence")):
        return Creation(stmt)
    kind = " ".join([token.text for token in parts.get("kind", tokens[:1])])
    edits = [_blank(token) for token in parts.get("temp", []) + parts.get("concurrently", [])]
    creation = Creation(stmt, kind, tuple(parts["name"]), (), "temp" in parts, is_concurrent="concurrently" in parts)
    outer = [at for at in outer_tokens(words) if tokens[at].start > parts["name"][-1].start]
    # This is the position of the query's first token, or 0 if there is no query.
    query_at = next((at + 1 for at in outer if words[at] == "as" and kind in ("table", "materialized view")), 0)
    for at in [at for at in outer if kind == "table" and words[at] == "on" and at < (query_at or len(words))]:
        for phrase, action in _ON_COMMIT.items():
            if words[at + 1 : (end := at + 2 + len(phrase.split()))] == ["commit", *phrase.split()]:
                creation = creation._replace(on_commit=action)
                edits += map(_blank, tokens[at:end])
    has_no_data = words[-3:] == ["with", "no", "data"]
    end = len(words)  # of the query
    if has_no_data:
        end -= 3
    elif words[-2:] == ["with", "data"]:
        end -= 2
    if 0 < query_at < end or kind == "refresh":
        if words[query_at] == "execute":
            raise NotSupported("CREATE TABLE AS EXECUTE: write the query itself")
        query = stmt.sql[tokens[query_at].start : tokens[end - 1].end] if query_at else ""
        creation = creation._replace(query=query, fills=not has_no_data)
        edits.append((Token("", tokens[end - 1].end, tokens[-1].end), " WITH NO DATA"))
    return creation._replace(edits=tuple(edits))


def _into_at(words: list[str]) -> int:
    """Returns the position of the INTO of a SELECT INTO."""
    for at in outer_tokens(words):
        if words[at] == "into" and words[at - 1] not in ("as", "."):
            return at
    raise NotSupported("SELECT INTO within parentheses: use CREATE TABLE AS")


def _match(pattern: re.Pattern[str], tokens: list[Token]) -> dict[str, list[Token]]:
    """Matches the pattern against the first tokens, and returns the tokens of each named group. Returns {} if it does
    not match.
    """
    head = "".join(['" ' if " " in token.text or '"' in token.text else f"{token.text} " for token in tokens[:20]])
    match = pattern.match(head)
    if match is None:
        return {}
    # Each token ends with one space, so the spaces before a group count its position.
    spans = {group: (head.count(" ", 0, match.start(group)), text) for group, text in match.groupdict().items() if text}
    return {group: tokens[start : start + len(text.split())] for group, (start, text) in spans.items()}


def _blank(token: Token) -> tuple[Token, str]:
    """Returns the edit that overwrites a token with spaces, so that the positions of errors stay the same."""
    return token, " " * (token.end - token.start)


def _as_create_table(stmt: StatementText, tokens: list[Token]) -> StatementText:
    """Turns a SELECT INTO into a CREATE TABLE AS. `tokens` begin with its INTO."""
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
    words = [token.text for token in tokens]
    own = context.temp_schema
    edits = Edits()
    for at, word in enumerate(words):
        if temporary.schema_of(word.strip('"')) not in ("", own):
            raise _of_other_session()
        if own and word.strip('"') == temporary.ALIAS and words[at + 1 : at + 2] == ["."]:
            edits.append((tokens[at], own))
        is_name = words[at + 1 : at + 3] == ["::", "regclass"] or words[max(0, at - 2)] in TAKE_NAMES
        if own and is_name and word.startswith(f"'{temporary.ALIAS}."):
            edits.append((tokens[at], word.replace(temporary.ALIAS, own, 1)))
    return stmt.edited(edits) if edits else stmt


def refuse_other_sessions(tables: Sequence[TableDef | PgObject], context: StatementContext) -> None:
    """Raises NotSupported if one of the tables is a temporary one of another session."""
    if any(temporary.schema_of(table.name) not in ("", context.temp_schema) for table in tables):
        raise _of_other_session()


def _of_other_session() -> NotSupported:
    return NotSupported("cannot access temporary tables of other sessions")


def placed(database: EmbeddedDatabase, creation: Creation) -> tuple[StatementText, bool]:
    """Returns the statement for PostgreSQL, with the new object's schema written out, and whether that is the temporary
    schema.

    The temporary schema comes first on the search path, so a new object that is not temporary gets the name of the next
    schema. Raises BadRequest or NotSupported if the object cannot be created there.
    """
    temp_schema = database.context.temp_schema
    edits = list(creation.edits)
    schema = name(creation.name[-3].text) if len(creation.name) > 1 else ""  # the tokens end with schema, dot, name
    if not temp_schema and (creation.is_temporary or schema == temporary.ALIAS):
        raise NotSupported("temporary objects outside a session of PostgreSQL's protocol, or in a DO block")
    if creation.is_temporary and schema not in ("", temp_schema):
        raise BadRequest("cannot create temporary relation in non-temporary schema", sqlstate="42P16")
    if temp_schema and creation.kind not in ("", "refresh") and not schema:
        schema = (
            temp_schema
            if creation.is_temporary or _is_view_of_temporary(database, creation)
            else _first_schema(database)
        )
        edits.append((Token("", creation.name[0].start, creation.name[0].start), f" {quote(schema)}."))
    words = [token.text for token in tokenize(creation.stmt.sql) if token.text != ";"] if temp_schema else []
    if words[:2] == ["create", "extension"] and "schema" not in words:
        end = tokenize(creation.stmt.sql)[len(words) - 1].end
        edits.append((Token("", end, end), f" SCHEMA {quote(_first_schema(database))}"))
    is_temporary = schema == temp_schema != ""
    current = database.entries.database
    if is_temporary and not database.roles.holds(database.context.role_id, "TEMPORARY", current, current):
        message = f'permission denied to create temporary tables in database "{current.short_name}"'
        raise BadRequest(message, sqlstate="42501")
    if creation.on_commit is not None and not is_temporary:
        raise BadRequest("ON COMMIT can only be used on temporary tables", sqlstate="42P16")
    return creation.stmt.edited(edits), is_temporary


def _is_view_of_temporary(database: EmbeddedDatabase, creation: Creation) -> bool:
    """Returns whether the statement creates a view over a temporary object, which makes the view temporary too. A trial
    in a savepoint shows what it needs.
    """
    connection = database.connection
    temp_schema = quote_literal(database.context.temp_schema)
    if creation.kind not in ("view", "recursive view"):
        return False
    needs = f"""SELECT FROM pg_rewrite AS r JOIN pg_depend ON objid = r.oid JOIN pg_class AS c ON c.oid = refobjid
        WHERE r.oid = (SELECT max(oid) FROM pg_rewrite)
            AND c.oid <> ev_class AND relnamespace = to_regnamespace({temp_schema})"""
    trial = creation.stmt.edited([(creation.name[0], " txstore_trial ")] if creation.kind == "view" else [])
    connection.run(f"SAVEPOINT trial; {enter_sql(database, DEFAULT_TIMES)}")
    try:
        connection.execute(trial.sql)
        needs_temporary = bool(connection.rows(needs))
    except BadRequest:
        needs_temporary = False
    connection.run("ROLLBACK TO trial; RELEASE trial")
    return needs_temporary


def _first_schema(database: EmbeddedDatabase) -> str:
    """Returns the first existing schema on the search path, skipping the temporary one in front. Raises BadRequest."""
    temp_schema = database.context.temp_schema
    path = database.context.search_path
    existing = {temp_schema, *[schema for (schema,) in database.connection.rows("SELECT nspname FROM pg_namespace")]}
    start = 1 if path[:1] == (temp_schema,) else 0
    for schema in path[start:]:
        if schema in existing:
            return schema
    raise BadRequest("no schema has been selected to create in", sqlstate="3F000")


# -- rows from a query


def fill_of(database: EmbeddedDatabase, creation: Creation, table: PgObject) -> Fill:
    """Returns the INSERT that gives the new or emptied table its rows, with its context. A materialized view is filled
    as its owner.
    """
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
    """Returns an INSERT of the query's rows into the table. A WITH that writes must stay at the top, so the INSERT
    follows it.
    """
    tokens = tokenize(query)
    words = [token.text for token in tokens]
    starts = [tokens[at].start for at in outer_tokens(words) if words[at] in ("select", "table", "values")]
    at = starts[0] if starts and syntax_of(query, words).kind == CommandKind.WRITE else 0
    return f"{query[:at]} INSERT INTO {table} {query[at:]}"


def check_concurrent_refresh(database: EmbeddedDatabase, creation: Creation) -> None:
    """Raises PostgreSQL's error if the view does not meet the conditions of REFRESH … CONCURRENTLY. The keyword has no
    other effect, because no refresh makes a snapshot wait.
    """
    view = quote_literal("".join([token.text for token in creation.name]))
    database.connection.run(f"SELECT pg_catalog.txstore_check_concurrent_refresh({view}, {creation.fills})")
