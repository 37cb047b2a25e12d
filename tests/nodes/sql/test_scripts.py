"""Runs each file of scripts/ on PostgreSQL and on the store. Each line is a statement, and must get the same answer.

A statement fails if and only if its line ends with `-- fails`. The rows of a statement with ORDER BY must have the same
order. If a line ends with `-- refused`, only the store gets it, and must refuse it. The store does not get
one that ends with `-- only PostgreSQL`.
"""

from __future__ import annotations

import pytest

from tests.nodes.sql.script_runs import SCRIPTS, mismatch
from tests.support.tiers import long

LONG_SCRIPTS = (
    "schema_changes",
    "migrations",
    "altered_types",
    "clocks",
    "blocks",
    "routines_with_ddl",
    "deferred_triggers",
    "bulk_triggers",
    "routine_definitions",
    "routine_surroundings",
    "small_changes",
    "routine_edge_cases",
    "inline_plans",
    "names",
    "edge_cases",
    "rare_types",
    "embedded_postgres",
    "not_valid",
    "disabled_keys",
    "extensions",
    "hidden_dependencies",
    "changed_functions",
    "inlined_bodies",
    "domain_constants",
    "defining_code",
    "code_variables",
    "code_states",
    "truncating_triggers",
    "dynamic_sql",
)
QUICK_SCRIPTS = ("queries", "writes", "types", "triggers", "sequences", "conflicts", "catalogs", "exclusion")


def in_its_tier(path):
    if path.stem in LONG_SCRIPTS:
        return long(path)
    return path if path.stem in QUICK_SCRIPTS else pytest.param(path, marks=pytest.mark.slow)


@pytest.mark.parametrize("path", [in_its_tier(path) for path in SCRIPTS], ids=lambda path: path.stem)
def test_a_script_gets_the_answers_of_postgresql(databases, path):
    lines = [line for line in path.read_text(encoding="utf-8").splitlines() if not line.startswith("--")]
    found = [line + diff for line in lines if (diff := mismatch(databases, line))]
    assert not found, "\n".join(found)
