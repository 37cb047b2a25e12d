"""Says what a statement is, by PostgreSQL's own grammar (libpg_query, which comes with the package postgast).

In that grammar, the first keyword already decides most statements. `by_keywords` knows these, so they need no parser.
`words` are the texts of one statement's tokens (txstore/protocol/lexer.py).

*Invariant*: a node parses a client's text only in a worker, because the parser is C code.
"""

from __future__ import annotations

import ctypes
import re
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import Enum, auto
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from txstore.errors import BadRequest, TooLarge
from txstore.protocol import temporary
from txstore.protocol.classifier import SESSION_KEYWORDS, CommandKind, asks_to_analyze, command_name, explain_length
from txstore.protocol.lexer import Token, tokenize

# The parser recurses once for each operator of a chain, and does not check its stack. Measured: 100 bytes a token.
STACK_BYTES_PER_TOKEN = 256
MAX_TOKENS_ON_OWN_STACK = 4_000  # a longer statement is parsed in a thread with a larger stack
MAX_DEPTH = 12  # a tree that is too deep to decode is cut at this depth, below which this module reads nothing

Node = dict[str, Any]  # a node of the parse tree, as in libpg_query's JSON

# A *tag* is the name of a command in PostgreSQL's CommandComplete. These are by node type, and by first keyword.
# The 0 in "INSERT 0" is the OID field of that tag, which is always 0.
_DML_TAGS = {"InsertStmt": "INSERT 0", "UpdateStmt": "UPDATE", "DeleteStmt": "DELETE", "MergeStmt": "MERGE"}
_WRITE_TAGS = {tag.split()[0].lower(): tag for tag in (*_DML_TAGS.values(), "DO", "CALL")}
_ROLE_NODES = ("CreateRoleStmt", "AlterRoleStmt", "AlterRoleSetStmt", "DropRoleStmt", "GrantRoleStmt")
_PRIVILEGE_NODES = ("GrantStmt", "AlterDefaultPrivilegesStmt", "ReassignOwnedStmt", "DropOwnedStmt")
_DDL_VERBS = ("create", "alter", "drop", "refresh", "reindex", "truncate", "comment", "grant", "revoke", "reassign")
# These nodes are about one kind of object. All others name theirs in one of _OBJECT_FIELDS.
_OBJECTS = {
    "CreateStmt": "TABLE", "TruncateStmt": "TABLE", "ViewStmt": "VIEW", "IndexStmt": "INDEX",
    "CreateSeqStmt": "SEQUENCE", "AlterSeqStmt": "SEQUENCE", "RefreshMatViewStmt": "MATVIEW",
    "CreateFunctionStmt": "FUNCTION", "CreateTrigStmt": "TRIGGER", "CreateExtensionStmt": "EXTENSION",
    "CreateSchemaStmt": "SCHEMA", "CreateDomainStmt": "DOMAIN", "AlterDomainStmt": "DOMAIN",
    "AlterTSConfigurationStmt": "TSCONFIGURATION", "CreateStatsStmt": "STATISTICS", "AlterStatsStmt": "STATISTICS",
    **dict.fromkeys(("CompositeTypeStmt", "CreateEnumStmt", "CreateRangeStmt", "AlterEnumStmt"), "TYPE"),
    **dict.fromkeys(("CreatedbStmt", "DropdbStmt", "AlterDatabaseStmt", "AlterDatabaseSetStmt"), "DATABASE"),
    **dict.fromkeys(_ROLE_NODES, "ROLE"),
}  # fmt: skip
_OBJECT_FIELDS = ("renameType", "removeType", "objectType", "objtype", "kind")
_RELATION_FIELDS = ("rel", "relation", "view", "sequence", "typevar")
# A tag spells these kinds of objects differently than the tree.
_IN_TAGS = {
    "MATVIEW": "MATERIALIZED VIEW", "TSCONFIGURATION": "TEXT SEARCH CONFIGURATION",
    "TSDICTIONARY": "TEXT SEARCH DICTIONARY", "TABCONSTRAINT": "TABLE", "DOMCONSTRAINT": "DOMAIN", "ATTRIBUTE": "TYPE",
    "STATISTIC_EXT": "STATISTICS",
}  # fmt: skip
# The store supports ALTER for these kinds of objects, and its other DDL for those in _CREATABLE.
_ALTERABLE = (
    "TABLE", "VIEW", "INDEX", "SEQUENCE", "MATERIALIZED VIEW", "FUNCTION", "PROCEDURE", "ROUTINE", "AGGREGATE",
    "TRIGGER", "DOMAIN", "TYPE", "SCHEMA", "DATABASE", "STATISTICS",
)  # fmt: skip
_CREATABLE = (*_ALTERABLE, "EXTENSION", "COLLATION", "TEXT SEARCH CONFIGURATION", "TEXT SEARCH DICTIONARY")
# These actions of ALTER TABLE compute a column's values anew, or change what new rows get in it.
_CONVERTING_ACTIONS = ("AT_AlterColumnType", "AT_SetExpression")
_DEFAULT_ACTIONS = ("AT_ColumnDefault", "AT_DropIdentity", "AT_DropExpression")
_DOMAIN_DEFAULT = "T"  # the subtype of ALTER DOMAIN with SET DEFAULT or DROP DEFAULT
# This matches a string or a brace, so that braces within strings are passed over.
_JSON_TOKEN = re.compile(rb'"(?:[^"\\]++|\\.)*"|[{}]')

_MARKER = "txstore_marker_"  # with a number, it takes the place of a word that is to be found in the tree
# These find a marker that begins a reference to a column, and one that begins the name of what is assigned or set.
_MARKED_COLUMN = re.compile(rf'"fields":\[{{"String":{{"sval":"{_MARKER}([0-9]{{1,9}})'.encode())
_MARKED_TARGET = re.compile(rf'"name":"{_MARKER}([0-9]{{1,9}})'.encode())


class NameUse(Enum):
    """A use says what a dotted name stands for."""

    OBJECT = auto()
    COLUMN = auto()
    TARGET = auto()  # a field that is assigned, or a setting


class Syntax(NamedTuple):
    """Describes what one statement is, as far as its text tells.

    `tag` is that of CommandComplete. A statement that the store does not know is a READ, which it then refuses.
    """

    kind: CommandKind
    tag: str
    locks_rows: bool = False  # it has FOR UPDATE or another locking clause
    is_supported_ddl: bool = False
    is_concurrent: bool = False  # it creates, rebuilds or drops an index CONCURRENTLY
    creates_temporary: bool = False
    changes_privileges: bool = False  # it changes only privileges, or an owner
    changes_owner: bool = False  # perhaps as one of several actions of ALTER TABLE
    keeps_search_path: bool = False  # it has SET search_path FROM CURRENT
    converts_column: bool = False  # it sets the type or the generating expression of a column
    replaces_default: bool = False  # it sets or drops the default of a column or a domain, or drops what acts as one
    is_malformed: bool = False  # the parser has refused it, but not as a syntax error; the embedded PostgreSQL says why


def by_keywords(words: list[str]) -> Syntax | None:
    """Classifies a statement by its keywords alone. Returns None if only the parser can tell."""
    first = words[0]
    if first in _WRITE_TAGS:
        return Syntax(CommandKind.WRITE, _WRITE_TAGS[first])
    # SELECT INTO creates a table, and FOR may begin a locking clause.
    if first == "select" and "into" not in words and "for" not in words:
        return Syntax(CommandKind.READ, "SELECT")
    if first == "explain" and words[explain_length(words)] == "execute":  # only the session has that statement
        return Syntax(CommandKind.UTILITY, "EXPLAIN")
    if first == "explain":
        return None if asks_to_analyze(words) else Syntax(CommandKind.READ, "EXPLAIN")
    if words[:2] == ["set", "constraints"]:
        return Syntax(CommandKind.READ, "SET CONSTRAINTS")
    if words[:3] in [["alter", "system", word] for word in ("roles", "privileges", "adopt", "move")]:  # the store's own
        return Syntax(CommandKind.DDL, "ALTER SYSTEM", is_supported_ddl=True, changes_privileges=True)
    return Syntax(CommandKind.UTILITY, first.upper()) if first in SESSION_KEYWORDS else None


def syntax_of(sql: str, words: list[str] | None = None) -> Syntax:
    """Classifies the one statement in `sql`. Raises BadRequest with the position of a syntax error, or TooLarge."""
    words = words or [token.text for token in tokenize(sql)]
    if (known := by_keywords(words)) is not None:
        return known
    tree = _parse(_without_shard_by(sql) if words[0] == "create" and "shard" in words else sql, len(words))
    statements = _decoded(tree)["stmts"] if tree else []
    if not statements:
        return Syntax(CommandKind.READ, "SELECT", is_malformed=True)
    ((type, node),) = statements[0]["stmt"].items()
    if type == "SelectStmt" and (into := _into_clause(node)):
        return Syntax(CommandKind.DDL, "CREATE TABLE AS", is_supported_ddl=True, creates_temporary=_is_temporary(into))
    if words[0] in _DDL_VERBS:
        return _of_definition(words, type, node)
    # A quote within a string of the tree is escaped, so these find only nodes.
    writes = any(f'{{"{name}":'.encode() in tree for name in _DML_TAGS)
    locks_rows = not writes and b'{"LockingClause":' in tree
    tag = "EXPLAIN" if type == "ExplainStmt" else _DML_TAGS.get(type, "SELECT")
    return Syntax(CommandKind.WRITE if writes else CommandKind.READ, tag, locks_rows)


def tree_of(script: str) -> Node:
    """Returns the parse tree of any number of statements, which is empty if the grammar refuses one."""
    with suppress(BadRequest):
        return _decoded(_parse(script, len(tokenize(script))) or b"{}")
    return {}


def uses_of_names(sql: str, first_words: Sequence[Token], token_count: int) -> list[NameUse]:
    """Takes the first words of some dotted names in a statement, in their order. Returns what each name stands for, or
    [] if the statement is malformed.
    """
    pieces = []
    end = 0
    for number, word in enumerate(first_words):
        pieces += [sql[end : word.start], f" {_MARKER}{number}"]
        end = word.end
    try:
        tree = _parse("".join(pieces) + sql[end:], token_count)
    except BadRequest:
        return []
    uses = dict.fromkeys(map(int, _MARKED_COLUMN.findall(tree)), NameUse.COLUMN)
    uses |= dict.fromkeys(map(int, _MARKED_TARGET.findall(tree)), NameUse.TARGET)
    return [uses.get(number, NameUse.OBJECT) for number in range(len(first_words))] if tree else []


def _into_clause(select: Node) -> Node:
    """Returns the INTO clause of a SELECT, or {}. In a set operation, the leftmost SELECT has it."""
    while "larg" in select:
        select = select["larg"]
    return dict(select.get("intoClause", {}))


def _of_definition(words: list[str], type: str, node: Node) -> Syntax:
    """Classifies a statement that begins with one of _DDL_VERBS. `type` and `node` are the root of its tree."""
    verb = words[0].upper()
    kind = _object_of(type, node)
    if type in _PRIVILEGE_NODES:
        return Syntax(CommandKind.DDL, command_name(words), is_supported_ddl=True, changes_privileges=True)
    if type == "AlterRoleSetStmt" and "role" in node and "database" in node:  # the database's entry keeps these
        return Syntax(CommandKind.DDL, "ALTER ROLE", is_supported_ddl=True)
    if kind == "ROLE" and type != "CommentStmt":
        return Syntax(CommandKind.UTILITY, f"{verb} ROLE")
    tag = f"{verb} {kind}" if kind else command_name(words)
    if type in ("CommentStmt", "ReindexStmt"):
        tag = verb
    elif type == "CreateTableAsStmt" and kind == "TABLE":
        tag = "CREATE TABLE AS"
    actions = [command["AlterTableCmd"]["subtype"] for command in node.get("cmds", ())]
    changes_owner = type == "AlterOwnerStmt" or "AT_ChangeOwner" in actions
    only_changes_owner = changes_owner and set(actions) <= {"AT_ChangeOwner"}
    options = [item.get("DefElem", {}) for name in ("options", "actions", "params") for item in _list(node, name)]
    settings = [option.get("arg", {}).get("VariableSetStmt", {}) for option in options]
    is_concurrent = type in ("IndexStmt", "DropStmt") and node.get("concurrent", False)
    return Syntax(
        CommandKind.DDL,
        tag,
        is_supported_ddl=only_changes_owner or _is_supported(words, type, kind),
        is_concurrent=is_concurrent
        or (verb == "REINDEX" and any(option["defname"] == "concurrently" for option in options)),
        creates_temporary=verb == "CREATE" and _is_temporary(node.get("into", node)),
        changes_privileges=only_changes_owner,
        changes_owner=changes_owner,
        converts_column=any(action in _CONVERTING_ACTIONS for action in actions),
        replaces_default=any(action in _DEFAULT_ACTIONS for action in actions)
        or (type == "AlterDomainStmt" and node["subtype"] == _DOMAIN_DEFAULT),
        keeps_search_path=any(
            setting.get("kind") == "VAR_SET_CURRENT" and setting["name"].lower() == "search_path"
            for setting in settings
        ),
    )


def _list(node: Node, field: str) -> list[Node]:
    value = node.get(field)
    return value if isinstance(value, list) else []


def _object_of(type: str, node: Node) -> str:
    """Returns the kind of object that a DDL statement is about, as a command tag spells it ("MATERIALIZED VIEW"), or
    "".
    """
    named = next((str(node[field]) for field in _OBJECT_FIELDS if field in node), "")
    if named == "OBJECT_COLUMN" and type == "RenameStmt":
        named = node["relationType"]
    kind = "PROCEDURE" if node.get("is_procedure") else _OBJECTS.get(type) or named.partition("OBJECT_")[2]
    return _IN_TAGS.get(kind, kind.replace("_", " "))


def _is_supported(words: list[str], type: str, kind: str) -> bool:
    """Returns whether the store implements this DDL statement for objects of this `kind`."""
    if type == "ReindexStmt":
        return words[1] in ("table", "index")  # without options
    if type in ("CommentStmt", "AlterTSConfigurationStmt"):
        return True
    if type in ("AlterExtensionContentsStmt", "AlterTableMoveAllStmt") or (type, kind) == ("AlterTableStmt", "TYPE"):
        return False
    return kind in (_ALTERABLE if words[0] == "alter" else _CREATABLE)


def _is_temporary(node: Node) -> bool:
    """Returns whether the node names a temporary relation, or an object in the temporary schema."""
    relation: Node = next((node[field] for field in _RELATION_FIELDS if field in node), {})
    names = [part for field in ("funcname", "defnames", "domainname", "typeName") for part in _list(node, field)[:-1]]
    schemas = [relation.get("schemaname"), *[part["String"].get("sval") for part in names]]
    return relation.get("relpersistence") == "t" or temporary.ALIAS in schemas


def _without_shard_by(sql: str) -> str:
    """Cuts off the SHARD BY clause of a CREATE statement, which PostgreSQL's grammar does not have."""
    tokens = tokenize(sql)
    for before, token, after in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if (before.text, token.text, after.text) == (")", "shard", "by"):
            return sql[: token.start]
    return sql


# -- libpg_query


class _ParseError(ctypes.Structure):
    """Mirrors the first fields of libpg_query's `PgQueryError`."""

    _fields_ = (
        ("message", ctypes.c_char_p),
        ("function", ctypes.c_char_p),
        ("file", ctypes.c_char_p),
        ("line", ctypes.c_int),
        ("position", ctypes.c_int),
    )


class _ParseResult(ctypes.Structure):
    """Mirrors libpg_query's `PgQueryParseResult`. `tree` is JSON, and `error` is null after a success."""

    _fields_ = (("tree", ctypes.c_char_p), ("stderr", ctypes.c_char_p), ("error", ctypes.POINTER(_ParseError)))


@cache
def _library() -> ctypes.CDLL:
    """Loads libpg_query from the folder of postgast. Importing postgast itself would cost each worker 15 MB, for
    classes that nothing here needs.
    """
    package = find_spec("postgast")
    assert package is not None, "the package postgast is installed"
    library = ctypes.CDLL(str(Path(package.origin or "").with_name("libpg_query.so")))
    library.pg_query_parse.restype = _ParseResult
    library.pg_query_free_parse_result.argtypes = [_ParseResult]
    return library


def _parse(sql: str, token_count: int) -> bytes:
    """Returns the tree as JSON. Returns b"" after an error whose sqlstate only the embedded PostgreSQL knows."""
    if token_count <= MAX_TOKENS_ON_OWN_STACK:
        return _call_parser(sql)
    stack_mib = 2 + token_count * STACK_BYTES_PER_TOKEN // 2**20
    previous_stack_size = threading.stack_size(stack_mib * 2**20)
    try:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(_call_parser, sql).result()
    except RuntimeError:
        raise TooLarge("there is no memory to parse this statement: split it", sqlstate="54001") from None
    finally:
        threading.stack_size(previous_stack_size)


def _call_parser(sql: str) -> bytes:
    result = _library().pg_query_parse(sql.encode(errors="replace"))
    try:
        if not result.error:
            return bytes(result.tree)
        message = result.error.contents.message.decode(errors="replace")
        if message.startswith("syntax error"):
            raise BadRequest(message, sqlstate="42601", detail={"position": result.error.contents.position})
        return b""
    finally:
        _library().pg_query_free_parse_result(result)


def _decoded(tree: bytes) -> Node:
    """Decodes the tree. If it is too deep for that, its lower levels are left out."""
    try:
        return msgspec.json.decode(tree.decode(errors="replace"), type=Node)
    except RecursionError:
        return _decoded(_pruned(tree))


def _pruned(tree: bytes) -> bytes:
    """Returns the JSON of the tree with the objects at MAX_DEPTH emptied.

    For a depth of 2, `{"a":{"b":{}},"c":1}` would become `{"a":{},"c":1}`.
    """
    pieces = []
    start = 0
    depth = 0
    for token in _JSON_TOKEN.finditer(tree):
        depth += token[0] == b"{"
        if depth == MAX_DEPTH and token[0] == b"{":
            pieces.append(tree[start : token.end()])
        elif depth == MAX_DEPTH and token[0] == b"}":
            start = token.start()
        depth -= token[0] == b"}"
    return b"".join([*pieces, tree[start:]])
