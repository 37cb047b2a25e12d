"""Keeps the type money from sessions whose lc_monetary would give its texts another meaning.

The store keeps, compares and sends amounts as the texts of the locale C. Under de_DE, `1.50` is 150 euros.
"""

from __future__ import annotations

import re

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql import tree
from nodes.sql.schema import EntryKind, TableDef
from nodes.sql.tree import Node
from txstore.errors import NotSupported
from txstore.protocol.requests import writes_dollars

_TYPE_IDS = ("790", "791")  # of money and its array
_TYPE_FIELDS = ("consttype", "funcresulttype", "paramtype", "resulttype", "vartype")
_DECLARATION = re.compile(r'[\w"] money\b')  # within the script of a domain or a composite type


def refuse_foreign_money(database: EmbeddedDatabase, query: Node, identifiers: set[str]) -> None:
    """Raises NotSupported if the session has such a locale, and the statement or one of its tables has that type."""
    locale = dict(database.context.settings).get("lc_monetary", "C")
    if writes_dollars(locale):
        return
    is_in_query = any(node.get(field) in _TYPE_IDS for node in tree.walk(query) for field in _TYPE_FIELDS)
    if is_in_query or any(map(_has_money, database.with_named(database.named(identifiers)))):
        raise NotSupported(f"the type money while lc_monetary is {locale}: use numeric, or SET lc_monetary = 'C'")


def _has_money(entry: TableDef) -> bool:
    if entry.kind in (EntryKind.DOMAIN, EntryKind.TYPE):
        return " AS ENUM " not in entry.script and _DECLARATION.search(entry.script) is not None
    return any(column.type.removesuffix("[]") == "MONEY" for column in entry.columns)
