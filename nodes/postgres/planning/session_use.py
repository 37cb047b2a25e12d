"""Recognizes the queries that cannot tell whether they have a session, a clock and random values.

An evaluation sets these up before the client's text (execution/statement_setup.py), which takes longer than a small
query. Only the functions of setup/ read them, and none of those is written in C.
"""

from __future__ import annotations

from nodes.postgres.catalog.names import NameResolver
from nodes.sql.plans.gathered import GatherPlan, TimeInput
from nodes.sql.schema import EntryKind, TableDef
from nodes.sql.tree import Node

_FUNCTION_FIELDS = ("funcid", "opfuncid", "aggfnoid", "winfnoid", "tsmhandler")


def ignores_session(plan: GatherPlan, nodes: list[Node], loaded: list[TableDef], names: NameResolver) -> bool:
    """Returns whether the statement only reads, and calls only functions that PostgreSQL computes by itself.

    `nodes` are the `tree.operations` of its generic plan, and `loaded` the entries that it may name. The tree lacks the
    CHECKs of tables and domains.
    """
    if plan.written or plan.sequences or plan.has_effects or plan.time_input != TimeInput.NONE:
        return False
    if any(entry.kind == EntryKind.DOMAIN for entry in loaded):
        return False
    functions = {node[field] for node in nodes for field in _FUNCTION_FIELDS if field in node}
    return all(map(names.is_self_contained, functions))
