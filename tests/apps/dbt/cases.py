"""Takes project/ through two days of a warehouse, and records what each of dbt's commands has done."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from dbt.cli.main import dbtRunner

NEXT_DAY = """
INSERT INTO analytics.orders VALUES (5, 2, 'placed', 7.25, '2024-01-03 09:00'), (6, 3, 'placed', 1, '2024-01-03 10:00');
UPDATE analytics.orders SET status = 'shipped', updated_at = '2024-01-03 11:00' WHERE id = 3;
UPDATE analytics.customers SET city = 'Oslo' WHERE id = 1;
DELETE FROM analytics.customers WHERE id = 4;
"""
RELATIONS = (
    "customers", "orders", "staged_orders", "revenue", "replaced_orders", "appended_orders", "merged_orders",
    "widened_orders", "daily_totals", "contracted", "order_history",
)  # fmt: skip


def record(name, outcome):
    with open(os.environ["OUTCOMES"], "a") as outcomes:
        outcomes.write(f"{name}\t{outcome}\n")


def psql(sql):
    return subprocess.run(["psql", "-XAt", "-c", sql], capture_output=True, text=True).stdout.split("\n")[:-1]


def dbt(label, *arguments):
    """Runs a command, and records the status of each of its nodes."""
    invocation = dbtRunner().invoke([*arguments, "--no-use-colors"])
    record(label, "passed" if invocation.success else "failed")
    for result in getattr(invocation.result, "results", ()):
        record(f"{label}: {result.node.name}", f"{result.status} {result.message}".replace("\n", " "))


def record_rows(label):
    for relation in RELATIONS:
        record(f"{label}: rows of {relation}", psql(f"SELECT r::text FROM analytics.{relation} AS r ORDER BY 1"))
    history = "SELECT id, city, dbt_valid_to IS NULL FROM analytics.customer_history ORDER BY 1, 2, 3"
    record(f"{label}: rows of customer_history", psql(history))


def main():
    shutil.copytree(Path(__file__).with_name("project"), ".", dirs_exist_ok=True)
    dbt("debug", "debug", "--connection")
    dbt("seed", "seed")
    dbt("first run", "run")
    dbt("first snapshot", "snapshot")
    dbt("test", "test", "--store-failures")
    record_rows("first day")

    record("the next day's changes", psql(NEXT_DAY))
    dbt("second run", "run", "--vars", "{is_wide: true}")
    dbt("second snapshot", "snapshot")
    record_rows("second day")

    dbt("second seed", "seed")
    dbt("full refresh", "run", "--full-refresh")
    record_rows("full refresh")
    dbt("freshness", "source", "freshness")
    dbt("docs", "docs", "generate")
    for name, node in json.loads(Path("target/catalog.json").read_text())["nodes"].items():
        record(f"docs: {name}", json.dumps([node["metadata"], node["columns"]], sort_keys=True))
    record("grants", psql("SELECT relname, relacl FROM pg_class WHERE relname = 'revenue'"))


if __name__ == "__main__":
    main()
