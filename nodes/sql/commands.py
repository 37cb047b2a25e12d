"""Names PostgreSQL's commands, for the messages that refuse them."""

from __future__ import annotations

import re

_MODIFIERS = "or replace|global|local|temp|temporary|unlogged|recursive|unique|constraint|default|trusted|procedural"
_OBJECTS = (  # those with more than one word
    "access method|event trigger|foreign data wrapper|foreign table|large object|materialized view"
    r"|operator class|operator family|text search \w+|user mapping"
)
_COMMAND = re.compile(
    rf"(alter default privileges|(create|alter|drop)( ({_MODIFIERS})\b)*( ({_OBJECTS}|\w+))?"
    "|(commit|rollback) prepared|(prepare|start) transaction|rollback to|release savepoint|import foreign schema"
    "|reassign owned|refresh materialized view|security label|set (constraints|role|session authorization|transaction)"
    "|abort|analy[sz]e|begin|call|checkpoint|close|cluster|comment|commit|copy|deallocate|declare|discard|do|end"
    "|execute|explain|fetch|grant|import|listen|load|lock|move|notify|prepare|reassign|refresh|reindex|release|reset"
    "|revoke|rollback|savepoint|security|set|show|start|truncate|unlisten|vacuum)(?= |$)"
)
_TYPE_CHANGE = re.compile(r"alter type .+? ((add|alter|drop|rename) (attribute|value|to)|owner to|set( schema)?) ")


def name_of(head: str) -> str:
    """`head` has the first tokens of a statement, with spaces between them. Returns "" if it may be a query."""
    if found := _TYPE_CHANGE.match(head):
        return f"ALTER TYPE … {found[1].upper()}"
    found = _COMMAND.match(head)
    return found[0][:60].upper() if found else ""
