"""Classifies SQL statements by their tokens, for the client, the servers and the nodes.

Nothing here parses or validates: that is left to PostgreSQL. `tokens` are the texts of one statement's tokens
(lexer.py). The functions that take `sql` stay cheap for a long text.
"""

from __future__ import annotations

import re
from itertools import accumulate, dropwhile, islice, pairwise

from txstore.protocol.lexer import scan

READ, WRITE, DDL, UTILITY = "read", "write", "ddl", "utility"  # a session runs utility statements without the store
TRANSACTION_ENDS = ("commit", "end", "rollback", "abort")

_WRITES = frozenset(("insert", "update", "delete", "merge"))
_DML = _WRITES | {"select", "with", "values", "table", "call"}
_DDL = frozenset(("refresh", "create", "alter", "drop", "reindex", "truncate", "comment"))
_UTILITY = frozenset((
    *TRANSACTION_ENDS, "analyze", "begin", "close", "copy", "deallocate", "declare", "discard", "execute", "fetch",
    "listen", "lock", "move", "notify", "prepare", "release", "reset", "savepoint", "set", "show", "start", "unlisten",
    "vacuum",
))  # fmt: skip
_OTHER_COMMANDS = frozenset((
    "analyse", "call", "checkpoint", "cluster", "comment", "do", "explain", "grant", "import", "load", "reassign",
    "refresh", "reindex", "revoke", "security", "truncate",
))  # fmt: skip
_LOCKING = frozenset(("for", token) for token in ("update", "share", "no", "key"))
_TEMPORARY = ("global", "local", "temp", "temporary")
_NOT_IN_TAGS = (*_TEMPORARY, "constraint", "or", "replace", "recursive", "unique", "unlogged")
_MODIFIERS = "or replace|global|local|temp|temporary|unlogged|recursive|unique|constraint|default|trusted|procedural"
_OBJECTS = (  # those with more than one word
    "access method|event trigger|foreign data wrapper|foreign table|large object|materialized view"
    r"|operator class|operator family|text search \w+|user mapping"
)
_COMMAND = re.compile(
    rf"(alter default privileges|(create|alter|drop)( ({_MODIFIERS})\b)*( ({_OBJECTS}|\w+))?"
    "|(commit|rollback) prepared|(prepare|start) transaction|rollback to|release savepoint|import foreign schema"
    "|reassign owned|refresh materialized view|security label|set (constraints|role|session authorization|transaction)"
    f"|{'|'.join(sorted(_UTILITY | _OTHER_COMMANDS))})(?= |$)"
)
_TYPE_CHANGE = re.compile(r"alter type .+? ((add|alter|drop|rename) (attribute|value|to)|owner to|set( schema)?) ")
_SUPPORTED_DDL = re.compile(
    r"(create (or replace )?(recursive )?view|create (unique )?index|(create|alter|drop) database"
    r"|(create|alter|drop) (table|view|index|sequence)"
    r"|create (or replace )?(global |local )?temp(orary)? (table|(recursive )?view|sequence)"
    r"|(create|alter|drop|refresh) materialized view"
    r"|(create( or replace)?|alter|drop) (function|procedure|routine|aggregate|(constraint )?trigger)"
    r"|(create|drop) (extension|collation|text search (configuration|dictionary))"
    r"|alter text search configuration (\S+ \. )?\S+ (add|alter|drop)"
    r"|alter domain|alter schema .+ rename|alter type (\S+ \. )?\S+ (rename|set schema)|reindex (table|index)"
    r"|(create|drop) (schema|type|domain)|alter type (\S+ \. )?\S+ add value|truncate|comment on) "
)
_PRIVILEGES = re.compile(
    "(grant|revoke|alter default privileges|(reassign|drop) owned|alter system (roles|privileges)) "
)
_RENAMES_PART = re.compile(
    r"alter (table|view|materialized view|index|type|domain)( if exists)?( only)? (?!only )\S+( \. \S+)*( \*)? rename "
)
_MAY_WRITE = re.compile(r"\b(for|nextval|setval|into|pg_notify)\b", re.I)


def classify(tokens: list[str]) -> tuple[str, str]:
    """Returns the kind of a statement and its command tag. An unknown one is a READ, which the store will refuse."""
    tokens = tokens[next((at for at, token in enumerate(tokens) if token != "("), 0) :]
    first = tokens[0]
    if tokens[:2] == ["set", "constraints"] or first == "explain":
        return READ, "EXPLAIN" if first == "explain" else "SET CONSTRAINTS"
    if first in ("do", "call"):
        return WRITE, first.upper()
    if first in _UTILITY:
        return UTILITY, first.upper()
    if into_at(tokens) or (first == "create" and _is_table_from_query(tokens)):
        return DDL, "CREATE TABLE AS"
    if tag := _role_command(tokens):
        return UTILITY, tag
    if first in ("grant", "revoke", "reassign") or tokens[:3] == ["alter", "default", "privileges"]:
        return DDL, command_name(tokens)
    if first in _DDL:
        if tokens[1:3] == ["materialized", "view"]:
            return DDL, f"{first.upper()} MATERIALIZED VIEW"
        if tokens[1:3] == ["text", "search"]:
            return DDL, " ".join(tokens[:4])[:40].upper()
        kind = next((each for each in tokens[1:] if each not in _NOT_IN_TAGS), "")
        return DDL, {"truncate": "TRUNCATE TABLE", "comment": "COMMENT", "reindex": "REINDEX"}.get(
            first, f"{first} {kind:.20}".upper()
        )
    depth, op, writes = 0, first, first in _WRITES
    for before, token in pairwise(tokens) if first == "with" else ():
        depth += (before == "(") - (before == ")")
        is_update = token == "update" and before not in ("for", "key", "as", ".", ",", "select")
        writes = writes or is_update or (before, token) in (("insert", "into"), ("merge", "into"), ("delete", "from"))
        if op == "with" and depth == 0 and token in (*_WRITES, "select") and before not in ("with", ",", "recursive"):
            op, writes = token, writes or token in _WRITES
    return WRITE if writes else READ, "INSERT 0" if op == "insert" else op.upper() if op in _WRITES else "SELECT"


def outer_tokens(tokens: list[str]) -> list[int]:
    """Returns the positions of the tokens that are not within parentheses."""
    depths = accumulate([(token == "(") - (token == ")") for token in tokens])
    return [at for at, depth in enumerate(depths) if depth == 0]


def into_at(tokens: list[str]) -> int:
    """Returns the position of the INTO in SELECT INTO, or 0."""
    if tokens[0] not in ("select", "with") or "into" not in tokens:
        return 0
    others = ("insert", "merge", "as", ".")
    return next((at for at in outer_tokens(tokens) if tokens[at] == "into" and tokens[at - 1] not in others), 0)


def _is_table_from_query(tokens: list[str]) -> bool:
    kind = next((each for each in tokens[1:4] if each not in _NOT_IN_TAGS), "")
    return kind == "table" and "as" in tokens and any(tokens[at] == "as" for at in outer_tokens(tokens))


def creates_temporary(tokens: list[str]) -> bool:
    """Returns whether DDL may create a temporary object."""
    head = tokens[(at := into_at(tokens)) : at + 12]
    is_marked = any(one in ("create", "replace", "into") and two in _TEMPORARY for one, two in pairwise(head))
    return is_marked or any(each.strip('"') == "pg_temp" for each in head)


def _role_command(tokens: list[str]) -> str:
    """Returns the tag of a statement that changes roles or memberships, or ""."""
    if tokens[0] in ("grant", "revoke"):
        return "" if "on" in tokens else f"{tokens[0].upper()} ROLE"
    is_role = tokens[0] in ("create", "alter", "drop") and tokens[1:2] in (["role"], ["user"], ["group"])
    return f"{tokens[0].upper()} ROLE" if is_role and tokens[1:3] != ["user", "mapping"] else ""


def changes_privileges(tokens: list[str]) -> bool:
    """Returns whether a statement changes only the owners or the privileges of objects."""
    return (changes_owner(tokens) or _PRIVILEGES.match(" ".join(tokens[:4])) is not None) and not _role_command(tokens)


def changes_owner(tokens: list[str]) -> bool:
    """A statement that renames a column named `owner` ends with the same words."""
    return tokens[0] == "alter" and tokens[-3:-1] == ["owner", "to"] and not _RENAMES_PART.match(_head(tokens))


def _head(tokens: list[str]) -> str:
    """Returns the first tokens, each with a space after it. A quoted name may have spaces, so it is left empty."""
    return "".join(['" ' if token[0] == '"' else f"{token} " for token in tokens[:12]])


def command_name(tokens: list[str]) -> str:
    """Returns the whole name of a command, such as CREATE OR REPLACE FUNCTION, or "" if it may be a query."""
    head = " ".join(tokens[:8])
    if found := _TYPE_CHANGE.match(head):
        return f"ALTER TYPE … {found[1].upper()}"
    found = _COMMAND.match(head)
    return found[0][:60].upper() if found else ""


def is_supported_ddl(tokens: list[str]) -> bool:
    return _SUPPORTED_DDL.match(_head(tokens)) is not None


def locks_rows(tokens: list[str]) -> bool:
    """Returns whether a query has FOR UPDATE or another locking clause."""
    return "for" in tokens and not _LOCKING.isdisjoint(pairwise(tokens))


def is_dml(sql: str) -> bool:
    """Returns whether a text begins with a statement that reads or writes rows."""
    return not _DML.isdisjoint(_first_tokens(sql, 1, skipping="("))


def is_truncate(sql: str) -> bool:
    return _first_tokens(sql, 1, skipping=";") == ["truncate"]


def is_refresh(sql: str) -> bool:
    return _first_tokens(sql, 1, skipping=";") == ["refresh"]


def is_type_command(sql: str) -> bool:
    return _first_tokens(sql, 2, skipping=";")[1:] in (["type"], ["domain"])


def is_transaction_boundary(sql: str) -> bool:
    """Returns whether the first statement of a text starts, prepares or ends a transaction."""
    match _first_tokens(sql, 3, skipping=";"):
        case ["rollback", *rest]:
            return "to" not in rest
        case ["start" | "prepare", "transaction", *_] | ["begin" | "commit" | "end" | "abort", *_]:
            return True
    return False


def is_plain_select(sql: str) -> bool:
    """Returns True only for a SELECT that neither locks rows nor calls a sequence. The client asks this about every
    request, so it does not split the text, and returns False in doubt."""
    if sql[:6].lower() != "select":
        return False
    lower = sql.lower()  # these searches are faster than the pattern
    return (
        "for" not in lower and "val" not in lower and "notify" not in lower and "into" not in lower
    ) or _MAY_WRITE.search(sql) is None


def _first_tokens(sql: str, count: int, skipping: str) -> list[str]:
    return list(islice(dropwhile(skipping.__eq__, (text for text, _, _ in scan(sql))), count))
