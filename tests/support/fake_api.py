"""Provides a fake cluster for the tests of REST and of the commands."""

from __future__ import annotations

from typing import Any

from tests.support.placements import placement
from txstore.errors import NotFound
from txstore.protocol import ids
from txstore.protocol.requests import (
    DatabaseInfo,
    Leadership,
    NodeRemovals,
    OpenTxnInfo,
    Reply,
    Request,
    Result,
    ShardInfo,
    Statement,
    TableColumn,
    TableInfo,
    Trace,
    TxnState,
    TxnStatus,
    TxnSummaryPage,
)
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import Workload

TOKEN = "the-token-of-this-test"
TXN = ids.to_text(ids.new_txn_id(7 << 16, 1, 1, 1, "c1", b"abc"))
KEY = "0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1"
TABLE = TableInfo("accounts", 2, [TableColumn("id", "BIGINT", False, True, 2**60)], ["id"], ["id"], ["a_check"])


class FakeCluster:
    """Returns or raises the values in `responses`, and records each call in `calls`.

    A list of statuses or placements is returned one by one, and the last one repeats.
    """

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.users: list[int] = []
        self.responses: dict[str, Any] = {
            "submit": Reply(TXN, TxnState.COMMITTED, 5 << 16, 1, ["s1"], []),
            "begin": OpenTxnInfo(TXN, 30_000, 300_000),
            "run": [Result([], [], 1)],
            "commit": Reply(TXN, TxnState.COMMITTED, 5 << 16, 1, ["s1"], []),
            "rollback": None,
            "savepoint": None,
            "rollback_to": None,
            "query": [],
            "running": Workload(),
            "txn_status": TxnStatus(TXN, TxnState.COMMITTED, "happened", 5 << 16),
            "fence": TxnStatus(TXN, "aborted", "did_not_happen", 0, "fenced"),
            "status": status(),
            "transactions": TxnSummaryPage([]),
            "trace": Trace(TXN, TxnStatus(TXN, TxnState.COMMITTED, "happened", 5 << 16), None, []),
            "tables": [TABLE],
            "table": TABLE,
            "transfer_leader": Leadership("s1", 2, 7),
            "add_node": NodeRemovals({}, []),
            "cancel_removal": NodeRemovals({}, []),
            "remove_node": NodeRemovals({2: 0}, []),
            "replace_node": NodeRemovals({2: 4}, []),
            **dict.fromkeys(
                ("placement", "split_shard", "move_replica", "cancel_move", "configure_balancer"), placement()
            ),
            "shards": [ShardInfo("s0", [], [1, 2], 1), ShardInfo("s1", [(0, 1023)], [2, 1], 0)],
        }

    def on_behalf_of(self, user: int) -> FakeCluster:
        """Appends the user to `users`."""
        self.users.append(user)
        return self

    def visibility(self, timeout: float) -> Visibility:
        return EVERYTHING

    def in_database(self, name: str) -> FakeCluster:
        return self

    def databases(self, name: str = "", timeout: float | None = None) -> list[DatabaseInfo]:
        return [DatabaseInfo()]

    def submit(self, request: Request) -> Any:
        return self._respond("submit", request)

    def transaction(self, timeout: float | None = None, priority: str = "") -> FakeTransaction:
        return FakeTransaction(self, (timeout, priority))

    def attach(self, id: str, timeout: float | None = None, fence: str = "") -> FakeTransaction:
        if ids.is_key(id):
            raise NotFound("no such transaction: that is a key")
        return FakeTransaction(self, (id, timeout))

    def query(self, sql: str, params: list[Any], timeout: float) -> Any:
        return self._respond("query", params)

    def execute(self, sql: str, params: list[Any], timeout: float) -> Result:
        """Every table is empty."""
        return Result()

    def txn_status(self, id: str) -> Any:
        return self._respond("txn_status", id)

    def fence(self, id: str, timeout: float | None = None) -> Any:
        return self._respond("fence", id)

    def tables(self, after: str = "", limit: int | None = None, timeout: float | None = None) -> Any:
        return self._respond("tables", (after, limit))

    def table(self, name: str) -> Any:
        return self._respond("table", name)

    def definitions(self, timeout: float) -> list[Any]:
        return []

    def shards(self, timeout: float | None = None) -> Any:
        return self._respond("shards", None)

    def status(self, wide: bool = True, timeout: float | None = None) -> Any:
        return self._respond("status", wide)

    def metrics(self, timeout: float | None = None) -> list[Any]:
        return []

    def running(self) -> Any:
        return self._respond("running", None)

    def table_sizes(self, timeout: float) -> Workload:
        return Workload()

    def transactions(self, filter: str, limit: int, after: str, search: Any = None) -> Any:
        return self._respond("transactions", (filter, limit, after))

    def trace(self, id: str) -> Any:
        return self._respond("trace", id)

    def transfer_leader(self, group: str, node: int, timeout: float | None = None) -> Any:
        return self._respond("transfer_leader", (group, node))

    def add_node(self, node: int, timeout: float | None = None) -> Any:
        return self._respond("add_node", node)

    def remove_node(self, node: int, fewer: bool = False, timeout: float | None = None) -> Any:
        return self._respond("remove_node", (node, fewer))

    def replace_node(self, node: int, successor: int, timeout: float | None = None) -> Any:
        return self._respond("replace_node", (node, successor))

    def placement(self, timeout: float | None = None) -> Any:
        return self._respond("placement", None)

    def split_shard(self, shard: str, timeout: float | None = None) -> Any:
        return self._respond("split_shard", shard)

    def move_replica(self, group: str, source: int, target: int, timeout: float | None = None) -> Any:
        return self._respond("move_replica", (group, source, target))

    def cancel_removal(self, node: int, timeout: float | None = None) -> Any:
        return self._respond("cancel_removal", node)

    def cancel_move(self, group: str, timeout: float | None = None) -> Any:
        return self._respond("cancel_move", group)

    def configure_balancer(self, timeout: float | None = None, **changes: int) -> Any:
        return self._respond("configure_balancer", changes)

    def _respond(self, method: str, request: Any) -> Any:
        self.calls.append((method, request))
        response = self.responses[method]
        if method in ("status", "placement") and isinstance(response, list):
            response = response.pop(0) if len(response) > 1 else response[0]
        if isinstance(response, Exception):
            raise response
        return response


class FakeTransaction:
    """Records each call with the arguments that created the transaction: (timeout, priority) or (id, timeout)."""

    def __init__(self, cluster: FakeCluster, args: tuple[Any, Any]) -> None:
        self._cluster = cluster
        self._args = args

    def begin(self) -> Any:
        return self._cluster._respond("begin", self._args)

    def submit(self, statements: list[Statement]) -> Any:
        return self._cluster._respond("run", (*self._args, statements))

    def commit(self) -> Any:
        return self._cluster._respond("commit", self._args)

    def rollback(self) -> Any:
        return self._cluster._respond("rollback", self._args)

    def savepoint(self, name: str) -> Any:
        return self._cluster._respond("savepoint", (*self._args, name))

    def rollback_to(self, name: str) -> Any:
        return self._cluster._respond("rollback_to", (*self._args, name))


def status(leader: int | None = 1, second_up: bool = True) -> dict[str, Any]:
    """Returns a wide status of two nodes and two groups, in which `leader` leads s0."""
    slots = {"applied_slot": 10, "chosen_slot": 10, "last_slot": 10}
    uptime = {"since_ms": 1_699_999_990_000, "boot": 1}
    replicas = [{"node": 1, "role": "leader", **slots, "lag": 0, "stopped": ""}]
    members = {"epoch": 3, "members": [1, 2], "learners": [], "compared_ago_ms": 4_000, "whole_compared_ago_ms": None}
    return {
        "node": 1,
        "cluster_id": "abc123",
        "clock_ms": 1_700_000_000_000,
        "waiting": [],
        "leaving": [],
        "gone": [],
        "nodes": [
            {"node": 1, "name": "n1", "address": "127.0.0.1:7101", "up": True, "ready": True, "error": "", **uptime},
            {
                "node": 2,
                "name": "n2",
                "address": "127.0.0.1:7102",
                "up": second_up,
                "ready": second_up,
                "error": "",
                **uptime,
            },
        ],
        "groups": [
            {"group": "c1", "kind": "coordinator", "leader": 1, **members, "replicas": replicas},
            {"group": "s0", "kind": "shard", "leader": leader, **members, "replicas": replicas},
        ],
        "in_doubt": {"count": 0, "oldest_ms": 0},
        "aborts": {"timed_out": 1, "wounded": 2},
    }


def replacing_status(**membership: Any) -> dict[str, Any]:
    """Returns a status in which n4 is replacing n2, n5 asks to join, and n3 has been removed."""
    values = status(second_up=False)
    values |= {"waiting": [[5, "127.0.0.1:7105", "aa"]], "leaving": [[2, 4]], "gone": [3], **membership}
    values["nodes"].append(
        {
            "node": 4,
            "name": "n4",
            "address": "127.0.0.1:7104",
            "up": True,
            "ready": True,
            "error": "",
            "since_ms": 0,
            "boot": 1,
        }
    )
    values["groups"][0] |= {"members": [1, 4]}
    values["groups"][1] |= {"learners": [4]}
    return values
