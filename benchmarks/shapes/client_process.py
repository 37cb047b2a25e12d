"""Runs and times statements through the Python client of the checkout on its PYTHONPATH, because a client works only
with nodes of its own version. So this script imports nothing of the benchmarks, and its syntax suits older Pythons.

Its arguments are the nodes' addresses and the file of a credential. It answers each line of JSON with another one
(`ClientConnection` in connections.py).
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

from txstore import Cluster
from txstore.errors import StoreError
from txstore.protocol.json_values import time_to_json


def run_interactively(cluster: Cluster, statements: list[Any]) -> list[Any]:
    results = []
    with cluster.transaction() as txn:
        for sql, params in statements:
            match sql.split():
                case ["SAVEPOINT", name]:
                    txn.savepoint(name)
                case ["ROLLBACK", "TO", "SAVEPOINT", name]:
                    txn.rollback_to(name)
                case _:
                    results.append(txn.execute(sql, params))
    return results


def answer(cluster: Cluster, statements: list[Any], is_interactive: bool) -> dict[str, Any]:
    statements = [tuple(statement) for statement in statements]
    started = time.perf_counter()
    try:
        results = run_interactively(cluster, statements) if is_interactive else cluster.execute_many(statements).results
    except StoreError as error:
        return {"seconds": time.perf_counter() - started, "sqlstate": error.info.sqlstate, "error": str(error)}
    seconds = time.perf_counter() - started
    return {"seconds": seconds, "results": [[result.row_count, result.rows] for result in results]}


def main() -> None:
    with Cluster.connect(sys.argv[1], secret=Path(sys.argv[2])) as cluster:
        for line in sys.stdin:
            print(json.dumps(answer(cluster, **json.loads(line)), default=time_to_json), flush=True)


if __name__ == "__main__":
    main()
