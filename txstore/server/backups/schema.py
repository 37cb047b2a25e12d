"""Turns the definitions of a schema into the requests that create it again."""

import re
from graphlib import TopologicalSorter

from psycopg.sql import Identifier

from txstore.protocol.lexer import split_statements, tokenize
from txstore.protocol.requests import SchemaObject
from txstore.protocol.workload import COORDINATION_TABLES

TABLE, PRIMARY_KEY, SEQUENCE, FOREIGN_KEY = "table", "primary key", "sequence", "foreign key"
# These tables belong to the running cluster, like its health checks and its decisions for other databases.
_INTERNAL_TABLES = (*COORDINATION_TABLES, "txstore_canary", "txstore_decisions", "txstore_selfcheck_")
MAX_STATEMENTS = 500  # in one request; a wide table may have more comments
_GENERATED_ID = re.compile(r" generated always as \((?:(?!\) (?:stored|virtual) ).)*? tableoid ")

Requests = list[list[str]]


def user_definitions(definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Leaves out txstore's own tables, and whatever needs them."""
    internal: set[str] = set()
    for each in _in_dependency_order(definitions):
        if each.name.startswith(_INTERNAL_TABLES) or internal.intersection(each.needs):
            internal.add(each.name)
    return [each for each in definitions if each.name not in internal]


def pre_data(definitions: list[SchemaObject]) -> Requests:
    """A table is created together with its primary key, so that it can have its shard key at once."""
    keys = {each.needs[0]: each for each in definitions if each.kind == PRIMARY_KEY}
    requests = []
    for each in _in_dependency_order(definitions):
        if each.kind not in (PRIMARY_KEY, FOREIGN_KEY):
            first, *others = _statements(each.script)
            if each.shard_by:
                first += f" SHARD BY ({', '.join(Identifier(name).as_string() for name in each.shard_by)})"
            ddl = [first, *(_statements(keys[each.name].script) if each.name in keys else ()), *others]
            requests += [ddl[at : at + MAX_STATEMENTS] for at in range(0, len(ddl), MAX_STATEMENTS)]
    return requests


def post_data(definitions: list[SchemaObject]) -> Requests:
    """Foreign keys come last, so that tables and rows can be loaded in any order."""
    return [_statements(each.script) for each in definitions if each.kind == FOREIGN_KEY]


def with_generated_ids(definitions: list[SchemaObject]) -> set[str]:
    """Returns the older tables that generate a column from `tableoid`, which has other values after a restore."""
    tokens = {each.name: tokenize(each.script) for each in definitions if "tableoid" in each.script}
    return {name for name, ddl in tokens.items() if _GENERATED_ID.search(" ".join(each.text for each in ddl))}


def _in_dependency_order(definitions: list[SchemaObject]) -> list[SchemaObject]:
    by_name = {each.name: each for each in definitions}
    needs = {each.name: [name for name in each.needs if name in by_name] for each in definitions}
    return [by_name[name] for name in TopologicalSorter(needs).static_order()]


def _statements(script: str) -> list[str]:
    return [script[tokens[0].start : tokens[-1].end] for tokens in split_statements(script)]
