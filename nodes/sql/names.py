"""Reads identifiers as PostgreSQL does, and builds syntax errors."""

from __future__ import annotations

from sqlglot import exp

from nodes.errors import BadRequest, NotSupported
from nodes.sql.words import RESERVED_WORDS, VALUE_WORDS


def name_of(node: exp.Expr) -> str:
    """Returns the name of an identifier node. Any other node is a syntax error."""
    if not isinstance(node, exp.Identifier):
        raise syntax_error(f'at or near "{written(node):.40}"')
    return identifier(node.this, bool(node.args.get("quoted")))


def written(node: exp.Expr) -> str:
    """Returns the SQL of a node, or its class name if sqlglot cannot generate SQL for it."""
    try:
        return node.sql("postgres")
    except ValueError:
        return type(node).__name__.lower()


def syntax_error(message: str) -> BadRequest:
    return BadRequest(f"syntax error: {message}", sqlstate="42601")


def identifier(name: str, quoted: bool) -> str:
    """Truncates a name to 63 bytes. An unquoted name is also case-folded, and must not be a reserved word."""
    if not quoted:
        if not name or not all(character.isalnum() or character in "_$" for character in name) or name[0].isdigit():
            raise syntax_error(f'at or near "{name:.63}"')
        name = "".join(chr(ord(c) + 32) if "A" <= c <= "Z" else c for c in name)
        if name in VALUE_WORDS:
            raise NotSupported(name.upper())
        if name in RESERVED_WORDS:
            raise syntax_error(f'at or near "{name}"')
    if len(name) > 15 and len(name.encode()) > 63:
        name = name.encode()[:63].decode(errors="ignore")
    return name
