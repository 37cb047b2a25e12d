"""Turns the definitions of a schema into the requests that create it again."""

from __future__ import annotations

import re
from graphlib import TopologicalSorter

from psycopg.sql import Identifier

from txstore.protocol.lexer import statements_of, tokens_of
from txstore.protocol.requests import Definition
from txstore.protocol.workload import COORDINATION_TABLES

TABLE, PRIMARY_KEY, SEQUENCE, FOREIGN_KEY = "table", "primary key", "sequence", "foreign key"
# These tables belong to the running cluster, like its health checks and its decisions for other databases.
_OWN = (*COORDINATION_TABLES, "txstore_canary", "txstore_decisions", "txstore_selfcheck_")
MOST_STATEMENTS = 500  # in one request; a wide table may have more comments
_GENERATED_ID = re.compile(r" generated always as \((?:(?!\) (?:stored|virtual) ).)*? tableoid ")

Requests = list[list[str]]


def of_users(definitions: list[Definition]) -> list[Definition]:
    """Leaves out txstore's own tables, and whatever needs them."""
    own: set[str] = set()
    for each in _in_order(definitions):
        if each.name.startswith(_OWN) or own.intersection(each.needs):
            own.add(each.name)
    return [each for each in definitions if each.name not in own]


def before_rows(definitions: list[Definition]) -> Requests:
    """A table is created together with its primary key, so that it can have its shard key at once."""
    keys = {each.needs[0]: each for each in definitions if each.kind == PRIMARY_KEY}
    requests = []
    for each in _in_order(definitions):
        if each.kind not in (PRIMARY_KEY, FOREIGN_KEY):
            first, *others = _statements(each.script)
            if each.shard_by:
                first += f" SHARD BY ({', '.join(Identifier(name).as_string() for name in each.shard_by)})"
            listed = [first, *(_statements(keys[each.name].script) if each.name in keys else ()), *others]
            requests += [listed[at : at + MOST_STATEMENTS] for at in range(0, len(listed), MOST_STATEMENTS)]
    return requests


def after_rows(definitions: list[Definition]) -> Requests:
    """Foreign keys come last, so that tables and rows can be loaded in any order."""
    return [_statements(each.script) for each in definitions if each.kind == FOREIGN_KEY]


def with_generated_ids(definitions: list[Definition]) -> set[str]:
    """Returns the older tables that generate a column from `tableoid`, which has other values after a restore."""
    tokens = {each.name: tokens_of(each.script) for each in definitions if "tableoid" in each.script}
    return {name for name, own in tokens.items() if _GENERATED_ID.search(" ".join(each.word for each in own))}


def _in_order(definitions: list[Definition]) -> list[Definition]:
    named = {each.name: each for each in definitions}
    needs = {each.name: [name for name in each.needs if name in named] for each in definitions}
    return [named[name] for name in TopologicalSorter(needs).static_order()]


def _statements(script: str) -> list[str]:
    return [script[tokens[0].start : tokens[-1].end] for tokens in statements_of(script)]
